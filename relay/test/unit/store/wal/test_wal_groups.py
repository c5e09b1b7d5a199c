"""Tests for Raft groups that share a write-ahead log: their segments, and the storage interface that Raft reads."""

from __future__ import annotations

from random import Random

import attrs
from twisted.trial import unittest

from relay.cluster.raft.errors import Compacted, RaftInvariantError, Unavailable
from relay.cluster.raft.storage import Storage
from relay.cluster.raft.types import ConfState, HardState, Snapshot, limit_size
from relay.errors import ConfigError
from relay.store.wal.format import LogDamaged, segment_name, segment_sequence
from relay.store.wal.log import LogStopped, WriteAheadLog
from relay.store.wal.queue import LogFull
from relay.store.wal.writer import GroupWrite
from relay.test.support.clusters.raft_storage import MemoryStorage
from relay.test.support.faults.simulated_files import SimulatedFiles
from relay.test.support.models.wal_model import (
    DIRECTORY,
    SMALL,
    Workload,
    drain,
    entries,
    fill,
    opened,
    replayed,
    state_of,
    steps_of,
    visible,
)


class SegmentTests(unittest.TestCase):
    def setUp(self):
        self.disk = SimulatedFiles()
        self.log = opened(self.disk)

    def segments(self) -> list[int]:
        """The numbers of the segment files."""
        return [number for name in self.disk.list(DIRECTORY) if (number := segment_sequence(name))]

    def test_spare_segment_is_created_ahead(self):
        fill(self.log, 1, 60)
        used = self.log.counters.segments_begun + 1
        self.assertGreater(used, 2)
        self.assertEqual(self.segments(), list(range(1, used + 2)))

    def test_made_beside_and_synced_before_it_has_its_name(self):
        """A segment is zero-filled and synced under a temporary name, and only then renamed."""
        self.disk.calls.clear()
        self.log.maintain()
        path = f"{DIRECTORY}/{segment_name(2)}"
        self.assertEqual(
            self.disk.calls,
            [(call, path + ".tmp") for call in ("create", "zero_fill", "write", "sync")]
            + [("rename", path), ("sync_directory", DIRECTORY)],
        )

    def test_the_hint_has_its_block(self):
        """The hint file is allocated when it is created, so that it can be rewritten on a full disk."""
        disk = SimulatedFiles()
        opened(disk)
        hint = [call for call, path in disk.calls if path.endswith("synced")]
        self.assertEqual(hint[-3:], ["create", "write", "sync"])

    def test_compaction_releases_segments(self):
        fill(self.log, 1, 60)
        before = self.segments()
        self.log.submit([GroupWrite(1, compact=50)])
        drain(self.log)
        self.assertEqual(self.segments(), before[-len(self.segments()) :])
        self.assertLess(len(self.segments()), len(before))

        self.disk.crash(Random(3))
        recovered = opened(self.disk).group(1)
        self.assertEqual((recovered.first_index(), recovered.term(50), recovered.last_index()), (51, 1, 60))

    def test_segment_is_removed_only_after_durable_release(self):
        fill(self.log, 1, 60)
        before = self.segments()
        batches = []
        for write in (GroupWrite(1, compact=50), GroupWrite(1, hard_state=HardState(1, 1, 50))):
            self.log.submit([write])
            batch = self.log.queue.take()
            assert batch is not None
            self.log.write(batch)
            self.log.sync(batch)
            batches.append(batch)

        for batch in batches:
            self.log.complete(batch)
            self.log.maintain()
            self.assertEqual(self.segments(), before)

        drain(self.log)
        self.assertGreater(self.segments()[0], before[0])

    def test_idle_groups_do_not_hold_segments(self):
        """A small idle group's entries and state are copied forward to newer segments."""
        snapshot = Snapshot(b"", 1, 1, ConfState((1, 2, 3)))
        self.log.submit([GroupWrite(2, entries(1, 3), HardState(1, 2, 3), snapshot=snapshot, compact=0)])
        self.log.submit([GroupWrite(3, entries(1, 1))])
        drain(self.log)
        self.log.submit([GroupWrite(3, remove=True)])

        for _ in range(8):
            fill(self.log, 1, 20)
            self.log.submit([GroupWrite(1, compact=self.log.group(1).last_index())])
            drain(self.log)
        self.assertGreater(self.segments()[0], 1)
        self.assertGreater(self.log.counters.copied_entries, 0)
        state = state_of(self.log)
        self.assertEqual(state[2], (0, 0, tuple(entries(1, 3)), HardState(1, 2, 3), snapshot))

        self.disk.crash(Random(4))
        log = opened(self.disk)
        self.assertEqual(state_of(log), state)
        self.assertEqual(log.table.numbers(), [1, 2])

    def test_overwriting_releases_segments(self):
        self.log.submit([GroupWrite(2, entries(1, 3, 700))])
        drain(self.log)
        for _ in range(2):
            fill(self.log, 1, 25)
            self.log.submit([GroupWrite(1, compact=self.log.group(1).last_index())])
            drain(self.log)
        self.assertEqual(self.segments()[0], 1)

        self.log.submit([GroupWrite(2, entries(1, 1, term=2))])
        drain(self.log)
        self.assertEqual(self.segments()[0], self.log.group(2).oldest_segment())

    def test_a_copy_cut_short_holds_segments(self):
        """A segment is needed until every one of its live entries has been copied."""
        log = self.log.group(1)
        for index, entry in enumerate(entries(1, 3)):
            log.append(entry, 1 << 32 | 4096 + index)
        log.copy(entries(1, 1)[0], 5 << 32 | 4096)
        self.assertEqual(log.oldest_segment(), 1)

    def test_a_large_group_holds_segments(self):
        """The group has too many entries to be copied forward."""
        fill(self.log, 2, 10)
        for _ in range(4):
            fill(self.log, 1, 20)
            self.log.submit([GroupWrite(1, compact=self.log.group(1).last_index())])
            drain(self.log)
        self.assertEqual(self.segments()[0], 1)
        self.assertEqual(self.log.holding_oldest(), [2])

    def test_other_limits_than_before(self):
        """The log can be reopened with another segment size, but not with too low a ``groups_max``."""
        for group in (1, 2, 3):
            fill(self.log, group, 1)
        self.log.close()

        larger = attrs.evolve(SMALL, segment_bytes=40 << 10, submission_bytes_max=30 << 10, queue_bytes_max=30 << 10)
        log = opened(self.disk, larger)
        log.submit([GroupWrite(1, entries(2, 14, 2000))])
        drain(log)
        self.assertEqual(log.group(1).last_index(), 15)
        state = state_of(log)
        log.close()

        self.assertEqual(state_of(opened(self.disk.copy(), SMALL)), state)
        fewer = attrs.evolve(SMALL, groups_max=2)
        self.assertRaises(ConfigError, opened, self.disk, fewer)
        self.assertEqual(self.disk.opened, set())

    def test_open_log_is_locked(self):
        second = WriteAheadLog(self.disk, DIRECTORY, SMALL)
        self.assertRaises(LogStopped, second.open)
        self.log.close()
        self.log.close()
        opened(self.disk).close()
        self.assertEqual(self.disk.opened, set(), "files left open")

    def test_a_failed_open_leaves_nothing_open(self):
        fill(self.log, 1, 60)
        self.log.close()
        path = f"{DIRECTORY}/{segment_name(2)}"
        content = self.disk.content(path)
        self.disk.damage(path, content[:5000] + b"!" + content[5001:])
        self.assertRaises(LogDamaged, opened, self.disk)
        self.assertEqual(self.disk.opened, set())


class StorageTests(unittest.TestCase):
    def test_agrees_with_the_plain_list(self):
        """Under a random workload, the log matches a model that replays the writes."""
        for seed in range(40):
            rng = Random(seed)
            log = opened(SimulatedFiles())
            load = Workload(rng)
            steps = []
            for _ in range(60):
                try:
                    steps += steps_of(load.submit(log, lambda: None, must_sync=True))
                except LogFull:
                    self.fail("the load is too large")
                if rng.random() < 0.5:
                    drain(log)
            drain(log)

            expected = visible(replayed(steps))
            self.assertEqual(state_of(log), expected, seed)
            for number, (base, _, stored, _, _) in expected.items():
                for _ in range(20 if stored else 0):
                    low = rng.randint(base + 1, base + len(stored))
                    high = rng.randint(low, base + len(stored) + 1)
                    size_max = rng.choice((0, 50, 500, 2**64 - 1))
                    plain = limit_size(stored[low - base - 1 : high - base - 1], size_max)
                    self.assertEqual(log.group(number).entries(low, high, size_max), plain)

    def test_errors_of_the_memory_storage(self):
        """Out-of-range reads raise the same errors as with ``MemoryStorage``."""
        log = opened(SimulatedFiles())
        memory = MemoryStorage()
        storages: list[Storage] = [log.group(1), memory]
        for storage in storages:
            self.assertRaises(Unavailable, storage.entries, 1, 1, 100)

        log.submit([GroupWrite(1, entries(1, 9))])
        log.run_once()
        log.submit([GroupWrite(1, compact=4)])
        log.run_once()
        memory.append(entries(1, 9))
        memory.compact(4)

        for storage in storages:
            self.assertEqual((storage.first_index(), storage.last_index(), storage.term(4)), (5, 9, 1))
            self.assertRaises(Compacted, storage.term, 3)
            self.assertRaises(Unavailable, storage.term, 10)
            self.assertRaises(Compacted, storage.entries, 4, 6, 100)
            self.assertRaises(RaftInvariantError, storage.entries, 5, 11, 100)

    def test_cache_is_bounded(self):
        log = opened(SimulatedFiles())
        for group in (1, 2, 3):
            fill(log, group, 20, 100)
        cache = log.table._cache
        self.assertLessEqual(cache.bytes, SMALL.cache_bytes_max)
        self.assertEqual(log.group(1).entries(1, 21), tuple(entries(1, 20, 100)))

        fill(log, 3, 1, 100)
        cached = [{entry.index for entry in holder.entries} for holder in cache.holders]
        self.assertEqual([max(indexes) for indexes in cached], [20, 21], "group 1, the most idle one, went first")

        log.submit([GroupWrite(3, compact=19), GroupWrite(2, remove=True)])
        drain(log)
        self.assertEqual(cache.bytes, 2 * 121)
        log.submit([GroupWrite(3, compact=21)])
        drain(log)
        self.assertEqual((cache.bytes, cache.holders), (0, {}))

    def test_old_entries_leave_cache(self):
        log = opened(SimulatedFiles())
        fill(log, 1, 2, 100)
        for expected in ([1, 2, 3], [3, 4], [4, 5]):
            log.table.age_cache()
            fill(log, 1, 1, 100)
            self.assertEqual([entry.index for holder in log.table._cache.holders for entry in holder.entries], expected)

        log.table.age_cache()
        log.table.age_cache()
        self.assertEqual((log.table._cache.bytes, log.group(1).entries(1, 6)), (0, tuple(entries(1, 5, 100))))

    def test_corruption_is_detected_on_read(self):
        disk = SimulatedFiles()
        log = opened(disk)
        fill(log, 1, 5, 500)
        path = f"{DIRECTORY}/{segment_name(1)}"
        content = disk.content(path)
        disk.damage(path, content[:4300] + b"!" + content[4301:])
        self.assertRaises(LogDamaged, log.group(1).entries, 1, 2)

    def test_snapshot_data_comes_from_source(self):
        log = opened(SimulatedFiles())
        log.submit([GroupWrite(1, restore=Snapshot(b"large", 5, 2, ConfState((1,))))])
        log.run_once()
        storage = log.group(1)
        self.assertEqual(storage.snapshot(), Snapshot(b"", 5, 2, ConfState((1,))))
        storage.snapshot_source = lambda metadata: Snapshot(
            b"where it is", metadata.index, metadata.term, metadata.conf_state
        )
        self.assertEqual(storage.snapshot().data, b"where it is")
