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

from relay.dialects.wamp.uris import EXACT, PREFIX, RESERVED_PREFIX, WILDCARD, Spelling, entry_id_of, wamp_id_of
from relay.errors import BadBody, BadName, LimitExceeded
from relay.wire import kinds, names
from relay.wire.message import Fields, Message

_PARTS: Final = re.compile(r"[^\s#]*")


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


def build_entry(uri: str, match: str | None, spelling: Spelling, allow_reserved: bool = False) -> MatchEntry:
    """Build an entry for a URI and match policy. Raises ``BadName`` or ``BadBody`` if either is invalid.

    Args:
        allow_reserved: Whether to allow the reserved ``wamp.`` URIs.
    """
    match = match or EXACT
    if match == EXACT and allow_reserved and uri.startswith(RESERVED_PREFIX):
        return MatchEntry(wamp_id_of(f"{match} {uri}"), match, uri, f"${uri}")
    name, prefix = _name_and_prefix(uri, match, spelling)
    if match == WILDCARD and not names.is_pattern(name):
        # Without a wildcard, it has the name of the exact entry, but the client can hold both.
        return MatchEntry(wamp_id_of(f"{match} {uri}"), match, uri, name)
    return MatchEntry(entry_id_of(name, prefix), match, uri, name, prefix)


def _name_and_prefix(uri: str, match: str, spelling: Spelling) -> tuple[str, str]:
    if match == EXACT:
        return spelling.name_of(uri), ""
    if match not in (PREFIX, WILDCARD):
        raise BadBody(f"match: exact, prefix or wildcard, not {match!r}")
    if _PARTS.fullmatch(uri) is None or uri.startswith(RESERVED_PREFIX):
        raise BadName(f"{uri!r} is not a valid URI, or is reserved for the router")
    if match == WILDCARD:
        if not uri:
            raise BadName("an empty URI")
        return spelling.to_pattern(uri), ""

    if not uri:
        return "**", ""
    prefix = spelling.to_prefix(uri)
    names.check_name(prefix)  # The core does not store the prefix, so it does not validate it.
    parent, dot, _ = prefix.rpartition(".")
    return f"{parent}{dot}**", prefix


def prefix_of(match_entry: MatchEntry) -> Fields | None:
    """Return the message fields that pass an entry's prefix to the core."""
    return {kinds.NAME_PREFIX: match_entry.prefix} if match_entry.prefix else None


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

    def add_pending(self, new_entry: MatchEntry) -> None:
        """Record an entry that awaits confirmation from the core."""
        self._expected.append(new_entry)

    def check_pattern_limit(self, new_entry: MatchEntry, patterns_max: int) -> None:
        """Raise ``LimitExceeded`` if ``new_entry`` would exceed the pattern limit.

        The core's check is not enough: several WAMP patterns can map to one relay pattern, which the core counts
        only once.
        """
        pending_patterns = sum(pending.match != EXACT for pending in self._expected)
        if (
            new_entry.match != EXACT
            and new_entry.id not in self.patterns
            and len(self.patterns) + pending_patterns >= patterns_max
        ):
            raise LimitExceeded(f"at most {patterns_max} patterns per session (limits.patterns_max)")

    def remove_pending(self, new_entry: MatchEntry) -> None:
        """Stop waiting for the confirmation of an entry."""
        self._expected.remove(new_entry)

    def get(self, entry_id: int) -> MatchEntry | None:
        """Return the entry with this ID, or None."""
        return self._ids.get(entry_id)

    def add(self, new_entry: MatchEntry) -> None:
        """Add an expected entry that the core has confirmed."""
        self.remove_pending(new_entry)
        self._ids[new_entry.id] = new_entry
        if new_entry.match == EXACT:
            self.exact[new_entry.name] = new_entry
        else:
            self.patterns[new_entry.id] = new_entry

    def remove(self, entry_id: int) -> MatchEntry | None:
        """Remove and return an entry, or return None if it does not exist."""
        removed = self._ids.pop(entry_id, None)
        if removed is None:
            return None
        if removed.match == EXACT:
            self.exact.pop(removed.name, None)
        else:
            del self.patterns[entry_id]
        return removed

    def remove_revoked(self, message: Message) -> MatchEntry | None:
        """Remove and return the entry that the core revoked with ``message``, or return None."""
        key = message.name, message.get(kinds.NAME_PREFIX, "")
        for candidate in self:
            if (candidate.name, candidate.prefix) == key:
                return self.remove(candidate.id)
        return None

    def all_for(self, name: str) -> list[MatchEntry]:
        """Return all entries that match ``name``."""
        exact = self.exact.get(name)
        matching = [] if exact is None else [exact]
        if self.patterns:
            matching += [pattern for pattern in self.patterns.values() if pattern.matches(name)]
        return matching

    def best_for(self, name: str) -> MatchEntry | None:
        """Return the registration that best matches a call to ``name``, or None.

        An exact match is preferred, then the longest prefix, and then the most specific wildcard pattern.
        """
        exact = self.exact.get(name)
        if exact is not None or not self.patterns:
            return exact
        matching = [pattern for pattern in self.patterns.values() if pattern.matches(name)]
        return max(matching, key=_specificity, default=None)


def _specificity(pattern: MatchEntry) -> tuple[int, int, list[bool]]:
    prefix_length = len(pattern.prefix) if pattern.match == PREFIX else -1
    is_literal = [component != "" for component in pattern.uri.split(".")]
    return prefix_length, sum(is_literal), is_literal
