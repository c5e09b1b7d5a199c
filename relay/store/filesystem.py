"""The small file system interface used by the write-ahead log and the snapshots.

:class:`OsFileSystem` is the real implementation. The simulator runs the same code on a fake disk by implementing
:class:`FileSystem` and :class:`File`. These guarantees determine what a crash may lose::

    File.write                        visible to later reads; durable after sync_data or sync on that file
    File.sync_data, File.sync         all earlier writes to that file are durable (fdatasync, fsync)
    FileSystem.create|rename|unlink   visible to later calls; durable after sync_directory on the directory
    FileSystem.sync_directory         all earlier creates, renames and unlinks in that directory are durable

Every call may raise ``OSError``. After an error from ``write``, ``sync_data``, ``sync`` or ``sync_directory``, the
state of the disk is unknown (the kernel may drop the dirty pages and report success next time), so callers never retry.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from typing import Protocol

from relay.util import platforms
from relay.util.fork_descriptors import mark_descriptor

ZERO_CHUNK_BYTES = 1 << 20  # size of each write in zero_fill
ZERO_SYNC_BYTES = 4 << 20  # zero_fill syncs this often, which bounds the delay for other writers on the disk


class File(Protocol):
    """One open file. Offsets and lengths are in bytes."""

    def size(self) -> int:
        """Return the length of the file."""

    def read(self, offset: int, length: int) -> bytes:
        """Read ``length`` bytes at ``offset``. The result is shorter only at the end of the file."""

    def write(self, offset: int, data: bytes) -> None:
        """Write all of ``data`` at ``offset``."""

    def zero_fill(self, length: int) -> None:
        """Allocate and zero ``length`` bytes, so that later writes do not change the file's metadata."""

    def sync_data(self) -> None:
        """Make all earlier writes durable (fdatasync)."""

    def sync(self) -> None:
        """Make all earlier writes and the file's metadata durable (fsync)."""

    def close(self) -> None:
        """Close the file without syncing it."""


class FileSystem(Protocol):
    """The file system operations that the log needs. The implementation decides how to resolve relative paths."""

    def list(self, directory: str) -> list[str]:
        """Return the sorted names in ``directory``. Raises FileNotFoundError."""

    def make_directory(self, path: str) -> None:
        """Durably create ``path`` and its parents.

        If the directory already exists, it is still made durable, in case its creator exited before syncing it.
        """

    def create(self, path: str) -> File:
        """Create an empty file for reading and writing, truncating any existing one."""

    def open(self, path: str, *, writable: bool) -> File:
        """Open an existing file. Raises FileNotFoundError."""

    def lock(self, path: str) -> File:
        """Lock ``path``, creating it if needed, until the file is closed. Raises BlockingIOError if it is locked."""

    def rename(self, old: str, new: str) -> None:
        """Atomically rename ``old`` to ``new``, replacing any existing file."""

    def unlink(self, path: str) -> None:
        """Delete a file."""

    def sync_directory(self, path: str) -> None:
        """Make the directory entries in ``path`` durable."""


class OsFile:
    """A :class:`File` backed by a file descriptor."""

    __slots__ = ("_fd",)

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def size(self) -> int:
        """Return the length of the file."""
        return os.fstat(self._fd).st_size

    def read(self, offset: int, length: int) -> bytes:
        """Read ``length`` bytes at ``offset``. The result is shorter only at the end of the file."""
        data = platforms.read_at(self._fd, length, offset)
        if len(data) == length or not data:
            return data

        pieces = [data]  # pread returns at most 2 GiB, and less after a signal
        received = len(data)
        while received < length:
            data = platforms.read_at(self._fd, length - received, offset + received)
            if not data:
                break
            pieces.append(data)
            received += len(data)
        return b"".join(pieces)

    def write(self, offset: int, data: bytes) -> None:
        """Write all of ``data`` at ``offset``."""
        written = platforms.write_at(self._fd, data, offset)
        while written < len(data):
            written += platforms.write_at(self._fd, memoryview(data)[written:], offset + written)

    def zero_fill(self, length: int) -> None:
        """Reserve ``length`` bytes, so that a full disk is noticed early, then write zeros and sync in steps."""
        platforms.reserve_space(self._fd, length)
        zeros = bytes(min(ZERO_CHUNK_BYTES, length))
        unsynced = 0
        for offset in range(0, length, ZERO_CHUNK_BYTES):
            self.write(offset, zeros[: length - offset])
            unsynced += ZERO_CHUNK_BYTES
            if unsynced >= ZERO_SYNC_BYTES:
                platforms.sync_file_data(self._fd)
                unsynced = 0

    def sync_data(self) -> None:
        """Make the contents durable."""
        platforms.sync_file_data(self._fd)

    def sync(self) -> None:
        """Make the contents and the metadata durable."""
        platforms.sync_file(self._fd)

    def close(self) -> None:
        """Close the descriptor."""
        os.close(self._fd)


class OsFileSystem:
    """The operating system's implementation of :class:`FileSystem`."""

    def list(self, directory: str) -> list[str]:
        """Return the sorted names in ``directory``. Raises FileNotFoundError."""
        return sorted(os.listdir(directory))

    def make_directory(self, path: str) -> None:
        """Create ``path`` and its parents, syncing each directory that gains an entry.

        Callers use this method before putting anything in a directory, so a non-empty directory is already durable. An
        empty one may have been left by a process that exited before the sync, so its parent is synced again.
        """
        parent = os.path.dirname(path)
        if not path or os.path.isdir(path):
            if path and not os.listdir(path):
                with contextlib.suppress(PermissionError):  # an unreadable parent means that we did not create it
                    self.sync_directory(parent or ".")
            return

        self.make_directory(parent)
        os.mkdir(path, 0o700)
        self.sync_directory(parent or ".")

    def create(self, path: str) -> File:
        """Create an empty file that only the current user can read and write."""
        return OsFile(os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | platforms.O_BINARY, 0o600))

    def open(self, path: str, *, writable: bool) -> File:
        """Open an existing file. Raises FileNotFoundError."""
        access = os.O_RDWR if writable else os.O_RDONLY
        return OsFile(os.open(path, access | platforms.O_BINARY))

    def lock(self, path: str) -> File:
        """Take an exclusive lock. Raises BlockingIOError if another process holds it."""
        fd = os.open(path, os.O_RDWR | os.O_CREAT | platforms.O_BINARY, 0o600)
        try:
            platforms.lock_file(fd)
        except OSError:
            os.close(fd)
            raise
        mark_descriptor(fd)
        return OsFile(fd)

    def rename(self, old: str, new: str) -> None:
        """Call rename(2). On Windows, neither file may be open."""
        os.replace(old, new)

    def unlink(self, path: str) -> None:
        """Call unlink(2)."""
        os.unlink(path)

    def sync_directory(self, path: str) -> None:
        """Call fsync(2) on the directory."""
        platforms.sync_directory(path)


def disk_space(directory: str) -> tuple[int, int]:
    """Return the free and total bytes of a directory's file system, or (0, 0) if they cannot be determined."""
    try:
        usage = shutil.disk_usage(directory)
    except OSError:  # A node that has stored nothing may not have a data directory.
        return 0, 0
    return usage.free, usage.total
