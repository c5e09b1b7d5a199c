"""Tests that a standalone SQLite store never serves a message that was damaged on disk."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.config.store import Store
from relay.errors import ConfigError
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
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.check import check_file
from relay.store.sqlite.tools.repair import repair
from relay.test.support.fixtures.earlier_schemas import TO_VERSION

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

    def test_a_damaged_job_is_skipped_without_shortening_the_page(self):
        self.flip_bit_in(b"WAITING")
        store = self.open()
        self.assertEqual([message.frame for message in store.reader.load("r", "q", 0, 1, dead=False)], [b"revived"])
        self.assertIn(f"{self.path} is damaged (message 1 of", store.damage)

    def test_a_job_with_invalid_text_is_skipped(self):
        self.sql("UPDATE messages SET ordering_key = CAST(x'ff' AS TEXT) WHERE number = 1")
        self.assertEqual([message.frame for message in self.load(self.open())], [b"revived"])

    def test_a_damaged_publication_is_skipped_and_ends_the_recoverable_range(self):
        self.flip_bit_in(b"PUBLICATION")
        store = self.open()
        page = self.read(store)
        self.assertEqual([publication.frame for publication in page.publications], [b"first", b"third"])
        self.assertEqual(page.first, 3)
        self.assertIn(f"{self.path} is damaged (publication 2 of", store.damage)

    def test_a_changed_timestamp_is_damage(self):
        self.sql("UPDATE publications SET at_ms = at_ms - (1 << 40) WHERE offset = 3")
        self.assertEqual([publication.offset for publication in self.read(self.open()).publications], [1, 2])

    def test_a_damaged_last_value_is_skipped(self):
        self.flip_bit_in(b"RETAINED")
        store = self.open()
        self.assertEqual([value.channel for value in store.last_values.take()], ["v"])
        self.assertIn("the last value of channel 'd'", store.damage)
        self.assertIsNone(self.read(store, "d").retained)

    def assert_session_is_skipped(self):
        store = self.open()
        self.assertEqual(store.sessions.take(), [])
        self.assertIn("stored session", store.damage)

    def test_a_session_with_damaged_state_is_skipped(self):
        self.flip_bit_in(b"STATE")
        self.assert_session_is_skipped()

    def test_a_session_with_a_damaged_message_is_skipped(self):
        self.flip_bit_in(b"UNDELIVERED")
        self.assert_session_is_skipped()

    def test_verification_finds_damage_that_nobody_reads(self):
        self.flip_bit_in(b"BURIED")
        store = self.open()
        store.verify()
        store.run_once()
        self.assertIn("of table dead", store.damage)

    def test_a_session_is_never_given_to_another_user(self):
        path = Path(self.path)
        path.write_bytes(path.read_bytes().replace(b"mqttrud", b"mqttrtd", 1))
        self.assertIn("is damaged", str(self.assertRaises(ConfigError, self.open)))
        repair(self.path)
        self.assertEqual(self.open().sessions.take(), [])

    def test_repaired_file_is_private(self):
        self.addCleanup(os.umask, os.umask(0o022))
        self.flip_bit_in(b"PUBLICATION")
        repair(self.path)
        self.assertEqual(os.stat(self.path).st_mode & 0o077, 0)

    def test_repair_drops_damaged_messages(self):
        self.flip_bit_in(b"PUBLICATION")
        self.flip_bit_in(b"STATE")
        repair(self.path)
        self.assertEqual(check_file(self.path).problems, [])
        store = self.open()
        self.assertEqual([publication.offset for publication in self.read(store).publications], [1, 3])
        self.assertEqual(store.sessions.take(), [])

    def test_check_finds_a_message_that_has_turned_into_text(self):
        self.sql("UPDATE messages SET frame = CAST(frame AS TEXT) WHERE number = 1")
        self.assertEqual(check_file(self.path).problems, ["row 1 of table messages fails its checksum"])

    def test_repair_drops_a_row_with_a_wrong_type(self):
        self.sql("UPDATE messages SET priority = x'01' WHERE number = 1")
        repair(self.path)
        self.assertEqual([message.frame for message in self.load(self.open())], [b"revived"])

    def test_older_rows_get_checksums_after_the_start(self):
        def rows_without_checksum():
            queries = (f"SELECT count(*) FROM {table.name} WHERE checksum < 0" for table in checksums.TABLES)
            return sum(store.writer.connection.execute(query).fetchone()[0] for query in queries)

        self.patch(checksums, "PAGE_ROWS", 3)
        self.sql(TO_VERSION[4])
        store = self.open()
        self.assertEqual(rows_without_checksum(), 11)
        self.assertEqual(len(self.read(store).publications), 3)

        store.queues.settle([QueueSettlement("r", "q", 1, RETRY, 4, NOW_MS)], None)
        for _ in range(9):
            store.tick()
            store.run_once()
        self.assertEqual(rows_without_checksum(), 0)
        self.assertEqual(check_file(self.path).problems, [])
