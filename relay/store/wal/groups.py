"""Tracks the Raft groups in the write-ahead log.

This module validates each group's writes, applies them once they are durable, and records which segments are still
needed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from relay.cluster.raft.types import ENTRY_CONF_CHANGE_V2
from relay.errors import LimitExceeded
from relay.store.wal.format import RECORD_HEAD_BYTES, SEQUENCE_SHIFT, Record
from relay.store.wal.raft_storage import EntryCache, GroupLog, encode_conf_state
from relay.store.wal.writer import GroupWrite, LogOptions

NON_ENTRY_RECORDS_BYTES = 4 * RECORD_HEAD_BYTES + 8  # restore, hard state with its vote, snapshot, compact


class GroupTable:
    """The ``GroupLog`` of each Raft group, by group number. It is used only in the reactor thread.

    ``GroupLog.pinned_segment`` is the oldest segment that holds one of the group's entries. Segments older than every
    pin can be deleted.
    """

    __slots__ = ("_cache", "_logs", "_options", "_pin_counts", "_read")

    def __init__(self, options: LogOptions, read: Callable[[int, int], Record]) -> None:
        self._options = options
        self._read = read
        self._cache = EntryCache(options.cache_bytes_max, options.cache_group_bytes_max)
        self._logs: dict[int, GroupLog] = {}
        self._pin_counts: Counter[int] = Counter()

    def numbers(self) -> list[int]:
        """Return the group numbers in ascending order."""
        return sorted(self._logs)

    def logs(self) -> list[GroupLog]:
        """Return the groups' logs in creation order."""
        return list(self._logs.values())

    def get(self, group: int) -> GroupLog:
        """Return the log of ``group``, creating it if needed. Raises LimitExceeded."""
        log = self._logs.get(group)
        if log is None:
            if len(self._logs) >= self._options.groups_max:
                raise LimitExceeded(f"the log has reached its limit of {self._options.groups_max} groups")
            if not 0 <= group < 1 << 32:
                raise ValueError(f"a group number must fit in 32 bits, got {group}")
            log = self._logs[group] = GroupLog(group, self._cache, self._read)
        return log

    def age_cache(self) -> None:
        """Evict from the entry cache everything that was already there when this method was last called."""
        self._cache.evict_stale()

    def get_for_recovery(self, group: int) -> GroupLog:
        """Return the log of ``group`` during recovery, creating it if needed.

        The limit ``groups_max`` is not enforced here, because it may have been higher when the log was written.
        """
        log = self._logs.get(group)
        if log is None:
            log = self._logs[group] = GroupLog(group, self._cache, self._read)
        return log

    def drop(self, group: int) -> None:
        """Remove ``group``, because recovery has reached a record that says that it was removed."""
        log = self._logs.pop(group, None)
        if log is not None:
            log.clear()

    def finish_recovery(self) -> None:
        """After recovery, set each group's ``tail`` (its last index) and ``pin`` (the oldest segment that it needs)."""
        for log in self._logs.values():
            log.submitted_index = log.last_index()
            self._update_pin(log)

    # --- submitting -----------------------------------------------------------------------------------------------

    def validate_write(self, write: GroupWrite) -> int:
        """Validate ``write`` and return its maximum encoded size.

        Raises ValueError if recovery would not be able to replay the write.
        """
        log = self.get(write.group)
        size = NON_ENTRY_RECORDS_BYTES
        if write.entries:
            size += self._check_entries(log, write)
        for snapshot in (write.restore, write.snapshot):
            if snapshot is not None:
                length = len(encode_conf_state(snapshot.conf_state))
                if length > self._options.conf_state_bytes_max:
                    raise ValueError(f"group {write.group}: the configuration is too large ({length} bytes)")
                size += length

        if write.compact:
            write.compact_term = self._compact_term(log, write)
        return size

    def _check_entries(self, log: GroupLog, write: GroupWrite) -> int:
        entries = write.entries
        first = entries[0].index
        tail = log.submitted_index if write.restore is None else write.restore.index
        if not 0 < first <= tail + 1:
            raise ValueError(f"group {write.group}: entry {first} does not follow entry {tail}")

        size = RECORD_HEAD_BYTES * len(entries)
        length_max = self._options.record_bytes_max
        for index, entry in enumerate(entries, first):
            length = len(entry.data)
            if entry.index != index or entry.type > ENTRY_CONF_CHANGE_V2 or length > length_max:
                raise ValueError(
                    f"group {write.group}: entry {entry.index} of type {entry.type} and {length} bytes at {index}"
                )
            size += length
        return size

    def _compact_term(self, log: GroupLog, write: GroupWrite) -> int:
        if write.restore is not None:
            raise ValueError(f"group {write.group}: restore and compact in one write")
        if write.compact < log.first_index():
            return log.term(log.first_index() - 1)
        if write.compact > log.last_index():
            raise ValueError(f"group {write.group}: compact to {write.compact}, after the last durable entry")
        return log.term(write.compact)

    def record_submitted(self, write: GroupWrite) -> None:
        """Record that ``write`` has been queued."""
        log = self._logs[write.group]
        log.pending_writes += 1
        if write.remove:
            log.submitted_index = 0
            return
        if write.restore is not None:
            log.submitted_index = write.restore.index
        if write.entries and not write.is_relocation:
            log.submitted_index = write.entries[-1].index

    # --- completing -----------------------------------------------------------------------------------------------

    def apply(self, write: GroupWrite) -> None:
        """Make a durable ``write`` visible to readers."""
        log = self._logs[write.group]
        log.pending_writes -= 1
        if write.remove:
            log.clear()
            self._update_pin(log)
            if not log.pending_writes:
                del self._logs[write.group]
            return

        if write.restore is not None:
            log.restore(write.restore)
        entries = write.entries
        if entries:
            if write.is_relocation:
                for entry, position in zip(entries, write.positions, strict=True):
                    log.copy(entry, position)
            else:
                log.extend(entries, write.positions)
        if write.hard_state is not None:
            log.hard_state = write.hard_state
        if write.snapshot is not None:
            log.note_snapshot(write.snapshot)
        if write.compact:
            log.compact(write.compact, write.compact_term)

        may_have_moved = (
            write.restore is not None or write.compact or write.is_relocation or (entries and log.was_truncated)
        )
        if may_have_moved:
            self._update_pin(log)
        elif entries and log.pinned_segment is None:
            log.pinned_segment = write.positions[0] >> SEQUENCE_SHIFT
            self._pin_counts[log.pinned_segment] += 1

    def oldest_needed(self) -> int | None:
        """Return the oldest segment that holds a live entry, or None if there are no entries."""
        return min(self._pin_counts, default=None)

    def logs_pinning(self, sequence: int) -> list[GroupLog]:
        """Return the groups whose oldest entry is in segment ``sequence``."""
        return [log for log in self._logs.values() if log.pinned_segment == sequence]

    def _update_pin(self, log: GroupLog) -> None:
        oldest = log.oldest_segment()
        log.was_truncated = False
        if oldest == log.pinned_segment:
            return

        if log.pinned_segment is not None:
            self._pin_counts[log.pinned_segment] -= 1
            if not self._pin_counts[log.pinned_segment]:
                del self._pin_counts[log.pinned_segment]
        log.pinned_segment = oldest
        if oldest is not None:
            self._pin_counts[oldest] += 1
