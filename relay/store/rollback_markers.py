"""Small files beside a file or directory that say how far it was: what is put back from an older copy does not match.

What is marked has a *lineage*, a random number, and a *moment*, a number that only grows. A mark, ``NAME.mark-N``,
holds both as they were last, and its own inode. Each start makes one of another name and removes the others, so an
older one that is copied back stands beside the newer. A mark is written behind what it tells, so it is never ahead; it
may stay behind after a loss of power, since it is synced when it is made only.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import glob
import os
import sys
from typing import Final

import attrs

from relay.store.filesystem import File, OsFileSystem

NO_ROOM: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
MARK_SUFFIX: Final = ".mark-"
CONTENT_BYTES_MAX: Final = 512
_CONTENT: Final = "{:020} {:020} {:020} {:020} {:020}\n"
"""Lineage, moment, copied, inode and its generation: always as long, in one sector."""
_GET_GENERATION: Final = 0x80087601
"""FS_IOC_GETVERSION of <linux/fs.h>: numbers of inodes are given again, with another generation."""


@attrs.frozen(order=True)
class FileGeneration:
    """Where a file is in time; ``lineage`` is 0 for a backup, and both are for a file that never had marks."""

    lineage: int = 0
    moment: int = 0


@attrs.frozen
class RollbackMarker:
    """The content of a mark; ``copied`` is a moment that the file had without its log."""

    place: FileGeneration
    copied: int
    own: bool  # it is the file that was written, no copy of it


class RollbackMarkers:
    """The marks beside the file at ``path``, for the process that holds its lock."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._file: File | None = None
        self._inode = (0, 0)
        self.lineage = 0
        self.moment = 0
        """At which the file is, durably."""

    def doubt(self, place: FileGeneration | None) -> str:
        """Why the file at ``place`` is not what was here last, as a clause; '' when it is, for all that can be told."""
        marks = [mark for _, mark in self.read()]
        if place is not None and not place.lineage:
            return "it is a backup"
        if not marks:
            return "" if place is None else "it was copied here"
        if place is None or any(mark.place.lineage != place.lineage for mark in marks):
            return "another file was here"
        if any(mark.place.moment > place.moment for mark in marks):
            return "it is older than the file that was here"
        return "" if all(mark.own for mark in marks) else "it was copied here with its directory"

    def are_here(self) -> bool:
        """Whether there is any."""
        return bool(self.read())

    def begin(self, place: FileGeneration) -> None:
        """Make the mark of this start, for a file that will be at ``place`` or later, and remove the others. On a full
        disk the last one goes on. Raises ``OSError``."""
        others = [path for path, _ in self.read()]
        path = f"{self.path}{MARK_SUFFIX}{place.moment}"
        files = OsFileSystem()
        self.lineage = place.lineage
        try:
            self._file = files.create(path + ".new")
            self._inode = _inode(path + ".new")
            self.write(place.moment, 0)
            self._file.sync()
            files.rename(path + ".new", path)
            files.sync_directory(os.path.dirname(path) or ".")
        except OSError as error:
            if error.errno not in NO_ROOM or not others:
                raise
            self._file = files.open(others[0], writable=True)
            self._inode = _inode(others[0])
            return
        for other in others:
            if other != path:
                files.unlink(other)

    def write(self, moment: int, copied: int) -> None:
        """The file is at ``moment``, durably; at ``copied`` also without its log."""
        self.moment = moment
        if self._file is None:
            return
        try:
            self._file.write(0, _CONTENT.format(self.lineage, moment, copied, *self._inode).encode())
        except OSError as error:
            if error.errno not in NO_ROOM:  # it stays behind until there is room
                raise

    def forget(self) -> None:
        """The file does not say where it is, after all."""
        self.close()
        for path, _ in self.read():
            os.unlink(path)

    def close(self) -> None:
        """No more is written."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def read(self) -> list[tuple[str, RollbackMarker]]:
        """All that can be read, with their paths, the latest first."""
        found = []
        for path in glob.glob(f"{glob.escape(self.path)}{MARK_SUFFIX}*"):
            with open(path, "rb") as file:
                words = file.read(CONTENT_BYTES_MAX).split()
            with contextlib.suppress(ValueError):  # never finished
                lineage, moment, copied, *inode = map(int, words)
                found.append(
                    (path, RollbackMarker(FileGeneration(lineage, moment), copied, tuple(inode) == _inode(path)))
                )
        found.sort(key=lambda each: -each[1].place.moment)
        return found


def _inode(path: str) -> tuple[int, int]:
    """What tells a file from all copies of it: number and generation, 0 where a file system has none."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        generation = bytearray(8)
        with contextlib.suppress(OSError):
            fcntl.ioctl(descriptor, _GET_GENERATION, generation)
        return os.fstat(descriptor).st_ino, int.from_bytes(generation, sys.byteorder)
    finally:
        os.close(descriptor)
