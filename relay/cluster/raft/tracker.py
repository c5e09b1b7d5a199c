"""Tracks each follower's replication progress and flow control on the Raft leader.

The leader keeps each follower in one of three states, and changes the state as follows:

    from       to         when
    probe      replicate  an append was acknowledged
    replicate  probe      an append was rejected, or the transport reported a failure
    any        snapshot   the entry before the next append is compacted
    snapshot   replicate  the follower acknowledged an index from which the leader's log can continue
    snapshot   probe      the application reported that the snapshot was delivered, or failed

In the ``probe`` state, the leader sends one append per heartbeat to find the point at which the two logs diverge (Raft
paper, section 5.3). In the ``replicate`` state, it sends appends without waiting for responses, up to the limits of
:class:`Inflights` (Raft thesis, section 10.2.1). In the ``snapshot`` state, it waits for a snapshot transfer to finish
(Raft paper, section 7).

Only one field affects Raft's safety: ``match``, the highest index that the follower is known to have. The other fields
are the leader's estimates.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from relay.cluster.raft.errors import RaftInvariantError

PROBE: Final = 0
REPLICATE: Final = 1
SNAPSHOT: Final = 2
PROGRESS_NAMES: Final = ("StateProbe", "StateReplicate", "StateSnapshot")


class Inflights:
    """The window of appends sent and not yet acknowledged, limited in messages and in bytes."""

    __slots__ = ("_bytes", "_bytes_max", "_count_max", "_window", "full")

    def __init__(self, count_max: int, bytes_max: int = 0) -> None:
        self._count_max = count_max
        # 0: no limit in bytes.
        self._bytes_max = bytes_max
        # The total payload bytes in the window.
        self._bytes = 0
        # (last index of the message, its payload bytes), indexes ascending; at most _count_max of them.
        self._window: deque[tuple[int, int]] = deque()
        # Whether a limit is reached; one message may exceed the byte limit. Cached because every send checks it.
        self.full = False

    def add(self, index: int, size: int) -> None:
        """Record that a message was sent, with ``size`` bytes of payload and with entries up to ``index``.

        ``index`` must not be lower than in the previous call.
        """
        if self.full:
            raise RaftInvariantError("cannot add into a Full inflights")
        window = self._window
        window.append((index, size))
        self._bytes += size
        self.full = len(window) >= self._count_max or 0 < self._bytes_max <= self._bytes

    def free_up_to(self, index: int) -> None:
        """Remove the messages that an acknowledgement of ``index`` covers."""
        window = self._window
        if not window or index < window[0][0]:
            return
        while window and window[0][0] <= index:
            self._bytes -= window.popleft()[1]
        self.full = len(window) >= self._count_max or 0 < self._bytes_max <= self._bytes

    def reset(self) -> None:
        """Empty the window."""
        if self._window:
            self._window.clear()
        self._bytes = 0
        self.full = False

    def count(self) -> int:
        """Return the number of messages in the window."""
        return len(self._window)


class Progress:
    """The leader's view of one node's replication state."""

    __slots__ = (
        "flow_paused",
        "inflights",
        "is_learner",
        "match",
        "next",
        "pending_snapshot",
        "recent_active",
        "sent_commit",
        "state",
    )

    def __init__(
        self, inflights: Inflights, *, match: int = 0, next: int = 1, is_learner: bool = False, active: bool = False
    ) -> None:
        # The highest index at which the node's log is known to match ours (paper figure 2, matchIndex). It never
        # decreases while we lead, because the commit index is computed from it.
        self.match = match
        # The first entry of the next append (nextIndex). 0 <= match < next; entries between are in flight.
        self.next = next
        # The highest commit index sent. May fall when the node turns out to have missed it. In snapshot state it equals
        # pending_snapshot and next - 1.
        self.sent_commit = 0
        # PROBE, REPLICATE or SNAPSHOT; the module docstring lists the transitions.
        self.state: int = PROBE
        # The index of the snapshot being sent in the snapshot state, and otherwise 0.
        self.pending_snapshot = 0
        # The node has responded since the last quorum check (thesis 6.2). Always true for the leader.
        self.recent_active = active
        # Appends are paused until the next heartbeat response, because a probe is in flight or the window is full.
        self.flow_paused = False
        # The window of the replicate state; empty in the others.
        self.inflights = inflights
        # The node receives entries but does not count towards a quorum (thesis 4.2.1).
        self.is_learner = is_learner

    def clone(self) -> Progress:
        """Return a copy for trying out a membership change. The copy shares this object's ``Inflights``."""
        other = Progress(
            self.inflights, match=self.match, next=self.next, is_learner=self.is_learner, active=self.recent_active
        )
        other.sent_commit = self.sent_commit
        other.state = self.state
        other.pending_snapshot = self.pending_snapshot
        other.flow_paused = self.flow_paused
        return other

    def reset(self, match: int, next: int) -> None:
        """Reset the progress, as at the start of a term."""
        self.match = match
        self.next = next
        self.sent_commit = 0
        self.recent_active = False
        self._enter(PROBE)

    def become_probe(self) -> None:
        """Start probing for the last index at which the logs match.

        If a snapshot was being sent, probing starts after the snapshot's index.
        """
        if self.state == SNAPSHOT:
            pending = self.pending_snapshot
            self._enter(PROBE)
            self.next = max(self.match + 1, pending + 1)
        else:
            self._enter(PROBE)
            self.next = self.match + 1
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def become_replicate(self) -> None:
        """Start pipelining appends after ``match``."""
        self._enter(REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        """Pause appends until the snapshot at ``index`` is acknowledged, or its transfer is reported as finished."""
        self._enter(SNAPSHOT)
        self.pending_snapshot = index
        self.next = index + 1
        self.sent_commit = index

    def sent_entries(self, count: int, size: int) -> None:
        """Record that an append with ``count`` entries and ``size`` payload bytes was sent."""
        if self.state == REPLICATE:
            if count:
                self.next += count
                self.inflights.add(self.next - 1, size)
            # Once the window is full, an append acts as a probe, and the next waits for a heartbeat response.
            self.flow_paused = self.inflights.full
        elif self.state == PROBE:
            # An empty append in probe state is sent to bring the follower back to replicate; it does not pause.
            if count:
                self.flow_paused = True
        else:
            raise RaftInvariantError(f"sending append in unhandled state {PROGRESS_NAMES[self.state]}")

    def can_bump_commit(self, index: int) -> bool:
        """Return whether sending ``index`` as the commit index could advance the follower's commit index.

        The follower can commit only the entries that have been sent to it.
        """
        return index > self.sent_commit and self.sent_commit < self.next - 1

    def maybe_update(self, index: int) -> bool:
        """Record an acknowledgement of ``index``. Return False if it is not new."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        self.flow_paused = False
        return True

    def maybe_decrease_to(self, rejected: int, hint: int) -> bool:
        """Handle a rejected append by lowering ``next``. ``rejected`` is the index that preceded the append's entries.

        Return False if the rejection is outdated.
        """
        if self.state == REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
            self.sent_commit = min(self.sent_commit, self.next - 1)
            return True
        # One probe is out at a time, so a rejection of anything else is stale.
        if self.next - 1 != rejected:
            return False
        self.next = max(min(rejected, hint + 1), self.match + 1)
        self.sent_commit = min(self.sent_commit, self.next - 1)
        self.flow_paused = False
        return True

    def is_paused(self) -> bool:
        """Return whether appends to the node are paused."""
        return self.state == SNAPSHOT or self.flow_paused

    def _enter(self, state: int) -> None:
        self.flow_paused = False
        self.pending_snapshot = 0
        self.state = state
        self.inflights.reset()

    def __str__(self) -> str:
        parts = [f"{PROGRESS_NAMES[self.state]} match={self.match} next={self.next}"]
        if self.is_learner:
            parts.append("learner")
        if self.is_paused():
            parts.append("paused")
        if self.pending_snapshot:
            parts.append(f"pendingSnap={self.pending_snapshot}")
        if not self.recent_active:
            parts.append("inactive")
        count = self.inflights.count()
        if count:
            parts.append(f"inflight={count}" + ("[full]" if self.inflights.full else ""))
        return " ".join(parts)
