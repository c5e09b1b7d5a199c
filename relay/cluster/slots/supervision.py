"""Advances the time in a Raft group's log, and checks that the local replica of the group's data is correct.

**Time.** All replicas must delete the same data, so they decide what has expired by a time that is recorded in the log,
not by their own clocks. The leader advances the log's time by appending an ``AdvanceTime`` entry. The entry holds the
*cluster's time*, which is a time that the clocks of a majority of the voters have already reached. The leader appends
the entry only when something is due to expire, so that an idle group writes nothing.

**Audits.** When it applies an ``Audit`` entry, every replica computes a digest (hash) of its state. Each voter then
appends its digest to the log. A replica whose digest differs from that of a majority stops using its database file. The
file is then rebuilt from another node (see ``relay.cluster.multiraft.snapshots.rebuild``). The leader starts an audit
every ``AUDIT_S`` seconds if the group's data has changed. Each node also starts an audit when it starts up.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from relay.cluster.clock import ClusterClock
from relay.cluster.feature_level import LEVEL_1, FeatureLevel
from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.slots.interfaces import AppliedEntry, ReplicaStore
from relay.cluster.slots.proposer import OrderedProposer
from relay.errors import RelayError
from relay.interfaces.problems import Problem
from relay.interfaces.slot_commands import AdvanceTime, Audit, Operation, ReportDigest

AUDIT_S: Final = 30.0
VERIFY_S: Final = 86_400.0
"""The interval at which the whole file is read and verified. That also happens after each start."""
AUDITS_KEPT: Final = 8
"""The number of recent audits whose results are remembered, for replicas that are slow to report."""
CLOCKS_CORRECTED_MS: Final = 120_000
"""If the log's time is more than this far ahead of the voters' clocks, the leader sets the log's time back.

Such a difference arises if the clocks of a majority were wrong and have since been corrected.
"""
REBUILDING: Final = "this node's copy of the data is damaged and is being rebuilt; try again, or use another node"
NO_TIME: Final = "this node does not know the cluster's time: it has not reached a majority of nodes whose clocks agree"


class ReplicaSupervisor:
    """Supervises the local replica of one Raft group that stores slots (shards). Call ``poll`` once a second."""

    def __init__(
        self,
        group: RaftGroup,
        view: ReplicaStore,
        proposer: OrderedProposer,
        level: FeatureLevel,
        clock: ClusterClock,
        steady_s: Callable[[], float],
    ) -> None:
        self._group = group
        self._view = view
        self._proposer = proposer
        self._level = level
        self._clock = clock
        self._steady_s = steady_s
        self._verify_at_s = 0.0
        self._audit_at_s = 0.0
        self._audit_due = True
        self._changed = False  # since the last audit
        self._busy = False  # one of this object's commands is in flight
        self._reported = 0  # the index of the audit for which this node last reported
        self._reports: dict[int, dict[int, bytes]] = {}  # by audit and node
        self._undecided = False

    def refusal(self) -> str:
        """Return the reason why this node must not write to the group, or ""."""
        if self._view.damage:
            return REBUILDING
        # Older nodes do not send their time, so until they are upgraded this node has to trust its own clock.
        return NO_TIME if self._level.allows(LEVEL_1) and self._clock.agreed_ms() is None else ""

    def problems(self) -> Iterator[Problem]:
        """Yield the replica's current problem, if it has one."""
        view = self._view
        if view.damage:
            remedy = "it is being rebuilt from another node, which must be running and sound"
            if not self._level.allows(LEVEL_1):
                remedy = "it will be rebuilt from another node once all nodes have been upgraded"
            yield Problem("divergence" if view.diverged else "damage", f"{view.damage}; {remedy}", unready=True)
        elif self._undecided:
            message = (
                f"the replicas of group {self._group.number} differ and no majority agrees; start any voter that is "
                "down, or replace the node that you do not trust"
            )
            yield Problem("divergence", message)

    def executed(self, operation: Operation) -> None:
        """Take note of an operation that the replica has executed."""
        if type(operation) is ReportDigest:
            self._reports.setdefault(operation.index, {})[operation.node] = operation.digest
            if len(self._reports) > AUDITS_KEPT:
                del self._reports[min(self._reports)]
            self._compare()
        elif type(operation) is Audit:
            self._changed = False
            self._audit_at_s = self._steady_s() + AUDIT_S
        else:
            self._changed = True

    def poll(self) -> None:
        """Start any periodic task that is due: verifying the file, auditing, or advancing the log's time."""
        view, now_s = self._view, self._steady_s()
        if view.damage:
            self._proposer.abandon(REBUILDING)
            self._audit_due, self._undecided = True, False
            return
        if now_s >= self._verify_at_s:
            self._verify_at_s = now_s + VERIFY_S
            view.verify()
        self._compare()
        now_ms, digest = self._clock.agreed_ms(), view.digest
        if self._busy or now_ms is None or not self._group.leader or not self._level.allows(LEVEL_1):
            return
        if digest is not None and digest[0] != self._reported and self._group.node in self._group.status().voters:
            self._reported = digest[0]
            self._propose(ReportDigest(self._group.node, *digest))
        elif self._audit_due or (self._group.leading and self._changed and now_s >= self._audit_at_s):
            self._audit_due = False
            self._propose(Audit(now_ms))
        elif self._group.leading and view.time_ms > now_ms + CLOCKS_CORRECTED_MS:
            self._propose(AdvanceTime(now_ms))
        elif self._group.leading:
            view.find_expired(now_ms, lambda found: self._propose(AdvanceTime(now_ms)) if found else None)

    def _compare(self) -> None:
        """Compare the local digest with those that the voters have reported for the same audit."""
        if self._view.digest is None:
            return
        index, own_digest = self._view.digest
        voters, reports = self._group.status().voters, self._reports.get(index, {})
        votes = Counter(digest for node, digest in reports.items() if node in voters)
        agreed = next((digest for digest, count in votes.items() if 2 * count > len(voters)), None)
        if agreed is not None or len(votes) > 1:
            self._undecided = agreed is None
        if agreed is not None and agreed != own_digest:
            self._view.reject(f"has diverged: it differs from a majority at entry {index} of the log", diverged=True)

    def _propose(self, operation: AdvanceTime | Audit | ReportDigest) -> None:
        def done(entry: AppliedEntry | None, error: RelayError | None) -> None:
            self._busy = False
            if error is not None and type(operation) is not AdvanceTime:
                self._audit_due = True

        self._busy = True
        self._proposer.send(operation, done)
