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
from functools import partial
from typing import Final

from relay.cluster.clock import ClusterClock
from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.slots.interfaces import AppliedEntry, ReplicaStore
from relay.cluster.slots.majority_room import MajorityRoom
from relay.cluster.slots.proposer import OrderedProposer
from relay.errors import RelayError
from relay.interfaces.problems import Problem
from relay.interfaces.slot_commands import AdvanceTime, Audit, Operation, ReportDigest, ReportRoom, _ResetEpochs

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
        store: ReplicaStore,
        proposer: OrderedProposer,
        clock: ClusterClock,
        monotonic_s: Callable[[], float],
    ) -> None:
        self._group = group
        self._store = store
        self._proposer = proposer
        self._clock = clock
        self._monotonic_s = monotonic_s
        self._room = MajorityRoom(group, store, proposer, monotonic_s)
        self._verify_at_s = 0.0
        self._audit_at_s = 0.0
        self._audit_due = True
        self._has_changed = False  # since the last audit
        self._is_proposing = False  # one of this object's commands is in flight
        self._reported_index = 0  # the index of the audit for which this node last reported
        self._reports: dict[int, dict[int, bytes]] = {}  # by audit and node
        self._is_reporting_divergence = False
        self._recorded_forks: dict[int, int] = {}  # the index in the last ``_ResetEpochs`` for each node
        self._lacks_majority_digest = False

    def write_refusal(self) -> str:
        """Return the reason why this node must not write to the group, or ""."""
        if self._store.damage:
            return REBUILDING
        if not self._clock.try_to_agree():
            return NO_TIME
        return ""

    def problems(self) -> Iterator[Problem]:
        """Yield the replica's current problem, if it has one."""
        store = self._store
        if store.damage:
            remedy = "it is being rebuilt from another node, which must be running and sound"
            yield Problem("divergence" if store.diverged else "damage", f"{store.damage}; {remedy}", unready=True)
        elif self._lacks_majority_digest:
            message = (
                f"the replicas of group {self._group.number} differ and no majority agrees; start any voter that is "
                "down, or replace the node that you do not trust"
            )
            yield Problem("divergence", message)

    def operation_executed(self, operation: Operation) -> None:
        """Take note of an operation that the replica has executed."""
        if type(operation) is ReportDigest:
            self._reports.setdefault(operation.index, {})[operation.node] = operation.digest
            if len(self._reports) > AUDITS_KEPT:
                del self._reports[min(self._reports)]
            self._compare_digests()
        elif type(operation) is ReportRoom:
            self._room.record(operation)
        elif type(operation) is _ResetEpochs:
            self._recorded_forks[operation.node] = operation.index
            self._has_changed = True
        elif type(operation) is Audit:
            self._has_changed = False
            self._audit_at_s = self._monotonic_s() + AUDIT_S
        else:
            self._has_changed = True

    def record_fork(self, node: int, index: int) -> bool:
        """Start new epochs, because ``node`` has committed entries before ``index`` that the group has lost.

        Return whether the node's data may now be replaced. Until then, the node keeps asking, so a crash or a leader
        change cannot hide the loss from subscribers.
        """
        if self._recorded_forks.get(node) == index:
            return True
        if not self._is_proposing:
            self._propose(_ResetEpochs(node, index))
        return False

    def poll(self) -> None:
        """Start any periodic task that is due: verifying the file, auditing, or advancing the log's time."""
        store = self._store
        now_s = self._monotonic_s()
        if store.damage:
            self._proposer.abandon(REBUILDING)
            self._audit_due = True
            self._lacks_majority_digest = False
            return

        if now_s >= self._verify_at_s:
            self._verify_at_s = now_s + VERIFY_S
            store.verify()
        self._room.poll()
        self._compare_digests()

        now_ms = self._clock.agreed_ms()
        if self._is_proposing or now_ms is None or not self._group.leader:
            return

        digest = store.digest
        if digest is not None and digest[0] != self._reported_index and self._group.node in self._group.status().voters:
            self._reported_index = digest[0]
            self._propose(ReportDigest(self._group.node, *digest))
        elif self._audit_due or (self._group.leading and self._has_changed and now_s >= self._audit_at_s):
            self._audit_due = False
            self._propose(Audit(now_ms))
        elif self._group.leading and store.time_ms > now_ms + CLOCKS_CORRECTED_MS:
            self._propose(AdvanceTime(now_ms))
        elif self._group.leading:
            store.find_expired(now_ms, partial(self._expiry_checked, now_ms))

    def _expiry_checked(self, now_ms: int, has_expired_data: bool) -> None:
        if has_expired_data:
            self._propose(AdvanceTime(now_ms))

    def _compare_digests(self) -> None:
        """Compare the local digest with those that the voters have reported for the same audit."""
        if self._store.digest is None:
            return

        index, own_digest = self._store.digest
        voters = self._group.status().voters
        reports = self._reports.get(index, {})
        votes = Counter(digest for node, digest in reports.items() if node in voters)
        majority_digest = next((digest for digest, count in votes.items() if 2 * count > len(voters)), None)

        if majority_digest is not None or len(votes) > 1:
            self._lacks_majority_digest = majority_digest is None
        if majority_digest is not None and majority_digest != own_digest and not self._is_reporting_divergence:
            self._report_divergence(index)

    def _report_divergence(self, index: int) -> None:
        """Start new epochs, because this replica's clients may have seen other publications, and stop using it."""

        def mark_diverged(entry: AppliedEntry | None, error: RelayError | None) -> None:
            self._is_reporting_divergence = False
            self._store.mark_damaged(
                f"has diverged: it differs from a majority at entry {index} of the log", diverged=True
            )

        self._is_reporting_divergence = True
        self._proposer.send(_ResetEpochs(self._group.node, index), mark_diverged)

    def _propose(self, operation: AdvanceTime | Audit | ReportDigest | _ResetEpochs) -> None:
        def done(entry: AppliedEntry | None, error: RelayError | None) -> None:
            self._is_proposing = False
            if error is not None and type(operation) is not AdvanceTime:
                self._audit_due = True

        self._is_proposing = True
        self._proposer.send(operation, done)
