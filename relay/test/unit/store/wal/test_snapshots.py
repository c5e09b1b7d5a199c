"""Tests for snapshot files: atomic creation, retention of the newest two, and detection of corruption."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial import unittest

from relay.cluster.raft.types import ConfState, Snapshot
from relay.errors import Full
from relay.store.filesystem import OsFileSystem
from relay.store.snapshots import CHUNK_BYTES_MAX, SnapshotFull, SnapshotId, SnapshotInfo, SnapshotStore
from relay.store.wal.format import LogDamaged
from relay.store.wal.log import LogStopped
from relay.test.support.faults.simulated_files import SimulatedCrash, SimulatedFiles
from relay.test.support.models.wal_model import Died, die

DIRECTORY = "/snapshots"
MEMBERS = ConfState((1, 2, 3), (4,))


def open_store(files: SimulatedFiles) -> SnapshotStore:
    store = SnapshotStore(files, DIRECTORY, on_fatal=die)
    store.open()
    return store


def write_snapshot(store: SnapshotStore, index: int, chunks: list[bytes], group: int = 7) -> SnapshotInfo:
    """Write and commit a snapshot."""
    writer = store.create(group, index, 2, MEMBERS)
    for chunk in chunks:
        writer.write(chunk)
    return writer.commit()


def power_lost_after(calls: int) -> Callable[[str, str], None]:
    """Return an ``on_call`` hook that cuts the power after ``calls`` calls."""
    remaining = calls

    def stop(name: str, path: str) -> None:
        nonlocal remaining
        remaining -= 1
        if remaining < 0:
            raise SimulatedCrash(name)

    return stop


class SnapshotTests(unittest.TestCase):
    def setUp(self):
        self.files = SimulatedFiles()
        self.store = open_store(self.files)

    @settings(max_examples=40)
    @given(st.lists(st.binary(min_size=1, max_size=50), max_size=5), st.integers(1, 2**64 - 1))
    def test_round_trip(self, chunks, index):
        store = open_store(SimulatedFiles())
        info = write_snapshot(store, index, chunks)
        reader = store.read(info.id)
        self.assertEqual((list(reader), reader.conf_state, reader.info), (chunks, MEMBERS, info))
        reader.close()
        self.assertEqual(store.newest(7), (info, []))
        self.assertEqual(info.as_raft(b"x"), Snapshot(b"x", index, 2, MEMBERS))

    def test_round_trip_on_real_disk(self):
        directory = self.mktemp()
        store = SnapshotStore(OsFileSystem(), directory, on_fatal=die)
        store.open()
        chunks = [Random(1).randbytes(CHUNK_BYTES_MAX), b"end"]
        info = write_snapshot(store, 10, chunks)

        reopened = SnapshotStore(OsFileSystem(), directory, on_fatal=die)
        reopened.open()
        self.assertEqual(reopened.newest(7), (info, []))
        self.assertEqual(list(reopened.read(info.id)), chunks)

    def test_newest_two_snapshots_are_kept(self):
        for index in (10, 20, 30):
            self.assertEqual(self.store.oldest_kept(7), {10: 0, 20: 0, 30: 10}[index])
            write_snapshot(self.store, index, [b"a"])
        write_snapshot(self.store, 5, [b"b"], group=8)
        self.assertEqual([identity.position for identity in self.store.kept(7)], [30, 20])
        self.assertEqual([identity.position for identity in self.store.kept(8)], [5])
        self.assertEqual(self.store.oldest_kept(7), 20)

    def test_uncommitted_snapshot_is_invisible(self):
        writer = self.store.create(7, 10, 1, MEMBERS)
        writer.write(b"chunk")
        self.assertEqual(self.store.kept(7), [])

        self.files.kill()
        open_store(self.files)
        self.assertEqual(self.files.list(DIRECTORY), [])

        writer = self.store.create(7, 10, 1, MEMBERS)
        writer.abort()
        writer.abort()
        self.assertEqual(self.files.list(DIRECTORY), [])
        self.assertRaises(LogStopped, writer.write, b"more")

    def test_concurrent_writers_of_one_snapshot_both_finish(self):
        taken, received, another = (self.store.create(7, 10, 2, MEMBERS) for _ in range(3))
        for writer in (taken, received, another):
            writer.write(b"state")
        taken.commit()
        another.abort()
        received.write(b" and more")
        self.assertEqual(self.store.verify(SnapshotId(7, 10, 2)).length, 5)

        received.commit()
        self.assertEqual(self.store.verify(SnapshotId(7, 10, 2)).length, 14)
        self.assertEqual(self.files.list(DIRECTORY), [SnapshotId(7, 10, 2).file_name])

    def test_commit_syncs_before_removing_older_snapshot(self):
        for index in (10, 20):
            write_snapshot(self.store, index, [b"a"])
        writer = self.store.create(7, 30, 2, MEMBERS)
        self.files.calls.clear()
        writer.commit()
        calls = [call for call, _ in self.files.calls if call not in ("write", "list")]
        self.assertEqual(calls, ["sync", "rename", "sync_directory", "unlink", "sync_directory"])

    def test_open_syncs_once(self):
        for name in ("a", "b"):
            self.files.create(f"{DIRECTORY}/{name}.tmp")
        for syncs in (1, 0):
            self.files.kill()
            open_store(self.files)
            self.assertEqual([call for call, _ in self.files.calls].count("sync_directory"), syncs)
            self.assertEqual(self.files.list(DIRECTORY), [])

        write_snapshot(self.store, 10, [b"a"])
        self.files.kill()
        open_store(self.files)
        self.assertEqual([call for call, _ in self.files.calls], ["list", "sync_directory"])

    def test_chunk_and_configuration_sizes_are_limited(self):
        writer = self.store.create(7, 10, 1, MEMBERS)
        self.assertRaises(ValueError, writer.write, b"")
        self.assertRaises(ValueError, writer.write, bytes(CHUNK_BYTES_MAX + 1))
        self.assertRaises(ValueError, self.store.create, 7, 10, 1, ConfState(tuple(range(1 << 32, (1 << 32) + 9000))))

    def test_other_files_are_ignored(self):
        for name in ("x", "1-2-3.snap", "00000007-000000000000000a.snap", SnapshotId(7, 10, 1).file_name + ".tmp"):
            self.assertIsNone(SnapshotId.from_name(name))
        self.assertEqual(SnapshotId.from_name(SnapshotId(7, 10, 1).file_name), SnapshotId(7, 10, 1))


class DamageTests(unittest.TestCase):
    def setUp(self):
        self.files = SimulatedFiles()
        self.store = open_store(self.files)
        self.old = write_snapshot(self.store, 10, [b"old"])
        self.new = write_snapshot(self.store, 20, [b"new", b"chunks"])
        self.path = f"{DIRECTORY}/{self.new.id.file_name}"
        self.content = self.files.content(self.path)

    def damaged(self, content: bytes) -> tuple[SnapshotInfo | None, list[LogDamaged], list[str]]:
        """Replace the newer file's content, and return the newest valid snapshot, the errors and the file names."""
        disk = self.files.copy()
        disk.damage(self.path, content)
        newest, errors = open_store(disk).newest(7)
        return newest, errors, disk.list(DIRECTORY)

    def test_any_flipped_bit_falls_back_to_previous(self):
        for bit in range(len(self.content) * 8):
            content = bytearray(self.content)
            content[bit // 8] ^= 1 << bit % 8
            newest, errors, names = self.damaged(bytes(content))
            self.assertEqual((newest, len(errors), errors[0].path), (self.old, 1, self.path), bit)
            self.assertIn(self.new.id.file_name + ".damaged", names)

    def test_wrong_file_length_is_detected(self):
        for length in range(len(self.content)):
            self.assertEqual(self.damaged(self.content[:length])[0], self.old, length)
        self.assertEqual(self.damaged(self.content + b"\0")[0], self.old)

    def test_renamed_file_is_rejected(self):
        self.files.rename(self.path, f"{DIRECTORY}/{SnapshotId(7, 30, 2).file_name}")
        newest, errors = self.store.newest(7)
        self.assertEqual(newest, self.old)
        self.assertIn("the name of another snapshot", str(errors[0]))

    def test_full_disk_fails_snapshot_cleanly(self):
        self.files.capacity_bytes = 2000
        writer = self.store.create(7, 30, 2, MEMBERS)
        with self.assertRaises(SnapshotFull) as caught:
            writer.write(bytes(2000))
        self.assertIsInstance(caught.exception, Full)
        self.assertTrue(caught.exception.temporary)
        self.assertEqual(len(self.files.list(DIRECTORY)), 2)
        self.assertEqual(self.store.newest(7), (self.new, []))

    def test_failed_sync_is_fatal(self):
        for failing in ("sync", "rename", "sync_directory", "unlink"):
            files = self.files.copy()
            store = open_store(files)
            writer = store.create(7, 30, 2, MEMBERS)

            def fail(name: str, path: str, failing: str = failing) -> None:
                if name == failing:
                    raise OSError(errno.EIO, "Input/output error")

            files.on_call = fail
            self.assertRaises(Died, writer.commit)

    def test_recovered_snapshot_survives_power_cut(self):
        """The log may already have discarded the entries that the recovered snapshot covers."""
        for calls in range(12):
            for seed in range(8):
                files = self.files.copy()
                store = open_store(files)
                files.on_call = power_lost_after(calls)
                with contextlib.suppress(SimulatedCrash):
                    write_snapshot(store, 30, [b"third"])
                files.on_call = lambda name, path: None

                files.kill()
                recovered = open_store(files).newest(7)
                names = files.list(DIRECTORY)

                files.crash(Random(seed))
                self.assertEqual(files.list(DIRECTORY), names)
                self.assertEqual(open_store(files).newest(7), recovered)

    def test_any_crash_leaves_two_snapshots(self):
        for calls in range(12):
            for seed in range(8):
                files = self.files.copy()
                store = open_store(files)
                finished = False
                files.on_call = power_lost_after(calls)
                try:
                    third = write_snapshot(store, 30, [b"third"])
                    finished = True
                except SimulatedCrash:
                    pass
                files.on_call = lambda name, path: None

                files.crash(Random(seed))
                store = open_store(files)
                newest, errors = store.newest(7)
                assert newest is not None
                self.assertEqual(errors, [])
                self.assertIn(newest.id.position, (30,) if finished else (20, 30))
                if finished:
                    self.assertEqual(newest, third)
                self.assertIn(20, [identity.position for identity in store.kept(7)])
                for identity in store.kept(7):
                    store.verify(identity)


class SpareCopyTests(unittest.TestCase):
    def setUp(self):
        self.files = SimulatedFiles()
        self.store = open_store(self.files)
        self.info = write_snapshot(self.store, 10, [b"first", b"second"])
        self.name = self.info.id.file_name

    def damage(self, name: str) -> None:
        self.files.damage(f"{DIRECTORY}/{name}", b"garbage")

    def test_spare_replaces_a_damaged_original_after_a_crash(self):
        self.store.duplicate_newest(7)
        self.files.crash(Random(1))
        self.damage(self.name)
        info, damaged = open_store(self.files).newest(7)
        self.assertEqual((info, len(damaged)), (self.info, 1))

    def test_damaged_spare_is_not_used(self):
        self.store.duplicate_newest(7)
        self.damage(self.name)
        self.damage(self.name + ".spare")
        self.assertIsNone(self.store.newest(7)[0])

    def test_damaged_original_is_not_copied(self):
        self.damage(self.name)
        self.assertRaises(LogDamaged, self.store.duplicate_newest, 7)
        self.assertEqual(self.files.list(DIRECTORY), [self.name])

    def test_full_disk_leaves_no_partial_copy(self):
        self.files.capacity_bytes = 0
        self.assertRaises(SnapshotFull, self.store.duplicate_newest, 7)
        self.assertEqual(self.files.list(DIRECTORY), [self.name])

    def test_next_snapshot_removes_the_spare(self):
        self.store.duplicate_newest(7)
        later = write_snapshot(self.store, 20, [b"third"])
        self.assertEqual(sorted(self.files.list(DIRECTORY)), [self.name, later.id.file_name])
