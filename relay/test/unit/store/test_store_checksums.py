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
from relay.store.sqlite.tools.check import examine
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
        store.history.append([HistoryAppend("r", "c", each, NOW_MS, Retention()) for each in frames], ignore)
        store.history.append([HistoryAppend("r", "d", b"RETAINED", NOW_MS, Retention(), retained=True)], ignore)
        jobs = (b"WAITING", b"BURIED", b"revived")
        store.queues.put([QueuePut("r", "q", each, NOW_MS, 5, LATER_MS, 1, "kéy") for each in jobs], ignore)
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

    def flip(self, needle):
        content = Path(self.path).read_bytes()
        self.assertIn(needle, content)
        Path(self.path).write_bytes(content.replace(needle, bytes([needle[0] ^ 1]) + needle[1:]))

    def sql(self, script):
        with closing(sqlite3.connect(self.path)) as connection:
            connection.executescript(script)

    def read(self, store, channel="c"):
        found = []
        store.history.read(HistoryQuery("r", channel, limit=10), found.append)
        store.run_once()
        return found[0]

    def load(self, store, dead=False):
        found = []
        store.queues.load("r", "q", 0, 10, dead, found.append)
        store.run_once()
        return found[0]

    def test_checksums_follow_settlements(self):
        self.assertEqual(examine(self.path).problems, [])
        store = self.open()
        self.assertEqual([each.frame for each in self.load(store)], [b"WAITING", b"revived"])
        self.assertEqual([each.frame for each in self.load(store, dead=True)], [b"BURIED"])

    def test_check_finds_a_flipped_bit_in_every_table(self):
        for needle in (b"PUBLICATION", b"RETAINED", b"WAITING", b"BURIED", b"VALUE", b"STATE", b"UNDELIVERED"):
            self.flip(needle)
        tables = {each.split("of table ")[1].split()[0] for each in examine(self.path).problems}
        self.assertEqual(tables, {each.name for each in checksums.TABLES})

    def test_a_damaged_message_fails_its_read_and_names_the_file(self):
        self.flip(b"PUBLICATION")
        self.flip(b"WAITING")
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
            self.flip(needle)
            self.assertIn(f"{self.path} is damaged", str(self.assertRaises(ConfigError, self.open)))
            Path(self.path).write_bytes(intact)
            self.open().stop()

    def test_repair_drops_damaged_messages(self):
        self.flip(b"PUBLICATION")
        self.flip(b"STATE")
        repair(self.path)
        self.assertEqual(examine(self.path).problems, [])
        store = self.open()
        self.assertEqual([each.offset for each in self.read(store).publications], [1, 3])
        self.assertEqual(store.sessions.take(), [])

    def test_older_rows_get_checksums_after_the_start(self):
        def missing():
            queries = (f"SELECT count(*) FROM {each.name} WHERE checksum < 0" for each in checksums.TABLES)
            return sum(store.writer.connection.execute(each).fetchone()[0] for each in queries)

        self.patch(checksums, "PAGE_ROWS", 3)
        self.sql(DOWNGRADES[4])
        store = self.open()
        self.assertEqual(missing(), 11)
        self.assertEqual(len(self.read(store).publications), 3)
        store.queues.settle([QueueSettlement("r", "q", 1, RETRY, 4, NOW_MS)], None)
        for _ in range(9):
            store.tick()
            store.run_once()
        self.assertEqual(missing(), 0)
        self.assertEqual(examine(self.path).problems, [])
