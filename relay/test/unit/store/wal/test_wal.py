"""Tests for the write-ahead log's format, group commit, limits and segments. ``test_wal_crash`` covers crashes."""

from __future__ import annotations

import errno
import os
import threading
from array import array
from collections.abc import Callable
from functools import partial
from itertools import count
from queue import SimpleQueue
from random import Random

import attrs
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial import unittest

from relay.cluster.raft.types import ConfState, Entry, HardState, Snapshot
from relay.errors import LimitExceeded
from relay.store.filesystem import File, OsFile, OsFileSystem
from relay.store.wal import threads
from relay.store.wal.format import (
    COPY_OF_ENTRY,
    LogDamaged,
    Record,
    RecordType,
    SegmentHeader,
    SyncPosition,
    decode_record,
    decode_segment_header,
    decode_synced,
    encode_entries,
    encode_mark,
    encode_record,
    encode_segment_header,
    encode_synced,
    segment_name,
    segment_sequence,
)
from relay.store.wal.log import WriteAheadLog, end_process
from relay.store.wal.queue import LogFull
from relay.store.wal.threads import LogThreads
from relay.store.wal.writer import GroupWrite
from relay.test.support.faults.simulated_files import SimulatedFiles
from relay.test.support.models.wal_model import DIRECTORY, SMALL, drain, entries, fill, opened
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require

u8 = st.integers(0, 255)
u32 = st.integers(0, 2**32 - 1)
u64 = st.integers(0, 2**64 - 1)
few_examples = settings(max_examples=60)
kinds = st.sampled_from([int(kind) for kind in RecordType])


class FormatTests(unittest.TestCase):
    @few_examples
    @given(kinds, u32, u64, u64, st.binary(max_size=300), u64, st.integers(0, 2**30))
    def test_round_trip(self, kind, group, index, term, payload, salt, offset):
        """A record is valid only at its own offset and with its own salt."""
        data = encode_record(salt, offset, kind, group, index, term, payload)
        expected = Record(kind, group, index, term, payload, offset, offset + len(data))
        self.assertEqual(decode_record(data, offset, salt, base=offset), expected)
        self.assertIsInstance(decode_record(data, offset + 1, salt, base=offset + 1), str)
        self.assertIsInstance(decode_record(data, offset, salt ^ 1, base=offset), str)

    @few_examples
    @given(st.binary(max_size=60), st.data())
    def test_flipped_bit_invalidates_record(self, payload, data):
        encoded = bytearray(encode_record(1, 0, RecordType.ENTRY, 1, 2, 3, payload))
        bit = data.draw(st.integers(0, len(encoded) * 8 - 1))
        encoded[bit // 8] ^= 1 << bit % 8
        self.assertNotIsInstance(decode_record(bytes(encoded), 0, 1), Record)

    @few_examples
    @given(st.binary(max_size=200), u64)
    def test_garbage_is_reported_without_raising(self, data, salt):
        result = decode_record(data, 0, salt)
        self.assertTrue(result is None or isinstance(result, str))

    def test_bytes_match_documentation(self):
        require("checkout")
        salt = 0x1122334455667788
        examples = [
            encode_segment_header(SegmentHeader(1, salt, 64 << 20))[:44],
            encode_mark(salt, 4096, 1),
            encode_record(salt, 4133, RecordType.ENTRY, 7, 42, 3, b"relay"),
            encode_synced(SyncPosition(1, salt, 4167)),
        ]
        self.assertEqual(
            examples[2].hex(" "),
            "1a 00 00 00 b6 2a 94 f0 01 07 00 00 00 2a 00 00 00 00 00 00 00 03 00 00 00 00 00 00 00 72 65 6c 61 79",
        )
        page = DOCS / "internals/storage.md"
        if page.exists():  # not where relay is installed
            lines = page.read_text(encoding="utf-8").splitlines()
            for data in examples:
                self.assertIn(data.hex(" "), lines)

    @few_examples
    @given(u64, st.lists(st.tuples(st.integers(0, 2), u64, u64, st.binary(max_size=40))), st.booleans())
    def test_batch_encoding_matches_single_entries(self, salt, rows, copies):
        batch = [Entry(*row) for row in rows]
        shift = RecordType.ENTRY + (COPY_OF_ENTRY if copies else 0)
        out: list[bytes] = []
        positions = array("Q")
        end = encode_entries(out, positions, salt, 5 << 32 | 4096, 9, batch, shift)

        offset = 4096
        plain = b""
        starts = []
        for entry in batch:
            starts.append(5 << 32 | offset)
            record = encode_record(salt, offset, entry.type + shift, 9, entry.index, entry.term, entry.data)
            plain += record
            offset += len(record)
        self.assertEqual((b"".join(out), list(positions), end), (plain, starts, 5 << 32 | offset))

    @few_examples
    @given(u64, u64, u64)
    def test_header_and_hint_round_trip(self, sequence, salt, size):
        header = SegmentHeader(sequence, salt, size)
        hint = SyncPosition(sequence, salt, size)
        self.assertEqual(decode_segment_header(encode_segment_header(header), "x"), header)
        self.assertEqual(decode_synced(encode_synced(hint)), hint)
        self.assertIsNone(decode_synced(encode_segment_header(header)[:40]))
        self.assertRaises(LogDamaged, decode_segment_header, encode_synced(hint).ljust(4096, b"\0"), "x")

    @few_examples
    @given(st.text(max_size=20) | u64.map(segment_name))
    def test_only_segment_names_are_recognized(self, name):
        sequence = segment_sequence(name)
        self.assertTrue(sequence is None or segment_name(sequence) == name)


class GroupCommitTests(unittest.TestCase):
    def setUp(self):
        self.disk = SimulatedFiles()
        self.log = opened(self.disk)

    def test_one_sync_for_all_that_waits(self):
        done: list[int] = []
        for group in (1, 2, 3):
            self.log.submit([GroupWrite(group, entries(1, 2))], partial(done.append, group))
        self.disk.calls.clear()
        self.log.run_once()
        self.assertEqual([call for call, path in self.disk.calls if segment_name(1) in path], ["write", "sync_data"])
        self.assertEqual(done, [1, 2, 3])

    def test_nothing_is_acknowledged_or_seen_before_the_sync(self):
        done: list[bool] = []
        self.log.submit([GroupWrite(1, entries(1, 1))], lambda: done.append(True))
        batch = self.log.queue.take()
        assert batch is not None
        self.log.write(batch)
        self.log.sync(batch)
        self.assertEqual((done, self.log.group(1).last_index()), ([], 0))

        self.log.complete(batch)
        self.assertEqual((done, self.log.group(1).last_index()), ([True], 1))

    def test_what_need_not_be_synced_waits_for_what_must(self):
        """A write with ``must_sync=False`` is deferred until the next write that needs a sync."""
        self.log.submit([GroupWrite(1, hard_state=HardState(1, 1, 0))], must_sync=False)
        self.assertFalse(self.log.queue.has_work())

        self.log.submit([GroupWrite(1, entries(1, 1))])
        self.assertTrue(self.log.queue.has_work())
        self.log.run_once()
        self.assertEqual(self.log.group(1).hard_state, HardState(1, 1, 0))
        self.assertEqual(self.log.counters.batches, 1)

    def test_half_a_queue_is_enough_reason(self):
        """Writes that need no sync are flushed once they fill half of the queue."""
        for _ in range(SMALL.queue_length_max // 2):
            self.log.submit([GroupWrite(1, hard_state=HardState(1, 1, 0))], must_sync=False)
        self.assertFalse(self.log.queue.has_work())
        self.log.submit([GroupWrite(1, hard_state=HardState(1, 1, 0))], must_sync=False)
        self.assertTrue(self.log.queue.has_work())

    def test_a_large_queue_becomes_several_batches(self):
        for first in (1, 3, 5, 7):
            self.log.submit([GroupWrite(1, entries(first, 2, 800))])
        self.assertTrue(self.log.run_once())
        self.assertEqual(self.log.group(1).last_index(), 4)
        self.assertTrue(self.log.run_once())
        self.assertFalse(self.log.run_once())
        self.assertEqual(self.log.group(1).last_index(), 8)

    def test_failing_callback_does_not_skip_others(self):
        done: list[bool] = []

        def failing_callback() -> None:
            raise KeyError("ours")

        self.log.submit([GroupWrite(1, entries(1, 1))], failing_callback)
        self.log.submit([GroupWrite(1, entries(2, 1))], lambda: done.append(True))
        self.assertRaises(KeyError, self.log.run_once)
        self.assertEqual(done, [True])

    def test_entries_are_written_before_hard_state(self):
        """A torn write must never leave a commit index without its entry."""
        self.log.submit([GroupWrite(1, entries(1, 1), HardState(1, 1, 1), Snapshot(b"", 0, 0, ConfState((1,))))])
        self.log.run_once()
        data = self.disk.content(f"{DIRECTORY}/{segment_name(1)}")
        record_kinds = []
        offset = 4096
        while isinstance(record := decode_record(data, offset, decode_segment_header(data, "").salt), Record):
            record_kinds.append(record.kind)
            offset = record.end
        self.assertEqual(
            record_kinds,
            [RecordType.MARK, RecordType.FIRST, RecordType.RESTORE, RecordType.ENTRY, RecordType.HARD_STATE],
        )


class LimitTests(unittest.TestCase):
    def setUp(self):
        self.disk = SimulatedFiles()
        self.log = opened(self.disk)

    def assert_refused(self, write: GroupWrite) -> None:
        """Assert that ``write`` is rejected and nothing is queued."""
        self.assertRaises(ValueError, self.log.submit, [write])
        self.assertFalse(self.log.run_once())

    def test_queue_bytes_are_limited(self):
        for first in (1, 2, 3, 4):
            self.log.submit([GroupWrite(1, entries(first, 1, 1800))])
        write = GroupWrite(1, entries(5, 1, 1800))
        with self.assertRaises(LogFull) as caught:
            self.log.submit([write])
        self.assertTrue(caught.exception.temporary)
        self.assertEqual(caught.exception.outcome, "not_done")
        self.assertEqual(self.log.counters.refused, 1)

        self.log.run_once()
        self.log.submit([write])

    def test_queue_length_is_limited(self):
        for _ in range(SMALL.queue_length_max):
            self.log.submit([GroupWrite(1, hard_state=HardState(1, 1, 0))])
        self.assertRaises(LogFull, self.log.submit, [GroupWrite(1, hard_state=HardState(1, 1, 0))])

    def test_oversized_writes_are_refused(self):
        self.assert_refused(GroupWrite(1, entries(1, 1, SMALL.record_bytes_max + 1)))
        self.assert_refused(GroupWrite(1, entries(1, 3, SMALL.record_bytes_max - 1)))
        self.assert_refused(GroupWrite(1, restore=Snapshot(b"", 1, 1, ConfState(tuple(range(100))))))
        self.log.submit([GroupWrite(1, entries(1, 1, SMALL.record_bytes_max))])

    def test_invalid_writes_are_refused(self):
        """A hole, indexes out of order, an unknown type, compaction of what is not durable, a group of 33 bits."""
        self.assert_refused(GroupWrite(1, entries(2, 1)))
        self.assert_refused(GroupWrite(1, [Entry(0, 1, 1), Entry(0, 1, 3)]))
        self.assert_refused(GroupWrite(1, [Entry(3, 1, 1)]))
        self.assert_refused(GroupWrite(1, [Entry(0, 1, 0)]))
        self.assert_refused(GroupWrite(1, entries(1, 1), compact=1))
        self.assert_refused(GroupWrite(1 << 32))

    def test_number_of_groups_is_limited(self):
        for group in range(SMALL.groups_max):
            self.log.submit([GroupWrite(group, entries(1, 1))])
        self.assertRaises(LimitExceeded, self.log.submit, [GroupWrite(99, entries(1, 1))])
        self.log.submit([GroupWrite(0, remove=True)])
        self.log.run_once()
        self.log.submit([GroupWrite(99, entries(1, 1))])

    def test_inconsistent_options_are_refused(self):
        for change in (
            {"segment_bytes": 1000},
            {"segment_bytes": 2 << 30},
            {"groups_max": 100},
            {"record_bytes_max": 4090},
            {"queue_bytes_max": 4000},
        ):
            self.assertRaises(ValueError, attrs.evolve, SMALL, **change)

    def test_full_disk_refuses_entries_but_allows_compaction(self):
        self.disk.capacity_bytes = 45_000  # two segments and the hint
        tail = 0
        with self.assertRaises(LogFull) as caught:
            while True:
                self.log.submit([GroupWrite(1, entries(tail + 1, 1, 700))])
                self.log.run_once()
                tail += 1
        self.assertIn("No space left", str(caught.exception))
        self.assertIn("No space left", self.log.disk_full or "")
        self.assertEqual(self.log.holding_oldest(), [1])

        self.log.submit([GroupWrite(1, compact=tail)])
        drain(self.log)
        self.assertTrue(self.log.maintain())
        fill(self.log, 1, 3)

        self.disk.crash(Random(1))
        self.assertEqual(opened(self.disk).group(1).last_index(), tail + 3)

    def fill_without_maintenance(self) -> int:
        """Write entries until they are refused, while no segment is added. Return the index of the last one."""
        tail = 0
        while True:
            try:
                self.log.submit([GroupWrite(1, entries(tail + 1, 1, 1500))])
                tail += 1
            except LogFull:
                if not self.write_one_batch():
                    return tail

    def write_one_batch(self) -> bool:
        """Complete the next batch, which must not need a new segment. Return False if nothing is queued."""
        batch = self.log.queue.take()
        if batch is None:
            return False
        self.assertTrue(self.log.write(batch), "an accepted write has no room")
        self.log.sync(batch)
        self.log.complete(batch)
        return True

    def test_accepted_entries_fit_before_a_full_disk_is_noticed(self):
        self.log.maintain()
        tail = self.fill_without_maintenance()
        self.assertIsNone(self.log.disk_full)
        self.assertEqual(self.log.group(1).last_index(), tail)
        self.assertEqual(self.log.counters.segments_begun, 1)

    def test_compaction_fits_before_a_full_disk_is_noticed(self):
        tail = self.fill_without_maintenance()
        for index in range(1, tail + 1):
            self.log.submit([GroupWrite(1, compact=index)])
            self.write_one_batch()
        self.assertEqual(self.log.group(1).first_index(), tail + 1)

    def test_entries_are_accepted_again_once_a_segment_is_ready(self):
        tail = self.fill_without_maintenance()
        self.log.maintain()
        fill(self.log, 1, 1, 1500)
        self.assertEqual(self.log.group(1).last_index(), tail + 1)

    def test_bursts_on_a_healthy_disk_are_not_refused(self):
        self.log.maintain()
        for tail in range(0, 150, 3):
            for index in range(tail + 1, tail + 4):
                self.log.submit([GroupWrite(1, entries(index, 1, 1800), compact=tail)])
            drain(self.log)
        self.assertEqual(self.log.group(1).last_index(), 150)

    def test_number_of_segments_is_limited(self):
        with self.assertRaises(LogFull) as caught:
            fill(self.log, 1, 1000)
        self.assertIn("at its limit of 12 segments", str(caught.exception))
        names = [name for name in self.disk.list(DIRECTORY) if segment_sequence(name)]
        self.assertEqual(len(names), SMALL.segments_max)

    def test_write_waits_for_a_segment(self):
        """The batch stays in the queue until there is space for the next segment."""
        self.log.maintain()
        self.disk.capacity_bytes = 0
        tail = 0
        with self.assertRaises(LogFull):
            while True:
                self.log.submit([GroupWrite(1, hard_state=HardState(tail + 1, 1, 0))] * 30)
                self.log.run_once()
                tail += 1
        self.assertEqual(self.log.group(1).hard_state.term, tail)

        self.disk.capacity_bytes = 1 << 30
        self.assertTrue(self.log.run_once())
        self.assertEqual(self.log.group(1).hard_state.term, tail + 1)


class BlockingFileSystem(OsFileSystem):
    """Real files whose ``fdatasync`` blocks until the test releases it."""

    def __init__(self) -> None:
        self.hold = False
        self.full = False
        self.entered = threading.Semaphore(0)
        self.proceed = threading.Semaphore(0)
        self.error: OSError | None = None

    def create(self, path: str) -> File:
        return BlockingFile(self, os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600))


class BlockingFile(OsFile):
    """A file of ``BlockingFileSystem``."""

    def __init__(self, files: BlockingFileSystem, fd: int) -> None:
        super().__init__(fd)
        self._files = files

    def zero_fill(self, length: int) -> None:
        if self._files.full:
            raise OSError(errno.ENOSPC, "No space left on device")
        super().zero_fill(length)

    def sync_data(self) -> None:
        if self._files.hold:
            self._files.entered.release()
            self._files.proceed.acquire(timeout=30)
            if self._files.error is not None:
                raise self._files.error
        super().sync_data()


class ThreadTests(unittest.TestCase):
    """The log with its two threads and real files."""

    def setUp(self):
        self.files = BlockingFileSystem()
        self.directory = self.mktemp()
        self.fatal: SimpleQueue[BaseException] = SimpleQueue()
        self.calls: SimpleQueue[tuple[Callable[..., object], tuple[object, ...]]] = SimpleQueue()
        self.log = WriteAheadLog(self.files, self.directory, SMALL, on_fatal=self.fatal.put)
        self.log.open()
        moments = count()  # each sync takes a second
        self.threads = LogThreads(
            self.log, lambda call, *arguments: self.calls.put((call, arguments)), lambda: float(next(moments))
        )
        self.threads.start()
        self.addCleanup(self.stop)

    def stop(self) -> None:
        """Stop, whatever state the log is in."""
        self.files.hold = False
        self.files.proceed.release()
        stopped: list[bool] = []
        self.threads.stop(lambda: stopped.append(True))
        while not stopped:
            self.run_next_call()
        self.log.close()

    def run_next_call(self) -> None:
        """Wait for one call from the log's threads, and run it."""
        call, arguments = self.calls.get(timeout=30)
        call(*arguments)

    def write_and_wait(self, write: GroupWrite) -> None:
        """Submit ``write``, and wait until it is durable."""
        done: list[bool] = []
        self.log.submit([write], lambda: done.append(True))
        while not done:
            self.run_next_call()

    def test_submissions_during_sync_share_the_next(self):
        self.files.hold = True
        done: list[int] = []
        self.log.submit([GroupWrite(1, entries(1, 1))], lambda: done.append(0))
        self.assertTrue(self.files.entered.acquire(timeout=30))
        for number in range(1, 11):
            self.log.submit([GroupWrite(1, entries(number + 1, 1))], partial(done.append, number))

        self.files.proceed.release()
        self.run_next_call()
        self.assertEqual(done, [0])

        self.assertTrue(self.files.entered.acquire(timeout=30))
        self.files.proceed.release()
        self.run_next_call()
        self.assertEqual(done, list(range(11)))
        self.assertEqual(self.log.counters.batches, 2)
        self.assertEqual((self.log.sync_times.sum_s, dict(self.log.sync_times.buckets())["1.024"]), (2.0, 2))

    def test_writer_keeps_up_across_many_segments(self):
        for number in range(200):
            compact = max(0, self.log.group(1).last_index() - 3)
            self.write_and_wait(GroupWrite(1, entries(number + 1, 1, 500), compact=compact))
        self.assertGreater(self.log.counters.segments_removed, 3)

        self.stop()
        log = WriteAheadLog(OsFileSystem(), self.directory, SMALL)
        log.open()
        self.assertEqual(log.group(1).entries(197, 201), tuple(entries(197, 4, 500)))
        log.close()

    def test_full_disk_refuses_entries_but_allows_compaction(self):
        self.patch(threads, "DISK_FULL_RETRY_S", 0.01)
        self.files.full = True
        tail = 0
        with self.assertRaises(LogFull):
            while True:
                self.write_and_wait(GroupWrite(1, entries(tail + 1, 1, 1000)))
                tail += 1

        self.write_and_wait(GroupWrite(1, compact=tail - 1))
        self.files.full = False
        for term in range(1, 10_000):
            if self.log.disk_full is None:
                break
            self.write_and_wait(GroupWrite(1, hard_state=HardState(term, 1, tail)))

        for _ in range(30):
            self.write_and_wait(GroupWrite(1, entries(tail + 1, 1, 1000), compact=tail - 1))
            tail += 1
        self.assertEqual(self.log.group(1).last_index(), tail)

    def test_late_segment_slows_the_writer_without_refusing(self):
        """The maintenance thread adds a segment only once the writer has found itself short of room."""
        real_is_short = self.log.is_short_of_room
        real_maintain = self.log.maintain
        is_short = threading.Event()

        def is_short_of_room(batch) -> bool:
            if not real_is_short(batch):
                is_short.clear()
                return False
            is_short.set()
            return True

        self.log.is_short_of_room = is_short_of_room
        self.log.maintain = lambda: is_short.is_set() and real_maintain()
        self.patch(threads, "DISK_FULL_RETRY_S", 0.01)
        for tail in range(60):
            self.write_and_wait(GroupWrite(1, entries(tail + 1, 1, 1000), compact=tail))
        self.assertEqual(self.log.group(1).last_index(), 60)

    def test_stop_writes_what_waits(self):
        done: list[int] = []
        self.log.submit([GroupWrite(1, entries(1, 1))], lambda: done.append(1), must_sync=False)
        self.stop()
        self.assertEqual(done, [1])

    def test_failed_sync_is_fatal(self):
        self.files.hold = True
        self.files.error = OSError(errno.EIO, "Input/output error")
        done: list[int] = []
        self.log.submit([GroupWrite(1, entries(1, 1))], lambda: done.append(1))
        self.files.proceed.release()
        self.assertIs(self.fatal.get(timeout=30), self.files.error)
        self.stop()
        self.assertEqual(done, [])
        self.assertEqual(self.log.group(1).last_index(), 0)


class FatalTests(unittest.TestCase):
    def test_default_handler_exits_with_status_70(self):
        output: list[tuple[int, bytes]] = []
        exit_statuses: list[int] = []

        class Exited(BaseException):
            pass

        def fake_exit(status: int) -> None:
            exit_statuses.append(status)
            raise Exited

        self.patch(os, "write", lambda fd, data: output.append((fd, data)))
        self.patch(os, "_exit", fake_exit)
        self.assertRaises(Exited, end_process, OSError(errno.EIO, "Input/output error"))
        line = b"relay: fatal: write-ahead log: OSError: [Errno 5] Input/output error\n"
        self.assertEqual((output, exit_statuses), ([(2, line)], [70]))
