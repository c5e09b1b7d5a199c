"""Counters for elections and snapshots, exposed as metrics."""

from __future__ import annotations


class Counters:
    """Totals over all Raft groups of a node. They are never reset."""

    __slots__ = (
        "elections",
        "leader_changes",
        "snapshot_receive_failures",
        "snapshot_send_failures",
        "snapshot_take_failures",
        "snapshots_received",
        "snapshots_sent",
        "snapshots_taken",
    )

    def __init__(self) -> None:
        self.elections = 0
        """The number of terms in which this node requested votes. Failed pre-votes do not count."""
        self.leader_changes = 0
        """The number of times that this node learned of a leader. The re-election of the same leader also counts."""
        self.snapshots_taken = 0
        """The number of snapshots that were written completely.

        ``snapshot_take_failures`` counts the failed attempts. In the same way, ``snapshots_sent`` and
        ``snapshots_received`` count successful transfers, while ``snapshot_send_failures`` and
        ``snapshot_receive_failures`` count failed ones.
        """
        self.snapshots_sent = 0
        self.snapshots_received = 0
        self.snapshot_take_failures = 0
        self.snapshot_send_failures = 0
        self.snapshot_receive_failures = 0
