"""The tail of the Raft log that is not yet known to be durable.

::

        storage                    unstable
    ── … 5 6 7 ──┃── 8  9  10 ── 11  12 ──▶
                 offset        offset_in_progress
                   being written   not yet submitted

``offset`` is the index of the first entry that is held here. If the storage already has entries at or after that index,
they are outdated and the pending write will replace them. A snapshot from the leader is also held here until it has
been written. It precedes the entries.
"""

from __future__ import annotations

from relay.cluster.raft.logger import DEBUG, INFO, Logger, emit, invariant_error
from relay.cluster.raft.types import Entry, Snapshot


class Unstable:
    """Holds entries and a snapshot that have been accepted but not yet persisted."""

    __slots__ = ("_logger", "entries", "offset", "offset_in_progress", "snapshot", "snapshot_in_progress")

    def __init__(self, offset: int, logger: Logger) -> None:
        # entries[i] has index offset + i. Indexes are consecutive, and terms never decrease.
        self.entries: list[Entry] = []
        # The index of the first or next unstable entry. All earlier entries are in the storage.
        self.offset = offset
        # Entries below this were submitted for writing. offset <= offset_in_progress <= offset + len(entries).
        self.offset_in_progress = offset
        # A received snapshot, at index offset - 1, that is not yet in the storage.
        self.snapshot: Snapshot | None = None
        # Whether the snapshot was submitted for writing. Always False if there is none.
        self.snapshot_in_progress = False
        self._logger = logger

    def next_entries(self) -> tuple[Entry, ...]:
        """Return the entries that have not been submitted for writing."""
        submitted_count = self.offset_in_progress - self.offset
        if submitted_count == len(self.entries):
            return ()
        return tuple(self.entries[submitted_count:] if submitted_count else self.entries)

    def next_snapshot(self) -> Snapshot | None:
        """Return the snapshot, unless it has been submitted for writing."""
        return None if self.snapshot_in_progress else self.snapshot

    def accept_in_progress(self) -> None:
        """Mark all current entries and the snapshot as submitted."""
        self.offset_in_progress = self.offset + len(self.entries)
        if self.snapshot is not None:
            self.snapshot_in_progress = True

    def stable_to(self, term: int, index: int) -> None:
        """Discard the entries up to ``(term, index)``, which are now durable.

        The caller must ensure that no pending write will replace them.
        """
        if index < self.offset:
            if self.snapshot is not None and self.snapshot.index == index:
                emit(self._logger, INFO, "entry at index %d matched unstable snapshot; ignoring", index)
            else:
                emit(self._logger, DEBUG, "entry at index %d missing from unstable log; ignoring", index)
            return

        position = index - self.offset
        if position >= len(self.entries):
            emit(self._logger, DEBUG, "entry at index %d missing from unstable log; ignoring", index)
            return
        local_term = self.entries[position].term
        if local_term != term:
            # Another leader's entries have replaced the ones that were written.
            emit(
                self._logger,
                INFO,
                "entry at (index,term)=(%d,%d) mismatched with entry at (%d,%d) in unstable log; ignoring",
                index,
                term,
                index,
                local_term,
            )
            return

        if position + 1 == len(self.entries):
            self.entries.clear()
        else:
            del self.entries[: position + 1]
        self.offset = index + 1
        if self.offset_in_progress < self.offset:
            self.offset_in_progress = self.offset

    def stable_snapshot_to(self, index: int) -> None:
        """Discard the snapshot at ``index``, which is now durable. A newer snapshot is left alone."""
        if self.snapshot is not None and self.snapshot.index == index:
            self.snapshot = None
            self.snapshot_in_progress = False

    def restore(self, snapshot: Snapshot) -> None:
        """Discard all entries, and hold ``snapshot`` as the new start of the log."""
        self.entries = []
        self.offset = self.offset_in_progress = snapshot.index + 1
        self.snapshot = snapshot
        self.snapshot_in_progress = False

    def truncate_and_append(self, entries: tuple[Entry, ...]) -> None:
        """Append ``entries``, after discarding any existing entries at the same or higher indexes (Raft paper, 5.3)."""
        first = entries[0].index
        if first == self.offset + len(self.entries):
            self.entries.extend(entries)
        elif first <= self.offset:
            emit(self._logger, INFO, "replace the unstable entries from index %d", first)
            self.entries = list(entries)
            self.offset = self.offset_in_progress = first
        else:
            emit(self._logger, INFO, "truncate the unstable entries before index %d", first)
            self._check_bounds(self.offset, first)
            del self.entries[first - self.offset :]
            self.entries.extend(entries)
            # A later write will replace the truncated entries that are being written now.
            self.offset_in_progress = min(self.offset_in_progress, first)

    def slice(self, low: int, high: int) -> tuple[Entry, ...]:
        """Return entries ``low`` to ``high - 1``, which must all be unstable."""
        self._check_bounds(low, high)
        return tuple(self.entries[low - self.offset : high - self.offset])

    def _check_bounds(self, low: int, high: int) -> None:
        if low > high:
            raise invariant_error(self._logger, "invalid unstable.slice %d > %d", low, high)
        upper = self.offset + len(self.entries)
        if low < self.offset or high > upper:
            raise invariant_error(
                self._logger, "unstable.slice[%d,%d) out of bound [%d,%d]", low, high, self.offset, upper
            )
