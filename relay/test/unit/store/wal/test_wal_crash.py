"""Tests that after any disk fault the write-ahead log either has all acknowledged data or refuses to open.

``python -m relay.test.unit.store.wal.test_wal_crash [SEEDS]`` runs the full version, which covers every bit of both
segments and many more seeds.
"""

from __future__ import annotations

import errno
import sys
from collections import Counter
from functools import partial
from random import Random

from twisted.trial import unittest

from relay.cluster.raft.types import Entry, HardState
from relay.store.wal.format import (
    HEADER_BYTES,
    LogDamaged,
    RecordType,
    decode_segment_header,
    decode_synced,
    encode_record,
    encode_synced,
    segment_name,
)
from relay.store.wal.log import LogStopped, WriteAheadLog
from relay.store.wal.writer import GroupWrite
from relay.test.support.faults.simulated_files import SimulatedCrash, SimulatedFiles
from relay.test.support.models.wal_model import (
    DIRECTORY,
    SMALL,
    Died,
    Life,
    State,
    Workload,
    opened,
    replayed,
    state_of,
    visible,
)


def small_log() -> tuple[SimulatedFiles, list[int], State]:
    """Write a small log, and kill its process.

    Return the disk, the offsets of the last three records and of the end, and the log's state.
    """
    disk = SimulatedFiles()
    log = opened(disk)
    for index in range(1, 7):
        log.submit([GroupWrite(1, [Entry(0, 1, index, bytes([index]) * 5 * index)])])
        log.submit([GroupWrite(2, [Entry(0, 1, index, b"two")], HardState(1, 2, index - 1))])
        log.run_once()
    log.submit([GroupWrite(1, [Entry(0, 2, index, b"last") for index in (7, 8, 9)])])
    log.run_once()
    starts = [place & 0xFFFFFFFF for place in log.group(1).positions()[-3:]]
    state = state_of(log)
    disk.kill()
    return disk, [*starts, starts[-1] + 33], state


def fail_sync(name: str, path: str) -> None:
    """A disk that cannot sync."""
    if name == "sync_data":
        raise OSError(errno.EIO, "Input/output error")


class CutTests(unittest.TestCase):
    """The end of a segment is lost."""

    def setUp(self):
        self.disk, self.offsets, self.state = small_log()
        self.path = f"{DIRECTORY}/{segment_name(1)}"
        self.content = self.disk.content(self.path)

    def test_truncated_at_every_byte(self):
        """A segment is preallocated before it gets its name, so a shorter file is always damaged."""
        for cut in range(self.offsets[0], self.offsets[-1] + 1):
            disk = self.disk.copy()
            disk.damage(self.path, self.content[:cut])
            with self.assertRaises(LogDamaged) as caught:
                opened(disk)
            self.assertEqual((caught.exception.path, caught.exception.offset), (self.path, cut))

    def test_acknowledged_records_zeroed_at_every_byte(self):
        """The hint file proves that these records were synced, so the log is damaged."""
        for cut in range(self.offsets[0], self.offsets[-1]):
            disk = self.disk.copy()
            disk.damage(self.path, self.content[:cut].ljust(len(self.content), b"\0"))
            with self.assertRaises(LogDamaged) as caught:
                opened(disk)
            self.assertIn(f"everything before offset {self.offsets[-1]} was synced", str(caught.exception))

    def test_unsynced_records_cut_at_every_byte(self):
        """The complete records of a torn write are kept, and the rest is truncated."""
        log = opened(self.disk)
        log.submit([GroupWrite(1, [Entry(0, 3, index, b"unsynced") for index in (10, 11, 12)])])
        batch = log.queue.take()
        assert batch is not None
        log.write(batch)

        content = self.disk.content(self.path)
        starts = [self.offsets[-1] + 37 + 37 * count for count in range(4)]
        for cut in range(starts[0], starts[3] + 1):
            disk = self.disk.copy()
            disk.damage(self.path, content[:cut].ljust(len(content), b"\0"))
            recovered_log = opened(disk)
            # These records end in a nonzero byte, so zeroing even the last byte invalidates them.
            whole = sum(start <= cut for start in starts[1:])
            self.assertEqual(recovered_log.group(1).last_index(), 9 + whole, cut)
            self.assertEqual(recovered_log.group(1).entries(1, 10), self.state[1][2])

    def test_what_is_cut_does_not_come_back(self):
        """A new record that ends exactly where a truncated one began must not revive it."""
        log = opened(self.disk)
        log.submit([GroupWrite(1, [Entry(0, 3, index, b"unsynced") for index in (10, 11, 12)])])
        batch = log.queue.take()
        assert batch is not None
        log.write(batch)

        content = bytearray(self.disk.content(self.path))
        content[self.offsets[-1] + 37 + 10] ^= 1  # record 10 is torn, 11 and 12 are whole
        disk = self.disk.copy()
        disk.damage(self.path, bytes(content))

        log = opened(disk)
        log.submit([GroupWrite(1, [Entry(0, 3, 10, b"UNSYNCED")])])
        log.run_once()
        disk.kill()
        self.assertEqual(opened(disk).group(1).last_index(), 10)

    def test_recovered_data_survives_power_cut(self):
        """Recovery must sync what it reads, because the killed process may not have."""
        for seed in range(10):
            disk = SimulatedFiles()
            log = opened(disk)
            log.submit([GroupWrite(1, [Entry(0, 1, 1, b"never synced")])])
            batch = log.queue.take()
            assert batch is not None
            log.write(batch)
            disk.kill()
            self.assertEqual(opened(disk).group(1).last_index(), 1)
            disk.crash(Random(seed))
            self.assertEqual(opened(disk).group(1).last_index(), 1)

    def test_what_was_read_stays_after_a_failed_sync(self):
        """After a failed sync, the kernel marks pages as clean although they are not on disk."""
        for seed in range(10):
            disk = SimulatedFiles()
            log = opened(disk)
            log.submit([GroupWrite(1, [Entry(0, 1, 1, b"durable")])])
            log.run_once()

            log.submit([GroupWrite(1, [Entry(0, 1, 2, b"sync failed " * 100)])])
            disk.on_call = fail_sync
            self.assertRaises(Died, log.run_once)
            disk.on_call = lambda name, path: None
            disk.kill()

            log = opened(disk)
            self.assertEqual(log.group(1).last_index(), 2)
            log.submit([GroupWrite(1, [Entry(0, 1, 3, b"acknowledged")])])
            log.run_once()
            disk.crash(Random(seed))
            self.assertEqual(opened(disk).group(1).last_index(), 3)

    def test_killed_before_the_end_record_was_synced(self):
        """Recovery makes the end record durable before the next segment is written."""

        def stop(name: str, path: str) -> None:
            if name == "sync_data":
                raise SimulatedCrash

        for seed in range(10):
            disk = SimulatedFiles()
            log = opened(disk)
            with self.assertRaises(SimulatedCrash):
                while True:
                    log.submit([GroupWrite(1, [Entry(0, 1, log.group(1).submitted_index + 1, bytes(500))])])
                    batch = log.queue.take()
                    assert batch is not None
                    log.maintain()
                    disk.on_call = stop
                    log.write(batch)  # syncs nothing but a segment that ends
                    disk.on_call = lambda name, path: None
                    log.sync(batch)
                    log.complete(batch)

            disk.on_call = lambda name, path: None
            disk.kill()
            log = opened(disk)
            tail = log.group(1).last_index()
            log.submit([GroupWrite(1, [Entry(0, 1, tail + 1, bytes(500))])])
            log.run_once()
            disk.crash(Random(seed))
            self.assertEqual(opened(disk).group(1).last_index(), tail + 1)


class MissingTests(unittest.TestCase):
    def setUp(self):
        self.disk = SimulatedFiles()
        log = opened(self.disk)
        log.submit([GroupWrite(1, [Entry(0, 1, 1, bytes(1800))])])  # too large to be copied out of the first segment
        log.run_once()
        while log.counters.segments_begun < 3:
            log.submit([GroupWrite(2, hard_state=HardState(1, 1, 0))] * 9)
            log.run_once()
        self.disk.kill()
        self.paths = [f"{DIRECTORY}/{name}" for name in self.disk.list(DIRECTORY) if name.endswith(".wal")]
        self.assertEqual(len(self.paths), 5)

    def assert_refused_without(self, missing: list[str], *, hint: bool = True) -> str:
        """Delete the files in ``missing``, assert that the log refuses to open, and return the error's text."""
        damaged_disk = self.disk.copy()
        for path in missing if hint else [*missing, f"{DIRECTORY}/synced"]:
            damaged_disk.delete(path)
        with self.assertRaises(LogDamaged) as caught:
            opened(damaged_disk)
        self.assertEqual(damaged_disk.opened, set())
        return str(caught.exception)

    def test_missing_middle_segment_is_detected(self):
        for hint in (True, False):
            self.assertIn(
                "segment 2 is missing between 1 and 3", self.assert_refused_without(self.paths[1:2], hint=hint)
            )

    def test_missing_last_segment_is_detected(self):
        self.assertIn("segment 4 is missing", self.assert_refused_without(self.paths[3:], hint=True))
        self.assertIn(
            "segment 4 is missing: the log continues there", self.assert_refused_without(self.paths[3:], hint=False)
        )

    def test_missing_first_segment_is_detected(self):
        for hint in (True, False):
            self.assertIn(
                "segment 1 is missing before it: it is still needed",
                self.assert_refused_without(self.paths[:1], hint=hint),
            )
            self.assert_refused_without(self.paths[:4], hint=hint)

    def test_emptied_directory_is_not_a_new_log(self):
        self.assertIn("segment 4 is missing: it was in use", self.assert_refused_without(self.paths))

    def test_missing_end_record_is_detected(self):
        damaged_disk = self.disk.copy()
        damaged_disk.delete(f"{DIRECTORY}/synced")
        content = damaged_disk.content(self.paths[1])
        end = content.rfind(bytes([RecordType.END])) - 8
        damaged_disk.damage(self.paths[1], content[:end].ljust(len(content), b"\0"))

        with self.assertRaises(LogDamaged) as caught:
            opened(damaged_disk)
        self.assertEqual((caught.exception.path, caught.exception.offset), (self.paths[1], end))
        self.assertIn("the records end, but the log continues in segment 3", str(caught.exception))

    def test_the_last_records_of_two_segments(self):
        """The end record and everything after it are zeroed, but the hint still names the next segment."""
        damaged_disk = self.disk.copy()
        content = damaged_disk.content(self.paths[2])
        end = content.rfind(bytes([RecordType.END])) - 8
        damaged_disk.damage(self.paths[2], content[:end].ljust(len(content), b"\0"))
        content = damaged_disk.content(self.paths[3])
        damaged_disk.damage(self.paths[3], content[:HEADER_BYTES].ljust(len(content), b"\0"))

        with self.assertRaises(LogDamaged) as caught:
            opened(damaged_disk)
        self.assertIn("but the log continues in segment 4", str(caught.exception))

    def test_hint_of_another_log_is_detected(self):
        damaged_disk = self.disk.copy()
        hint = decode_synced(damaged_disk.content(f"{DIRECTORY}/synced"))
        assert hint is not None
        damaged_disk.damage(f"{DIRECTORY}/synced", encode_synced(hint._replace(salt=hint.salt ^ 1)))
        with self.assertRaises(LogDamaged) as caught:
            opened(damaged_disk)
        self.assertIn("belongs to another log", str(caught.exception))


def flipped(disk: SimulatedFiles, path: str, bit: int) -> SimulatedFiles:
    """Return a copy of ``disk`` with one bit of one file flipped."""
    damaged_disk = disk.copy()
    content = bytearray(damaged_disk.content(path))
    content[bit // 8] ^= 1 << bit % 8
    damaged_disk.damage(path, bytes(content))
    return damaged_disk


def flip_matrix(disk: SimulatedFiles, state: State, path: str, bits: range) -> Counter[str]:
    """Flip each of ``bits`` in turn, and count how often the log is recovered intact or refused."""
    outcome: Counter[str] = Counter()
    for bit in bits:
        try:
            log = opened(flipped(disk, path, bit))
        except LogDamaged as error:
            assert error.path == path, f"bit {bit} of {path}: {error}"
            outcome["refused"] += 1
        else:
            assert state_of(log) == state, f"bit {bit} of {path}: something else came back"
            outcome["recovered"] += 1
    return outcome


class FlipTests(unittest.TestCase):
    def setUp(self):
        self.disk, self.offsets, self.state = small_log()

    def test_flipped_header_bit_is_refused(self):
        for number in (1, 2):
            path = f"{DIRECTORY}/{segment_name(number)}"
            self.assertEqual(flip_matrix(self.disk, self.state, path, range(44 * 8)), {"refused": 44 * 8})

    def test_flipped_record_bit_is_refused(self):
        path = f"{DIRECTORY}/{segment_name(1)}"
        bits = range(HEADER_BYTES * 8, self.offsets[-1] * 8)
        self.assertEqual(flip_matrix(self.disk, self.state, path, bits), {"refused": len(bits)})

    def test_flipped_bit_in_unused_space_is_harmless(self):
        for number, end in ((1, self.offsets[-1]), (2, HEADER_BYTES)):
            path = f"{DIRECTORY}/{segment_name(number)}"
            for bits in (range(45 * 8, HEADER_BYTES * 8, 97), range(end * 8, SMALL.segment_bytes * 8, 97)):
                self.assertEqual(flip_matrix(self.disk, self.state, path, bits), {"recovered": len(bits)})

    def test_flipped_hint_bit_loses_no_data(self):
        path = f"{DIRECTORY}/synced"
        bits = range(len(self.disk.content(path)) * 8)
        self.assertEqual(flip_matrix(self.disk, self.state, path, bits), {"recovered": len(bits)})

    def test_flipped_bit_is_detected_without_hint(self):
        """A later mark record proves that the damaged record had been synced."""
        self.disk.delete(f"{DIRECTORY}/synced")
        path = f"{DIRECTORY}/{segment_name(1)}"
        mark = self.offsets[0] - 37
        bits = range(HEADER_BYTES * 8, mark * 8, 7)
        self.assertEqual(flip_matrix(self.disk, self.state, path, bits), {"refused": len(bits)})

    def test_flipped_bit_in_older_segment_is_detected(self):
        disk = SimulatedFiles()
        log = opened(disk)
        for index in range(1, 60):
            log.submit([GroupWrite(1, [Entry(0, 1, index, bytes([index]) * 500)], HardState(1, 1, index))])
            log.run_once()
        state = state_of(log)
        disk.kill()

        path = f"{DIRECTORY}/{segment_name(1)}"
        used = disk.content(path).rfind(bytes([RecordType.END])) + 21  # an end record ends in zeros
        records = range(HEADER_BYTES * 8, used * 8, 331)
        rest = range(used * 8, SMALL.segment_bytes * 8, 331)
        self.assertEqual(flip_matrix(disk, state, path, records), {"refused": len(records)})
        self.assertEqual(flip_matrix(disk, state, path, rest), {"recovered": len(rest)})


class NonsenseTests(unittest.TestCase):
    """Records that have valid checksums but are inconsistent, as a bug would write them."""

    def assert_refused(self, *records: tuple[int, int, int, int, bytes]) -> str:
        """Assert that a log of (kind, group, index, term, payload) records is refused, and return the error's text."""
        disk = SimulatedFiles()
        opened(disk).close()
        path = f"{DIRECTORY}/{segment_name(1)}"
        content = disk.content(path)
        salt = decode_segment_header(content, path).salt
        data = content[:HEADER_BYTES]
        for record in records:
            data += encode_record(salt, len(data), *record)
        disk.damage(path, data.ljust(len(content), b"\0"))

        with self.assertRaises(LogDamaged) as caught:
            opened(disk)
        self.assertEqual(caught.exception.path, path)
        return str(caught.exception)

    def test_inconsistent_records_are_refused(self):
        entry = (RecordType.ENTRY, 7, 1, 1, b"")
        for records, reason in (
            ([entry, (RecordType.ENTRY, 7, 3, 1, b"")], "group 7: the entries before 3 are missing"),
            ([entry, (RecordType.COPY, 7, 1, 2, b"")], "group 7: a copy of entry 1 has term 2, not 1"),
            ([(RecordType.HARD_STATE, 7, 0, 1, b"1234567")], "group 7: a hard state has 8 bytes of payload, not 7"),
            ([(RecordType.SNAPSHOT, 7, 1, 1, b"?")], "group 7: no configuration state"),
            ([(RecordType.RESTORE, 7, 1, 1, b"")], "group 7: no configuration state"),
        ):
            self.assertIn(reason, self.assert_refused(*records))

    def test_unknown_record_type_is_refused(self):
        """A record from a later version may matter, so it is neither truncated nor skipped."""
        self.assertIn("unknown type 99", self.assert_refused((99, 7, 1, 1, b"")))


class CrashTests(unittest.TestCase):
    """Power fails or the process ends at any operation; unsynced sectors are lost, torn and reordered."""

    def run_seeds(self, seeds: range) -> Counter[str]:
        """Crash four times for each seed, recover once more, and return the summed counters."""
        total: Counter[str] = Counter()
        for seed in seeds:
            life = Life(seed)
            try:
                for _ in range(4):
                    life.live(life.dice.randint(1, 400), turns=300)
                life.live(10**9, turns=0)
            except (AssertionError, LogDamaged, Died, LogStopped) as error:
                raise AssertionError(f"seed {seed}, life {life.lives}: {error}") from error
            total.update(life.counts)
        return total

    def test_acknowledged_data_survives_any_crash(self):
        total = self.run_seeds(range(60))
        for name in ("submissions", "copied_entries", "segments_begun", "segments_removed"):
            self.assertGreater(total[name], 0, f"the load never got to {name}")

    def test_kill_loses_no_written_data(self):
        for seed in range(20):
            disk = SimulatedFiles()
            life = Life(seed)
            life.disk = disk
            log = opened(disk)
            load = Workload(life.dice)
            for _ in range(20):
                life.submit(log, load)
                log.run_once()

            life.submit(log, load)
            batch = log.queue.take()
            if batch is not None and not log.write(batch):
                log.maintain()
                log.write(batch)
            disk.kill()
            self.assertEqual(state_of(opened(disk)), visible(replayed(life.steps)))


class DiskErrorTests(unittest.TestCase):
    def test_any_failed_write_or_sync_is_fatal(self):
        for failing in [*range(20), *range(100, 250, 2)]:  # the first segment ends at about 110
            with self.subTest(failing=failing):
                self.fail_at(failing)

    def fail_at(self, failing: int) -> None:
        """Fail the write or sync operation with the number ``failing``."""
        disk = SimulatedFiles()
        fatal: list[BaseException] = []
        log = WriteAheadLog(disk, DIRECTORY, SMALL, on_fatal=fatal.append, random_bytes=Random(1).randbytes)
        log.open()
        operations = 0

        def fail(name: str, path: str) -> None:
            nonlocal operations
            if name in ("write", "sync_data", "sync", "sync_directory", "zero_fill", "rename", "unlink"):
                self.assertEqual(fatal, [], f"{name} after the error")
                operations += 1
                if operations > failing:
                    raise OSError(errno.EIO, "Input/output error")

        disk.on_call = fail
        done: list[int] = []
        with self.assertRaises(LogStopped):
            for index in range(1, 1000):
                before = len(done)
                write = GroupWrite(1, [Entry(0, 1, index, bytes(400))], compact=max(0, index - 9))
                log.submit([write], partial(done.append, index))
                log.run_once()
                self.assertEqual(len(done), before + 1)

        self.assertEqual(len(fatal), 1)
        self.assertRaises(LogStopped, log.submit, [GroupWrite(1, [Entry(0, 1, 1, b"")])])
        self.assertRaises(LogStopped, log.maintain)

        acknowledged = len(done)
        log.close()
        disk.on_call = lambda name, path: None
        disk.crash(Random(failing))
        self.assertGreaterEqual(opened(disk).group(1).last_index(), acknowledged)


def main(seeds: int) -> None:
    """The whole matrix: every bit of both segments and of the hint, then ``seeds`` crashes."""
    disk, _, state = small_log()
    for name in (segment_name(1), segment_name(2), "synced"):
        path = f"{DIRECTORY}/{name}"
        outcome = flip_matrix(disk, state, path, range(len(disk.content(path)) * 8))
        print(f"{name}: every bit flipped: {dict(outcome)}", flush=True)
    total = CrashTests().run_seeds(range(seeds))
    print(f"{seeds} seeds, {4 * seeds} crashes: {dict(total)}; nothing acknowledged was lost, nothing refused")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 2000)
