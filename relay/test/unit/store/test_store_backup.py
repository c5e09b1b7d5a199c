"""Tests for ``relay store backup`` and ``restore`` on a live store, and for the data that a plain file copy misses."""

from __future__ import annotations

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
from click.testing import CliRunner
from twisted.trial.unittest import TestCase

from relay.bridges.lifecycle import table as lifecycle
from relay.cli.main import cli
from relay.config.store import Store
from relay.core.auth.revocation_entries import EVERYBODY, Revocation
from relay.core.auth.revocation_file import encode_lines, read_file
from relay.core.journal.entries import JOURNAL_REALM
from relay.core.queues.registry import SINKS, WEBHOOKS
from relay.interfaces.backup_records import FileRecord, HistoryRecord, QueueRecord
from relay.interfaces.records import HistoryAppend, HistoryQuery, QueuePut, Retention
from relay.store import stored_files
from relay.store.backup_file import Contents
from relay.store.sqlite import store as sqlite
from relay.store.sqlite.checksums import checksum
from relay.store.sqlite.rollback_markers import NUMBERS_SKIPPED
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools import backup
from relay.test.support.requirements import require
from relay.util.file_owner import FileOwner

COUNT = 300
SERVICE = (65534, 65534)
"""The user and group of a node that does not run as root."""


def owners(paths):
    return {(path.stat().st_uid, path.stat().st_gid) for path in paths}


class BackupTests(TestCase):
    def setUp(self) -> None:
        self.directory = self.mktemp()
        self.path = os.path.join(self.directory, "relay.db")
        self.copy = os.path.join(self.directory, "copies", "relay.db")
        os.makedirs(os.path.dirname(self.copy))
        self.warnings: list[str] = []
        self.patch(sqlite, "has_wal_reset_bug", lambda _: False)
        self.patch(sqlite.log, "warn", lambda _, **fields: self.warnings.append(fields["why"]))

    def open_store(self) -> SqliteStore:
        store = SqliteStore(self.path, Store(), lambda: 5000, os.urandom, on_fatal=self.fail)
        store.open()
        self.addCleanup(store.stop)
        return store

    def fill(self, store: SqliteStore) -> None:
        """Store ``COUNT`` publications and three queue messages."""
        store.history.append(
            [HistoryAppend("r", "c", bytes(100), 1, Retention()) for _ in range(COUNT)], lambda _: None
        )
        store.queues.put([QueuePut("r", "q", b"m", 1) for _ in range(3)], lambda _: None)
        store.run_once()

    def page(self, store: SqliteStore) -> Any:
        return store.reader.read(HistoryQuery("r", "c", limit=1000))

    def run_command(self, *arguments: str) -> tuple[int, str]:
        """Run ``relay store``, and return its exit status and output."""
        result = CliRunner().invoke(cli, ["store", *arguments], standalone_mode=False)
        if result.exception is not None:
            return 2, str(result.exception)
        return result.return_value, result.output

    def revoked_by_restore(self, *options: str) -> list[str]:
        """Restore the backup, and return the users that are revoked afterwards."""
        self.assertEqual(self.run_command("restore", *options, self.copy, self.directory)[0], 0)
        return [entry.user for entry in read_file(Path(self.directory, "revoked.jsonl")).entries]

    def back_up(self, *, loses_data: bool) -> None:
        self.open_store().stop()
        self.run_command("backup", self.directory, self.copy)
        if loses_data:
            for file in Path(self.directory).glob("relay.db*"):
                file.unlink()

    def test_restore_over_the_old_data_keeps_the_tokens(self) -> None:
        self.back_up(loses_data=False)
        self.open_store().stop()
        self.assertEqual(self.revoked_by_restore(), [])

    def test_restore_after_a_loss_revokes_all_tokens(self) -> None:
        self.back_up(loses_data=True)
        self.assertEqual(self.revoked_by_restore(), [EVERYBODY])

    def test_store_that_was_made_after_the_loss_does_not_pass_for_the_old_one(self) -> None:
        self.back_up(loses_data=True)
        self.open_store().stop()
        self.assertEqual(self.revoked_by_restore(), [EVERYBODY])

    def test_restore_can_keep_the_tokens(self) -> None:
        self.back_up(loses_data=True)
        self.assertEqual(self.revoked_by_restore("--keep-tokens"), [])

    def test_live_backup_has_all_acknowledged_data(self) -> None:
        """The data is still only in SQLite's write-ahead log. A restore starts new epochs and keeps the old store."""
        store = self.open_store()
        self.fill(store)
        epoch = self.page(store).epoch

        status, output = self.run_command("backup", self.directory, self.copy)
        self.assertEqual(status, 0, output)
        self.assertIn(f"{self.copy}: sound: 1 realms; {COUNT} publications in 1 channels; 3 messages", output)
        self.assertEqual(os.listdir(os.path.dirname(self.copy)), ["relay.db"])
        self.assertEqual(os.stat(self.copy).st_mode & 0o077, 0)

        self.fill(store)
        status, output = self.run_command("restore", self.copy, self.directory)
        self.assertEqual((status, output), (2, f"{self.path} is in use by another process: stop the node first"))

        store.stop()
        status, output = self.run_command("restore", self.copy, self.directory)
        self.assertEqual(status, 0, output)
        self.assertIn(f"the previous store is {self.path}.replaced now: remove it", output)
        self.assertEqual(self.run_command("check", self.path)[0], 0)
        self.assertIn(f"{2 * COUNT} publications", self.run_command("check", f"{self.path}.replaced")[1])

        store = self.open_store()
        self.assertEqual(self.warnings, ["it is a backup"])
        page = self.page(store)
        self.assertEqual(page.last, COUNT)
        self.assertNotIn(page.epoch, ("", epoch))
        puts = [QueuePut("r", "q", b"m", 1), QueuePut("r", "new", b"m", 1)]
        store.queues.put(puts, lambda _: None)
        store.run_once()
        self.assertTrue(all(put.number > NUMBERS_SKIPPED for put in puts))

        store.stop()
        self.open_store()
        self.assertEqual(self.warnings, ["it is a backup"])

    def test_summary_leaves_out_internal_data(self) -> None:
        store = self.open_store()
        store.history.append([HistoryAppend(JOURNAL_REALM, "r", b"m", 1, Retention())], lambda _: None)
        for realm, queue in ((lifecycle.REALM, lifecycle.QUEUE), ("r", f"{WEBHOOKS}a"), ("r", f"{SINKS}a")):
            store.queues.put([QueuePut(realm, queue, b"m", 1)], lambda _: None)
        self.fill(store)

        _, output = self.run_command("backup", self.directory, self.copy)

        summary = f": 1 realms; {COUNT} publications in 1 channels; 3 messages and 0 dead letters in 1 queues"
        self.assertIn(summary, output)
        self.assertIn('"queues": 4', self.run_command("check", "--json", self.copy)[1])

    def test_cluster_summary_leaves_out_internal_data(self) -> None:
        contents = Contents()
        contents.add(HistoryRecord(JOURNAL_REALM, "r", "epoch", retention=(0, 0, 0), used_ms=0, rows=[], last=1))
        for name in ("jobs", f"{SINKS}a"):
            contents.add(QueueRecord("r", name, paused=False, rows=[], last=1))
        self.assertEqual(contents, Contents(queues=1))

    def back_up_files(self, directory: Path) -> None:
        """Back up a store with one complete file and one unfinished upload."""
        self.open_store().stop()
        complete = FileRecord("a" * 16, b"content", b'{"whole": true}')
        stored_files.write_files(directory, [complete, FileRecord("b" * 16, b"cont", b"{}")])
        stored_files.use_directory(self.directory, directory.absolute())
        self.assertEqual(self.run_command("backup", self.directory, self.copy)[0], 0)

    def test_complete_files_are_restored(self) -> None:
        self.back_up_files(Path(self.directory, "files"))
        data = self.mktemp()
        self.assertEqual(self.run_command("restore", self.copy, data)[0], 0)
        restored = {path.name: path.read_bytes() for path in Path(data, "files").iterdir()}
        self.assertEqual(restored, {"a" * 16: b"content", "a" * 16 + ".json": b'{"whole": true}'})

    def test_files_on_another_volume_need_no_configuration(self) -> None:
        self.back_up_files(Path(self.mktemp()))
        data = self.mktemp()
        self.run_command("restore", self.copy, data)
        volume = Path(self.mktemp())
        stored_files.use_directory(data, volume)
        self.assertEqual(((volume / ("a" * 16)).read_bytes(), os.listdir(Path(data, "files"))), (b"content", []))

    def test_backup_fails_if_the_volume_of_the_files_is_missing(self) -> None:
        volume = Path(self.mktemp())
        self.back_up_files(volume)
        shutil.rmtree(volume)
        self.assertIn("stored files cannot be copied", self.run_command("backup", self.directory, self.copy)[1])

    def assert_restore_is_refused(self, statement: str, *parameters: object) -> None:
        self.back_up_files(Path(self.directory, "files"))
        with closing(sqlite3.connect(self.copy)) as copy, copy:
            copy.execute(statement, parameters)
        status, output = self.run_command("restore", self.copy, self.mktemp())
        self.assertEqual(status, 2)
        self.assertIn("of the stored files", output)

    def test_damaged_file_is_not_restored(self) -> None:
        record = msgspec.msgpack.encode(FileRecord("a" * 16, b"changed"))
        self.assert_restore_is_refused("UPDATE stored_files SET record = ? WHERE position = 1", record)

    def test_incomplete_file_is_not_restored(self) -> None:
        self.assert_restore_is_refused("DELETE FROM stored_files WHERE position = 2")

    def test_file_whose_id_is_a_path_is_not_restored(self) -> None:
        record = msgspec.msgpack.encode(FileRecord("../" + "a" * 16, b"content", b"{}"))
        statement = "UPDATE stored_files SET record = ?, checksum = ? WHERE position = 1"
        self.assert_restore_is_refused(statement, record, checksum(record, 1))

    def test_backup_restores_into_new_directory(self) -> None:
        store = self.open_store()
        self.fill(store)
        self.assertEqual(self.run_command("backup", self.path, os.path.dirname(self.copy))[0], 0)
        (name,) = os.listdir(os.path.dirname(self.copy))
        self.assertRegex(name, r"^relay-\d{8}T\d{6}Z\.db$")
        backup_path = os.path.join(os.path.dirname(self.copy), name)

        before = self.page(store)
        for how in ("restored", "copied"):
            self.path = os.path.join(self.directory, how, "relay.db")
            if how == "restored":
                self.assertEqual(self.run_command("restore", backup_path, self.path)[0], 0)
            else:
                os.mkdir(os.path.dirname(self.path))
                shutil.copy(backup_path, self.path)
            page = self.page(self.open_store())
            self.assertEqual((page.last, page.publications), (before.last, before.publications))
            self.assertNotEqual(page.epoch, before.epoch)

    def test_plain_file_copy_is_recognized(self) -> None:
        store = self.open_store()
        self.fill(store)
        shutil.copy(self.path, self.copy)
        self.assertEqual(self.run_command("check", self.path)[0], 0)
        for command in (["check", self.copy], ["restore", self.copy, self.path]):
            status, output = self.run_command(*command)
            self.assertNotEqual(status, 0)
            problem = "it was copied while a node had it open, and lacks the data in its write-ahead log"
            self.assertIn(f"{self.copy}: {problem}", output)

        store.stop()
        shutil.copy(self.path, self.copy)
        self.assertEqual(self.run_command("check", self.copy)[0], 0)

    def test_plain_copy_of_an_earlier_version(self) -> None:
        """Earlier releases did not mark the file as in use, so a copy is recognized by being empty."""
        self.open_store().stop()
        with sqlite3.connect(self.path) as connection:
            connection.execute("DELETE FROM counters WHERE name IN ('lineage', 'moment', 'in use')")
        connection.close()
        status, output = self.run_command("check", self.path)
        self.assertEqual(status, 1)
        self.assertIn("it is empty, probably because it was copied while a node had it open", output)

    def test_restore_creates_a_missing_data_directory(self) -> None:
        self.fill(self.open_store())
        self.run_command("backup", self.directory, self.copy)
        for argument, database in (("data", "data/relay.db"), ("data/", "data/relay.db"), ("a/own.db", "a/own.db")):
            machine = self.mktemp()
            self.assertEqual(self.run_command("restore", self.copy, os.path.join(machine, argument))[0], 0)
            self.path = os.path.join(machine, database)
            self.assertEqual(self.page(self.open_store()).last, COUNT)

    def test_configuration_names_the_store(self) -> None:
        """The configuration's secrets are not needed."""
        data = self.mktemp()
        config = self.mktemp() + ".yaml"
        auth = "auth: {jwt: [{algorithms: [HS256], secret: {env: NOT_SET}}]}"
        Path(config).write_text(f"data: {data}\nstore: {{file: messages}}\n{auth}")
        self.path = os.path.join(data, "messages")
        store = self.open_store()
        self.fill(store)
        self.assertEqual(self.run_command("backup", "--config", config, self.copy)[0], 0)

        store.stop()
        shutil.rmtree(data)
        self.assertEqual(self.run_command("restore", "--config", config, self.copy)[0], 0)
        self.assertEqual(self.page(self.open_store()).last, COUNT)

    def test_restore_adds_revocations_and_keeps_newer_ones(self) -> None:
        store = self.open_store()
        revocations = Path(self.path).with_name("revoked.jsonl")
        revocations.write_bytes(encode_lines([Revocation(realm="r", token="older")]))
        self.assertEqual(self.run_command("backup", self.path, self.copy)[0], 0)

        store.stop()
        revocations.write_bytes(encode_lines([Revocation(realm="r", token="newer")]))
        self.assertEqual(self.run_command("restore", self.copy, self.path)[0], 0)
        self.assertEqual([entry.token for entry in read_file(revocations).entries], ["older", "newer"])

    def restore_as_root(self, target):
        require("root")
        store = self.open_store()
        Path(self.directory, "revoked.jsonl").write_bytes(encode_lines([Revocation(realm="r", token="t")]))
        self.assertEqual(self.run_command("backup", self.path, self.copy)[0], 0)
        store.stop()
        os.chown(self.path, *SERVICE)
        self.assertEqual(self.run_command("restore", self.copy, str(target))[0], 0)

    def test_root_restores_for_the_owner_of_the_replaced_store(self):
        self.restore_as_root(self.path)
        self.assertEqual(owners([Path(self.path), Path(self.directory, "revoked.jsonl")]), {SERVICE})

    def test_root_restores_a_lost_directory_for_the_owner_of_its_parent(self):
        require("root")
        home = Path(self.mktemp())
        home.mkdir()
        os.chown(home, *SERVICE)
        self.restore_as_root(home / "relay-data")
        self.assertEqual(owners(home.rglob("*")), {SERVICE})

    def test_root_repairs_for_the_owner_of_the_store(self):
        require("root")
        store = self.open_store()
        self.fill(store)
        store.stop()
        with open(self.path, "r+b") as file:
            file.seek(-4096, os.SEEK_END)
            file.write(b"\xff" * 4096)
        Path(self.directory, "revoked.jsonl").write_bytes(b"damaged\n")
        Path(self.directory, "keys.db").write_bytes(b"damaged" * 1000)
        files = [Path(self.directory, name) for name in ("relay.db", "revoked.jsonl", "keys.db")]
        for path in files:
            os.chown(path, *SERVICE)
        self.assertIn("rewritten", self.run_command("repair", self.path)[1])
        self.assertEqual(owners([*files, Path(f"{self.path}.lock")]), {SERVICE})

    def test_root_gives_away_no_linked_file(self):
        require("root")
        os.chown(self.directory, *SERVICE)
        for make_link in (os.symlink, os.link):
            private = Path(self.mktemp()).absolute()
            private.touch()
            link = Path(self.directory, make_link.__name__)
            make_link(private, link)
            FileOwner(self.directory).hand_over(link)
            self.assertEqual(private.stat().st_uid, 0)

    def test_store_must_be_named_once_and_be_sqlite(self) -> None:
        config = self.mktemp() + ".yaml"
        Path(config).write_text("store: {kind: memory}")
        for command in ("backup", "restore"):
            self.assertIn("either", self.run_command(command, self.copy)[1])
            self.assertIn("either", self.run_command(command, "--config", config, self.copy, self.path)[1])
            self.assertIn("no SQLite store", self.run_command(command, "--config", config, self.copy)[1])

    def test_unsafe_backup_and_restore_are_refused(self) -> None:
        store = self.open_store()
        self.fill(store)
        other = Path(self.copy).with_name("letter")
        other.write_text("dear")
        for target in (self.path, str(other)):
            status, output = self.run_command("backup", self.path, target)
            problem = "already exists and is not a backup; choose a different name"
            self.assertEqual((status, output), (2, f"{target} {problem}"))

        self.assertEqual(self.run_command("backup", self.path, self.copy)[0], 0)
        self.assertEqual(self.run_command("backup", self.path, self.copy)[0], 0)
        status, output = self.run_command("backup", self.path, f"{self.copy}.2", "--log-bytes-max=1")
        self.assertEqual(status, 2)
        self.assertRegex(output, r"-wal has grown to \d+ bytes while .* more than 1 \(--log-bytes-max\)")

        status, output = self.run_command("restore", self.path, self.path)
        self.assertEqual((status, output), (2, f"{self.path} is the store itself, not a copy"))

        store.stop()
        with sqlite3.connect(self.copy) as connection:
            connection.execute("UPDATE channels SET kept = 7")
        connection.close()
        status, output = self.run_command("restore", self.copy, self.path)
        self.assertEqual(status, 2)
        self.assertIn("has a wrong publication count or size; use --force to restore", output)
        self.assertEqual(self.run_command("restore", self.copy, self.path, "--force")[0], 0)
        self.assertEqual(sorted(os.listdir(os.path.dirname(self.copy))), ["letter", "relay.db"])

    def test_backup_is_a_consistent_snapshot(self) -> None:
        store = self.open_store()
        self.fill(store)
        self.patch(backup, "STEP_PAGES", 1)
        steps: list[int] = []

        def write_between_steps(*_: object) -> int:
            steps.append(1)
            store.history.append([HistoryAppend("r", "c", bytes(5000), 1, Retention())], lambda _: None)
            store.run_once()
            return 0

        self.patch(backup, "wal_size", write_between_steps)
        status, output = self.run_command("backup", self.path, self.copy)
        self.assertEqual(status, 0, output)
        self.assertIn(f" {COUNT} publications", output)
        self.assertTrue(len(steps) > 10)
