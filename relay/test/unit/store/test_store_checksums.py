"""Tests that a standalone SQLite store never serves a message that was damaged on disk."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.config.store import Store
from relay.errors import ConfigError, InternalError
from relay.interfaces.records import (
    DEAD,
    RETRY,
    REVIVED,
    HistoryAppend,
    HistoryQuery,
    LastValue,
    QueuePut,
    QueueSettlement,
    Retention,
    SessionChange,
)
from relay.store.sqlite import checksums
from relay.store.sqlite.schema import DOWNGRADES
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.check import check_file
from relay.store.sqlite.tools.repair import repair

NOW_MS = 1_700_000_000_000
LATER_MS = NOW_MS + 10**9


def ignore(result):
    pass


class ChecksumTests(SynchronousTestCase):
    def setUp(self):
        self.path = os.path.join(self.mktemp(), "relay.db")
        store = self.open()
        frames = [b"first", b"PUBLICATION", b"third"]
        store.history.append([HistoryAppend("r", "c", frame, NOW_MS, Retention()) for frame in frames], ignore)
        store.history.append([HistoryAppend("r", "d", b"RETAINED", NOW_MS, Retention(), retained=True)], ignore)

        jobs = (b"WAITING", b"BURIED", b"revived")
        store.queues.put([QueuePut("r", "q", frame, NOW_MS, 5, LATER_MS, 1, "kéy") for frame in jobs], ignore)
        for number, action in ((1, RETRY), (2, DEAD), (3, DEAD), (3, REVIVED)):
            store.queues.settle([QueueSettlement("r", "q", number, action, 3, NOW_MS + number, "why")], None)

        store.last_values.keep([LastValue("r", "v", b"VALUE\0\xff", NOW_MS, LATER_MS)], ignore)
        session = SessionChange((1 << 62) + 1, ("mqtt", "r", "u", "d"), {"core": b"STATE"}, [(1, b"UNDELIVERED")])
        store.sessions.change([session], ignore)
        store.run_once()
        store.stop()

    def open(self):
        store = SqliteStore(self.path, Store(), lambda: NOW_MS, os.urandom, on_fatal=self.fail)
        store.open()
        self.addCleanup(store.stop)
        return store

    def flip_bit_in(self, needle):
        content = Path(self.path).read_bytes()
        self.assertIn(needle, content)
        Path(self.path).write_bytes(content.replace(needle, bytes([needle[0] ^ 1]) + needle[1:]))

    def sql(self, script):
        with closing(sqlite3.connect(self.path)) as connection:
            connection.executescript(script)

    def read(self, store, channel="c"):
        results = []
        store.history.read(HistoryQuery("r", channel, limit=10), results.append)
        store.run_once()
        return results[0]

    def load(self, store, dead=False):
        results = []
        store.queues.load("r", "q", 0, 10, dead, results.append)
        store.run_once()
        return results[0]

    def test_checksums_follow_settlements(self):
        self.assertEqual(check_file(self.path).problems, [])
        store = self.open()
        self.assertEqual([message.frame for message in self.load(store)], [b"WAITING", b"revived"])
        self.assertEqual([message.frame for message in self.load(store, dead=True)], [b"BURIED"])

    def test_check_finds_a_flipped_bit_in_every_table(self):
        for needle in (b"PUBLICATION", b"RETAINED", b"WAITING", b"BURIED", b"VALUE", b"STATE", b"UNDELIVERED"):
            self.flip_bit_in(needle)
        tables = {problem.split("of table ")[1].split()[0] for problem in check_file(self.path).problems}
        self.assertEqual(tables, {table.name for table in checksums.TABLES})

    def test_a_damaged_message_fails_its_read_and_names_the_file(self):
        self.flip_bit_in(b"PUBLICATION")
        self.flip_bit_in(b"WAITING")
        store = self.open()
        self.assertIsInstance(self.read(store).error, InternalError)
        self.assertIn(f"{self.path} is damaged (publication 2 of", store.damage)
        self.assertIsInstance(self.load(store), InternalError)
        self.assertEqual(self.read(store, "d").retained.frame, b"RETAINED")

    def test_a_changed_timestamp_is_damage(self):
        self.sql("UPDATE publications SET at_ms = at_ms - (1 << 40) WHERE offset = 3")
        self.assertIsInstance(self.read(self.open()).error, InternalError)

    def test_damaged_values_and_sessions_stop_the_start(self):
        for needle in (b"RETAINED", b"VALUE", b"STATE", b"UNDELIVERED"):
            intact = Path(self.path).read_bytes()
            self.flip_bit_in(needle)
            self.assertIn(f"{self.path} is damaged", str(self.assertRaises(ConfigError, self.open)))
            Path(self.path).write_bytes(intact)
            self.open().stop()

    def test_repair_drops_damaged_messages(self):
        self.flip_bit_in(b"PUBLICATION")
        self.flip_bit_in(b"STATE")
        repair(self.path)
        self.assertEqual(check_file(self.path).problems, [])
        store = self.open()
        self.assertEqual([publication.offset for publication in self.read(store).publications], [1, 3])
        self.assertEqual(store.sessions.take(), [])

    def test_older_rows_get_checksums_after_the_start(self):
        def rows_without_checksum():
            queries = (f"SELECT count(*) FROM {table.name} WHERE checksum < 0" for table in checksums.TABLES)
            return sum(store.writer.connection.execute(query).fetchone()[0] for query in queries)

        self.patch(checksums, "PAGE_ROWS", 3)
        self.sql(DOWNGRADES[4])
        store = self.open()
        self.assertEqual(rows_without_checksum(), 11)
        self.assertEqual(len(self.read(store).publications), 3)

        store.queues.settle([QueueSettlement("r", "q", 1, RETRY, 4, NOW_MS)], None)
        for _ in range(9):
            store.tick()
            store.run_once()
        self.assertEqual(rows_without_checksum(), 0)
        self.assertEqual(check_file(self.path).problems, [])
