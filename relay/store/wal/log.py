"""The write-ahead log shared by a node's Raft groups.

An acknowledged write is never lost silently. If recovery after a crash finds that such a write is missing or damaged,
the node refuses to start.

::

    submit(writes, done) ─▶ queue.take ─▶ write ─▶ sync ─▶ complete ─▶ groups' storage, then done()
        reactor             ╰────── writer thread ──────╯   reactor

This module uses no threads or clocks. :class:`relay.store.wal.threads.LogThreads` runs ``queue.take``, ``write`` and
``sync`` in one thread and ``maintain`` in another. The simulator calls the same steps itself, individually or through
:meth:`WriteAheadLog.run_once`. Submissions that arrive during an fdatasync all go into the next write (group commit).

Any write or sync error terminates the process through ``on_fatal`` and is never retried: the state of the disk is
unknown, and a second fsync may report success for pages that the kernel has dropped. A full disk is the exception. It
is detected while preallocating the next segment, before any record is written there, so the log can wait for space.

Entries are accepted only if the segments that already exist have room for them and for everything queued before them.
The last quarter of the newest segment is reserved for other records, so a compaction can always be written. Otherwise,
or if the queue is full, entries are rejected with the temporary error ``LogFull``. No segment can be added while the
disk is full or the log has ``LogOptions.segments_max`` of them.

Records that may be lost, such as a commit index alone, use ``must_sync=False`` and go with the next batch. A node
caches entries for 5 to 10 seconds, and reads older ones from disk.
"""

from __future__ import annotations

import os
import os.path
from collections import deque
from collections.abc import Callable, Sequence
from typing import NoReturn

from relay.errors import ConfigError, Unavailable
from relay.store.filesystem import File, FileSystem
from relay.store.wal.format import HEADER_BYTES, OFFSET_MASK, SEQUENCE_SHIFT, Record
from relay.store.wal.groups import GroupTable
from relay.store.wal.queue import LogFull, SubmissionQueue
from relay.store.wal.raft_storage import GroupLog
from relay.store.wal.recovery import LOCK_NAME, RecoveryResult, Replay, SyncedHint, scan
from relay.store.wal.segment import Segment, SegmentPreallocator
from relay.store.wal.writer import Batch, GroupWrite, LogOptions, LogWriter
from relay.util.duration_histogram import DurationHistogram

EXIT_STATUS_FATAL = 70  # EX_SOFTWARE of sysexits.h
COPY_DIVISOR = 8  # entries copied from the oldest segment fill at most 1/n of a new one
RELEASE_DIVISOR = 4  # a full log asks for the oldest 1/n of its segments to be released
RESERVE_DIVISOR = 4  # the last 1/n of the newest segment takes no entries


class LogStopped(Unavailable):
    """The log cannot be written, because it has failed, is closed, or is locked by another process."""

    temporary = False


def end_process(error: BaseException) -> NoReturn:
    """Print one line and exit before anything else can be acknowledged. This is the default ``on_fatal``."""
    try:
        os.write(2, f"relay: fatal: write-ahead log: {type(error).__name__}: {error}\n".encode())
    finally:  # exit even if standard error is closed
        os._exit(EXIT_STATUS_FATAL)


def _noop() -> None:
    pass


class LogCounters:
    """The log's statistics, which are read when metrics are collected."""

    __slots__ = (
        "batches",
        "bytes",
        "copied_entries",
        "refused",
        "segments",
        "segments_begun",
        "segments_removed",
        "submissions",
    )

    def __init__(self) -> None:
        self.submissions = 0  # completed
        self.batches = 0  # writes with one fdatasync each
        self.bytes = 0  # an upper bound; excludes marks and checkpoints
        self.refused = 0  # submissions rejected with LogFull
        self.copied_entries = 0
        self.segments = 0  # currently on disk, including preallocated ones
        self.segments_begun = 0
        self.segments_removed = 0


class WriteAheadLog:
    """A segmented, durable log for many Raft groups. Call ``open`` first.

    ``queue.take``, ``write`` and ``sync`` run in the writer thread, ``maintain`` in the maintenance thread, and
    everything else in the reactor thread.
    """

    def __init__(
        self,
        files: FileSystem,
        directory: str,
        options: LogOptions | None = None,
        *,
        on_fatal: Callable[[BaseException], object] = end_process,
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self.directory = directory
        self.options = options or LogOptions()
        self.counters = LogCounters()
        self.sync_times = DurationHistogram()  # updated by LogThreads, since this class has no clock
        self.table = GroupTable(self.options, self._read_record)
        self.queue = SubmissionQueue(self.options)
        self.on_work: Callable[[], object] = _noop  # wakes the writer
        self.on_maintenance: Callable[[], object] = _noop  # a segment needs to be created or deleted
        self.failed: BaseException | None = None
        self.closed = False

        self._files = files
        self._on_fatal = on_fatal
        self._random_bytes = random_bytes
        self._lock: File | None = None
        self._hint: SyncedHint | None = None
        self._preallocator: SegmentPreallocator | None = None
        self._writer: LogWriter | None = None
        # Readable segments by ascending sequence number, and segments awaiting deletion.
        self._segments: dict[int, Segment] = {}
        self._obsolete: deque[Segment] = deque()
        # The segment and offset at which the last completed batch ends. The writer may already be further on.
        self._completed_end: tuple[Segment, int] | None = None

    # --- opening and closing --------------------------------------------------------------------------------------

    def open(self) -> RecoveryResult:
        """Recover the log in ``directory``, creating it if needed, and prepare for writing.

        Raises:
            LogDamaged: The log is corrupt.
            LogStopped: Another process has the log open.
            LogFull: There is no space for the first segment.
            ConfigError: The log has more groups than ``groups_max``.
            OSError: A file operation failed.
        """
        self._files.make_directory(self.directory)
        try:
            self._lock = self._files.lock(os.path.join(self.directory, LOCK_NAME))
        except BlockingIOError:
            raise LogStopped(
                f"{self.directory} is in use by another process: is a node running with the same data directory?"
            ) from None

        try:
            replay = Replay(self.table)
            recovery = scan(self._files, self.directory, replay.visit, repair=True)
            self._start_from(recovery, replay)
        except BaseException:
            self.failed = self.failed or LogStopped("it could not be opened")
            self.close()
            raise
        return recovery

    def _start_from(self, recovery: RecoveryResult, replay: Replay) -> None:
        self._segments = {segment.sequence: segment for segment in recovery.segments}
        existing_segments = recovery.segments + recovery.spares
        preallocator = SegmentPreallocator(
            self._files,
            self.directory,
            size=self.options.segment_bytes,
            count_max=self.options.segments_max,
            salt=lambda: int.from_bytes(self._random_bytes(8), "little") or 1,
            next_sequence=existing_segments[-1].sequence + 1 if existing_segments else 1,
        )
        self._preallocator = preallocator
        preallocator.ready.extend(recovery.spares)

        replay.finish(recovery)
        group_count = len(self.table.numbers())
        if group_count > self.options.groups_max:
            raise ConfigError(
                f"{self.directory}: the log has {group_count} groups, groups_max is {self.options.groups_max}"
            )

        if any(spare.size < self.options.segment_bytes for spare in recovery.spares):
            preallocator.discard_ready()  # created with a smaller segment size, so a batch might not fit
        if existing_segments:
            preallocator.oldest_sequence = existing_segments[0].sequence
            active = recovery.segments[-1]
        else:
            if not preallocator.prepare():
                raise LogFull(preallocator.disk_full or "")
            active = preallocator.ready.pop(0)
            self._segments[active.sequence] = active

        self._writer = LogWriter(active, preallocator, self.table.logs(), preallocator.oldest_sequence)
        self._completed_end = active, active.end
        if self._room_after(active, active.end) < self.options.largest_batch_bytes:
            preallocator.prepare()  # Otherwise the first entries could be refused before ``maintain`` has run.
        self._hint = SyncedHint(self._files, self.directory, active)
        self.counters.segments = preallocator.next_sequence - preallocator.oldest_sequence

    def close(self) -> None:
        """Sync the hint file, unless the log has failed, and close all files. Queued submissions are not written."""
        if self.closed:
            return
        self.closed = True
        if self._hint is not None:
            if self.failed is None:
                self._run_disk_step(self._hint.file.sync)
            self._hint.file.close()

        spares = self._preallocator.ready if self._preallocator else []
        for segment in [*self._segments.values(), *spares, *self._obsolete]:
            segment.file.close()
        if self._lock is not None:
            self._lock.close()

    # --- the loop's side ------------------------------------------------------------------------------------------

    def group(self, group: int) -> GroupLog:
        """Return a group's Raft storage, which is empty for a new group. Raises LimitExceeded."""
        return self.table.get(group)

    def submit(
        self, writes: Sequence[GroupWrite], done: Callable[[], object] | None = None, *, must_sync: bool = True
    ) -> None:
        """Queue ``writes``. For each group, at most one of the writes may contain entries.

        ``complete`` calls ``done`` once all the writes are durable and readable. If ``must_sync`` is false, the writes
        stay queued until a later submission sets ``must_sync`` or the queue is half full. Use that for data that can
        safely be lost, such as a change to the commit index alone.

        Raises LogFull, LogStopped, LimitExceeded, or ValueError for an invalid write. Nothing is queued in that case.
        """
        if self.closed or self.failed is not None:
            state = "is closed" if self.failed is None else f"failed: {self.failed}"
            raise LogStopped(f"the write-ahead log {state}")

        size = 0
        for write in writes:
            size += self.table.validate_write(write)
        try:
            self.queue.check_capacity(size)
            if any(write.entries for write in writes):
                self._check_room(size)
        except LogFull:
            self.counters.refused += 1
            raise

        for write in writes:
            self.table.record_submitted(write)
        if self.queue.put(writes, done, size, must_sync=must_sync):
            self.on_work()

    @property
    def disk_full(self) -> str | None:
        """The reason why no new segment can be created, or None.

        While it is set, the caller should free space by snapshotting and compacting groups.
        """
        return self._preallocator.disk_full if self._preallocator is not None else None

    def _check_room(self, size: int) -> None:
        """Raise LogFull unless the existing segments can take the queued submissions and ``size`` bytes of entries.

        This must not rely on ``disk_full``, which the maintenance thread may set arbitrarily late. An entry that was
        accepted without room would block the writer, and with it the compaction that could make room.
        """
        assert self._completed_end is not None
        if self.queue.pending_bytes + size > self._room_after(*self._completed_end):
            raise LogFull(self.disk_full or "the next segment of the log is not ready yet; try again later")

    def _room_after(self, segment: Segment, offset: int) -> int:
        """Return how many bytes of entries certainly fit after ``offset`` in ``segment``. Any thread may call this.

        The reserve is not counted. Besides compactions, it takes the marks and checkpoints that the writer adds.
        """
        assert self._preallocator is not None
        options = self.options
        room = segment.size - offset
        has_successor = self._preallocator.next_sequence > segment.sequence + 1
        if has_successor:
            # A batch is never split, so one that does not fit leaves the end of the segment unused.
            room = max(0, room - options.largest_batch_bytes) + options.segment_bytes - HEADER_BYTES

        # An empty segment must be able to take the largest submission, or that one would be rejected for ever.
        reserve_max = options.segment_bytes - HEADER_BYTES - options.largest_batch_bytes
        return room - min(options.segment_bytes // RESERVE_DIVISOR, reserve_max)

    def complete(self, batch: Batch) -> None:
        """Finish a ``batch`` that has become durable.

        This makes its writes visible in the groups' storage, releases old segments and runs the callbacks. If a
        callback raises, the others still run, and the first exception is raised at the end.
        """
        segment = batch.segment
        assert segment is not None
        is_new_segment = segment.sequence not in self._segments
        if is_new_segment:
            self._segments[segment.sequence] = segment
            self.counters.segments_begun += 1
            self.on_maintenance()

        apply = self.table.apply
        for submission in batch.submissions:
            for write in submission.writes:
                apply(write)
        self.queue.completed(batch)
        self._completed_end = segment, batch.end
        self.counters.submissions += len(batch.submissions)
        self.counters.batches += 1
        self.counters.bytes += batch.size

        self._retire_segments(batch.oldest)
        if is_new_segment:
            self._relocate_small_groups()
        self._update_oldest_needed(segment.sequence)

        first_error: Exception | None = None
        for submission in batch.submissions:
            if submission.done is not None:
                try:
                    submission.done()
                except Exception as error:  # noqa: BLE001 - raised again below
                    first_error = first_error or error
        if first_error is not None:
            raise first_error

    def holding_oldest(self) -> list[int]:
        """Return the groups that still have entries in the oldest segment. Compact these first."""
        oldest = self.table.oldest_needed()
        return [] if oldest is None else sorted(log.group for log in self.table.logs_pinning(oldest))

    def compactions_needed(self) -> dict[int, int]:
        """Return, by group, the index up to which to compact so that the oldest segments can be deleted.

        These are a quarter of the segments, and never the one that is being written. The later entries are not in the
        way, and lagging members may still need them.
        """
        sequences = list(self._segments)
        if len(sequences) == 1:
            return {}
        first_kept = sequences[max(1, len(sequences) // RELEASE_DIVISOR)]
        return {
            log.group: log.last_index_before(first_kept)
            for log in self.table.logs()
            if log.pinned_segment is not None and log.pinned_segment < first_kept
        }

    def _retire_segments(self, bound: int) -> None:
        """Hand the segments before ``bound`` to ``maintain`` for deletion, oldest first."""
        while True:
            oldest = next(iter(self._segments))
            if oldest >= bound:
                return
            self._obsolete.append(self._segments.pop(oldest))
            self.counters.segments_removed += 1
            self.on_maintenance()

    def _update_oldest_needed(self, active: int) -> None:
        """Arrange for the next batch to record which segment is the oldest one still needed."""
        assert self._writer is not None
        needed = self.table.oldest_needed()
        oldest = active if needed is None else min(active, needed)
        if oldest > self._writer.oldest_needed:
            self._writer.oldest_needed = oldest
            self.queue.put((), None, 0, must_sync=True)  # force a batch even if nothing else is submitted
            self.on_work()

    def _relocate_small_groups(self) -> None:
        """Move the entries of small groups out of the oldest segment, by copying them to the end of the log.

        Otherwise an idle group would prevent that segment, and all later ones, from being deleted.
        """
        if len(self._segments) < self.options.segments_kept:
            return

        budget = self.options.segment_bytes // COPY_DIVISOR
        for log in self.table.logs_pinning(next(iter(self._segments))):
            size = log.live_bytes()
            if log.pending_writes or size > min(budget, self.options.copy_bytes_max):
                continue

            write = GroupWrite(log.group, log.entries(log.first_index(), log.last_index() + 1))
            write.is_relocation = True
            try:
                self.submit([write], must_sync=False)
            except LogFull:
                return
            self.counters.copied_entries += len(write.entries)
            budget -= size

    def _read_record(self, position: int, payload_bytes: int) -> Record:
        return self._segments[position >> SEQUENCE_SHIFT].read_record(position & OFFSET_MASK, payload_bytes)

    # --- the writer's side ----------------------------------------------------------------------------------------

    def write(self, batch: Batch) -> bool:
        """Write ``batch`` without syncing. Return False, writing nothing, if the next segment is not ready."""
        assert self._writer is not None
        return self._run_disk_step(self._writer.write, batch)

    def sync(self, batch: Batch) -> None:
        """Make ``batch`` durable. Then update the hint file, which records how far the log has been synced."""
        assert batch.segment is not None and self._hint is not None
        self._run_disk_step(batch.segment.file.sync_data)
        self._run_disk_step(self._hint.write, batch.segment)

    def is_short_of_room(self, batch: Batch) -> bool:
        """Return whether little room is left after ``batch``, and ``maintain`` has yet to try to add a segment."""
        assert batch.segment is not None
        return self.disk_full is None and self._room_after(batch.segment, batch.end) < self.options.batch_bytes_max

    def _run_disk_step[T](self, step: Callable[..., T], *arguments: object) -> T:
        """Run a step that writes to disk. A disk error is fatal and is never retried."""
        if self.failed is not None:
            raise LogStopped(f"the write-ahead log failed: {self.failed}")
        try:
            return step(*arguments)
        except OSError as error:
            self.fail(error)
            raise LogStopped(f"the write-ahead log failed: {error}") from error

    def fail(self, error: BaseException) -> None:
        """Stop all writes and acknowledgements, and call ``on_fatal``."""
        self.failed = error
        self._on_fatal(error)

    # --- making and removing segments -----------------------------------------------------------------------------

    def maintain(self) -> bool:
        """Delete unneeded segments and preallocate the next one. Return False if there is no space for it."""
        preallocator = self._preallocator
        assert preallocator is not None
        while self._obsolete:
            self._run_disk_step(preallocator.remove, self._obsolete.popleft())
        prepared = self._run_disk_step(preallocator.prepare)
        self.counters.segments = preallocator.next_sequence - preallocator.oldest_sequence
        return prepared

    # --- without threads ------------------------------------------------------------------------------------------

    def run_once(self) -> bool:
        """Process one batch in the calling thread: take, write, sync and complete it. Then call ``maintain``.

        Return False if nothing was queued. If there is no space for a new segment, raise LogFull and leave the batch
        queued.
        """
        batch = self.queue.take()
        if batch is None:
            return False

        if not self.write(batch):
            if not self.maintain():
                self.queue.put_back(batch)
                raise LogFull(self.disk_full or "")
            self.write(batch)

        self.sync(batch)
        self.complete(batch)
        self.maintain()
        return True
