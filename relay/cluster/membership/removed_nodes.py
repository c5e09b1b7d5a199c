"""Stops dialling nodes that have been removed from all of this node's Raft groups.

A former member is *dropped* once it is no longer in the configuration of any local group. This node does not dial a
dropped node, and does not show it on ``/metrics``. Dialling resumes in two cases:

- The dropped node appears in a configuration again. It is then an ordinary member.
- The dropped node sends something other than keepalives. It is then dialled for as long as its own link to this node
  stays open.

The second case is needed because a dropped node that requests a vote or sends entries may have been added back, by a
log entry that this node has not received yet. Without dialling, this node could not respond, and might never receive
that entry.

This node keeps dialling a node that has never been a member, because that node may be about to join. After a restart,
former members are identified from the list of founding voters, the log and the snapshot.

A node that was down during its removal never receives that log entry. The others therefore put ``REMOVED_FEATURE`` into
their hellos to it. This affects only what it reports about itself, and never Raft.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from twisted.logger import Logger

from relay.cluster.links.transport import TcpTransport
from relay.cluster.multiraft.replica import Replica
from relay.cluster.raft.confchange import Configuration
from relay.config.cluster import MEMBERS
from relay.util.node_ids import NodeId

REMOVED_FEATURE: Final = "receiver-removed"
"""In a hello: the sender's log says that the receiver is no longer a member."""

log = Logger()


class RemovedNodes:
    """Drops the links to removed nodes. Call ``poll`` once before the groups apply any entries, then periodically."""

    __slots__ = (
        "_configurations",
        "_dropped",
        "_is_removed",
        "_members",
        "_node",
        "_replaying",
        "_replicas",
        "_transport",
        "ever_members",
    )

    def __init__(
        self, node: NodeId, replicas: Mapping[int, Replica], transport: TcpTransport, founders: Iterable[int]
    ) -> None:
        self._node = node
        self._replicas = replicas
        self._transport = transport
        self.ever_members = set(founders)  # current and former members
        self._members: frozenset[int] = frozenset()
        self._configurations: dict[int, Configuration] = {}  # each group's configuration at the last poll
        self._dropped: set[int] = set()
        self._is_removed = False
        # Groups that are still replaying their logs, which may contain membership changes.
        self._replaying = {number: replica.raw.raft.log.last_index for number, replica in replicas.items()}

    def poll(self) -> None:
        """Drop the nodes that are no longer members, and redial those that were added back."""
        # A link outlasts the removal by one poll, because the node may be waiting for the reply to that command.
        previous_members = self._members
        self._update_members()
        if not self._members or self._is_replaying():
            return

        for node in self._dropped & self._members:
            self._dropped.discard(node)
            address = self._transport.dropped.get(node)
            if address is not None:
                self._transport.add(node, address)

        for node in self.ever_members - self._members - previous_members - {self._node}:
            if node in self._transport.dialers and not (node in self._dropped and self._is_linked(node)):
                if node not in self._dropped:
                    log.info("node {node} was removed from the cluster: this node no longer connects to it", node=node)
                self._dropped.add(node)
                self._transport.drop(node)

        removed = self.is_former_member(self._node)
        if removed and not self._is_removed:
            log.warn("this node, {node}, was removed from the cluster: you can stop it", node=self._node)
        self._is_removed = removed

    def is_former_member(self, node: NodeId) -> bool:
        """Return whether ``node`` had been removed from all groups at the last poll."""
        if not self._members or self._replaying:
            return False
        return node in self.ever_members and node not in self._members

    def _update_members(self) -> None:
        changed = False
        for number, replica in self._replicas.items():
            configuration = replica.raw.raft.configuration
            if self._configurations.get(number) is not configuration:
                self._configurations[number] = configuration
                changed = True

        if changed:
            configurations = self._configurations.values()
            self._members = frozenset().union(
                *(config.incoming | config.outgoing | config.learners for config in configurations)
            )
            # DynamicMembers removes the non-voting members.
            self.ever_members |= {node for node in self._members if node not in MEMBERS}

    def _is_replaying(self) -> bool:
        for number, last in list(self._replaying.items()):
            replica = self._replicas[number]
            if replica.applier.index >= min(last, replica.raw.raft.log.last_index):
                del self._replaying[number]
        return bool(self._replaying)

    def _is_linked(self, node: NodeId) -> bool:
        transport = self._transport
        links = (link for link in transport.incoming if link.purpose == transport.purpose)
        return any(link.node == node and not link.ended for link in links)
