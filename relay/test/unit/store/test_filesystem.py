"""Tests that ``relay.store.filesystem`` creates directories that survive a power cut."""

from __future__ import annotations

import os
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.store.filesystem import OsFileSystem


class Killed(BaseException):
    """Simulates the death of the process."""


class RecordingFileSystem(OsFileSystem):
    """Records which directories are synced, and can simulate a crash or a permission error."""

    def __init__(self) -> None:
        self.synced: list[str] = []
        self.killed = False
        self.unreadable = False

    def sync_directory(self, path: str) -> None:
        if self.killed:
            raise Killed
        if self.unreadable:
            raise PermissionError(path)
        super().sync_directory(path)
        self.synced.append(path)


class DirectoryTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.files = RecordingFileSystem()
        self.top = self.mktemp()
        os.makedirs(self.top)
        Path(self.top, "file").touch()
        self.inner = os.path.join(self.top, "a", "b")

    def test_parent_directories_are_synced_outermost_first(self):
        self.files.make_directory(self.inner)
        self.assertEqual(self.files.synced, [self.top, os.path.dirname(self.inner)])
        self.assertEqual(os.stat(self.inner).st_mode & 0o777, 0o700)

    def test_unsynced_directory_is_synced_at_next_start(self):
        self.files.killed = True
        self.assertRaises(Killed, self.files.make_directory, self.inner)
        self.files.killed = False
        self.files.make_directory(self.inner)
        self.assertEqual(self.files.synced, [self.top, os.path.dirname(self.inner)])

    def test_nonempty_directory_needs_no_sync(self):
        self.files.make_directory(self.inner)
        Path(self.inner, "file").touch()
        self.files.synced.clear()
        self.files.make_directory(self.inner)
        self.assertEqual(self.files.synced, [])

    def test_directory_in_unreadable_parent_is_accepted(self):
        """This process cannot have created such a directory, so it need not sync it."""
        self.files.make_directory(self.inner)
        self.files.unreadable = True
        self.files.make_directory(self.inner)
        self.assertRaises(PermissionError, self.files.make_directory, os.path.join(self.inner, "c", "d"))
