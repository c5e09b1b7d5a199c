"""Tests for ``relay wal``: its output, its exit statuses, and that it never modifies the log."""

from __future__ import annotations

import base64
import json
import os

from click.testing import CliRunner, Result
from twisted.trial import unittest

from relay.cli import wal as cli_wal
from relay.cli.main import cli
from relay.cluster.raft.types import HardState
from relay.errors import ConfigError
from relay.store.filesystem import OsFileSystem
from relay.store.wal.format import LogDamaged, segment_name
from relay.store.wal.log import WriteAheadLog
from relay.store.wal.writer import GroupWrite
from relay.test.support.models.wal_model import SMALL, entries


class WalCommandTests(unittest.TestCase):
    def setUp(self):
        self.directory = self.mktemp()
        self.log = WriteAheadLog(OsFileSystem(), self.directory, SMALL)
        self.log.open()
        self.log.submit([GroupWrite(7, entries(1, 3, 40), HardState(1, 9, 2))])
        self.log.run_once()
        self.path = os.path.join(self.directory, segment_name(1))

    def tearDown(self):
        self.log.close()

    def run_command(self, *arguments: str) -> Result:
        """Run ``relay wal``, and assert that it does not modify the log."""
        before = self.content()
        result = CliRunner().invoke(cli, ["wal", *arguments], standalone_mode=False)
        self.assertEqual(self.content(), before)
        return result

    def content(self) -> dict[str, bytes]:
        files = {}
        for name in os.listdir(self.directory):
            with open(os.path.join(self.directory, name), "rb") as file:
                files[name] = file.read()
        return files

    def damage(self, offset: int, data: bytes) -> None:
        with open(self.path, "r+b") as file:
            file.seek(offset)
            file.write(data)

    def test_check_reports_size_and_groups(self):
        result = self.run_command("check", self.directory)
        self.assertEqual(result.return_value, 0)
        self.assertEqual(
            result.output.splitlines(),
            [
                f"{self.directory}: sound: segments 1 to 1, 1 spare; 6 records; ends at offset "
                f"{self.log.group(7).positions()[-1] - (1 << 32) + 69 + 37} of segment 1",
                "group 7: entries 1 to 3, snapshot 0, term 1, vote 9, commit 2",
            ],
        )

    def test_check_prints_json(self):
        result = self.run_command("check", "--json", self.directory)
        report = json.loads(result.output)
        self.assertEqual((result.return_value, report["sound"], report["torn_bytes"]), (0, True, 0))
        self.assertEqual(report["kinds"], {"mark": 1, "first": 1, "entry": 3, "hard_state": 1})
        self.assertEqual(report["groups"][0]["last_index"], 3)

    def test_torn_tail_is_reported_and_left_alone(self):
        self.damage(5000, b"torn")
        result = self.run_command("check", self.directory)
        self.assertEqual(result.return_value, 0)
        self.assertIn("a torn tail of", result.output)

    def test_damage_is_reported_with_file_and_offset(self):
        self.damage(4300, b"!")
        offset = self.log.group(7).positions()[2] & 0xFFFFFFFF
        result = self.run_command("check", self.directory)
        self.assertEqual(result.return_value, 1)
        self.assertTrue(result.stderr.startswith(f"{self.path}: offset {offset}: a record fails its checksum, but"))
        self.assertEqual(len(result.stderr.splitlines()), 1)
        result = self.run_command("check", "--json", self.directory)
        self.assertEqual(result.return_value, 1)
        self.assertEqual(json.loads(result.output)["damage"]["offset"], offset)

    def test_dump_prints_each_record_in_order(self):
        result = self.run_command("dump", self.directory)
        self.assertEqual(result.return_value, 0)
        lines = result.output.splitlines()
        self.assertEqual(lines[0], "1:4096 mark group=0 index=1 term=4096")
        self.assertEqual(lines[2], f"1:4162 entry group=7 index=1 term=1 bytes=40 {'01' * 24}…")
        self.assertEqual(lines[5].split(" ", 1)[1], "hard_state group=7 index=2 term=1 vote=9")
        self.assertEqual(len(lines), 6)

    def test_dump_prints_json(self):
        result = self.run_command("dump", "--json", "--group", "7", self.directory)
        records = [json.loads(line) for line in result.output.splitlines()]
        self.assertEqual([record["kind"] for record in records], ["entry"] * 3 + ["hard_state"])
        self.assertEqual(base64.b64decode(records[0]["payload"]), bytes([1]) * 40)

    def test_dump_of_a_damaged_log(self):
        """The records before the damage are printed, followed by its location."""
        self.damage(4300, b"!")
        result = self.run_command("dump", self.directory)
        self.assertEqual(result.return_value, 1)
        self.assertEqual(len(result.stdout.splitlines()), 4)
        self.assertIn("a record fails its checksum", result.stderr)

    def test_missing_log_is_usage_error(self):
        empty = self.mktemp()
        os.mkdir(empty)
        for command in ("check", "dump"):
            for directory in (empty, empty + "x", self.path):
                result = self.run_command(command, directory)
                self.assertIsInstance(result.exception, ConfigError)

    def test_scan_is_retried_while_segments_change(self):
        """A running node can change the log during a scan, so only an unchanged log is reported as damaged."""
        scans = []

        def scan(directory: str) -> None:
            scans.append(directory)
            if len(scans) == 1:
                self.log.submit([GroupWrite(7, entries(4, 1, 2000))])
                self.log.run_once()
                while self.log.counters.segments_begun == 0:
                    self.log.submit([GroupWrite(7, entries(self.log.group(7).submitted_index + 1, 1, 2000))])
                    self.log.run_once()
            raise LogDamaged("x", 0, "seems so")

        self.patch(cli_wal, "_scan", scan)
        self.assertRaises(LogDamaged, cli_wal._scan_with_retries, self.directory)
        self.assertEqual(len(scans), 2)
