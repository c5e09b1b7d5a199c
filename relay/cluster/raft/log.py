"""The Raft log: the stored entries, the entries not yet on disk ("unstable"), and the commit and apply positions.

::

    ── compacted ──┃── applied ── applying ── committed ──────── last
                first_index

The log changes only by appending. An append may replace conflicting entries at the end of the log, but never committed
ones. If two logs have the same term at some index, they are identical up to that index (Raft paper, section 5.3). To
validate an append, it is therefore enough to compare the term of the one entry that precedes it.
"""

from __future__ import annotations

from collections.abc import Callable

from relay.cluster.raft.errors import Compacted, RaftInvariantError, StorageError, Unavailable
from relay.cluster.raft.logger import INFO, Logger, emit, invariant_error
from relay.cluster.raft.storage import Storage
from relay.cluster.raft.types import NO_LIMIT, Entry, Snapshot, limit_size
from relay.cluster.raft.unstable import Unstable


class RaftLog:
    """Presents the durable and unstable entries as one log."""

    __slots__ = (
        "_applying_paused",
        "_applying_size",
        "_logger",
        "_storage",
        "applied",
        "applying",
        "applying_size_max",
        "committed",
        "last_index",
        "last_term",
        "unstable",
    )

    def __init__(self, storage: Storage, logger: Logger, applying_size_max: int = NO_LIMIT) -> None:
        first = storage.first_index()
        last = storage.last_index()
        self._storage = storage
        self._logger = logger
        # The entries and the snapshot that the storage does not have yet.
        self.unstable = Unstable(last + 1, logger)
        # The highest index known to be on a quorum. Never decreases. committed <= last_index.
        self.committed = first - 1
        # The highest index submitted for applying. applied <= applying <= committed.
        self.applying = first - 1
        # The highest index applied to the state machine. Never decreases.
        self.applied = first - 1
        # The position of the last entry, or of the snapshot if there is none. Cached because every message needs it.
        self.last_index = last
        self.last_term = storage.term(last)
        # The limit on bytes submitted but not yet applied. One entry may exceed it.
        self.applying_size_max = applying_size_max
        # The bytes submitted but not yet applied. Counted only if there is a limit.
        self._applying_size = 0
        # The limit is reached, or the next entry would pass it.
        self._applying_paused = False

    def __str__(self) -> str:
        unstable = self.unstable
        return (
            f"committed={self.committed}, applied={self.applied}, applying={self.applying}, "
            f"unstable.offset={unstable.offset}, unstable.offsetInProgress={unstable.offset_in_progress}, "
            f"len(unstable.Entries)={len(unstable.entries)}"
        )

    def maybe_append(self, term: int, index: int, entries: tuple[Entry, ...], committed: int) -> int | None:
        """Append entries from the leader, which follow the entry with the given ``term`` and ``index``.

        Return the index of the last of these entries, or None if this log does not contain the preceding entry. This
        implements the receiver's steps 2 to 5 of AppendEntries (paper figure 2).
        """
        if index == self.last_index and term == self.last_term:  # fast path: nothing can conflict at the end
            if entries:
                self.append(entries)
            last_new = index + len(entries)
        else:
            if not self.matches(term, index):
                return None
            last_new = index + len(entries)
            conflict = _find_conflict(self, self._logger, entries)
            if conflict:
                if conflict <= self.committed:
                    raise invariant_error(
                        self._logger,
                        "entry %d conflict with committed entry [committed(%d)]",
                        conflict,
                        self.committed,
                    )
                self.append(entries[conflict - index - 1 :])

        if committed > self.committed:
            self.commit_to(min(committed, last_new))
        return last_new

    def append(self, entries: tuple[Entry, ...]) -> int:
        """Append one or more entries, replacing any that they overlap, and return the new last index."""
        after = entries[0].index - 1
        if after < self.committed:
            raise invariant_error(self._logger, "after(%d) is out of range [committed(%d)]", after, self.committed)

        unstable = self.unstable
        if after == self.last_index:  # fast path: appending at the end
            unstable.entries.extend(entries)
        else:
            unstable.truncate_and_append(entries)
        last = entries[-1]
        self.last_index = last.index
        self.last_term = last.term
        return last.index

    def next_committed_entries(self, allow_unstable: bool) -> tuple[Entry, ...]:
        """Return the next entries to apply. Entries not yet on disk are included only if ``allow_unstable`` is set."""
        if not self.has_next_committed_entries(allow_unstable):
            return ()
        high = self.committed if allow_unstable else self._last_appliable_index(allow_unstable)
        return self.slice(self.applying + 1, high + 1, self.applying_size_max - self._applying_size)

    def has_next_committed_entries(self, allow_unstable: bool) -> bool:
        """Return whether there are entries to apply. The result is False while a snapshot is waiting to be applied."""
        if self.applying >= self.committed or self._applying_paused or self.unstable.snapshot is not None:
            return False
        return allow_unstable or self.applying < self._last_appliable_index(allow_unstable)

    def accept_applying(self, index: int, size: int, allow_unstable: bool) -> None:
        """Record that the entries up to ``index``, totalling ``size`` bytes, were handed to the state machine."""
        if self.committed < index:
            raise invariant_error(
                self._logger,
                "applying(%d) is out of range [prevApplying(%d), committed(%d)]",
                index,
                self.applying,
                self.committed,
            )
        self.applying = index
        if self.applying_size_max != NO_LIMIT:
            self._applying_size += size
            # If some entries were held back, the next one would have exceeded the limit.
            is_at_limit = self._applying_size >= self.applying_size_max
            self._applying_paused = is_at_limit or index < self._last_appliable_index(allow_unstable)

    def applied_to(self, index: int, size: int) -> None:
        """Record that the state machine has applied the entries up to ``index``, totalling ``size`` bytes."""
        if self.committed < index or index < self.applied:
            raise invariant_error(
                self._logger,
                "applied(%d) is out of range [prevApplied(%d), committed(%d)]",
                index,
                self.applied,
                self.committed,
            )
        self.applied = index
        if self.applying < index:
            self.applying = index
        if self._applying_size:
            self._applying_size = max(0, self._applying_size - size)
            self._applying_paused = self._applying_size >= self.applying_size_max

    def commit_to(self, index: int) -> None:
        """Advance the commit index to ``index``, unless it is already there or beyond."""
        if self.committed < index:
            if self.last_index < index:
                raise invariant_error(
                    self._logger,
                    "tocommit(%d) is out of range [lastIndex(%d)]. Was the raft log corrupted, truncated, or lost?",
                    index,
                    self.last_index,
                )
            self.committed = index

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log with a snapshot from the leader (Raft paper, section 7)."""
        emit(
            self._logger,
            INFO,
            "log [%s] starts to restore snapshot [index: %d, term: %d]",
            self,
            snapshot.index,
            snapshot.term,
        )
        self.committed = snapshot.index
        self.unstable.restore(snapshot)
        self.last_index = snapshot.index
        self.last_term = snapshot.term

    def snapshot(self) -> Snapshot:
        """Return the latest snapshot. The storage may raise :class:`SnapshotUnavailable`."""
        return self.unstable.snapshot or self._storage.snapshot()

    def first_index(self) -> int:
        """Return the first index that is not compacted."""
        snapshot = self.unstable.snapshot
        return self._storage.first_index() if snapshot is None else snapshot.index + 1

    def term(self, index: int) -> int:
        """Return the term of the entry at ``index``. Raises ``Compacted`` or ``Unavailable``.

        The term of the last compacted entry, at ``first_index - 1``, is still available.
        """
        if index == self.last_index:
            return self.last_term
        if index > self.last_index:
            raise Unavailable

        unstable = self.unstable
        if index >= unstable.offset:
            return unstable.entries[index - unstable.offset].term
        if unstable.snapshot is not None and unstable.snapshot.index == index:
            return unstable.snapshot.term
        if index + 1 < self.first_index():
            raise Compacted
        return self._storage.term(index)

    def term_or_zero(self, index: int) -> int:
        """Return the term at ``index``, or 0 if the entry is compacted or missing."""
        try:
            return self.term(index)
        except StorageError:
            return 0

    def matches(self, term: int, index: int) -> bool:
        """Return whether the entry at ``index`` has ``term``."""
        try:
            return self.term(index) == term
        except StorageError:
            return False

    def is_up_to_date(self, term: int, index: int) -> bool:
        """Return whether a log ending with ``(term, index)`` is at least as up to date as this one (paper 5.4.1)."""
        return term > self.last_term or (term == self.last_term and index >= self.last_index)

    def slice(self, low: int, high: int, size_max: int) -> tuple[Entry, ...]:
        """Return entries ``low`` to ``high - 1``. Raises ``Compacted``.

        The result is limited to ``size_max`` bytes, but the first entry is included even if it is larger.
        """
        unstable = self.unstable
        offset = unstable.offset
        if low >= offset:
            if low + 1 == high <= self.last_index + 1:  # fast path: one entry, not yet durable
                return (unstable.entries[low - offset],)
            return limit_size(unstable.slice(low, high), size_max)

        if low < self.first_index():
            raise Compacted
        if high > self.last_index + 1 or low > high:
            raise invariant_error(
                self._logger, "slice[%d,%d) out of bound [%d,%d]", low, high, self.first_index(), self.last_index
            )

        stored_high = min(high, offset)
        if low == stored_high:
            return ()
        try:
            stored = tuple(self._storage.entries(low, stored_high, size_max))
        except Unavailable:
            raise invariant_error(
                self._logger, "entries[%d:%d) is unavailable from storage", low, stored_high
            ) from None
        if high <= offset or len(stored) < stored_high - low:
            return stored
        return limit_size(stored + unstable.slice(offset, high), size_max)

    def _last_appliable_index(self, allow_unstable: bool) -> int:
        return self.committed if allow_unstable else min(self.committed, self.unstable.offset - 1)


def find_conflict_by_term(log: RaftLog, index: int, term: int) -> tuple[int, int]:
    """Find the last entry whose index is at most ``index`` and whose term is at most ``term``.

    Return its index and term. The term is 0 if it is unknown. This entry is the latest point at which two diverging
    logs may still match. Leader and follower both use it to skip whole terms (paper 5.3, end).
    """
    while index > 0:
        try:
            local_term = log.term(index)
        except StorageError:
            return index, 0
        if local_term <= term:
            return index, local_term
        index -= 1
    return 0, 0


def any_entry_matches(log: RaftLog, low: int, high: int, size_max: int, predicate: Callable[[Entry], bool]) -> bool:
    """Return whether ``predicate`` is true for any entry from ``low`` to ``high - 1``.

    The entries are read in batches of at most ``size_max`` bytes.
    """
    while low < high:
        page = log.slice(low, high, size_max)
        if not page:
            raise RaftInvariantError(f"got 0 entries in [{low}, {high})")
        if any(predicate(entry) for entry in page):
            return True
        low += len(page)
    return False


def _find_conflict(log: RaftLog, logger: Logger, entries: tuple[Entry, ...]) -> int:
    """Find the first entry in ``entries`` that is missing from the log. Return its index, or 0 if none is missing."""
    for entry in entries:
        if not log.matches(entry.term, entry.index):
            if entry.index <= log.last_index:
                emit(
                    logger,
                    INFO,
                    "found conflict at index %d [existing term: %d, conflicting term: %d]",
                    entry.index,
                    log.term_or_zero(entry.index),
                    entry.term,
                )
            return entry.index
    return 0
