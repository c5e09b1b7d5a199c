"""The routing table: which peer nodes have which channels, users, procedures and sessions.

Each peer announces these things, which are called its *interest*, in INTEREST records (see ``codec``). This module
stores the announcements and does no I/O. A set of nodes is represented as a bitmask, with one bit for each peer.

When a peer is lost, or starts to resend all of its interest, ``sweep`` removes its old entries in small steps. Until
the sweep has finished, some messages may be sent to a node that does not need them. That wastes bandwidth but does no
other harm.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from relay.internode.interest import (
    CHANNEL,
    DISCONNECTED,
    HERE,
    KEYS_PER_STEP,
    OCCUPIED,
    PROCEDURE,
    PROCESS,
    PROCESS_KEY,
    SESSION,
    UNLISTED,
    USER,
    WATCHED,
)
from relay.internode.sharded_dict import ShardedBitmaskDict
from relay.util.node_ids import NodeMask
from relay.wire.names import GROUP_PREFIX, PatternTable, is_pattern

if TYPE_CHECKING:
    from relay.internode.interest import Change, Key


class PeerInterest:
    """The interest that one peer node has announced: the channels, users, procedures and sessions that it has.

    Attributes:
        bit: The peer's bit in node bitmasks.
        boot: Identifies the current run of the peer's process.
        version: The last version of its interest that was received, or 0 if the copy is incomplete.
        is_syncing: Whether the peer is in the middle of sending a full copy of its interest.
    """

    __slots__ = ("bit", "boot", "flags_by_key", "is_syncing", "stale", "version")

    def __init__(self, bit: NodeMask) -> None:
        self.bit = bit
        self.boot = 0
        self.version = 0
        self.is_syncing = False
        self.flags_by_key: ShardedBitmaskDict[Key] = ShardedBitmaskDict()
        self.stale: ShardedBitmaskDict[Key] = ShardedBitmaskDict()
        """Entries that the peer announced earlier, but has not repeated since it began resending everything.

        ``sweep`` removes them.
        """


class NameIndex:
    """Maps names and patterns to the nodes that have them."""

    __slots__ = ("names", "patterns")

    def __init__(self) -> None:
        self.names: ShardedBitmaskDict[str] = ShardedBitmaskDict()
        self.patterns: PatternTable[int] = PatternTable()

    def set(self, name: str, bit: NodeMask, present: bool) -> None:
        """Record whether a node has ``name``.

        ``bit`` identifies the node. ``present`` is True to add the name, and False to remove it.
        """
        if not is_pattern(name):
            _set_bit(self.names, name, bit, present)
        elif present:
            self.patterns.add(name, bit)
        else:
            self.patterns.remove(name, bit)

    def find(self, name: str) -> NodeMask:
        """Return the bitmask of nodes that have ``name`` or a pattern that matches it."""
        node_mask = self.names.get(name)
        if len(self.patterns):
            for bit in self.patterns.match(name):
                node_mask |= bit
        return node_mask


class RealmDirectory:
    """The routing table of one realm: the nodes with subscribers, presence watchers, users and providers.

    ``providers[key][bit]`` describes the providers of one procedure on one node, as an integer built by
    ``provider_selection.pack_providers``. ``key`` is the procedure's registered name or pattern, and ``bit`` identifies
    the node.
    """

    __slots__ = (
        "disconnected_groups",
        "occupied",
        "provider_patterns",
        "providers",
        "shared_subscriptions",
        "subscribers",
        "users",
        "watchers",
    )

    def __init__(self) -> None:
        self.subscribers = NameIndex()
        self.shared_subscriptions: PatternTable[tuple[str, int]] = PatternTable()
        """The shared subscriptions on other nodes, by pattern.

        Each value is a pair: the subscription's name, and the bit of one node on which it has subscribers.
        """
        self.disconnected_groups: ShardedBitmaskDict[str] = ShardedBitmaskDict()
        """For a shared subscription, the nodes on which all of its members are disconnected."""
        self.watchers = NameIndex()
        self.occupied: ShardedBitmaskDict[str] = ShardedBitmaskDict()
        self.users: ShardedBitmaskDict[str] = ShardedBitmaskDict()
        self.providers: dict[str, dict[int, int]] = {}
        self.provider_patterns: PatternTable[str] = PatternTable()

    @property
    def is_empty(self) -> bool:
        """Whether the table has no entries."""
        return not (
            self.users
            or self.occupied
            or self.providers
            or self.subscribers.names
            or self.watchers.names
            or len(self.subscribers.patterns)
            or len(self.watchers.patterns)
            or len(self.shared_subscriptions)
        )

    def set_providers(self, key: str, bit: NodeMask, value: int) -> None:
        """Record a node's providers of a procedure. A ``value`` of 0 removes them."""
        providers_by_node = self.providers.setdefault(key, {})
        name = key.partition("\n")[0]
        if value:
            providers_by_node[bit] = value
            if len(providers_by_node) == 1 and is_pattern(name):
                self.provider_patterns.add(name, key)
            return

        providers_by_node.pop(bit, None)
        if not providers_by_node:
            del self.providers[key]
            if is_pattern(name):
                self.provider_patterns.remove(name, key)


class InterestDirectory:
    """The routing tables of all realms.

    Args:
        on_occupancy: Called as ``on_occupancy(key, occupied)`` when a channel gets its first remote member or loses its
            last.
    """

    def __init__(self, on_occupancy: Callable[[Key, bool], object]) -> None:
        self.realms: dict[str, RealmDirectory] = {}
        self.migrated_sessions: ShardedBitmaskDict[str] = ShardedBitmaskDict()
        """The current node of each session that has migrated away from the node that issued its ID."""
        self.shared_subscription_count = 0
        """The number of shared subscriptions on other nodes. One that has subscribers on two nodes counts twice."""
        self.unlisted_mask: NodeMask = 0
        """The peers that have the flag ``UNLISTED``."""
        self.process_observers: list[Callable[[], object]] = []
        """Functions to call when a peer changes another key of the kind ``PROCESS``."""
        self._on_occupancy = on_occupancy

    def apply_changes(self, interest: PeerInterest, version: int, changes: list[Change], reset: bool) -> None:
        """Update one peer's ``interest`` with the changes that the peer has announced.

        A ``version`` of 0 means that more changes follow. If ``reset`` is true, the peer has started to resend
        everything.
        """
        if reset:
            # The copy arrives in steps, while messages are being routed. The old entries stay in use until it is
            # complete, and only those that it does not repeat are swept.
            interest.stale = interest.flags_by_key.copy()
            interest.version = 0
            interest.is_syncing = True

        stale = interest.stale or None
        for kind, realm, name, bits in changes:
            key = (kind, realm, name)
            if stale:
                stale.put(key, 0)
            self._set_flags(interest, key, bits)

        if version:
            interest.version = version
            interest.is_syncing = False

    def mark_stale(self, interest: PeerInterest) -> None:
        """Mark all entries of a lost peer as stale, for ``sweep`` to remove."""
        interest.boot = interest.version = 0
        interest.is_syncing = False
        interest.stale = interest.flags_by_key.copy()

    def sweep(self, interest: PeerInterest, limit: int = KEYS_PER_STEP) -> bool:
        """Remove up to ``limit`` stale entries of a peer, and return whether any remain."""
        stale = interest.stale
        for _ in range(min(limit, len(stale))):
            self._set_flags(interest, stale.pop(), 0)
        return bool(stale)

    def _set_flags(self, interest: PeerInterest, key: Key, flags: int) -> None:
        old_flags = interest.flags_by_key.put(key, flags)
        changed_flags = old_flags ^ flags
        if not changed_flags:
            return

        kind, realm, name = key
        if kind == SESSION:
            _set_bit(self.migrated_sessions, name, interest.bit, bool(flags & HERE))
        elif key == PROCESS_KEY and changed_flags & UNLISTED:
            self.unlisted_mask ^= interest.bit
        elif kind == PROCESS:
            for observer in self.process_observers:
                observer()
        if kind not in (CHANNEL, USER, PROCEDURE):
            return  # not part of a realm, or from a newer version

        realm_directory = self.realms.get(realm)
        if realm_directory is None:
            realm_directory = self.realms[realm] = RealmDirectory()

        bit = interest.bit
        if kind == USER:
            _set_bit(realm_directory.users, name, bit, bool(flags & HERE))
        elif kind == PROCEDURE:
            realm_directory.set_providers(name, bit, flags)
        elif name.startswith(GROUP_PREFIX):
            if changed_flags & HERE:
                self._update_shared_subscription(realm_directory, name, bit, bool(flags & HERE))
            if changed_flags & DISCONNECTED:
                _set_bit(realm_directory.disconnected_groups, name, bit, bool(flags & DISCONNECTED))
        else:
            if changed_flags & HERE:
                realm_directory.subscribers.set(name, bit, bool(flags & HERE))
            if changed_flags & WATCHED:
                realm_directory.watchers.set(name, bit, bool(flags & WATCHED))
            if changed_flags & OCCUPIED and _set_bit(realm_directory.occupied, name, bit, bool(flags & OCCUPIED)):
                self._on_occupancy(key, bool(flags & OCCUPIED))

        if not flags and realm_directory.is_empty:
            self.realms.pop(realm, None)

    def _update_shared_subscription(
        self, realm_directory: RealmDirectory, name: str, bit: NodeMask, present: bool
    ) -> None:
        pattern = name.removeprefix(GROUP_PREFIX).partition(".")[2]
        if present:
            if realm_directory.shared_subscriptions.add(pattern, (name, bit)):
                self.shared_subscription_count += 1
        elif realm_directory.shared_subscriptions.remove(pattern, (name, bit)):
            self.shared_subscription_count -= 1

    # --- lookups --------------------------------------------------------------------------------------------------

    def nodes_with_subscribers(self, realm: str, name: str) -> NodeMask:
        """Return the nodes with subscribers of a channel, or of a pattern that matches it."""
        realm_directory = self.realms.get(realm)
        return 0 if realm_directory is None else realm_directory.subscribers.find(name)

    def nodes_with_watchers(self, realm: str, name: str) -> NodeMask:
        """Return the nodes with clients that watch a channel's presence."""
        realm_directory = self.realms.get(realm)
        return 0 if realm_directory is None else realm_directory.watchers.find(name)

    def nodes_with_members(self, realm: str, name: str) -> NodeMask:
        """Return the nodes where a channel has members, including disconnected ones that may return."""
        realm_directory = self.realms.get(realm)
        return 0 if realm_directory is None else realm_directory.occupied.get(name)

    def nodes_with_user(self, realm: str, user: str) -> NodeMask:
        """Return the nodes with sessions of a user."""
        realm_directory = self.realms.get(realm)
        return 0 if realm_directory is None else realm_directory.users.get(user)


def _set_bit(table: ShardedBitmaskDict[str], name: str, bit: NodeMask, present: bool) -> bool:
    """Set or clear a node's bit for ``name``.

    Return True if the name has just gained its first node or lost its last.
    """
    if present:
        old_mask = table.put(name, bit, mask=bit)
        return old_mask == 0
    old_mask = table.put(name, 0, mask=bit)
    return old_mask == bit
