"""Caches the channel members that are on other nodes, for each channel whose presence a local client watches.

A node sends its member lists and its ``joined`` and ``left`` events in a single ordered stream. The cache can therefore
hold the latest list with all later events applied to it. A client that starts to watch a channel gets the member list
from the cache. The client may have to wait for the other nodes to send their lists, and the cached list also reflects
the events that arrive during that wait.

When a node dies, this module generates the ``left`` events for its members. The cache holds at most ``members_max``
members. Any further members are counted but not stored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from relay.errors import BadBody
from relay.wire import kinds
from relay.wire.binary import stamp
from relay.wire.handshake import Member, Members, read, write
from relay.wire.message import Message, Sender
from relay.wire.names import PatternTable, is_pattern
from relay.wire.text import stamp_json

Name = tuple[str, str]
"""Realm and channel."""


def with_encoded_info(member: Member) -> Member:
    """Return ``member`` with its info encoded as JSON, as the core stores it for local members."""
    if member.info is None:
        return member
    return msgspec.structs.replace(member, info=msgspec.Raw(msgspec.json.encode(member.info)))


class RemoteMembers:
    """One channel's members on one node. ``unlisted`` counts those that are not cached individually."""

    __slots__ = ("members", "unlisted")

    def __init__(self, found: Members | None = None) -> None:
        self.members: dict[str, Member] = {}
        self.unlisted = 0
        if found is not None:
            self.members = {each.key: each for each in found.members}
            self.unlisted = found.count - len(self.members)

    @property
    def member_list(self) -> Members:
        """The node's current member list, reconstructed from the cache."""
        return Members(len(self.members) + self.unlisted, tuple(self.members.values()))


class RemotePresence:
    """Caches remote members. ``deliver(realm, message)`` receives the ``joined`` and ``left`` events generated here."""

    def __init__(self, members_max: int, deliver: Callable[[str, Message], object]) -> None:
        self._members_max = members_max
        self._deliver = deliver
        self._count = 0
        self._names: set[Name] = set()
        self._patterns: dict[str, PatternTable[str]] = {}
        self._cache: dict[Name, dict[int, RemoteMembers]] = {}

    def __len__(self) -> int:
        return self._count

    # --- watches --------------------------------------------------------------------------------------------------

    def watch(self, realm: str, name: str, watched: bool) -> None:
        """Record whether a channel or pattern is watched locally, and evict members that are no longer needed."""
        if not is_pattern(name):
            (self._names.add if watched else self._names.discard)((realm, name))
            unwatched = [] if watched else [(realm, name)]
        elif watched:
            self._patterns.setdefault(realm, PatternTable()).add(name, name)
            return
        else:
            self._patterns[realm].remove(name, name)
            if not len(self._patterns[realm]):
                del self._patterns[realm]
            unwatched = [each for each in self._cache if each[0] == realm]
        for each in unwatched:
            if each in self._cache and not self.watches(*each):
                for seen in self._cache.pop(each).values():
                    self._count -= len(seen.members)

    def watches(self, realm: str, name: str) -> bool:
        """Return whether a channel is watched locally, by name or by pattern."""
        patterns = self._patterns.get(realm)
        return (realm, name) in self._names or (patterns is not None and bool(patterns.match(name)))

    # --- updates and lookups --------------------------------------------------------------------------------------

    def apply_event(self, node: int, realm: str, message: Message, moved: bool = False) -> bool:
        """Apply a ``joined`` or ``left`` event from ``node``, and return whether to pass it on to watchers.

        The event is not passed on if the member is also listed on another node, as happens while its session migrates.
        ``moved`` is true if a session migration caused the event.
        """
        try:
            member = with_encoded_info(read(message, Member))
        except BadBody:
            return True
        name = (realm, message.name)
        if not self.watches(*name):
            return True
        seen = self._cache.setdefault(name, {}).setdefault(node, RemoteMembers())
        known = message.kind == kinds.JOINED or member.key in seen.members
        if message.kind == kinds.JOINED:
            self._put(seen, member)
        elif known:
            del seen.members[member.key]
            self._count -= 1
        elif seen.unlisted:
            seen.unlisted -= 1
        return (known or not moved) and not self._has_migrated(node, realm, message.name, member.key)

    def replace_members(self, node: int, realm: str, name: str, found: Members) -> None:
        """Replace the cached members of a channel on ``node`` with the list that it returned."""
        if self.watches(realm, name):
            nodes = self._cache.setdefault((realm, name), {})
            before = nodes.pop(node, None)
            self._count -= 0 if before is None else len(before.members)
            seen = nodes[node] = RemoteMembers()
            seen.unlisted = found.count - len(found.members)
            for member in found.members:
                self._put(seen, member)

    def now(self, node: int, realm: str, name: str, found: Members) -> Members:
        """Return the list ``found`` from ``node``, updated with the events received since."""
        seen = self._cache.get((realm, name), {}).get(node)
        return found if seen is None else seen.member_list

    def cached_members(self, realm: str, name: str, answered: int) -> dict[int, Members]:
        """Return a channel's cached members by node, excluding the nodes in the bitmask ``answered``."""
        nodes = self._cache.get((realm, name), {})
        return {
            bit: seen.member_list
            for bit, seen in nodes.items()
            if not bit & answered and (seen.members or seen.unlisted)
        }

    def members(self, realm: str, name: str) -> list[Members]:
        """Return a channel's cached members on all other nodes."""
        return list(self.cached_members(realm, name, 0).values())

    def _put(self, seen: RemoteMembers, member: Member) -> None:
        if member.key in seen.members:
            seen.members[member.key] = member
        elif self._count < self._members_max:
            self._count += 1
            seen.members[member.key] = member
        else:
            seen.unlisted += 1

    # --- lost and returning nodes -----------------------------------------------------------------------------------

    def channels_on(self, node: int) -> Iterator[Name]:
        """Yield the channels to resynchronize when ``node`` returns."""
        yield from self._names
        yield from (name for name, nodes in self._cache.items() if node in nodes and name not in self._names)

    def compare(self, node: int, realm: str, name: str, found: Members) -> None:
        """Store a fresh list from ``node``, and generate events for the differences."""
        before = self._cache.get((realm, name), {}).get(node, RemoteMembers()).members
        after = {each.key: each for each in found.members}
        for key in before.keys() - after.keys():
            if not self._has_migrated(node, realm, name, key):
                self._emit(kinds.LEFT, realm, name, before[key])
        for key in after.keys() - before.keys():
            if not self._has_migrated(node, realm, name, key):
                self._emit(kinds.JOINED, realm, name, after[key])
        self.replace_members(node, realm, name, found)

    def node_lost(self, node: int) -> None:
        """Remove the members of a lost node, and generate their ``left`` events."""
        for (realm, name), nodes in list(self._cache.items()):
            seen = nodes.pop(node, None)
            if seen is None:
                continue
            self._count -= len(seen.members)
            if not nodes:
                del self._cache[realm, name]
            for key, member in seen.members.items():
                if not self._has_migrated(node, realm, name, key):
                    self._emit(kinds.LEFT, realm, name, member)

    def _has_migrated(self, node: int, realm: str, name: str, key: str) -> bool:
        """Return whether the member is also on a node other than ``node``, because its session migrated."""
        nodes = self._cache.get((realm, name), {})
        return any(key in seen.members for other, seen in nodes.items() if other != node)

    def _emit(self, kind: int, realm: str, name: str, member: Member) -> None:
        message = write(kind, member, 0, name)
        bare = Sender(realm, member.user, member.session, member.device)
        message.sender = Sender(realm, member.user, member.session, member.device, stamp(bare), stamp_json(bare))
        self._deliver(realm, message)
