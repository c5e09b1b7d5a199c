"""Balances Raft leadership across nodes, and transfers it away before shutdown or when the disk is full.

A node's fair share is the number of groups divided by the number of reachable nodes, rounded up. At each check, a node
that leads more than its share hands some groups over. It gives them to voters that have replicated the whole log and
that lead fewer groups than their share. If a voter received a group earlier but did not remain its leader, that voter's
disk may be full, so it is chosen last. A node hands over the groups that it has led longest, so that it keeps one that
an operator has just transferred to it.

If the voters agree to colocate the leaders (see ``colocation``), a node instead hands its groups to the leader of the
first group. That choice needs no further election, and does not change when a failed node returns.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from relay.cluster.multiraft.colocation import LeaderColocation
from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.multiraft.replica import Replica, ReplicaHost
from relay.cluster.raft.types import LEADER, NONE
from relay.errors import RelayError
from relay.util.node_ids import NodeId

TRANSFERS_MAX: Final = 16
"""The maximum number of leadership transfers per check. It is limited because each transfer causes an election."""


class LeaderBalancer:
    """Decides when this node transfers the leadership of its Raft groups, and to which node."""

    __slots__ = (
        "_colocation",
        "_deadline",
        "_failed_targets",
        "_groups",
        "_host",
        "_leading_since",
        "_on_retired",
        "_replicas",
        "_transfer_targets",
        "_was_colocating",
    )

    def __init__(
        self,
        host: ReplicaHost,
        replicas: Mapping[int, Replica],
        groups: Mapping[int, RaftGroup],
        colocation: LeaderColocation,
    ) -> None:
        self._host = host
        self._replicas = replicas
        self._groups = groups
        self._colocation = colocation
        self._was_colocating = False  # at the last check
        self._on_retired: Callable[[], object] | None = None
        self._deadline = 0
        self._transfer_targets: dict[int, int] = {}  # the target of each transfer at the last check
        self._failed_targets: set[int] = set()
        self._leading_since: dict[int, int] = {}  # for each group that this node leads, the tick of the first check

    def tick(self) -> None:
        """Rebalance leadership if a check is due. During shutdown, continue to hand over all groups instead."""
        if self._on_retired is not None:
            self._retire_step()
        elif len(self._groups) > 1 and self._host.ticks % self._host.options.balance_ticks == 0:
            self._check_placement()

    def retire(self, done: Callable[[], object]) -> None:
        """Transfer the leadership of every group that has a reachable successor.

        ``done`` is called when the transfers have finished, or after two election timeouts.
        """
        self._on_retired = done
        self._deadline = self._host.ticks + 2 * self._host.options.election_ticks
        self._retire_step()

    def transfer_all(self) -> None:
        """Hand over every group that this node leads, because its log is full.

        A leader with a full log would block every write to its groups.
        """
        for number, replica in self._replicas.items():
            if replica.raw.raft.lead_transferee == NONE and self._can_transfer(replica):
                self._groups[number].transfer(0, _ignore_outcome)

    def _retire_step(self) -> None:
        transferable = [number for number, replica in self._replicas.items() if self._can_transfer(replica)]
        if not transferable or self._host.ticks >= self._deadline:
            retired, self._on_retired = self._on_retired, None
            if retired is not None:
                retired()
            return
        for number in transferable:
            if self._replicas[number].raw.raft.lead_transferee == NONE:
                self._groups[number].transfer(0, _ignore_outcome)

    def _can_transfer(self, replica: Replica) -> bool:
        raft = replica.raw.raft
        linked = self._host.outbound.is_linked_to
        return raft.role == LEADER and any(linked(node) for node in raft.configuration.incoming if node != raft.id)

    def _check_placement(self) -> None:
        is_colocating = self._colocation.is_agreed()
        if is_colocating:
            self._colocate_step()
        elif not self._was_colocating:  # A voter that has just returned has until the next check to agree.
            self._balance_step()
        self._was_colocating = is_colocating

    def _colocate_step(self) -> None:
        target = self._colocation.find_target()
        if target is None:
            return
        movable = [number for number, replica in self._replicas.items() if _can_take_over(target, replica)]
        for number in movable[:TRANSFERS_MAX]:
            self._groups[number].transfer(target, _ignore_outcome)

    def _balance_step(self) -> None:
        for number, node in self._transfer_targets.items():
            if self._replicas[number].raw.raft.lead == node:
                self._failed_targets.discard(node)
            else:
                self._failed_targets.add(node)
        self._transfer_targets.clear()

        leader_counts: Counter[int] = Counter({self._host.node: 0})
        led_here = []
        for number, replica in self._replicas.items():
            raft = replica.raw.raft
            if raft.lead != NONE:
                leader_counts[raft.lead] += 1
            if raft.role == LEADER:
                led_here.append(number)
                for node in raft.configuration.incoming:
                    if self._host.outbound.is_linked_to(node):
                        leader_counts.setdefault(node, 0)

        self._leading_since = {number: self._leading_since.get(number, self._host.ticks) for number in led_here}
        # Among the groups gained since the last check, one that was transferred has usually had more elections.
        led_here.sort(key=lambda number: (self._leading_since[number], self._replicas[number].raw.raft.term))

        fair_share = math.ceil(len(self._replicas) / len(leader_counts))
        excess = max(0, len(led_here) - fair_share)
        for number in led_here[: min(excess, TRANSFERS_MAX)]:
            replica = self._replicas[number]
            eligible = [node for node in self._up_to_date_voters(replica) if leader_counts[node] < fair_share]
            if eligible and replica.raw.raft.lead_transferee == NONE:
                target = min(eligible, key=lambda node: (node in self._failed_targets, leader_counts[node], node))
                self._transfer_targets[number] = target
                leader_counts[target] += 1
                self._groups[number].transfer(target, _ignore_outcome)

    def _up_to_date_voters(self, replica: Replica) -> list[NodeId]:
        """Return the reachable voters that have the whole log and are not waiting for a snapshot."""
        raft = replica.raw.raft
        return [
            node
            for node, progress in raft.peers
            if node in raft.configuration.incoming
            and progress.match == raft.log.last_index
            and self._host.outbound.is_linked_to(node)
            and node not in replica.copying_to
        ]


def _can_take_over(node: NodeId, replica: Replica) -> bool:
    """Return whether ``replica`` leads its group, and could hand it to ``node`` without holding up writes for long."""
    raft = replica.raw.raft
    if raft.role != LEADER or raft.lead_transferee != NONE or node not in raft.configuration.incoming:
        return False
    # A busy group nearly always has entries in flight. The transfer waits for those.
    return raft.progress[node].match >= raft.log.committed and node not in replica.copying_to


def _ignore_outcome(result: object, error: RelayError | None) -> None:
    """Ignore the outcome of a transfer, because the next check sees which node leads."""
