"""Translates the entries of the shared table into peers, and adds what the peers have announced."""

from __future__ import annotations

from typing import Final

from relay.core.authorization import USER_CHANNEL_PREFIX
from relay.core.internode.lookups import ENTRY, LinkedPeer, Listings, process_id_of
from relay.internode.directory import InterestDirectory
from relay.internode.interest import CHANNEL, HERE, OCCUPIED, SESSION, USER, WATCHED, Key
from relay.internode.peers import PeerNodes
from relay.util.node_ids import NodeMask

CACHED_MASKS_MAX: Final = 4096


def key_of_channel(realm: str, channel: str) -> Key:
    """Return a channel's key in the table. A user's presence channel shares the key of the user."""
    if channel.startswith(USER_CHANNEL_PREFIX):
        return USER, realm, channel.removeprefix(USER_CHANNEL_PREFIX)
    return CHANNEL, realm, channel


def key_of_session(name: str) -> Key:
    """Return the key of a session's ID or device name."""
    return SESSION, "", name


def channel_of_key(key: Key) -> str:
    """Return the channel on which the occupancy of a key is reported."""
    kind, _, name = key
    return USER_CHANNEL_PREFIX + name if kind == USER else name


def lists_members(listings: Listings, key: Key) -> bool:
    """Return whether the table lists members on any process, even a lost one."""
    return any(flags & OCCUPIED for _, flags in ENTRY.iter_unpack(listings.entries.get(key) or b""))


class HostResolver:
    """Finds the peers that have a flag, such as ``HERE``, for a name.

    Attributes:
        bits_by_process: The bit of each peer that has not expired, by its ID in the table.
        announcing_mask: The peers that do not use the table.
        live_processes: The IDs of the other processes that were running when the store was last reached.
    """

    def __init__(self, peers: PeerNodes, directory: InterestDirectory) -> None:
        self.bits_by_process: dict[bytes, NodeMask] = {}
        self.announcing_mask: NodeMask = 0
        self.live_processes: set[bytes] = set()
        self._peers = peers
        self._directory = directory
        self._masks: dict[tuple[bytes, int], NodeMask] = {}
        self._described: tuple[NodeMask, list[LinkedPeer]] = (0, [])

    def refresh_peers(self) -> None:
        """Take note of peers that have appeared, restarted or expired."""
        self._masks.clear()
        self._described = (0, [])
        self.bits_by_process = {}
        self.announcing_mask = 0
        for peer in self._peers.all:
            if peer.info is None or not (peer.interest.boot or peer.interest.bit & self._peers.usable_mask):
                continue
            self.bits_by_process[process_id_of(peer.info.prefix)] = peer.interest.bit
            if not peer.info.uses_shared_table:
                self.announcing_mask |= peer.interest.bit

    @property
    def is_partitioned(self) -> bool:
        """Whether some running process cannot be reached."""
        usable_mask = self._peers.usable_mask
        return not all(self.bits_by_process.get(process, 0) & usable_mask for process in self.live_processes)

    def has_remote_members(self, listings: Listings, key: Key) -> bool:
        """Return whether the table lists members on a peer, or on a running process that is not linked."""
        if self.find_listed(listings, key, OCCUPIED):
            return True
        entries = ENTRY.iter_unpack(listings.entries.get(key) or b"")
        return any(flags & OCCUPIED and process in self.live_processes for process, flags in entries)

    def find_listed(self, listings: Listings, key: Key, flag: int) -> NodeMask:
        """Return the peers that the table lists, including those that were lost only recently."""
        entries = listings.entries.get(key)
        if not entries:
            return 0
        node_mask = self._masks.get((entries, flag))
        if node_mask is None:
            node_mask = 0
            for process, flags in ENTRY.iter_unpack(entries):
                if flags & flag:
                    node_mask |= self.bits_by_process.get(process, 0)
            if len(self._masks) >= CACHED_MASKS_MAX:
                self._masks.clear()
            self._masks[entries, flag] = node_mask
        return node_mask

    def find_known(self, listings: Listings, key: Key, flag: int) -> NodeMask:
        """Return the usable peers that are listed, or that have announced the name or a matching pattern."""
        node_mask = self.find_listed(listings, key, flag)
        kind, _, name = key
        if kind == SESSION:  # A session is listed only after it has left the node that its ID names.
            node_mask |= self._directory.migrated_sessions.get(name)
            return node_mask & self._peers.usable_mask or self._peers.find_session_issuer(name)
        if self._directory.realms:
            node_mask |= self._find_announced(key, flag)
        return node_mask & self._peers.usable_mask

    def find_possible(self, listings: Listings, key: Key, flag: int) -> NodeMask:
        """Return the usable peers that cannot be ruled out."""
        if not listings.is_certain(key):
            return self._peers.usable_mask
        unlisted_mask = self._directory.unlisted_mask & self._peers.usable_mask
        return self.find_known(listings, key, flag) | unlisted_mask

    def find_without_table(self, key: Key) -> NodeMask:
        """Return the usable peers that get the messages for a user or channel even if the table does not list them."""
        node_mask = self._directory.unlisted_mask
        if self._directory.realms:
            node_mask |= self._find_announced(key, HERE)
        return node_mask & self._peers.usable_mask

    def describe_peers(self, node_mask: NodeMask) -> list[LinkedPeer]:
        """Return some peers as the table needs them. One that has not introduced itself matches no entry."""
        if self._described[0] != node_mask:
            processes = {bit: process for process, bit in self.bits_by_process.items()}
            described = []
            for peer in self._peers.in_mask(node_mask):
                bit = peer.interest.bit
                described.append(LinkedPeer(peer.node, processes.get(bit, b"?%d" % bit), bit))
            self._described = node_mask, described
        return self._described[1]

    def any_peer(self) -> NodeMask:
        """Return one usable peer. For an unknown session, it gives the error that the sender is permitted to see."""
        return self._peers.usable_mask & -self._peers.usable_mask

    def _find_announced(self, key: Key, flag: int) -> NodeMask:
        kind, realm, name = key
        if flag == OCCUPIED:
            return self._directory.nodes_with_members(realm, channel_of_key(key))
        if kind == USER:
            return self._directory.nodes_with_user(realm, name) if flag == HERE else 0
        if flag == WATCHED:
            return self._directory.nodes_with_watchers(realm, name)
        return self._directory.nodes_with_subscribers(realm, name)
