"""Segment files of the write-ahead log, which are preallocated and filled with zeros.

A segment is created under a temporary name, zeroed, given its header, synced and renamed, and then the directory is
synced. A file with its final name is therefore always complete. Later writes change no metadata, which keeps fdatasync
cheap.
"""

from __future__ import annotations

import errno
import os.path
from collections.abc import Callable

from relay.store.filesystem import File, FileSystem
from relay.store.wal.format import (
    HEADER_BYTES,
    RECORD_HEAD_BYTES,
    LogDamaged,
    Record,
    SegmentHeader,
    decode_record,
    decode_segment_header,
    encode_segment_header,
    segment_name,
)

TEMPORARY_SUFFIX = ".tmp"
NO_SPACE_ERRNOS = frozenset((errno.ENOSPC, errno.EDQUOT))
ZERO_BYTES_MAX = 1 << 20  # size of each write when zeroing a torn tail


class Segment:
    """An open segment. ``end`` is where the next record goes; only the writer moves it."""

    __slots__ = ("end", "file", "path", "salt", "sequence", "size")

    def __init__(self, path: str, file: File, header: SegmentHeader, end: int = HEADER_BYTES) -> None:
        self.path = path
        self.file = file
        self.sequence = header.sequence
        self.salt = header.salt
        self.size = header.size
        self.end = end

    @classmethod
    def create(cls, files: FileSystem, directory: str, header: SegmentHeader) -> Segment:
        """Durably create a zero-filled segment. If the disk is full, delete the temporary file and raise OSError."""
        path = os.path.join(directory, segment_name(header.sequence))
        temporary = path + TEMPORARY_SUFFIX
        file = files.create(temporary)
        try:
            file.zero_fill(header.size)
            file.write(0, encode_segment_header(header))
            file.sync()
            files.rename(temporary, path)
            files.sync_directory(directory)
        except OSError as error:
            file.close()
            if error.errno in NO_SPACE_ERRNOS:
                files.unlink(temporary)
            raise
        return cls(path, file, header)

    @classmethod
    def open(cls, files: FileSystem, directory: str, sequence: int, *, writable: bool) -> Segment:
        """Open an existing segment and check its header and length. Raises :class:`LogDamaged`."""
        path = os.path.join(directory, segment_name(sequence))
        file = files.open(path, writable=writable)
        try:
            header = decode_segment_header(file.read(0, HEADER_BYTES), path)
            if header.sequence != sequence:
                raise LogDamaged(path, 0, f"the file is segment {header.sequence} under another name")
            if file.size() != header.size:
                # A segment has its full length before it is renamed, so a crash cannot explain this.
                raise LogDamaged(path, min(file.size(), header.size), f"{file.size()} bytes long, not {header.size}")
        except LogDamaged:
            file.close()
            raise
        return cls(path, file, header)

    def append(self, data: bytes) -> None:
        """Write ``data`` at ``end`` and advance it. The caller must ensure that the data fits."""
        assert self.end + len(data) <= self.size
        self.file.write(self.end, data)
        self.end += len(data)

    def read_record(self, offset: int, payload_bytes: int) -> Record:
        """Read and verify the record at ``offset``. Raises :class:`LogDamaged` if it is corrupt."""
        data = self.file.read(offset, RECORD_HEAD_BYTES + payload_bytes)
        record = decode_record(data, offset, self.salt, base=offset)
        if not isinstance(record, Record):
            raise LogDamaged(self.path, offset, record or "a record that was there is gone")
        return record

    def zero(self, start: int, stop: int) -> None:
        """Overwrite ``[start, stop)`` with zeros. Not synced."""
        while start < stop:
            length = min(ZERO_BYTES_MAX, stop - start)
            self.file.write(start, bytes(length))
            start += length


class SegmentPreallocator:
    """Creates segments before they are needed, and deletes old ones.

    ``prepare`` and ``remove`` may run in a maintenance thread while the writer calls ``take``. Each method is called by
    at most one thread. ``ready`` needs no lock, because appending to and popping from a list are atomic.
    """

    def __init__(
        self,
        files: FileSystem,
        directory: str,
        size: int,
        count_max: int,
        salt: Callable[[], int],
        next_sequence: int = 1,
    ) -> None:
        self._files = files
        self._directory = directory
        self._size = size
        self._count_max = count_max
        self._generate_salt = salt
        self.next_sequence = next_sequence
        self.oldest_sequence = next_sequence
        self.ready: list[Segment] = []
        self.disk_full: str | None = None  # why no segment could be created, or None

    def prepare(self) -> bool:
        """Ensure that a segment is ready. Return False if there is no space; other disk errors are raised."""
        if self.ready:
            return True
        if self.next_sequence - self.oldest_sequence >= self._count_max:
            self.disk_full = f"the log is at its limit of {self._count_max} segments, and none can be removed"
            return False

        header = SegmentHeader(self.next_sequence, self._generate_salt(), self._size)
        try:
            segment = Segment.create(self._files, self._directory, header)
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:
                raise
            self.disk_full = f"no disk space for segment {header.sequence} of {self._size} bytes: {error.strerror}"
            return False

        self.next_sequence += 1
        self.disk_full = None
        self.ready.append(segment)
        return True

    def discard_ready(self) -> None:
        """Delete the preallocated segments, newest first, so that the segment numbers never have a gap."""
        while self.ready:
            segment = self.ready.pop()
            segment.file.close()
            self._files.unlink(segment.path)
            self._files.sync_directory(self._directory)
            self.next_sequence = segment.sequence

    def take(self) -> Segment | None:
        """Return the next segment, or None if it is not ready yet."""
        return self.ready.pop(0) if self.ready else None

    def remove(self, segment: Segment) -> None:
        """Durably delete the oldest segment.

        Segments must be deleted in order, because recovery treats a gap in their numbers as corruption.
        """
        segment.file.close()
        self._files.unlink(segment.path)
        self._files.sync_directory(self._directory)
        self.oldest_sequence = segment.sequence + 1
