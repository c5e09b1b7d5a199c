"""Tests that ``relay.util.atomic_write`` replaces a file durably, and preserves the old content if it fails."""

import errno
import os
import stat
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.node.core import NODE_ID_FILE, node_id
from relay.node.key_files import IDENTITY_FILE, load_identity
from relay.util.atomic_write import PRIVATE_MODE, atomic_write


class AtomicWriteTests(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(self.mktemp()).resolve()
        self.directory.mkdir()
        self.path = self.directory / "file"
        self.path.write_bytes(b"old")
        self.addCleanup(os.umask, os.umask(0o022))

    def before_fsync(self, observe):
        """Call ``observe`` with the status of each file or directory that is about to be synced."""
        real = os.fsync

        def fsync(descriptor):
            observe(os.fstat(descriptor))
            real(descriptor)

        self.patch(os, "fsync", fsync)

    def fail_fsync(self, is_kind, code):
        def fail(status):
            if is_kind(status.st_mode):
                raise OSError(code, os.strerror(code))

        self.before_fsync(fail)

    def contents(self):
        return {path.name: path.read_bytes() for path in self.directory.iterdir()}

    def test_replaces_content(self):
        atomic_write(self.path, b"new")
        self.assertEqual(self.contents(), {"file": b"new"})
        self.assertEqual(stat.S_IMODE(self.path.stat().st_mode), 0o644)

    def test_syncs_file_before_rename_and_directory_after(self):
        synced = []
        self.before_fsync(lambda status: synced.append((status.st_ino, self.path.read_bytes())))
        atomic_write(self.path, b"new")
        self.assertEqual(synced, [(self.path.stat().st_ino, b"old"), (self.directory.stat().st_ino, b"new")])

    def test_private_file_is_private_from_creation(self):
        real = os.open
        modes = []

        def record(*args):
            descriptor = real(*args)
            modes.append(stat.S_IMODE(os.fstat(descriptor).st_mode))
            return descriptor

        self.patch(os, "open", record)
        atomic_write(self.path, b"secret", mode=PRIVATE_MODE)
        self.assertEqual((modes[0], stat.S_IMODE(self.path.stat().st_mode)), (0o600, 0o600))

    def test_failed_write_keeps_old_content_and_cleans_up(self):
        self.fail_fsync(stat.S_ISREG, errno.ENOSPC)
        error = self.assertRaises(OSError, atomic_write, self.path, b"new")
        self.assertEqual((error.errno, error.filename), (errno.ENOSPC, str(self.path)))
        self.assertEqual(self.contents(), {"file": b"old"})

    def test_failed_rename_cleans_up(self):
        self.path.unlink()
        self.path.mkdir()
        self.assertRaises(IsADirectoryError, atomic_write, self.path, b"new")
        self.assertEqual(os.listdir(self.directory), ["file"])

    def test_failed_directory_sync_is_reported(self):
        self.fail_fsync(stat.S_ISDIR, errno.EIO)
        self.assertEqual(self.assertRaises(OSError, atomic_write, self.path, b"new").errno, errno.EIO)

    def test_file_system_without_directory_sync(self):
        self.fail_fsync(stat.S_ISDIR, errno.EINVAL)
        atomic_write(self.path, b"new")
        self.assertEqual(self.contents(), {"file": b"new"})

    def test_overlapping_writers_do_not_interfere(self):
        """A write that happens in the middle of another does not disturb it."""
        others = [b"the other writer"]

        def interrupt(status):
            if others:
                atomic_write(self.path, others.pop())

        self.before_fsync(interrupt)
        atomic_write(self.path, b"new")
        self.assertEqual((others, self.contents()), ([], {"file": b"new"}))

    def test_node_id_and_private_key_are_durable(self):
        """The file is synced, and so are the new directories that lead to it."""
        synced = set()
        self.before_fsync(lambda status: synced.add(status.st_ino))
        for create, name in ((node_id, NODE_ID_FILE), (load_identity, IDENTITY_FILE)):
            synced.clear()
            file = self.directory / create.__name__ / "data" / name
            create(file.parent)
            self.assertLessEqual({path.stat().st_ino for path in (file, *file.parents[:3])}, synced)
