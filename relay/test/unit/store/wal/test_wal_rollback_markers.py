"""Tests that a node whose log was rolled back does not take part in the cluster."""

from __future__ import annotations

import os
import shutil

from twisted.internet.task import Clock
from twisted.trial.unittest import TestCase

from relay.cluster.raft.types import Entry, HardState
from relay.errors import ConfigError
from relay.store.filesystem import OsFileSystem
from relay.store.wal import rollback_markers
from relay.store.wal.log import WriteAheadLog
from relay.store.wal.rollback_markers import LogRollbackMarkers
from relay.store.wal.writer import GroupWrite, LogOptions

OPTIONS = LogOptions(
    segment_bytes=1 << 20, submission_bytes_max=1 << 18, record_bytes_max=1 << 16, batch_bytes_max=1 << 17, groups_max=4
)


class LogMarkTests(TestCase):
    def setUp(self) -> None:
        self.data = self.mktemp()
        self.directory = os.path.join(self.data, "cluster")
        self.log = os.path.join(self.directory, "log")

    def run_member(self, entries: int, *, incarnation: bytes = b"one incarnation", crash: bool = False) -> bool:
        """Start a node, write ``entries`` entries and stop. Return whether it started without a warning."""
        warnings: list[str] = []
        self.patch(rollback_markers.log, "warn", lambda _, directory: warnings.append(directory))
        clock = Clock()
        wal = WriteAheadLog(OsFileSystem(), self.log, OPTIONS, on_fatal=self.fail)
        marks = LogRollbackMarkers(self.directory, self.log, incarnation, clock)

        wal.open()
        try:
            marks.check_and_mark()
            marks.start()
            storage = wal.group(1)
            for _ in range(entries):
                index = storage.last_index() + 1
                wal.submit([GroupWrite(1, [Entry(0, 1, index, bytes(100))], HardState(1, 0, index))])
                wal.run_once()
            clock.advance(rollback_markers.UPDATE_INTERVAL_S)
        finally:
            wal.close()

        if not crash:
            marks.close()
        return not warnings

    def test_restart_or_crash_is_not_a_rollback(self) -> None:
        self.assertEqual([self.run_member(5), self.run_member(0), self.run_member(3, crash=True)], [True] * 3)
        self.assertTrue(self.run_member(1))
        self.assertEqual(len([name for name in os.listdir(self.data) if ".mark-" in name]), 1)

    def test_older_log_is_refused(self) -> None:
        for restored in ("cluster", "data"):
            self.run_member(5)
            source = self.directory if restored == "cluster" else self.data
            shutil.copytree(source, f"{self.data}.{restored}")
            self.run_member(1)
            shutil.copytree(f"{self.data}.{restored}", source, dirs_exist_ok=True)
            with self.assertRaisesRegex(ConfigError, "/log was restored from an older copy"):
                self.run_member(1)
            shutil.rmtree(self.data)

    def test_copied_directory_starts_with_warning(self) -> None:
        """The directory may simply have been moved to another disk."""
        self.run_member(5)
        shutil.copytree(self.data, f"{self.data}.copy")
        shutil.rmtree(self.data)
        os.rename(f"{self.data}.copy", self.data)
        self.assertEqual([self.run_member(1), self.run_member(1)], [False, True])

    def test_replacement_member_ignores_old_markers(self) -> None:
        self.run_member(5)
        shutil.rmtree(self.directory)
        self.assertTrue(self.run_member(1, incarnation=b"another one"))
