"""Tests for ``relay store backup`` and ``restore`` on a live store, and for the data that a plain file copy misses."""

from __future__ import annotations

import os
import shutil
import sqlite3
from pathlib import Path
from typing import Any

from click.testing import CliRunner
from twisted.trial.unittest import TestCase

from relay.cli.main import cli
from relay.config.store import Store
from relay.interfaces.records import HistoryAppend, HistoryQuery, QueuePut, Retention
from relay.store.sqlite import store as sqlite
from relay.store.sqlite.rollback_markers import NUMBERS_SKIPPED
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools import backup

COUNT = 300


class BackupTests(TestCase):
    """On a store with a channel and a queue."""

    def setUp(self) -> None:
        self.directory = self.mktemp()
        self.path = os.path.join(self.directory, "relay.db")
        self.copy = os.path.join(self.directory, "copies", "relay.db")
        os.makedirs(os.path.dirname(self.copy))
        self.warnings: list[str] = []
        self.patch(sqlite, "loses_pages", lambda _: False)
        self.patch(sqlite.log, "warn", lambda _, **fields: self.warnings.append(fields["why"]))

    def opened(self) -> SqliteStore:
        """The store, as a node opens it."""
        store = SqliteStore(self.path, Store(), lambda: 5000, os.urandom, on_fatal=self.fail)
        store.open()
        self.addCleanup(store.stop)
        return store

    def fill(self, store: SqliteStore) -> None:
        """Put so much in."""
        store.history.append(
            [HistoryAppend("r", "c", bytes(100), 1, Retention()) for _ in range(COUNT)], lambda _: None
        )
        store.queues.put([QueuePut("r", "q", b"m", 1) for _ in range(3)], lambda _: None)
        store.run_once()

    def page(self, store: SqliteStore) -> Any:
        """The channel."""
        return store.reader.read(HistoryQuery("r", "c", limit=1000))

    def run_command(self, *arguments: str) -> tuple[int, str]:
        """Run ``relay store``: its exit status, and what it said."""
        result = CliRunner().invoke(cli, ["store", *arguments], standalone_mode=False)
        if result.exception is not None:
            return 2, str(result.exception)
        return result.return_value, result.output

    def test_live_backup_has_all_acknowledged_data(self) -> None:
        """A backup has all that was acknowledged before, though none of it is in the store's file yet; after a restore
        everything begins anew, and the replaced store is kept."""
        store = self.opened()
        self.fill(store)
        epoch = self.page(store).epoch
        status, said = self.run_command("backup", self.directory, self.copy)
        self.assertEqual(status, 0, said)
        self.assertIn(f"{self.copy}: sound: 1 realms; {COUNT} publications in 1 channels; 3 messages", said)
        self.assertEqual(os.listdir(os.path.dirname(self.copy)), ["relay.db"])
        self.assertEqual(os.stat(self.copy).st_mode & 0o077, 0)
        self.fill(store)
        status, said = self.run_command("restore", self.copy, self.directory)
        self.assertEqual((status, said), (2, f"{self.path} is in use by another process: stop the node first"))
        store.stop()
        status, said = self.run_command("restore", self.copy, self.directory)
        self.assertEqual(status, 0, said)
        self.assertIn(f"the previous store is {self.path}.replaced now: remove it", said)
        self.assertEqual(self.run_command("check", self.path)[0], 0)
        self.assertIn(f"{2 * COUNT} publications", self.run_command("check", f"{self.path}.replaced")[1])
        store = self.opened()
        self.assertEqual(self.warnings, ["it is a backup"])
        page = self.page(store)
        self.assertEqual(page.last, COUNT)
        self.assertNotIn(page.epoch, ("", epoch))
        puts = [QueuePut("r", "q", b"m", 1), QueuePut("r", "new", b"m", 1)]
        store.queues.put(puts, lambda _: None)
        store.run_once()
        self.assertTrue(all(each.number > NUMBERS_SKIPPED for each in puts))
        store.stop()
        self.opened()
        self.assertEqual(self.warnings, ["it is a backup"])

    def test_backup_restores_into_new_directory(self) -> None:
        """A backup is restored where no store was, and may be put there by hand."""
        store = self.opened()
        self.fill(store)
        self.assertEqual(self.run_command("backup", self.path, os.path.dirname(self.copy))[0], 0)
        (name,) = os.listdir(os.path.dirname(self.copy))
        self.assertRegex(name, r"^relay-\d{8}T\d{6}Z\.db$")
        made = os.path.join(os.path.dirname(self.copy), name)
        before = self.page(store)
        for how in ("restored", "copied"):
            self.path = os.path.join(self.directory, how, "relay.db")
            if how == "restored":
                self.assertEqual(self.run_command("restore", made, self.path)[0], 0)
            else:
                os.mkdir(os.path.dirname(self.path))
                shutil.copy(made, self.path)
            page = self.page(self.opened())
            self.assertEqual((page.last, page.publications), (before.last, before.publications))
            self.assertNotEqual(page.epoch, before.epoch)

    def test_plain_file_copy_is_recognized(self) -> None:
        """A copy of the file alone, made while a node had it open, is called what it is."""
        store = self.opened()
        self.fill(store)
        shutil.copy(self.path, self.copy)
        self.assertEqual(self.run_command("check", self.path)[0], 0)
        for command in (["check", self.copy], ["restore", self.copy, self.path]):
            status, said = self.run_command(*command)
            self.assertNotEqual(status, 0)
            problem = "it was copied while a node had it open, and lacks the data in its write-ahead log"
            self.assertIn(f"{self.copy}: {problem}", said)
        store.stop()
        shutil.copy(self.path, self.copy)
        self.assertEqual(self.run_command("check", self.copy)[0], 0)

    def test_plain_copy_of_an_earlier_version(self) -> None:
        """So is an empty one of a relay that did not note whether the store was in use."""
        self.opened().stop()
        with sqlite3.connect(self.path) as connection:
            connection.execute("DELETE FROM counters WHERE name IN ('lineage', 'moment', 'in use')")
        connection.close()
        status, said = self.run_command("check", self.path)
        self.assertEqual(status, 1)
        self.assertIn("it is empty, probably because it was copied while a node had it open", said)

    def test_unsafe_backup_and_restore_are_refused(self) -> None:
        """What is no backup is not replaced, an older backup is; what is damaged is not restored unless asked for."""
        store = self.opened()
        self.fill(store)
        other = Path(self.copy).with_name("letter")
        other.write_text("dear")
        for target in (self.path, str(other)):
            status, said = self.run_command("backup", self.path, target)
            problem = "already exists and is not a backup; choose a different name"
            self.assertEqual((status, said), (2, f"{target} {problem}"))
        self.assertEqual(self.run_command("backup", self.path, self.copy)[0], 0)
        self.assertEqual(self.run_command("backup", self.path, self.copy)[0], 0)
        status, said = self.run_command("backup", self.path, f"{self.copy}.2", "--log-bytes-max=1")
        self.assertEqual(status, 2)
        self.assertRegex(said, r"-wal has grown to \d+ bytes while .* more than 1 \(--log-bytes-max\)")
        status, said = self.run_command("restore", self.path, self.path)
        self.assertEqual((status, said), (2, f"{self.path} is the store itself, not a copy"))
        store.stop()
        with sqlite3.connect(self.copy) as connection:
            connection.execute("UPDATE channels SET kept = 7")
        connection.close()
        status, said = self.run_command("restore", self.copy, self.path)
        self.assertEqual(status, 2)
        self.assertIn("has a wrong publication count or size; use --force to restore", said)
        self.assertEqual(self.run_command("restore", self.copy, self.path, "--force")[0], 0)
        self.assertEqual(sorted(os.listdir(os.path.dirname(self.copy))), ["letter", "relay.db"])

    def test_backup_is_a_consistent_snapshot(self) -> None:
        """What is stored while the copy is made is not in it, whatever was copied already."""
        store = self.opened()
        self.fill(store)
        self.patch(backup, "STEP_PAGES", 1)
        steps: list[int] = []

        def between(*_: object) -> int:
            steps.append(1)
            store.history.append([HistoryAppend("r", "c", bytes(5000), 1, Retention())], lambda _: None)
            store.run_once()
            return 0

        self.patch(backup, "log_bytes", between)
        status, said = self.run_command("backup", self.path, self.copy)
        self.assertEqual(status, 0, said)
        self.assertIn(f" {COUNT} publications", said)
        self.assertTrue(len(steps) > 10)
