"""Tests for the eviction of the SQLite writer's cached rows."""

from relay.interfaces.records import HistoryAppend, Retention
from relay.store.sqlite import row_cache
from relay.store.sqlite.tools.check import check_file
from relay.test.support.fixtures.stores import InFile


class EvictionTests(InFile):
    now_ms = 1000

    def append(self, store):
        append = HistoryAppend("r", "c", b"x", self.now_ms, Retention(messages_max=2))
        store.history.append([append], lambda batch: None)
        store.run_once()
        return append.offset

    def test_channel_that_waits_to_be_trimmed_keeps_its_counters(self):
        self.patch(row_cache, "CACHED_MAX", 0)
        store = self.store()
        for _ in range(6):
            self.append(store)
        # With outdated rows, the trimming below would never end.
        self.assertEqual([row.last_offset for row in store.writer.trimmer.pending_channels()], [6])
        store.tick()
        store.run_once()
        self.assertEqual(check_file(self.path).problems, [])
        self.assertEqual(self.append(store), 7)

    def test_busy_rows_stay_cached(self):
        self.patch(row_cache, "CACHED_MIN", 0)
        self.patch(row_cache, "REVIEW_TICKS", 1)
        store = self.store()
        for _ in range(row_cache.WRITES_PER_ROW_MIN):
            self.append(store)
        store.tick()
        store.run_once()
        self.assertIn("c", store.writer.row_cache.realms["r"].channels)
