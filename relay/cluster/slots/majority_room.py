"""Keeps a node from proposing more than a majority of a Raft group's voters can store.

A node checks its own disk before it proposes a command, and the replicas then have to apply it. A minority with fuller
disks only stalls itself. A stalled majority could not even commit the purge that would free its disks.

So a node whose disk is low announces in the log how large the group's file may become there. The announcements change
no replica, and expire unless they are repeated.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.slots.interfaces import ReplicaStore
from relay.cluster.slots.proposer import OrderedProposer
from relay.interfaces.slot_commands import ReportRoom

REPEAT_S: Final = 10.0
EXPIRY_S: Final = 30.0
CHANGE_DIVISOR: Final = 16
"""A change by this part of a burst is announced at once."""


class MajorityRoom:
    """Announces this node's room, and tells ``store`` that of the majority. Call ``poll`` once a second."""

    def __init__(
        self, group: RaftGroup, store: ReplicaStore, proposer: OrderedProposer, monotonic_s: Callable[[], float]
    ) -> None:
        self._group = group
        self._store = store
        self._proposer = proposer
        self._monotonic_s = monotonic_s
        self._reports: dict[int, tuple[ReportRoom, float]] = {}
        """The latest report of each node, and when it arrived."""
        self._is_proposing = False

    def record(self, report: ReportRoom) -> None:
        """Take note of a report that the replica has applied."""
        self._reports[report.node] = report, self._monotonic_s()
        self._update_store()

    def poll(self) -> None:
        """Expire old reports, and propose this node's if that is due."""
        if self._reports:
            oldest_s = self._monotonic_s() - EXPIRY_S
            self._reports = {node: entry for node, entry in self._reports.items() if entry[1] > oldest_s}
            self._update_store()

        report = self._store.report_room(self._group.node)
        if self._is_due(report) and self._group.leader and not self._is_proposing:
            self._is_proposing = True
            self._proposer.send(report, self._proposed)

    def _is_due(self, report: ReportRoom) -> bool:
        if report.node not in self._reports:
            return self._store.is_disk_low
        previous, arrived_s = self._reports[report.node]
        if abs(report.file_bytes_max - previous.file_bytes_max) > report.burst_bytes // CHANGE_DIVISOR:
            return True
        return self._store.is_disk_low and self._monotonic_s() - arrived_s >= REPEAT_S

    def _proposed(self, entry: object, error: object) -> None:
        self._is_proposing = False  # A later poll repeats a report that has failed.

    def _update_store(self) -> None:
        voters = self._group.status().voters
        reports = [self._reports[node][0] for node in voters if node in self._reports]
        reports.sort(key=lambda report: report.file_bytes_max)
        dispensable = max(0, len(voters) - 1) // 2
        self._store.majority_room = reports[dispensable] if len(reports) > dispensable else None
