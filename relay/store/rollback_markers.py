"""Marker files that reveal when a data file or directory was restored from an older copy.

The data contains a random ID, called its *lineage*, and a *counter* that only increases. A marker file next to the
data, ``NAME.mark-N``, records the latest values of both. The marker also records its own inode number, so that a copied
marker can be recognized.

Restoring a backup that contains an old marker must not overwrite the current marker. At each start-up, the node
therefore creates a marker with a new name, and deletes the others.

A marker is written after the data that it describes, so it is never ahead of the data. It is synced only when it is
created, so it may be behind the data after a power failure.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import os
from typing import Final

import attrs

from relay.store.filesystem import File, OsFileSystem
from relay.util import platforms

NO_SPACE_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
MARKER_SUFFIX: Final = ".mark-"
CONTENT_BYTES_MAX: Final = 512
_CONTENT: Final = "{:020} {:020} {:020} {:020} {:020}\n"
"""The format of a marker file, which has a fixed length and fits in one disk sector.

The fields are the data's lineage and counter, ``RollbackMarker.checkpointed_counter``, and the marker's own inode
number and inode generation.
"""


@attrs.frozen(order=True)
class FileGeneration:
    """Identifies a version of a data file by its random ID (``lineage``) and an increasing ``counter``.

    ``lineage`` is 0 for a backup. Both fields are 0 for a file that has never had markers.
    """

    lineage: int = 0
    counter: int = 0


@attrs.frozen
class RollbackMarker:
    """The contents of a marker file.

    Attributes:
        generation: The data file's random ID and change counter.
        checkpointed_counter: The counter value up to which all changes are known to have been copied from the data
            file's write-ahead log into the main file.
    """

    generation: FileGeneration
    checkpointed_counter: int
    is_original: bool  # whether this is the original marker file and not a copy


class RollbackMarkers:
    """Reads and writes the markers of the file at ``path``. The process must hold that file's lock."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._file: File | None = None
        self._inode = (0, 0)
        self.lineage = 0
        self.counter = 0
        """The latest value of the data file's counter that is known to be on disk."""

    def rollback_reason(self, generation: FileGeneration | None) -> str:
        """Return the reason to suspect that the data file was replaced, or "" if there is none.

        ``generation`` holds the ID and counter that were found in the data file. The reason is a clause for use in a
        log message, such as "it is a backup".
        """
        markers = [marker for _, marker in self.read()]
        if generation is not None and not generation.lineage:
            return "it is a backup"
        if not markers:
            return "" if generation is None else "it was copied here"
        if generation is None or any(marker.generation.lineage != generation.lineage for marker in markers):
            return "another file was here"
        if any(marker.generation.counter > generation.counter for marker in markers):
            return "it is older than the file that was here"
        if not all(marker.is_original for marker in markers):
            return "it was copied here with its directory"
        return ""

    def exist(self) -> bool:
        """Return whether any marker exists."""
        return bool(self.read())

    def create_marker(self, generation: FileGeneration) -> None:
        """Create the marker for this run of the process, and delete the other markers.

        The marker records ``generation``, so the data file must already have reached that generation. If the disk is
        full, the latest marker is reused instead. Raises ``OSError``.
        """
        old_paths = [path for path, _ in self.read()]
        path = f"{self.path}{MARKER_SUFFIX}{generation.counter}"
        files = OsFileSystem()
        self.lineage = generation.lineage

        try:
            self._file = files.create(path + ".new")
            self._inode = _inode(path + ".new")
            self.write(generation.counter, 0)
            self._file.sync()
            self.close()  # Windows cannot rename an open file.
            files.rename(path + ".new", path)
            self._file = files.open(path, writable=True)
            files.sync_directory(os.path.dirname(path) or ".")
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS or not old_paths:
                raise
            self._file = files.open(old_paths[0], writable=True)
            self._inode = _inode(old_paths[0])
            return

        for old_path in old_paths:
            if old_path != path:
                files.unlink(old_path)

    def write(self, counter: int, copied: int) -> None:
        """Record the data file's progress in the marker.

        ``counter`` is the latest counter value that is on disk. ``copied`` is the latest value that is in the main file
        itself, and not only in its write-ahead log.
        """
        self.counter = counter
        if self._file is None:
            return
        try:
            self._file.write(0, _CONTENT.format(self.lineage, counter, copied, *self._inode).encode())
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:  # on a full disk the marker lags until there is space
                raise

    def delete_all(self) -> None:
        """Delete all markers. Call this if the generation could not be recorded in the data file."""
        self.close()
        for path, _ in self.read():
            os.unlink(path)

    def close(self) -> None:
        """Close the marker file."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def read(self) -> list[tuple[str, RollbackMarker]]:
        """Return a (path, marker) pair for each readable marker, newest first."""
        markers = []
        for path in glob.glob(f"{glob.escape(self.path)}{MARKER_SUFFIX}*"):
            with open(path, "rb") as file:
                parts = file.read(CONTENT_BYTES_MAX).split()
            with contextlib.suppress(ValueError):  # incompletely written
                lineage, counter, copied, *inode = map(int, parts)
                is_original = tuple(inode) == _inode(path)
                marker = RollbackMarker(FileGeneration(lineage, counter), copied, is_original)
                markers.append((path, marker))

        markers.sort(key=lambda entry: entry[1].generation.counter, reverse=True)
        return markers


def _inode(path: str) -> tuple[int, int]:
    """Return the inode number and generation (0 if unsupported), which distinguish a file from its copies."""
    descriptor = os.open(path, os.O_RDONLY | platforms.O_BINARY)
    try:
        return os.fstat(descriptor).st_ino, platforms.inode_generation(descriptor)
    finally:
        os.close(descriptor)
