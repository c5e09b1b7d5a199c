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
    """Directories copied and put back, as with the store."""

    def setUp(self) -> None:
        self.data = self.mktemp()
        self.directory = os.path.join(self.data, "cluster")
        self.log = os.path.join(self.directory, "log")

    def run_member(self, entries: int, *, incarnation: bytes = b"one incarnation", crash: bool = False) -> bool:
        """Start, write so many entries more, and stop; whether it was content with the directory."""
        told: list[str] = []
        self.patch(rollback_markers.log, "warn", lambda _, directory: told.append(directory))
        clock = Clock()
        wal = WriteAheadLog(OsFileSystem(), self.log, OPTIONS, on_fatal=self.fail)
        marks = LogRollbackMarkers(self.directory, self.log, incarnation, clock)
        wal.open()
        try:
            marks.begin()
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
        return not told

    def test_restart_or_crash_is_not_a_rollback(self) -> None:
        """Restarts and crashes are none of that."""
        self.assertEqual([self.run_member(5), self.run_member(0), self.run_member(3, crash=True)], [True] * 3)
        self.assertTrue(self.run_member(1))
        self.assertEqual(len([each for each in os.listdir(self.data) if ".mark-" in each]), 1)

    def test_older_log_is_refused(self) -> None:
        """An older log is refused, whatever came back with it."""
        for over in ("cluster", "data"):
            self.run_member(5)
            source = self.directory if over == "cluster" else self.data
            shutil.copytree(source, f"{self.data}.{over}")
            self.run_member(1)
            shutil.copytree(f"{self.data}.{over}", source, dirs_exist_ok=True)
            with self.assertRaisesRegex(ConfigError, "/log was restored from an older copy"):
                self.run_member(1)
            shutil.rmtree(self.data)

    def test_copied_directory_starts_with_warning(self) -> None:
        """A directory that was copied as a whole may be the only one: it starts, and says so once."""
        self.run_member(5)
        shutil.copytree(self.data, f"{self.data}.copy")
        shutil.rmtree(self.data)
        os.rename(f"{self.data}.copy", self.data)
        self.assertEqual([self.run_member(1), self.run_member(1)], [False, True])

    def test_replacement_member_ignores_old_markers(self) -> None:
        """A new member in the place of an old one has nothing to do with its marks."""
        self.run_member(5)
        shutil.rmtree(self.directory)
        self.assertTrue(self.run_member(1, incarnation=b"another one"))
