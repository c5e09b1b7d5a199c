"""Who has what among the other nodes: names, with the nodes as bits of an integer. No I/O.

    records ``have`` of a node ─▶ ``take`` ─▶ tables by realm ─▶ ``members``, ``watchers``, ``users`` … give nodes
                                      └─▶ ``turned``: a channel is occupied on other nodes, or not any more

What a node had when it told all anew, or was given up, goes in steps (``sweep``): until then some messages go where
nobody wants them, which costs a frame and nothing else.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from relay.cluster.routing.interest import CHANNEL, HERE, OCCUPIED, PROCEDURE, SESSION, STEP, USER, WATCHED
from relay.cluster.routing.sharded_dict import ShardedBitmaskDict
from relay.wire.names import GROUP_PREFIX, PatternTable, is_pattern

if TYPE_CHECKING:
    from relay.cluster.routing.interest import Change, Key


class PeerInterest:
    """What is known of one node. ``bit`` stands for it; ``boot`` and ``version``: up to where, version 0: not all of
    it. ``filling``: it is telling all."""

    __slots__ = ("bit", "bits", "boot", "filling", "stale", "version")

    def __init__(self, bit: int) -> None:
        self.bit = bit
        self.boot = 0
        self.version = 0
        self.filling = False
        self.bits: ShardedBitmaskDict[Key] = ShardedBitmaskDict()
        self.stale: ShardedBitmaskDict[Key] = ShardedBitmaskDict()
        """What it had before it began to tell all."""


class NameIndex:
    """Names and patterns, each with the nodes that have it."""

    __slots__ = ("names", "patterns")

    def __init__(self) -> None:
        self.names: ShardedBitmaskDict[str] = ShardedBitmaskDict()
        self.patterns: PatternTable[int] = PatternTable()

    def set(self, name: str, bit: int, wanted: bool) -> None:
        """Whether the node ``bit`` has ``name``."""
        if is_pattern(name):
            (self.patterns.add if wanted else self.patterns.remove)(name, bit)
        else:
            _mark(self.names, name, bit, wanted)

    def find(self, name: str) -> int:
        """The nodes that have ``name`` or a pattern that it belongs to."""
        nodes = self.names.get(name)
        if len(self.patterns):
            for bit in self.patterns.match(name):
                nodes |= bit
        return nodes


class RealmDirectory:
    """One realm: who has members and watchers of which channels, sessions of which users, and providers of which
    procedures (by key and node what ``value_of`` says)."""

    __slots__ = ("groups", "members", "occupied", "provider_patterns", "providers", "users", "watchers")

    def __init__(self) -> None:
        self.members = NameIndex()
        self.groups: PatternTable[tuple[str, int]] = PatternTable()
        """Under the pattern of each group its name, with a node that has members."""
        self.watchers = NameIndex()
        self.occupied: ShardedBitmaskDict[str] = ShardedBitmaskDict()
        self.users: ShardedBitmaskDict[str] = ShardedBitmaskDict()
        self.providers: dict[str, dict[int, int]] = {}
        self.provider_patterns: PatternTable[str] = PatternTable()

    @property
    def empty(self) -> bool:
        """Whether no node has anything of it."""
        return not (
            self.users or self.occupied or self.providers or self.members.names or self.watchers.names
            or len(self.members.patterns) or len(self.watchers.patterns) or len(self.groups)
        )  # fmt: skip

    def provide(self, key: str, bit: int, value: int) -> None:
        """A node has providers of a procedure, or with 0 none."""
        nodes = self.providers.setdefault(key, {})
        name = key.partition("\n")[0]
        if value:
            nodes[bit] = value
            if len(nodes) == 1 and is_pattern(name):
                self.provider_patterns.add(name, key)
            return
        nodes.pop(bit, None)
        if not nodes:
            del self.providers[key]
            if is_pattern(name):
                self.provider_patterns.remove(name, key)


class InterestDirectory:
    """One per node. ``turned(key, occupied)``: the first other node has members of a channel, or none has any more."""

    def __init__(self, turned: Callable[[Key, bool], object]) -> None:
        self.places: dict[str, RealmDirectory] = {}
        self.sessions: ShardedBitmaskDict[str] = ShardedBitmaskDict()
        """Those that are not on the node that their id names."""
        self.groups = 0
        """How many there are, each counted for every node that has members of it."""
        self._turned = turned

    def take(self, known: PeerInterest, version: int, changes: list[Change], reset: bool) -> None:
        """What a node tells of itself; ``version`` 0: more follows."""
        if reset:
            known.stale = known.bits.copy()
            known.version = 0
            known.filling = True
        stale = known.stale or None
        for what, realm, name, bits in changes:
            key = (what, realm, name)
            if stale:
                stale.put(key, 0)
            self._set(known, key, bits)
        if version:
            known.version = version
            known.filling = False

    def give_up(self, known: PeerInterest) -> None:
        """A node is gone: ``sweep`` takes away what it had."""
        known.boot = known.version = 0
        known.filling = False
        known.stale = known.bits.copy()

    def sweep(self, known: PeerInterest, limit: int = STEP) -> bool:
        """Take away some of what a node has no more; whether there is more of it."""
        stale = known.stale
        for _ in range(min(limit, len(stale))):
            self._set(known, stale.pop(), 0)
        return bool(stale)

    def _set(self, known: PeerInterest, key: Key, after: int) -> None:
        changed = known.bits.put(key, after) ^ after
        if not changed:
            return
        what, realm, name = key
        if what == SESSION:
            _mark(self.sessions, name, known.bit, bool(after & HERE))
        if what not in (CHANNEL, USER, PROCEDURE):
            return  # has no place in a realm, or is of a later version
        place = self.places.get(realm)
        if place is None:
            place = self.places[realm] = RealmDirectory()
        bit = known.bit
        if what == USER:
            _mark(place.users, name, bit, bool(after & HERE))
        elif what == PROCEDURE:
            place.provide(name, bit, after)
        elif name.startswith(GROUP_PREFIX):
            if changed & HERE:
                self._group(place, name, bit, bool(after & HERE))
        else:
            if changed & HERE:
                place.members.set(name, bit, bool(after & HERE))
            if changed & WATCHED:
                place.watchers.set(name, bit, bool(after & WATCHED))
            if changed & OCCUPIED and _mark(place.occupied, name, bit, bool(after & OCCUPIED)):
                self._turned(key, bool(after & OCCUPIED))
        if not after and place.empty:
            self.places.pop(realm, None)

    def _group(self, place: RealmDirectory, name: str, bit: int, wanted: bool) -> None:
        pattern = name.removeprefix(GROUP_PREFIX).partition(".")[2]
        change = place.groups.add if wanted else place.groups.remove
        if change(pattern, (name, bit)):
            self.groups += 1 if wanted else -1

    # --- asked ----------------------------------------------------------------------------------------------------

    def members(self, realm: str, name: str) -> int:
        """The nodes with members of a channel, or of patterns that it belongs to."""
        place = self.places.get(realm)
        return 0 if place is None else place.members.find(name)

    def watchers(self, realm: str, name: str) -> int:
        """The nodes where somebody wants to hear who joins and leaves."""
        place = self.places.get(realm)
        return 0 if place is None else place.watchers.find(name)

    def occupied(self, realm: str, name: str) -> int:
        """The nodes with members, or members that may be back."""
        place = self.places.get(realm)
        return 0 if place is None else place.occupied.get(name)

    def users(self, realm: str, user: str) -> int:
        """The nodes with sessions of a user."""
        place = self.places.get(realm)
        return 0 if place is None else place.users.get(user)


def _mark(table: ShardedBitmaskDict[str], name: str, bit: int, wanted: bool) -> bool:
    """Set a node's bit; whether that made the first one, or took the last."""
    before = table.put(name, bit if wanted else 0, bit)
    return before == (0 if wanted else bit)
