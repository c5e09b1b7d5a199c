"""A file that is being received in order, and whose final size is not known yet.

A ``PartialFile`` keeps its chunk hashes behind the content, so it needs the size. This file has only content. Once the
size is known, ``add_hash_table`` converts it.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

from relay.nat.files.partial_file import open_regular_file, translate_disk_errors, write_all_at
from relay.util import platforms
from relay.wire.files import CHUNK_BYTES, HASH_BYTES


class GrowingFile:
    """Appends to ``path``, of which the first ``offset`` bytes have been synced.

    Anything after those bytes is overwritten rather than truncated, because another process may still be writing it.
    The methods do blocking I/O and must not run concurrently. They raise ``RelayError`` on failure.
    """

    def __init__(self, path: Path, offset: int) -> None:
        with translate_disk_errors():
            self._descriptor = open_regular_file(path, os.O_RDWR | os.O_CREAT)
            self.offset = min(offset, os.fstat(self._descriptor).st_size)

    @property
    def verified_bytes(self) -> int:
        """The number of bytes received, which have no hashes to be checked against."""
        return self.offset

    def append(self, data: bytes) -> None:
        """Write the next bytes."""
        write_all_at(self._descriptor, data, self.offset)
        self.offset += len(data)

    def sync(self) -> None:
        """Flush the received data to disk."""
        with translate_disk_errors():
            platforms.sync_file(self._descriptor)

    def add_hash_table(self, size: int) -> None:
        """Make the file readable as a ``PartialFile`` of ``size`` bytes, which must not be less than ``offset``.

        The content stays where it is, so the file is still a valid ``GrowingFile`` if the process crashes meanwhile.
        """
        with translate_disk_errors():
            os.ftruncate(self._descriptor, self.offset)
            for chunk in range(self.offset // CHUNK_BYTES):
                content = platforms.read_at(self._descriptor, CHUNK_BYTES, chunk * CHUNK_BYTES)
                write_all_at(self._descriptor, hashlib.sha256(content).digest(), size + chunk * HASH_BYTES)
        self.sync()

    def close(self) -> None:
        """Close the file, leaving it on disk."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
