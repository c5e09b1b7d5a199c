"""Counters for elections and snapshots, exposed as metrics."""

from __future__ import annotations


class Counters:
    """Totals over all Raft groups of a node. They are never reset."""

    __slots__ = (
        "elections",
        "leader_changes",
        "snapshots_received",
        "snapshots_sent",
        "snapshots_taken",
        "snapshots_unreceived",
        "snapshots_unsent",
        "snapshots_untaken",
    )

    def __init__(self) -> None:
        self.elections = 0
        """The number of terms in which this node requested votes. Failed pre-votes do not count."""
        self.leader_changes = 0
        """The number of times that this node learned of a leader. The re-election of the same leader also counts."""
        self.snapshots_taken = 0
        """The number of snapshots that were written completely.

        ``snapshots_untaken`` counts the failed attempts. In the same way, ``snapshots_sent`` and ``snapshots_received``
        count successful transfers, while ``snapshots_unsent`` and ``snapshots_unreceived`` count failed ones.
        """
        self.snapshots_sent = 0
        self.snapshots_received = 0
        self.snapshots_untaken = 0
        self.snapshots_unsent = 0
        self.snapshots_unreceived = 0
