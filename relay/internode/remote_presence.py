"""Caches the channel members that are on other nodes, for each channel whose presence a local client watches.

A node sends its member lists and its ``joined`` and ``left`` events in a single ordered stream. The cache can therefore
hold the latest list with all later events applied to it. A client that starts to watch a channel gets the member list
from the cache. The client may have to wait for the other nodes to send their lists, and the cached list also reflects
the events that arrive during that wait.

When a node dies, this module generates the ``left`` events for its members. The cache holds at most ``members_max``
members. Any further members are counted but not stored.

A slow link can make a migrating member absent from every node's list. Such a member is *held*: it stays in the cache
until some node lists it or reports that it has left, or for at most ``HOLD_S``. The report of a move can
also come after the news that the member has left. Such a member is not held.

A migrating member can still appear to leave and rejoin if several links stall, or to a pattern's watcher on a node that
has no member of the channel.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import msgspec

from relay.errors import BadBody
from relay.util.node_ids import NodeMask
from relay.util.timer_wheel import TimerWheel
from relay.wire import kinds
from relay.wire.binary import stamp
from relay.wire.handshake import Member, Members, read, write
from relay.wire.message import Message, Sender
from relay.wire.names import PatternTable, is_pattern
from relay.wire.text import stamp_json

ChannelKey = tuple[str, str]
"""Realm and channel."""
HELD: Final = 0
"""The empty node mask, under which held members are cached."""
HOLD_S: Final = 10.0


def with_encoded_info(member: Member) -> Member:
    """Return ``member`` with its info encoded as JSON, as the core stores it for local members."""
    if member.info is None:
        return member
    return msgspec.structs.replace(member, info=msgspec.Raw(msgspec.json.encode(member.info)))


class RemoteMembers:
    """One channel's members on one node. ``unlisted`` counts those that are not cached individually."""

    __slots__ = ("members", "unlisted")

    def __init__(self, reported: Members | None = None) -> None:
        self.members: dict[str, Member] = {}
        self.unlisted = 0
        if reported is not None:
            self.members = {member.key: member for member in reported.members}
            self.unlisted = reported.count - len(self.members)

    @property
    def member_list(self) -> Members:
        """The node's current member list, reconstructed from the cache."""
        return Members(len(self.members) + self.unlisted, tuple(self.members.values()))


class RemotePresence:
    """Caches remote members. ``deliver(realm, message)`` receives the ``joined`` and ``left`` events generated here."""

    def __init__(self, members_max: int, deliver: Callable[[str, Message], object], wheel: TimerWheel) -> None:
        self._wheel = wheel
        self._members_max = members_max
        self._deliver = deliver
        self._member_count = 0
        self._watched_names: set[ChannelKey] = set()
        self._watched_patterns: dict[str, PatternTable[str]] = {}
        self._cache: dict[ChannelKey, dict[int, RemoteMembers]] = {}
        self._departed: set[tuple[str, str, str, int]] = set()
        """The realm, channel, key and ``since`` of the members that have recently left."""

    def __len__(self) -> int:
        return self._member_count

    # --- watches --------------------------------------------------------------------------------------------------

    def set_watched(self, realm: str, name: str, watched: bool) -> None:
        """Record whether a channel or pattern is watched locally, and evict members that are no longer needed."""
        if not is_pattern(name):
            if watched:
                self._watched_names.add((realm, name))
                return
            self._watched_names.discard((realm, name))
            unwatched = [(realm, name)]
        elif watched:
            self._watched_patterns.setdefault(realm, PatternTable()).add(name, name)
            return
        else:
            self._watched_patterns[realm].remove(name, name)
            if not len(self._watched_patterns[realm]):
                del self._watched_patterns[realm]
            unwatched = [channel_key for channel_key in self._cache if channel_key[0] == realm]

        for channel_key in unwatched:
            if channel_key in self._cache and not self.is_watched(*channel_key):
                for cached in self._cache.pop(channel_key).values():
                    self._member_count -= len(cached.members)

    @property
    def has_watched_patterns(self) -> bool:
        """Whether any pattern is watched locally."""
        return bool(self._watched_patterns)

    def is_watched_by_pattern(self, realm: str, name: str) -> bool:
        """Return whether a locally watched pattern matches a channel."""
        patterns = self._watched_patterns.get(realm)
        return patterns is not None and bool(patterns.match(name))

    def is_watched(self, realm: str, name: str) -> bool:
        """Return whether a channel is watched locally, by name or by pattern."""
        return (realm, name) in self._watched_names or self.is_watched_by_pattern(realm, name)

    # --- events ---------------------------------------------------------------------------------------------------

    def apply_event(self, node: NodeMask, realm: str, message: Message, moved: bool = False) -> bool:
        """Apply a member's presence event from ``node``, and return whether to pass it on to watchers.

        The event is not passed on if the member is also listed on another node, as happens while its session migrates.
        ``moved`` is true if a session migration caused the event.
        """
        try:
            member = with_encoded_info(read(message, Member))
        except BadBody:
            return True

        channel_key = (realm, message.name)
        if not self.is_watched(*channel_key):
            return True

        cached = self._cache.setdefault(channel_key, {}).setdefault(node, RemoteMembers())
        is_passed_on = self._apply_to_members(cached, node, realm, message, member, moved)
        self._discard_if_empty(channel_key, node)
        return is_passed_on

    def _apply_to_members(
        self, cached: RemoteMembers, node: NodeMask, realm: str, message: Message, member: Member, moved: bool
    ) -> bool:
        is_listed = member.key in cached.members
        if message.kind == kinds.UPDATED:
            if is_listed:
                cached.members[member.key] = member
            return True

        if message.kind == kinds.JOINED:
            self._store_member(cached, member)
            was_held = self._confirm_held_member(realm, message.name, member)
            return not was_held and not self._has_migrated(node, realm, message.name, member.key)

        if is_listed:
            del cached.members[member.key]
            self._member_count -= 1
        elif cached.unlisted:
            cached.unlisted -= 1

        if moved and not is_listed:
            return False
        if not moved:
            self.record_departure(realm, message.name, member)
        return not self._has_migrated(node, realm, message.name, member.key)

    # --- held members ---------------------------------------------------------------------------------------------

    def hold_member(self, realm: str, name: str, member: Member) -> bool:
        """Keep a member that no node lists now. Return False if it has left, or the cache cannot take it."""
        if (realm, name, member.key, member.since) in self._departed:
            return False
        if not self.is_watched(realm, name) or self._member_count >= self._members_max:
            return False
        member = with_encoded_info(member)
        self._store_member(self._cache.setdefault((realm, name), {}).setdefault(HELD, RemoteMembers()), member)
        self._wheel.call_later(HOLD_S, partial(self._end_hold, realm, name, member))
        return True

    def release_member(self, realm: str, name: str, key: str) -> Member | None:
        """Stop holding a member without an event. Return it if it was held."""
        held = self._cache.get((realm, name), {}).get(HELD)
        if held is None or key not in held.members:
            return None
        self._member_count -= 1
        member = held.members.pop(key)
        self._discard_if_empty((realm, name), HELD)
        return member

    def record_departure(self, realm: str, name: str, member: Member) -> None:
        """Record that a member has really left, so that a late report of its earlier move does not start a hold."""
        self.release_member(realm, name, member.key)
        membership = (realm, name, member.key, member.since)
        is_new = membership not in self._departed
        if is_new and self.is_watched(realm, name) and len(self._departed) < self._members_max:
            self._departed.add(membership)
            self._wheel.call_later(HOLD_S, partial(self._departed.remove, membership))

    def end_holds(self, realm: str, name: str) -> None:
        """Report that the held members of a channel have left."""
        held = self._cache.get((realm, name), {}).get(HELD)
        if held is not None:
            for member in list(held.members.values()):
                self._end_hold(realm, name, member)

    def _end_hold(self, realm: str, name: str, member: Member) -> None:
        held = self._cache.get((realm, name), {}).get(HELD)
        # If the member has been released and held again, a later timer ends that hold.
        if held is not None and held.members.get(member.key) is member:
            self.release_member(realm, name, member.key)
            self._emit_event(kinds.LEFT, realm, name, member)

    def _confirm_held_member(self, realm: str, name: str, member: Member) -> bool:
        """Stop holding a member that a node has listed, and report how it has changed. Return whether it was held."""
        held = self.release_member(realm, name, member.key)
        if held is None:
            return False
        if held.since != member.since:
            self._emit_event(kinds.LEFT, realm, name, held)
            self._emit_event(kinds.JOINED, realm, name, member)
        elif not member._has_same_info(held):
            self._emit_event(kinds.UPDATED, realm, name, member)
        return True

    # --- member lists ---------------------------------------------------------------------------------------------

    def replace_members(self, node: NodeMask, realm: str, name: str, reported: Members) -> RemoteMembers | None:
        """Replace the cached members of a channel on ``node`` with the list that it returned.

        Returns:
            The cache's entry, which later events and lists update, or None if the channel is not watched.
        """
        if not self.is_watched(realm, name):
            return None
        members_by_node = self._cache.setdefault((realm, name), {})
        cached = members_by_node[node] = members_by_node.pop(node, RemoteMembers())
        self._member_count -= len(cached.members)

        cached.members = {}
        cached.unlisted = reported.count - len(reported.members)
        for member in reported.members:
            self._confirm_held_member(realm, name, member)
            self._store_member(cached, member)
        self._discard_if_empty((realm, name), node)
        return cached

    def add_matches(self, realm: str, node: NodeMask, channels: dict[str, Members] | None) -> None:
        """Cache the members on ``node`` of the channels that match a newly watched pattern, without any event."""
        for name, reported in (channels or {}).items():
            # A channel that is watched by name has its own queries, which may still have to announce these members.
            if (realm, name) not in self._watched_names:
                self.replace_members(node, realm, name, reported)

    def current_members(
        self, node: NodeMask, realm: str, name: str, reported: Members, entry: RemoteMembers | None = None
    ) -> Members:
        """Return the list ``reported`` from ``node``, updated with the events received since.

        Args:
            entry: What ``replace_members`` returned for that list. It leaves the cache with its last member.
        """
        cached = self._cache.get((realm, name), {}).get(node, entry)
        return reported if cached is None else cached.member_list

    def cached_members(self, realm: str, name: str, answered: NodeMask) -> dict[int, Members]:
        """Return a channel's cached members by node, excluding the nodes in the bitmask ``answered``."""
        members_by_node = self._cache.get((realm, name), {})
        return {
            bit: cached.member_list
            for bit, cached in members_by_node.items()
            if not bit & answered and (cached.members or cached.unlisted)
        }

    def members(self, realm: str, name: str) -> list[Members]:
        """Return a channel's cached members on all other nodes."""
        return list(self.cached_members(realm, name, 0).values())

    def _discard_if_empty(self, channel_key: ChannelKey, node: NodeMask) -> None:
        """Delete an entry without members. Over time, a watched pattern can match any number of channels."""
        members_by_node = self._cache.get(channel_key, {})
        cached = members_by_node.get(node)
        if cached is not None and not cached.members and not cached.unlisted:
            del members_by_node[node]
            if not members_by_node:
                del self._cache[channel_key]

    def _store_member(self, cached: RemoteMembers, member: Member) -> None:
        if member.key in cached.members:
            cached.members[member.key] = member
        elif self._member_count < self._members_max:
            self._member_count += 1
            cached.members[member.key] = member
        else:
            cached.unlisted += 1

    # --- lost and returning nodes -----------------------------------------------------------------------------------

    def channels_to_resync(self, node: NodeMask) -> Iterator[ChannelKey]:
        """Yield the channels to resynchronize when ``node`` returns."""
        yield from self._watched_names
        yield from (
            name
            for name, members_by_node in self._cache.items()
            if node in members_by_node and name not in self._watched_names
        )

    def reconcile_members(self, node: NodeMask, realm: str, name: str, reported: Members) -> None:
        """Store a fresh list from ``node``, and generate events for the differences."""
        old_members = self._cache.get((realm, name), {}).get(node, RemoteMembers()).members
        new_members = {member.key: member for member in reported.members}
        for key in old_members.keys() - new_members.keys():
            if not self._has_migrated(node, realm, name, key):
                self._emit_event(kinds.LEFT, realm, name, old_members[key])
        for key in new_members.keys() - old_members.keys():
            if not self._has_migrated(node, realm, name, key):
                self._emit_event(kinds.JOINED, realm, name, new_members[key])
        for key in new_members.keys() & old_members.keys():
            if not new_members[key]._has_same_info(old_members[key]):
                self._emit_event(kinds.UPDATED, realm, name, new_members[key])
        self.replace_members(node, realm, name, reported)

    def node_lost(self, node: NodeMask) -> None:
        """Remove the members of a lost node, and generate their ``left`` events."""
        for (realm, name), members_by_node in list(self._cache.items()):
            cached = members_by_node.pop(node, None)
            if cached is None:
                continue
            self._member_count -= len(cached.members)
            if not members_by_node:
                del self._cache[realm, name]
            for key, member in cached.members.items():
                if not self._has_migrated(node, realm, name, key):
                    self._emit_event(kinds.LEFT, realm, name, member)

    def _has_migrated(self, node: NodeMask, realm: str, name: str, key: str) -> bool:
        """Return whether the member is also on a node other than ``node``, because its session migrated."""
        members_by_node = self._cache.get((realm, name), {})
        return any(key in cached.members for other, cached in members_by_node.items() if other != node)

    def _emit_event(self, kind: int, realm: str, name: str, member: Member) -> None:
        message = write(kind, member, 0, name)
        sender = Sender(realm, member.user, member.session, member.device)
        message.sender = Sender(realm, member.user, member.session, member.device, stamp(sender), stamp_json(sender))
        self._deliver(realm, message)
