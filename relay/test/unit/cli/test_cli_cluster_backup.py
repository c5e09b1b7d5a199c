"""Tests for the offline cluster backup commands, and for the checks that protect a cluster node's data directory."""

from __future__ import annotations

import contextlib
import io
import os
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import run
from relay.config import Config
from relay.config.cluster import Cluster, ClusterPeer
from relay.config.store import Store
from relay.core.auth.revocation_entries import EVERYBODY
from relay.core.auth.revocation_file import FILE, read_file
from relay.errors import ConfigError
from relay.interfaces.backup_records import HistoryRecord, KeyRecord, Origin, PublicationRow
from relay.node.cluster.node_data import MARKER
from relay.node.data_layout import RECOVERING_DIRECTORY, check_data_directory, is_replicated, slots_directory
from relay.store.backup_file import BadBackup, encode_backup, verify
from relay.store.sqlite.store import SqliteStore
from relay.test.support.requirements import require

RECORDS = [KeyRecord("a", b"1"), HistoryRecord("r", "c", "e", (0, 0, 0), 1, [PublicationRow(1, 1, 0, b"x")], 1)]


class BackupCommandTests(SynchronousTestCase):
    def setUp(self):
        self.frames = list(encode_backup(Origin(1, 10, 0, "prod", 0), RECORDS))
        self.backup = Path(self.mktemp())
        self.data = self.mktemp()
        self.backup.write_bytes(b"".join(self.frames))

    def relay(self, *arguments):
        output = io.StringIO()
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            return run([str(argument) for argument in arguments]), output.getvalue()

    def test_verify_shows_the_contents(self):
        status, output = self.relay("cluster", "verify", self.backup)
        self.assertEqual(status, 0)
        self.assertIn("sound: cluster prod at 1970-01-01 00:00:00 UTC; 1 publications in 1 channels", output)

    def test_any_damage_is_detected(self):
        whole = b"".join(self.frames)
        frames = self.frames
        flipped = [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in range(len(whole))]
        truncated = [whole[:at] for at in range(len(whole))]
        for content in (*flipped, *truncated, whole + b"x", b"".join(frames[:1] + frames[2:])):
            self.backup.write_bytes(content)
            self.assertRaises(BadBackup, verify, str(self.backup))

    def test_damaged_backup_is_not_restored(self):
        self.backup.write_bytes(b"".join(self.frames[:-1]))
        status, output = self.relay("cluster", "restore", self.backup, self.data)
        self.assertEqual((status, os.path.exists(self.data)), (1, False))
        self.assertIn("the file is incomplete", output)

    def test_restore_revokes_all_tokens(self):
        self.relay("cluster", "restore", self.backup, self.data)
        self.assertEqual([entry.user for entry in read_file(Path(self.data, FILE)).entries], [EVERYBODY])

    def test_restore_that_keeps_the_tokens_warns_of_later_revocations(self):
        status, output = self.relay("cluster", "restore", "--keep-tokens", self.backup, self.data)
        self.assertEqual((status, Path(self.data, FILE).exists()), (0, False))
        self.assertRegex(output, "revoked after this backup may be accepted again; .* `relay token revoke`")

    def test_restore_needs_an_empty_directory(self):
        self.assertEqual(self.relay("cluster", "restore", self.backup, self.data)[0], 0)
        status, output = self.relay("cluster", "restore", self.backup, self.data)
        self.assertEqual(status, 2)
        self.assertIn("only be restored into a new cluster", output)

    def test_backup_does_not_overwrite_other_files(self):
        self.backup.write_text("notes")
        status, output = self.relay("cluster", "backup", self.backup)
        self.assertEqual((status, self.backup.read_text()), (2, "notes"))
        self.assertIn("is not a cluster backup", output)

    def test_store_backup_fails_on_a_cluster_node(self):
        self.relay("cluster", "restore", self.backup, self.data)
        store = SqliteStore(os.path.join(self.data, "relay.db"), Store(), lambda: 0, os.urandom)
        store.open()
        store.stop()
        target = self.mktemp()
        for file in (self.data, store.path):
            status, output = self.relay("store", "backup", file, target)
            self.assertEqual((status, os.path.exists(target)), (2, False))
            self.assertIn("relay cluster backup", output)
        self.assertEqual(self.relay("store", "backup", self.data, target, "--local-only")[0], 0)

    def test_node_never_ignores_replicated_data(self):
        alone = Config(data=self.data, cluster=Cluster(node=1, peers=(ClusterPeer(node=1, address="tcp:a:1"),)))
        check_data_directory(Config(data=self.data))
        self.assertFalse(is_replicated(alone))
        slots_directory(self.data).mkdir(parents=True)
        (slots_directory(self.data) / "2.db").touch()
        self.assertTrue(is_replicated(alone))
        error = self.assertRaises(ConfigError, check_data_directory, Config(data=self.data))
        self.assertIn("no `cluster` section", str(error))

    def test_interrupted_recovery_is_finished_by_the_next_run(self):
        """The first run ended between its two renames."""
        self.relay("cluster", "restore", self.backup, self.data)
        slots_directory(self.data).parent.rename(Path(self.data) / RECOVERING_DIRECTORY)
        self.assertRaises(ConfigError, check_data_directory, Config(data=self.data))
        self.assertEqual(self.relay("cluster", "recover", self.data)[0], 0)
        self.assertEqual((slots_directory(self.data) / "import.backup").read_bytes(), self.backup.read_bytes())

    def test_root_recovers_for_the_owner_of_the_data_directory(self):
        require("root")
        self.relay("cluster", "restore", "--keep-tokens", self.backup, self.data)
        (slots_directory(self.data) / MARKER).unlink()  # A recovery makes none.
        slots_directory(self.data).parent.rename(Path(self.data) / RECOVERING_DIRECTORY)
        os.chown(self.data, 65534, 65534)
        self.relay("cluster", "recover", self.data)
        self.assertEqual({path.stat().st_uid for path in Path(self.data).rglob("*")}, {65534})
