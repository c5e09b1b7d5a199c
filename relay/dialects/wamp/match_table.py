"""One client's subscriptions, or registrations: by URI, by prefix, and with wildcards.

=========  ==================================================  ====================================
match      URI                                                 relay's pattern
=========  ==================================================  ====================================
exact      ``a.b``                                             ``a.b``
prefix     ``a.fo``: by characters, also ``a.foo`` and more    ``a.**``, of which those that begin so
wildcard   ``a..c``: an empty component is any one             ``a.*.c``
=========  ==================================================  ====================================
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
    """One subscription or registration. ``name``: the core's; ``beginning``: only names that begin so belong to it."""

    id: int
    match: str
    uri: str
    name: str
    beginning: str = ""

    def takes(self, name: str) -> bool:
        """Whether ``name``, a name of the core, belongs to it."""
        if self.match == PREFIX:
            return name.startswith(self.beginning) and not name.startswith("$")
        return names.matches(self.name, name)


def entry(uri: str, match: str | None, own: bool = False) -> MatchEntry:
    """What ``uri`` means; ``own``: it may be one of the router's. Raises ``BadName`` or ``BadBody``."""
    match = match or EXACT
    id_ = number(f"{match} {uri}")
    if match == EXACT:
        return MatchEntry(id_, match, uri, f"${uri}" if own and uri.startswith(OWN) else name_of(uri))
    if match not in (PREFIX, WILDCARD):
        raise BadBody(f"match: exact, prefix or wildcard, not {match!r}")
    if _PARTS.fullmatch(uri) is None or uri.startswith(OWN):
        raise BadName(f"{uri!r} is no URI, or the router's own")
    if match == WILDCARD:
        if not uri:
            raise BadName("an empty URI")
        return MatchEntry(id_, match, uri, names.to_name(uri, ".", _ANY))
    if not uri:
        return MatchEntry(id_, match, uri, "**")
    whole, dot, _ = uri.rpartition(".")
    beginning = names.to_name(uri)
    names.check_name(beginning)  # the core does not keep it, and so does not look at it
    return MatchEntry(id_, match, uri, names.to_name(whole) + ".**" if dot else "**", beginning)


def beginning_of(each: MatchEntry) -> Fields | None:
    """What the core has to know beside the name."""
    return {kinds.BEYOND: each.beginning} if each.beginning else None


class MatchTable:
    """``exact`` by name, ``patterns`` by id. Those that are ``expected`` count for their limit alone."""

    __slots__ = ("_expected", "_ids", "exact", "patterns")

    def __init__(self) -> None:
        self.exact: dict[str, MatchEntry] = {}
        self.patterns: dict[int, MatchEntry] = {}
        self._ids: dict[int, MatchEntry] = {}
        self._expected: list[MatchEntry] = []

    def __iter__(self) -> Iterator[MatchEntry]:
        return iter(self._ids.values())

    def expect(self, new: MatchEntry) -> None:
        """The core is asked for it."""
        self._expected.append(new)

    def check_room(self, new: MatchEntry, patterns_max: int) -> None:
        """Raises ``LimitExceeded`` when there are as many patterns as may be: of those that share a name in the core it
        counts one."""
        expected = sum(each.match != EXACT for each in self._expected)
        if new.match != EXACT and new.id not in self.patterns and len(self.patterns) + expected >= patterns_max:
            raise LimitExceeded(f"at most {patterns_max} patterns per session (limits.patterns_max)")

    def refused(self, new: MatchEntry) -> None:
        """The core has answered, or will not have it."""
        self._expected.remove(new)

    def get(self, id_: int) -> MatchEntry | None:
        """That with the id."""
        return self._ids.get(id_)

    def add(self, new: MatchEntry) -> None:
        """One that was expected."""
        self.refused(new)
        self._ids[new.id] = new
        if new.match == EXACT:
            self.exact[new.name] = new
        else:
            self.patterns[new.id] = new

    def remove(self, id_: int) -> MatchEntry | None:
        """One less; None: there was none."""
        old = self._ids.pop(id_, None)
        if old is not None:
            self.exact.pop(old.name, None) if old.match == EXACT else self.patterns.pop(id_)
        return old

    def lose(self, message: Message) -> MatchEntry | None:
        """One less, of which the core says that it is over; None: there was none."""
        wanted = message.name, message.get(kinds.BEYOND, "")
        found = next((each for each in self if (each.name, each.beginning) == wanted), None)
        return None if found is None else self.remove(found.id)

    def all_for(self, name: str) -> list[MatchEntry]:
        """All that ``name`` belongs to."""
        exact = self.exact.get(name)
        found = [] if exact is None else [exact]
        if self.patterns:
            found += [each for each in self.patterns.values() if each.takes(name)]
        return found

    def best_for(self, name: str) -> MatchEntry | None:
        """The one that a call of ``name`` goes to: exact, the longest prefix, the narrowest wildcard."""
        exact = self.exact.get(name)
        if exact is not None or not self.patterns:
            return exact
        found = [each for each in self.patterns.values() if each.takes(name)]
        return max(found, key=_narrowness, default=None)


def _narrowness(each: MatchEntry) -> tuple[int, int, list[bool]]:
    literal = [component != "" for component in each.uri.split(".")]
    return len(each.beginning) if each.match == PREFIX else -1, sum(literal), literal
