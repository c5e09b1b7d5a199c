"""Matches URIs against one WAMP client's subscriptions or registrations.

    Policy    URI                                                 relay pattern
    exact     ``a.b``                                             ``a.b``
    prefix    ``a.fo``, which also matches ``a.foo``              ``a.**``, filtered by the prefix
    wildcard  ``a..c``, where the empty component matches any     ``a.*.c``

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

import msgspec

from relay.dialects.wamp.uris import EXACT, OWN, name_of, number
from relay.errors import BadBody, BadName, LimitExceeded
from relay.wire import kinds, names
from relay.wire.message import Fields, Message

PREFIX: Final = "prefix"
WILDCARD: Final = "wildcard"

_PARTS: Final = re.compile(r"[^\s#]*")
_ANY: Final = {"": "*"}


class MatchEntry(msgspec.Struct, frozen=True):
    """A subscription or registration.

    Attributes:
        name: Its name or pattern in the core.
        prefix: For a prefix match, the prefix that a matching name must have. It narrows the pattern ``name``.
    """

    id: int
    match: str
    uri: str
    name: str
    prefix: str = ""

    def matches(self, name: str) -> bool:
        """Return whether the relay name ``name`` matches this entry."""
        if self.match == PREFIX:
            return name.startswith(self.prefix) and not name.startswith("$")
        return names.matches(self.name, name)


def entry(uri: str, match: str | None, own: bool = False) -> MatchEntry:
    """Build an entry for a URI and match policy. Raises ``BadName`` or ``BadBody`` if either is invalid.

    Args:
        own: Whether to allow the reserved ``wamp.`` URIs.
    """
    match = match or EXACT
    id_ = number(f"{match} {uri}")
    if match == EXACT:
        return MatchEntry(id_, match, uri, f"${uri}" if own and uri.startswith(OWN) else name_of(uri))
    if match not in (PREFIX, WILDCARD):
        raise BadBody(f"match: exact, prefix or wildcard, not {match!r}")
    if _PARTS.fullmatch(uri) is None or uri.startswith(OWN):
        raise BadName(f"{uri!r} is not a valid URI, or is reserved for the router")
    if match == WILDCARD:
        if not uri:
            raise BadName("an empty URI")
        return MatchEntry(id_, match, uri, names.to_name(uri, ".", _ANY))
    if not uri:
        return MatchEntry(id_, match, uri, "**")
    whole, dot, _ = uri.rpartition(".")
    prefix = names.to_name(uri)
    names.check_name(prefix)  # The core does not store the prefix, so it does not validate it.
    return MatchEntry(id_, match, uri, names.to_name(whole) + ".**" if dot else "**", prefix)


def prefix_of(each: MatchEntry) -> Fields | None:
    """Return the message fields that pass an entry's prefix to the core."""
    return {kinds.BEYOND: each.prefix} if each.prefix else None


class MatchTable:
    """One client's subscriptions or registrations.

    ``exact`` holds the exact-match entries by name, and ``patterns`` holds the others by ID. Until the core has
    confirmed an entry, the entry matches no messages, but it does count towards the limit on patterns.
    """

    __slots__ = ("_expected", "_ids", "exact", "patterns")

    def __init__(self) -> None:
        self.exact: dict[str, MatchEntry] = {}
        self.patterns: dict[int, MatchEntry] = {}
        self._ids: dict[int, MatchEntry] = {}
        self._expected: list[MatchEntry] = []

    def __iter__(self) -> Iterator[MatchEntry]:
        return iter(self._ids.values())

    def expect(self, new: MatchEntry) -> None:
        """Record an entry that awaits confirmation from the core."""
        self._expected.append(new)

    def check_room(self, new: MatchEntry, patterns_max: int) -> None:
        """Raise ``LimitExceeded`` if ``new`` would exceed the pattern limit.

        The core's own check is not enough: several WAMP patterns can map to one relay pattern, which the core counts
        only once.
        """
        expected = sum(each.match != EXACT for each in self._expected)
        if new.match != EXACT and new.id not in self.patterns and len(self.patterns) + expected >= patterns_max:
            raise LimitExceeded(f"at most {patterns_max} patterns per session (limits.patterns_max)")

    def refused(self, new: MatchEntry) -> None:
        """Stop waiting for the confirmation of an entry."""
        self._expected.remove(new)

    def get(self, id_: int) -> MatchEntry | None:
        """Return the entry with this ID, or None."""
        return self._ids.get(id_)

    def add(self, new: MatchEntry) -> None:
        """Add an expected entry that the core has confirmed."""
        self.refused(new)
        self._ids[new.id] = new
        if new.match == EXACT:
            self.exact[new.name] = new
        else:
            self.patterns[new.id] = new

    def remove(self, id_: int) -> MatchEntry | None:
        """Remove and return an entry, or return None if it does not exist."""
        old = self._ids.pop(id_, None)
        if old is not None:
            self.exact.pop(old.name, None) if old.match == EXACT else self.patterns.pop(id_)
        return old

    def lose(self, message: Message) -> MatchEntry | None:
        """Remove and return the entry that the core revoked with ``message``, or return None."""
        key = message.name, message.get(kinds.BEYOND, "")
        found = next((each for each in self if (each.name, each.prefix) == key), None)
        return None if found is None else self.remove(found.id)

    def all_for(self, name: str) -> list[MatchEntry]:
        """Return all entries that match ``name``."""
        exact = self.exact.get(name)
        found = [] if exact is None else [exact]
        if self.patterns:
            found += [each for each in self.patterns.values() if each.matches(name)]
        return found

    def best_for(self, name: str) -> MatchEntry | None:
        """Return the registration that best matches a call to ``name``, or None.

        An exact match is preferred, then the longest prefix, and then the most specific wildcard pattern.
        """
        exact = self.exact.get(name)
        if exact is not None or not self.patterns:
            return exact
        found = [each for each in self.patterns.values() if each.matches(name)]
        return max(found, key=_specificity, default=None)


def _specificity(each: MatchEntry) -> tuple[int, int, list[bool]]:
    literal = [component != "" for component in each.uri.split(".")]
    return len(each.prefix) if each.match == PREFIX else -1, sum(literal), literal
