"""Finds out whether the voters agree to keep the leaders of all Raft groups on one node.

A node that balances leadership gives away whatever exceeds its share, so a group that another node kept handing to it
would never come to rest. Each node with ``cluster.leaders: colocated`` therefore announces that regularly, and says
whether it *accepts* further groups. It accepts them only if it has recently heard the same announcement from every
voter that it reaches, and if it has no other reason to hand groups over, such as a full disk.

A node with the other value announces nothing. Nothing is stored, and a lost or outdated announcement costs at most an
unnecessary election.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from relay.cluster.multiraft.replica import Replica, ReplicaHost
from relay.util.node_ids import NodeId

ANCHOR_GROUP: Final = 1
"""The Raft group whose leader gets the other groups."""
ANNOUNCEMENTS_PER_CHECK: Final = 4


class _Announcement(NamedTuple):
    accepts_groups: bool
    expiry_tick: int


class LeaderColocation:
    """Exchanges the announcements with the other voters.

    Attributes:
        is_enabled: Whether this node is configured to colocate the leaders.
        are_stores_full: Whether this node hands its groups over because their stores cannot be written.
        is_leaving: Whether this node has begun to shut down.
    """

    def __init__(self, host: ReplicaHost, replicas: Mapping[int, Replica]) -> None:
        self.is_enabled = False
        self.are_stores_full = False
        self.is_leaving = False
        self._host = host
        self._replicas = replicas
        self._announcements: dict[NodeId, _Announcement] = {}

    def tick(self) -> None:
        """Discard outdated announcements, and send this node's own, if that is due."""
        host = self._host
        interval_ticks = max(1, host.options.balance_ticks // ANNOUNCEMENTS_PER_CHECK)
        if host.ticks % interval_ticks:
            return
        for node, announcement in list(self._announcements.items()):
            if announcement.expiry_tick <= host.ticks:
                del self._announcements[node]

        if self.is_enabled:
            accepts_groups = self.is_agreed() and self._can_lead()
            for node in self._reachable_voters():
                host.outbound.send_colocation(node, accepts_groups)

    def announcement_received(self, node: NodeId, accepts_groups: bool) -> None:
        """Record that ``node`` is configured to colocate the leaders."""
        expiry_tick = self._host.ticks + self._host.options.balance_ticks
        self._announcements[node] = _Announcement(accepts_groups, expiry_tick)

    def is_agreed(self) -> bool:
        """Return whether this node and all voters that it reaches are configured to colocate the leaders."""
        return self.is_enabled and all(node in self._announcements for node in self._reachable_voters())

    def find_target(self) -> NodeId | None:
        """Return the leader of the anchor group, if that is another node and it accepts further groups."""
        leader = self._replicas[ANCHOR_GROUP].raw.raft.lead
        announcement = self._announcements.get(leader)
        return leader if announcement is not None and announcement.accepts_groups else None

    def _reachable_voters(self) -> list[NodeId]:
        voters = self._replicas[ANCHOR_GROUP].raw.raft.configuration.incoming
        return [node for node in voters if self._host.outbound.is_linked_to(node)]

    def _can_lead(self) -> bool:
        # A full log needs no check here, because it makes the node hand over the anchor group too.
        if self.is_leaving or self.are_stores_full:
            return False
        machines = (replica.file_machine for replica in self._replicas.values())
        has_damaged_store = any(machine is not None and machine.needed_index for machine in machines)
        return not has_damaged_store
