"""Tests for the formats of the files of keys and revocations, and for what ``relay store`` does with them."""

import os
import sqlite3
import tarfile
from contextlib import closing
from pathlib import Path

from click.testing import CliRunner
from twisted.internet.defer import execute
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.config import Config
from relay.config.store import Store
from relay.core.auth import revocation_file
from relay.core.auth.revocation_entries import Revocation, decode_revocation
from relay.core.auth.revocation_file import RevocationFile, encode_lines
from relay.core.auth.revocations import Revocations
from relay.errors import ConfigError, Unavailable
from relay.node.core import CoreService
from relay.node.local_keys.service import LocalKeyValueService
from relay.node.redis.local_data import LocalData
from relay.node.service import NodeServices
from relay.node.storage import StorageService
from relay.store.key_log import DamagedKeys, KeyLogFile
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.replace import StoreLock
from relay.test.support.paths import DATA

COMMANDS = [(1, b"first"), (2, b"pay-100"), (3, b"last")]


def revoked(*tokens):
    return [Revocation(realm="default", token=token) for token in tokens]


def run_command(*arguments):
    result = CliRunner().invoke(cli, ["store", *map(str, arguments)], standalone_mode=False, catch_exceptions=False)
    return result.return_value, result.output


def query(path, sql, *values):
    with closing(sqlite3.connect(path)) as connection, connection:
        return connection.execute(sql, values).fetchall()


def damage(path, old, new):
    assert old in path.read_bytes()
    path.write_bytes(path.read_bytes().replace(old, new, 1))


def recorded_file(version, name):
    with tarfile.open(DATA / f"format{version}" / "node.tar.xz") as archive:
        return archive.extractfile(f"data/{name}").read()


class SideFileCase(SynchronousTestCase):
    def setUp(self):
        self.data = Path(self.mktemp())
        self.store = self.data / "relay.db"
        self.keys = self.data / "keys.db"
        self.revocations = self.data / "revoked.jsonl"
        self.backup = Path(self.mktemp())
        store = SqliteStore(str(self.store), Store(), lambda: 0, os.urandom)
        store.open()
        store.stop()

    def load_revocations(self, writes=True):
        return list(Revocations(self.data, lambda: 0, execute, writes))

    def load_keys(self):
        with closing(KeyLogFile(str(self.keys))) as file:
            return file.read()[1]

    def read_for_redis(self):
        with closing(LocalData()) as data:
            data.read(self.data, "relay.db")
            return data


class DamageTests:
    """The tests for both files. ``change`` holds some bytes of ``file``, and their damaged form."""

    def test_intact_file_passes_the_check(self):
        self.assertEqual(run_command("check", self.data)[0], 0)

    def test_check_names_the_damaged_file(self):
        damage(self.file, *self.change)
        status, output = run_command("check", self.data)
        self.assertEqual(status, 1)
        self.assertIn(self.file.name, output)

    def test_repair_keeps_the_damaged_file(self):
        damage(self.file, *self.change)
        run_command("repair", self.data)
        self.assertIn(self.change[1], Path(f"{self.file}.damaged").read_bytes())
        self.assertEqual(run_command("check", self.data)[0], 0)

    def test_repair_needs_a_stopped_node(self):
        damage(self.file, *self.change)
        self.addCleanup(StoreLock(str(self.store)).release)
        self.assertRaises(ConfigError, run_command, "repair", self.data)
        self.assertIn(self.change[1], self.file.read_bytes())

    def test_backup_reports_damage(self):
        damage(self.file, *self.change)
        self.assertEqual(run_command("backup", self.data, self.backup)[0], 1)

    def test_damaged_copy_does_not_replace_a_backup(self):
        run_command("backup", self.data, self.backup)
        damage(self.file, *self.change)
        self.assertEqual(run_command("backup", self.data, self.backup)[0], 1)
        self.assertEqual(run_command("check", self.backup)[0], 0)
        self.assertEqual(run_command("check", f"{self.backup}.unverified")[0], 1)

    def test_damaged_backup_is_refused(self):
        run_command("backup", self.data, self.backup)
        damage(self.backup, *self.change)
        self.assertEqual(run_command("check", self.backup)[0], 1)
        self.assertRaisesRegex(ConfigError, "--force", run_command, "restore", self.backup, self.data)

    def test_damage_is_not_moved_to_redis(self):
        damage(self.file, *self.change)
        self.assertRaisesRegex(ConfigError, "relay store repair", self.read_for_redis)


class RevocationTests(DamageTests, SideFileCase):
    change = b"stolen", b"stolan"

    def setUp(self):
        super().setUp()
        self.file = self.revocations
        RevocationFile(self.data).append(revoked("first", "stolen"))

    def test_every_worker_refuses_a_damaged_file(self):
        damage(self.file, *self.change)
        for writes in (True, False):
            self.assertRaisesRegex(ConfigError, "line 2 .* `relay store repair", self.load_revocations, writes)

    def test_no_flip_makes_a_single_line_pass_for_the_old_format(self):
        line = encode_lines(revoked("t"))
        for bit in range(8 * len(line)):
            contents = revocation_file.decode_lines((int.from_bytes(line) ^ 1 << bit).to_bytes(len(line)))
            self.assertTrue(contents.damaged_lines or contents.entries == revoked("t"), bit)

    def test_damage_to_the_checksums_name_does_not_hide_damage_to_the_token(self):
        line = encode_lines(revoked("stolen")).replace(b"crc32c", b"crc32b").replace(*self.change)
        self.assertEqual(list(revocation_file.decode_lines(line).damaged_lines), [1])

    def test_torn_write_is_not_damage_even_after_the_next_write(self):
        line = encode_lines(revoked("torn"))
        for size in range(1, len(line) - 1, 7):
            self.file.write_bytes(encode_lines(revoked("first")) + line[:size])
            self.assertEqual(self.load_revocations(), revoked("first"))
            RevocationFile(self.data).append(revoked("next"))
            self.assertEqual(self.load_revocations(), revoked("first", "next"))

    def test_repair_works_without_a_sqlite_store_and_shows_what_is_lost(self):
        self.store.unlink()
        damage(self.file, *self.change)
        self.assertEqual(run_command("check", self.data)[0], 1)
        self.assertIn("stolan", run_command("repair", self.data)[1])
        self.assertEqual(self.load_revocations(), revoked("first"))

    def test_repair_keeps_the_mode_and_makes_a_private_copy(self):
        damage(self.file, *self.change)
        self.file.chmod(0o640)
        run_command("repair", self.data)
        modes = [path.stat().st_mode & 0o777 for path in sorted(self.data.glob(f"{self.file.name}*"))]
        self.assertEqual(modes, [0o640, 0o600])

    def test_repair_separates_joined_lines(self):
        damage(self.file, b"\n", b"*")
        run_command("repair", self.data)
        self.assertEqual(self.load_revocations(), revoked("first", "stolen"))

    def test_restore_does_not_hide_damage(self):
        run_command("backup", self.data, self.backup)
        damage(self.file, *self.change)
        self.assertRaisesRegex(ConfigError, "repair", run_command, "restore", self.backup, self.data)

    def test_newer_format_is_refused(self):
        self.patch(revocation_file, "FORMAT", 1)
        self.assertRaisesRegex(ConfigError, "upgrade relay", self.load_revocations)


class KeyTests(DamageTests, SideFileCase):
    change = b"pay-100", b"pay-900"

    def setUp(self):
        super().setUp()
        self.file = self.keys
        with closing(KeyLogFile(str(self.keys))) as file:
            file.append(COMMANDS)

    def test_node_refuses_and_reports_a_damaged_file(self):
        damage(self.file, *self.change)
        node = NodeServices(Config(data=str(self.data)), Clock(), [StorageService, CoreService, LocalKeyValueService])
        service = node[LocalKeyValueService]
        service.startService()
        self.assertRaisesRegex(Unavailable, "relay store repair", service._open)
        self.assertEqual([problem.kind for problem in service.problems()], ["damage"])

    def test_missing_write_is_damage(self):
        query(self.keys, "DELETE FROM commands WHERE position = 2")
        self.assertRaises(DamagedKeys, self.load_keys)

    def test_repair_keeps_the_writes_before_the_damage(self):
        damage(self.file, *self.change)
        run_command("repair", self.data)
        self.assertEqual(self.load_keys(), COMMANDS[:1])

    def test_restore_replaces_a_damaged_file(self):
        run_command("backup", self.data, self.backup)
        damage(self.file, *self.change)
        run_command("restore", self.backup, self.data)
        self.assertEqual(self.load_keys(), COMMANDS)

    def test_newer_format_is_refused(self):
        query(self.keys, "PRAGMA user_version = 3")
        self.assertRaisesRegex(ConfigError, "upgrade relay", self.load_keys)


class MigrationTests(SideFileCase):
    def test_only_the_first_worker_migrates_revocations(self):
        for version in (2, 3, 4):
            old = recorded_file(version, "revoked.jsonl")
            entries = [decode_revocation(line) for line in old.split()]
            self.revocations.write_bytes(old)
            self.assertEqual(self.load_revocations(writes=False), entries)
            with self.revocations.open("rb") as opened_by_other_worker:
                self.assertEqual(self.load_revocations(), entries)
                self.assertEqual(opened_by_other_worker.read(), old)
            self.assertEqual(self.revocations.read_bytes(), encode_lines(entries))

    def test_keys_are_migrated_when_they_are_opened(self):
        self.keys.write_bytes(recorded_file(4, "keys.db"))
        commands = query(self.keys, "SELECT * FROM commands")
        self.assertEqual(self.load_keys(), commands)
        query(self.keys, "UPDATE commands SET data = x'00'")
        self.assertRaises(DamagedKeys, self.load_keys)

    def test_check_and_backup_leave_the_keys_of_an_old_node_unchanged(self):
        self.keys.write_bytes(recorded_file(4, "keys.db"))
        self.assertEqual(run_command("check", self.data)[0], 0)
        self.assertEqual(run_command("backup", self.data, self.backup)[0], 0)
        self.assertEqual(query(self.keys, "PRAGMA user_version"), [(0,)])

    def test_old_files_can_be_moved_to_redis(self):
        for file in (self.keys, self.revocations):
            file.write_bytes(recorded_file(4, file.name))
        data = self.read_for_redis()
        self.assertEqual(len(data.revocations), 3)
        self.assertTrue(data.keys)

    def test_old_backup_is_merged_with_new_revocations(self):
        run_command("backup", self.data, self.backup)
        for table in ("key_snapshot", "key_commands"):
            query(self.backup, f"CREATE TABLE {table} (position INTEGER PRIMARY KEY, data BLOB NOT NULL)")
        query(self.backup, "INSERT INTO key_commands VALUES (?, ?)", *COMMANDS[0])
        query(self.backup, "CREATE TABLE revocation_file (content BLOB NOT NULL)")
        with_torn_line = b'\n{"realm":"def' + recorded_file(3, "revoked.jsonl")
        query(self.backup, "INSERT INTO revocation_file VALUES (?)", with_torn_line)
        RevocationFile(self.data).append(revoked("newer"))

        run_command("restore", self.backup, self.data)
        self.assertEqual(self.load_revocations(), revoked("revoked", "newer"))
        self.assertEqual(self.load_keys(), COMMANDS[:1])


class LaterKeysTests(SideFileCase):
    """Keys are first used after the backup."""

    def setUp(self):
        super().setUp()
        run_command("backup", self.data, self.backup)

    def write(self, path):
        with closing(KeyLogFile(str(path))) as file:
            file.append(COMMANDS)

    def commands_in(self, path):
        return query(path, "SELECT position, data FROM commands")

    def test_restore_sets_them_aside(self):
        for path in (self.keys, self.data / "key-group.orders.db"):
            self.write(path)
            run_command("restore", self.backup, self.data)
            self.assertEqual(self.commands_in(path), [])
            self.assertEqual(self.commands_in(f"{path}.replaced"), COMMANDS)

    def test_plain_copy_of_a_restored_store_leaves_them(self):
        run_command("restore", self.backup, self.data)
        self.write(self.keys)
        self.backup.write_bytes(self.store.read_bytes())
        run_command("restore", self.backup, self.data)
        self.assertEqual(self.commands_in(self.keys), COMMANDS)
