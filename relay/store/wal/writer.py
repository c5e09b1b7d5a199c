"""Encodes batches of submissions and appends them to the active segment of the write-ahead log.

A batch is a single write to one segment. It starts with a *mark*, a record which states that all earlier data is
synced. If the batch does not fit, the segment is closed with an end record and synced. The writer then writes a mark, a
*checkpoint* and the batch to the next segment. The checkpoint repeats the hard state, snapshot and compaction point of
every Raft group.

Because of the checkpoints, an old segment is needed only for the log entries in it. Once no group needs those entries,
a later batch records that the segment is obsolete, and the segment can then be deleted. If a segment is missing
although it was never recorded as obsolete, the log is corrupt.

The directory is synced after each deletion. Small groups are copied forward, so that an idle one cannot pin old
segments. Larger ones, which ``holding_oldest()`` lists, must be compacted.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Sequence

import attrs

from relay.cluster.raft.types import ConfState, Entry, HardState, Snapshot
from relay.store.wal.format import (
    COPY_OF_ENTRY,
    END_BYTES,
    FIRST_BYTES,
    HEADER_BYTES,
    MARK_BYTES,
    RECORD_HEAD_BYTES,
    SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN,
    SEQUENCE_SHIFT,
    RecordType,
    encode_entries,
    encode_mark,
    encode_record,
    encode_vote,
)
from relay.store.wal.raft_storage import GroupLog, encode_conf_state, without_data
from relay.store.wal.segment import Segment, SegmentPreallocator

HARD_STATE_BYTES = RECORD_HEAD_BYTES + 8
BATCH_OVERHEAD_BYTES = MARK_BYTES + FIRST_BYTES + END_BYTES
CHECKPOINT_BYTES = HARD_STATE_BYTES + 2 * RECORD_HEAD_BYTES  # per group, excluding its configuration state


@attrs.frozen
class LogOptions:
    """The limits of a log. All sizes are in bytes."""

    segment_bytes: int = 64 << 20
    segments_max: int = 256  # 16 GiB; beyond this, entries are rejected until groups are compacted
    segments_kept: int = 4  # with this many segments, small groups are copied out of the oldest one
    record_bytes_max: int = 16 << 20  # the payload of one entry
    batch_bytes_max: int = 4 << 20  # per write and fdatasync; the rest waits for the next batch
    submission_bytes_max: int = 32 << 20
    queue_bytes_max: int = 64 << 20  # submitted and not yet durable, all groups
    queue_length_max: int = 65536  # submissions
    groups_max: int = 4096
    conf_state_bytes_max: int = 4096  # encoded; 200 members need less
    cache_bytes_max: int = 256 << 20  # entries kept in memory, all groups
    cache_group_bytes_max: int = 16 << 20  # as much as a leader may have uncommitted
    copy_bytes_max: int = 1 << 20  # larger groups are not copied, and must be compacted instead

    @property
    def largest_batch_bytes(self) -> int:
        """The size limit of one write. A single submission may be larger than ``batch_bytes_max``."""
        return max(self.submission_bytes_max, self.batch_bytes_max)

    def __attrs_post_init__(self) -> None:
        """Validate the limits.

        Raises ValueError unless a segment can hold both the state of all groups and the largest submission.
        """
        if not SEGMENT_BYTES_MIN <= self.segment_bytes <= SEGMENT_BYTES_MAX:
            raise ValueError(f"segment_bytes must be {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}")
        fixed = HEADER_BYTES + BATCH_OVERHEAD_BYTES
        checkpoint = self.groups_max * (CHECKPOINT_BYTES + self.conf_state_bytes_max)
        if fixed + checkpoint + self.largest_batch_bytes > self.segment_bytes:
            raise ValueError("segment_bytes does not hold a checkpoint of groups_max groups and the largest batch")
        if self.record_bytes_max + RECORD_HEAD_BYTES > self.submission_bytes_max:
            raise ValueError("record_bytes_max does not fit into submission_bytes_max")
        if self.submission_bytes_max > self.queue_bytes_max:
            raise ValueError("submission_bytes_max does not fit into queue_bytes_max")


@attrs.define(eq=False)
class GroupWrite:
    """Changes to make durable for one Raft group.

    The fields are written in this order: ``restore``, ``entries``, ``hard_state``, ``snapshot``, ``compact``. Because
    entries precede the hard state, a crash between them never leaves a commit index beyond the end of the log.
    """

    group: int
    entries: Sequence[Entry] = ()  # consecutive; they replace existing entries from the first index on
    hard_state: HardState | None = None
    restore: Snapshot | None = None  # replaces the whole log, before the entries; its data is not written
    snapshot: Snapshot | None = None  # a snapshot that was stored; its data is not written
    compact: int = 0  # drop the entries up to this index, when greater than 0
    remove: bool = False  # remove the group from this node; the other fields are ignored
    compact_term: int = attrs.field(default=0, init=False)  # this and the fields below are internal
    is_relocation: bool = attrs.field(default=False, init=False)
    positions: array[int] = attrs.field(factory=lambda: array("Q"), init=False)


@attrs.define(eq=False)
class Submission:
    """Writes that become durable together, with their completion callback."""

    writes: Sequence[GroupWrite]
    done: Callable[[], object] | None
    size: int
    urgent: bool


@attrs.define(eq=False)
class Batch:
    """The submissions that share one write and one fdatasync."""

    submissions: list[Submission]
    size: int
    segment: Segment | None = None  # where it was written
    end: int = 0  # the offset in that segment at which it ends
    oldest: int = 0  # segments before this one may be removed once the batch is durable


@attrs.define
class _GroupState:
    """The state of a group that the next checkpoint will record. It includes records that are not yet synced."""

    hard_state: HardState | None = None
    snapshot: Snapshot | None = None
    base: int = 0
    base_term: int = 0


class LogWriter:
    """Encodes batches and appends them. Used by one thread at a time, the one that syncs."""

    __slots__ = ("_group_states", "_needs_checkpoint", "_oldest_recorded", "_preallocator", "oldest_needed", "segment")

    def __init__(
        self, segment: Segment, preallocator: SegmentPreallocator, groups: Iterable[GroupLog], oldest: int
    ) -> None:
        self.segment = segment
        self.oldest_needed = oldest  # set by the reactor; recorded in the next batch
        self._oldest_recorded = oldest
        self._preallocator = preallocator
        self._needs_checkpoint = segment.end == HEADER_BYTES

        self._group_states: dict[int, _GroupState] = {}
        for log in groups:
            hard_state, _ = log.initial_state()
            snapshot = log.known_snapshot
            has_snapshot = snapshot.index or snapshot.conf_state != ConfState()
            state = _GroupState(hard_state, snapshot if has_snapshot else None)
            state.base = log.first_index() - 1
            state.base_term = log.term(state.base)
            self._group_states[log.group] = state

    def write(self, batch: Batch) -> bool:
        """Append ``batch`` without syncing, switching to the next segment if the active one is full.

        Return False, writing nothing, if the next segment is not ready. Raises OSError.
        """
        segment = self.segment
        if segment.end + BATCH_OVERHEAD_BYTES + batch.size > segment.size:
            next_segment = self._preallocator.take()
            if next_segment is None:
                return False
            self._end_segment(next_segment)
            segment = next_segment

        out = [encode_mark(segment.salt, segment.end, segment.sequence)]
        offset = segment.end + MARK_BYTES
        oldest = self.oldest_needed
        if self._needs_checkpoint or oldest != self._oldest_recorded:
            self._oldest_recorded = oldest
            offset = self._encode_record(out, offset, RecordType.FIRST, group=0, index=oldest, term=0, data=b"")
        if self._needs_checkpoint:
            offset = self._encode_checkpoint(out, offset)
        for submission in batch.submissions:
            for write in submission.writes:
                offset = self._encode_write(out, offset, write)

        data = b"".join(out)
        assert segment.end + len(data) == offset
        segment.append(data)
        self._needs_checkpoint = False
        batch.segment = segment
        batch.end = offset
        batch.oldest = oldest
        return True

    def _end_segment(self, next_segment: Segment) -> None:
        """Durably record that the log continues in ``next_segment``, before anything is written there."""
        segment = self.segment
        segment.append(
            encode_record(
                segment.salt, segment.end, RecordType.END, group=0, index=next_segment.sequence, term=0, payload=b""
            )
        )
        segment.file.sync_data()
        self.segment = next_segment
        self._needs_checkpoint = True

    def _encode_record(
        self, out: list[bytes], offset: int, kind: RecordType, group: int, index: int, term: int, data: bytes
    ) -> int:
        out.append(encode_record(self.segment.salt, offset, kind, group, index, term, data))
        return offset + RECORD_HEAD_BYTES + len(data)

    def _encode_checkpoint(self, out: list[bytes], offset: int) -> int:
        for group, state in self._group_states.items():
            if state.snapshot is not None:
                offset = self._encode_snapshot(out, offset, RecordType.SNAPSHOT, group, state.snapshot)
            if state.base:
                offset = self._encode_record(out, offset, RecordType.COMPACT, group, state.base, state.base_term, b"")
            if state.hard_state is not None:
                offset = self._encode_hard_state(out, offset, group, state.hard_state)
        return offset

    def _encode_write(self, out: list[bytes], offset: int, write: GroupWrite) -> int:
        group = write.group
        if write.remove:
            self._group_states.pop(group, None)
            return self._encode_record(out, offset, RecordType.REMOVE, group, index=0, term=0, data=b"")

        state = self._group_states.get(group)
        if state is None:
            state = self._group_states[group] = _GroupState()

        if write.restore is not None:
            state.snapshot = without_data(write.restore)
            state.base = write.restore.index
            state.base_term = write.restore.term
            offset = self._encode_snapshot(out, offset, RecordType.RESTORE, group, write.restore)

        if write.entries:
            segment = self.segment
            shift = RecordType.ENTRY + (COPY_OF_ENTRY if write.is_relocation else 0)
            position = segment.sequence << SEQUENCE_SHIFT | offset
            end_position = encode_entries(out, write.positions, segment.salt, position, group, write.entries, shift)
            offset += end_position - position

        if write.hard_state is not None:
            state.hard_state = write.hard_state
            offset = self._encode_hard_state(out, offset, group, write.hard_state)
        if write.snapshot is not None:
            state.snapshot = without_data(write.snapshot)
            offset = self._encode_snapshot(out, offset, RecordType.SNAPSHOT, group, write.snapshot)
        if write.compact > state.base:
            state.base = write.compact
            state.base_term = write.compact_term
            offset = self._encode_record(out, offset, RecordType.COMPACT, group, write.compact, write.compact_term, b"")
        return offset

    def _encode_hard_state(self, out: list[bytes], offset: int, group: int, state: HardState) -> int:
        return self._encode_record(
            out, offset, RecordType.HARD_STATE, group, state.commit, state.term, encode_vote(state.vote)
        )

    def _encode_snapshot(self, out: list[bytes], offset: int, kind: RecordType, group: int, snapshot: Snapshot) -> int:
        payload = encode_conf_state(snapshot.conf_state)
        return self._encode_record(out, offset, kind, group, snapshot.index, snapshot.term, payload)
