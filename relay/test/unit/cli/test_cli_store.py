"""Tests for ``relay store`` on intact and corrupt files."""

from __future__ import annotations

import base64
import json
import os
import sqlite3
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result
from twisted.trial.unittest import TestCase

from relay.cli.main import cli
from relay.config.store import Store
from relay.errors import ConfigError
from relay.interfaces.records import DEAD, HistoryAppend, HistoryQuery, QueuePut, QueueSettlement, Retention
from relay.store.sqlite.replica.store import SqliteReplica
from relay.store.sqlite.rollback_markers import NUMBERS_SKIPPED
from relay.store.sqlite.schema import VERSION
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools import check
from relay.store.sqlite.tools.dump import publications

PAGE_BYTES = 4096
CHANNELS = 20
PUBLICATIONS_PER_CHANNEL = 60


class StoreCommandTests(TestCase):
    def setUp(self) -> None:
        self.directory = self.mktemp()
        self.path = os.path.join(self.directory, "relay.db")
        store = self.open_store()
        for n in range(CHANNELS):
            batch = [
                HistoryAppend("r", f"c{n}", b"%d %d " % (n, m) * 20, 1000 + m, Retention())
                for m in range(PUBLICATIONS_PER_CHANNEL)
            ]
            store.history.append(batch, lambda _: None)
        store.queues.put([QueuePut("r", "q", b"m%d" % n, 1000) for n in range(3)], lambda _: None)
        store.run_once()
        store.queues.settle([QueueSettlement("r", "q", 2, DEAD, 5, reason="too often")], None)
        store.run_once()
        store.stop()

    def open_store(self) -> SqliteStore:
        store = SqliteStore(self.path, Store(), lambda: 5000, os.urandom, on_fatal=self.fail)
        store.open()
        self.addCleanup(store.stop)
        return store

    def run_command(self, *arguments: str) -> Result:
        return CliRunner().invoke(cli, ["store", *arguments], standalone_mode=False)

    def execute(self, sql: str) -> None:
        with sqlite3.connect(self.path) as connection:
            connection.execute(sql)
        connection.close()

    def read_history(self, store: SqliteStore, channel: str) -> Any:
        pages: list[Any] = []
        store.history.read(HistoryQuery("r", channel, limit=1000), pages.append)
        store.run_once()
        return pages[0]

    def test_check_reports_contents_without_changes(self) -> None:
        before = Path(self.path).read_bytes()
        for where in (self.path, self.directory):
            result = self.run_command("check", where)
            self.assertEqual((result.exception, result.return_value), (None, 0))
            summary = f"sound: version {VERSION}; 1 realms; 1200 publications in 20 channels; 2 messages"
            self.assertIn(summary, result.output)
        self.assertEqual(Path(self.path).read_bytes(), before)

        report = json.loads(self.run_command("check", "--json", self.path).output)
        self.assertEqual((report["sound"], report["publications"], report["problems"]), (True, 1200, []))

    def test_empty_cluster_replica_is_sound(self) -> None:
        path = os.path.join(self.directory, "2.db")
        replica = SqliteReplica(path, Store(), lambda: 5000, on_fatal=self.fail)
        replica.open()
        replica.stop()
        result = self.run_command("check", path)
        self.assertEqual(result.return_value, 0, result.output)

    def test_check_works_while_node_runs(self) -> None:
        store = self.open_store()
        store.history.append([HistoryAppend("r", "new", b"x", 1, Retention())], lambda _: None)
        store.run_once()
        result = self.run_command("check", self.path)
        self.assertIn("1201 publications in 21 channels", result.output)

        for command in ("repair", "compact"):
            error = self.run_command(command, self.path).exception
            self.assertIsInstance(error, ConfigError)
            self.assertRegex(str(error), "in use by another process: stop the node first$")

    def test_missing_store_is_reported(self) -> None:
        other = self.mktemp()
        sqlite3.connect(other).execute("CREATE TABLE t (x)").connection.close()
        for command in ("check", "dump", "repair", "compact"):
            error = self.run_command(command, "nowhere").exception
            self.assertRegex(str(error), "^nowhere: no store exists at this path$")
            self.assertRegex(str(self.run_command(command, other).exception), "is not a relay store$")

        garbage = self.mktemp()
        Path(garbage).write_bytes(b"garbage" * 1000)
        result = self.run_command("check", garbage)
        self.assertEqual((result.return_value, result.output), (1, f"{garbage}: file is not a database\n"))
        self.assertRegex(str(self.run_command("repair", garbage).exception), "nothing can be read from it")

    def test_wrong_counts_are_reported_and_repaired(self) -> None:
        self.execute("UPDATE channels SET kept = 7 WHERE channel = (SELECT min(channel) FROM channels)")
        self.execute("UPDATE queues SET waiting = 7, last = 1")
        self.execute("UPDATE counters SET value = 1 WHERE name = 'number'")

        result = self.run_command("check", self.path)
        self.assertEqual(result.return_value, 1)
        for problem in (
            "channel 2 has a wrong publication count or size",
            "queue 22 has a wrong message count or size",
            "number 22 is in use but could be assigned again",
        ):
            self.assertIn(f"{self.path}: {problem}\n", result.output)

        result = self.run_command("repair", self.path)
        self.assertIn("corrected the counts", result.output)
        self.assertEqual(self.run_command("check", self.path).return_value, 0)
        self.assertEqual(self.run_command("repair", self.path).output, f"{self.path}: sound, nothing to repair\n")

        store = self.open_store()
        puts = [QueuePut("r", "q", b"", 1)]
        store.queues.put(puts, lambda _: None)
        store.run_once()
        self.assertEqual(puts[0].number, 4)

    def test_damaged_file_is_salvaged_with_new_epochs(self) -> None:
        store = self.open_store()
        sound = {f"c{n}": self.read_history(store, f"c{n}") for n in range(CHANNELS)}
        store.stop()

        data = bytearray(Path(self.path).read_bytes())
        page_start = data.index(b"7 30 7 30 7 30") // PAGE_BYTES * PAGE_BYTES
        data[page_start : page_start + 200] = b"\xa5" * 200
        Path(self.path).write_bytes(data)
        self.assertRaises(ConfigError, self.open_store)
        self.assertEqual(self.run_command("check", self.path).return_value, 1)

        result = self.run_command("repair", self.path)
        self.assertEqual((result.exception, result.return_value), (None, 0))
        self.assertIn(f"the damaged file is {self.path}.damaged\n", result.output)
        self.assertIn("parts of publications could not be read\n", result.output)
        self.assertEqual(Path(f"{self.path}.damaged").read_bytes(), data)
        self.assertEqual(self.run_command("check", self.path).return_value, 0)

        store = self.open_store()
        lost = 0
        for name, before in sound.items():
            page = self.read_history(store, name)
            self.assertNotIn(page.epoch, ("", before.epoch))
            self.assertEqual(page.last, before.last)
            self.assertEqual(
                [publication for publication in before.publications if publication in page.publications],
                [*page.publications],
            )
            lost += len(before.publications) - len(page.publications)
        self.assertTrue(0 < lost < 60, lost)

        puts = [QueuePut("r", "q", b"", 1)]
        store.queues.put(puts, lambda _: None)
        store.run_once()
        self.assertEqual(puts[0].number, 4 + NUMBERS_SKIPPED)

    def test_repair_handles_any_damaged_page(self) -> None:
        sound = Path(self.path).read_bytes()
        for page in range(1, len(sound) // PAGE_BYTES, 7):
            data = bytearray(sound)
            data[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = b"\x5a" * PAGE_BYTES
            Path(self.path).write_bytes(data)
            result = self.run_command("repair", self.path)
            self.assertEqual((result.exception, result.return_value), (None, 0), page)
            self.assertEqual(self.run_command("check", self.path).return_value, 0, page)
            self.open_store().stop()

    def test_dump_prints_one_object_per_line(self) -> None:
        lines = [json.loads(line) for line in self.run_command("dump", self.path).output.splitlines()]
        self.assertEqual(len(lines), CHANNELS * PUBLICATIONS_PER_CHANNEL + 3)
        (line,) = (row for row in lines if row.get("channel") == "c3" and row["offset"] == 5)
        self.assertEqual(base64.b64decode(line["frame"]), b"3 4 " * 20)

        lines = [json.loads(line) for line in self.run_command("dump", "--queue=q", self.path).output.splitlines()]
        self.assertEqual(
            [(row["number"], row["dead"], row["reason"]) for row in lines],
            [
                (1, False, ""),
                (3, False, ""),
                (2, True, "too often"),
            ],
        )

        result = self.run_command("dump", "--channel=c4", "--realm=r", self.path)
        self.assertEqual(len(result.output.splitlines()), PUBLICATIONS_PER_CHANNEL)
        self.assertEqual(self.run_command("dump", "--realm=other", self.path).output, "")

    def test_dump_does_not_block_checkpoints(self) -> None:
        store = self.open_store()
        store.history.append([HistoryAppend("r", "big", b"x", 1000, Retention()) for _ in range(3000)], lambda _: None)
        store.run_once()

        reading = sqlite3.connect(self.path, isolation_level=None)
        self.addCleanup(reading.close)
        lines = publications(reading, None, "big")
        offsets = [next(lines)["offset"]]
        self.assertEqual(store.writer._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone(), (0, 0, 0))

        store.history.append([HistoryAppend("r", "big", b"x", 1000, Retention())], lambda _: None)
        store.run_once()
        offsets += [row["offset"] for row in lines]
        self.assertEqual(offsets, list(range(1, 3002)))

    def test_check_aborts_before_log_grows_too_large(self) -> None:
        store = self.open_store()
        store.history.append([HistoryAppend("r", "new", b"x", 1, Retention())], lambda _: None)
        store.run_once()
        self.patch(check, "LOG_BYTES_MAX", 1000)
        self.patch(check, "STEPS_BETWEEN_CHECKS", 10)
        error = self.run_command("check", self.path).exception
        self.assertRegex(str(error), "relay.db-wal has grown to more than .* run this on a copy made by `relay store")

    def test_compact_frees_pages_and_keeps_data(self) -> None:
        store = self.open_store()
        # Add enough data to outweigh the first page of every table and index.
        store.history.append([HistoryAppend("r", "c0", bytes(100_000), 1, Retention())], lambda _: None)
        for n in range(CHANNELS - 1):
            store.history.purge("r", f"c{n}", lambda _: None)
        store.tick()
        store.run_once()
        before = self.read_history(store, f"c{CHANNELS - 1}")
        store.stop()
        size = os.path.getsize(self.path)

        result = self.run_command("compact", self.path)
        self.assertEqual(result.output, f"{self.path}: {size} bytes, now {os.path.getsize(self.path)}\n")
        self.assertTrue(os.path.getsize(self.path) < size / 2)
        self.assertEqual(self.run_command("check", self.path).return_value, 0)
        self.assertEqual(self.read_history(self.open_store(), f"c{CHANNELS - 1}"), before)
