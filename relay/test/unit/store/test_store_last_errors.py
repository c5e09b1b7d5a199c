"""Tests that a SQLite store keeps the last errors of its messages, also in files that earlier versions have used."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.config.store import Store
from relay.interfaces.backup_records import QueueRecord
from relay.interfaces.records import RETRY, QueuePut, QueueSettlement
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.check import check_file
from relay.store.sqlite.tools.records import StoreRecords
from relay.store.sqlite.tools.repair import repair

NOW_MS = 1_700_000_000_000


class LastErrorTests(SynchronousTestCase):
    def setUp(self):
        self.path = os.path.join(self.mktemp(), "relay.db")
        store = self.open()
        store.queues.put([QueuePut("r", "q", frame, NOW_MS) for frame in (b"FIRST", b"SECOND")], lambda stored: None)
        store.queues.settle(
            [QueueSettlement("r", "q", number, RETRY, 3, 0, f"error {number}") for number in (1, 2)], None
        )
        store.run_once()
        store.stop()

    def open(self):
        store = SqliteStore(self.path, Store(), lambda: NOW_MS, os.urandom, on_fatal=self.fail)
        store.open()
        self.addCleanup(store.stop)
        return store

    def query(self, sql):
        with closing(sqlite3.connect(self.path)) as connection, connection:
            return connection.execute(sql).fetchall()

    def failures(self):
        return [(item.deliveries, item.last_error) for item in self.open().reader.load("r", "q", 0, 10, dead=False)]

    def backed_up_errors(self):
        with closing(StoreRecords(self.path)) as records:
            return [
                row.last_error
                for record in records.histories_and_queues()
                if isinstance(record, QueueRecord)
                for row in record.rows
            ]

    def damage_first_message(self):
        Path(self.path).write_bytes(Path(self.path).read_bytes().replace(b"FIRST", b"FIRSU"))

    def remove_table(self):
        self.query("DROP TRIGGER forget_last_error")
        self.query("DROP TABLE last_errors")

    def test_errors_survive_a_restart(self):
        self.assertEqual(self.failures(), [(3, "error 1"), (3, "error 2")])

    def test_error_is_deleted_with_its_message_by_code_that_knows_nothing_of_it(self):
        self.query("DELETE FROM messages WHERE number = 1")
        self.assertEqual(self.query("SELECT reason FROM last_errors"), [("error 2",)])

    def test_backup_has_the_errors(self):
        self.assertEqual(self.backed_up_errors(), ["error 1", "error 2"])

    def test_error_is_read_beside_a_damaged_message(self):
        self.damage_first_message()
        self.assertEqual(self.failures(), [(3, "error 2")])

    def test_repair_keeps_only_the_errors_of_intact_messages(self):
        self.damage_first_message()
        repair(self.path)
        self.assertEqual(self.query("SELECT reason FROM last_errors"), [("error 2",)])

    def test_damaged_trigger_is_reported_and_repaired(self):
        path = Path(self.path)
        for damaged in (b"message = ol\xe4.id", b"message < old.id"):
            path.write_bytes(path.read_bytes().replace(b"message = old.id", damaged))
            self.assertEqual(check_file(self.path).problems, ["a trigger has a wrong definition"])
            repair(self.path)
            self.assertEqual(check_file(self.path).problems, [])
        self.assertEqual(self.failures(), [(3, "error 1"), (3, "error 2")])

    def test_file_without_the_table_opens(self):
        self.remove_table()
        self.assertEqual(self.failures(), [(3, ""), (3, "")])

    def test_file_without_the_table_is_sound(self):
        self.remove_table()
        self.assertEqual(check_file(self.path).problems, [])

    def test_file_without_the_table_is_backed_up(self):
        self.remove_table()
        self.assertEqual(self.backed_up_errors(), ["", ""])

    def test_file_without_the_table_is_repaired(self):
        self.remove_table()
        self.damage_first_message()
        self.assertEqual(repair(self.path).unread, [])
