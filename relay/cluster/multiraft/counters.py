"""Counters for elections and snapshots, exposed as metrics."""

from __future__ import annotations


class Counters:
    """Totals over all Raft groups of a node. They are never reset."""

    __slots__ = (
        "elections", "leader_changes", "snapshots_received", "snapshots_sent", "snapshots_taken",
        "snapshots_unreceived", "snapshots_unsent", "snapshots_untaken",
    )  # fmt: skip

    def __init__(self) -> None:
        self.elections = 0
        """The terms in which this node requested votes. Failed pre-votes do not count."""
        self.leader_changes = 0
        """The number of times a leader became known, even if it was the same node again."""
        self.snapshots_taken = 0
        """The number of snapshots that were written completely. ``snapshots_untaken`` counts the failed attempts. Sent
        and received snapshots have the same pair of counters.
        """
        self.snapshots_sent = 0
        self.snapshots_received = 0
        self.snapshots_untaken = 0
        self.snapshots_unsent = 0
        self.snapshots_unreceived = 0
