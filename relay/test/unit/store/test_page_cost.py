"""Tests that SQLite measures about as many rows as fit into a page, and that pages are full all the same."""

from relay.interfaces.records import HistoryAppend, HistoryQuery, QueuePut, Retention
from relay.store.sqlite import reader
from relay.store.sqlite.reader import SqliteReader
from relay.test.support.fixtures.stores import InFile

LARGE = b"x" * 10_000
PAGE_BYTES = 10 * len(LARGE)


class PageCostTests(InFile):
    now_ms = 1000

    def setUp(self):
        self.sqlite = self.store()
        self.patch(reader, "READ_BYTES_MAX", PAGE_BYTES)

    def fill(self, name, frames):
        appends = [HistoryAppend("r", name, frame, self.now_ms, Retention(0, 0, 0)) for frame in frames]
        self.sqlite.history.append(appends, lambda batch: None)
        self.sqlite.queues.put([QueuePut("r", name, frame, self.now_ms) for frame in frames], lambda batch: None)
        while self.sqlite.run_once():
            pass

    def read_pages(self, name):
        """Return the lengths of a history's and a queue's first page, and the steps that SQLite took for them."""
        steps = []
        connection = self.sqlite.connect_reader()
        self.addCleanup(connection.close)
        pages = SqliteReader(connection, lambda: self.now_ms)
        connection.set_progress_handler(lambda: steps.append(1), 1)
        publications = pages.read(HistoryQuery("r", name, limit=1000)).publications
        jobs = pages.load("r", name, 0, 1000, dead=False)
        return (len(publications), len(jobs)), len(steps)

    def test_cost_does_not_depend_on_the_rows_beyond_the_page(self):
        self.fill("short", [LARGE] * 30)
        self.fill("long", [LARGE] * 600)
        short_lengths, short_steps = self.read_pages("short")
        long_lengths, long_steps = self.read_pages("long")
        self.assertEqual((short_lengths, long_lengths), ((10, 10), (10, 10)))
        self.assertLess(long_steps, 1.5 * short_steps)

    def test_small_rows_before_large_ones_fill_the_page(self):
        self.fill("mixed", [b"x"] * 200 + [LARGE] * 200)
        self.assertEqual(self.read_pages("mixed")[0], (210, 210))
