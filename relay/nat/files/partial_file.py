"""A file that is being received, and can be resumed after an interruption.

The file is divided into fixed-size chunks, and each chunk may arrive in several pieces. The file on disk is sparse. It
holds the content, followed by a table with space for one hash per chunk. A hash is written once its chunk has been
verified, so the gaps in the table show which chunks are still missing. Writes are not synced. Instead, each chunk is
checked against its hash when the file is reopened. This check also detects writes that a power failure left incomplete.
"""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from relay.errors import BadBody, LimitExceeded, Refused, RelayError
from relay.util import platforms
from relay.util.bounded_table import BoundedTable
from relay.wire.files import CHUNK_BYTES, HASH_BYTES, ChunkPart, chunk_bytes, chunks_of

PARTIAL_CHUNKS_MAX: Final = 64
"""The maximum number of partly received chunks to track. At the limit, the oldest is discarded."""
_NO_HASH: Final = bytes(HASH_BYTES)


@contextmanager
def translate_disk_errors() -> Iterator[None]:
    """Convert ``OSError`` to a ``RelayError`` that reveals no path and can be shown to the sender."""
    try:
        yield
    except OSError as error:
        raise _disk_error(error) from error


def _disk_error(error: OSError) -> RelayError:
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        return LimitExceeded("the receiver's disk is full; free some space, then send again to resume", temporary=False)
    if error.errno == errno.ELOOP:
        return Refused("the receiver's destination is a symbolic link, which relay does not follow")
    return Refused(f"the receiver cannot write the file: {error.strerror}")


def check_free_space(directory: Path, size: int) -> None:
    """Raise ``LimitExceeded`` unless ``size`` bytes of disk space are free."""
    with translate_disk_errors():
        if shutil.disk_usage(directory).free < size:
            raise LimitExceeded("the receiver's disk has no room for the file", temporary=False)


def open_regular_file(path: Path, flags: int) -> int:
    """Open a regular file without following a symbolic link, and return its descriptor. Raises ``OSError``."""
    descriptor = platforms.open_without_following(path, flags | platforms.O_NONBLOCK)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(errno.EINVAL, "it is not a regular file")
    return descriptor


def write_all_at(descriptor: int, data: bytes | memoryview, offset: int) -> None:
    """Write all of ``data`` at ``offset``. Raises ``RelayError``."""
    with translate_disk_errors():
        while data:
            written = platforms.write_at(descriptor, data, offset)
            data = data[written:]
            offset += written


def hash_chunks(descriptor: int, size: int) -> bytes:
    """Return the concatenated hashes of all chunks of a file. Raises ``OSError``."""
    return b"".join([_hash_chunk(descriptor, size, chunk) for chunk in range(chunks_of(size))])


def compute_root_hash(hashes: bytes | bytearray) -> str:
    """Return a file's root hash, which is the SHA-256 of its concatenated chunk hashes."""
    return hashlib.sha256(hashes).hexdigest()


def _hash_chunk(descriptor: int, size: int, chunk: int) -> bytes:
    return hashlib.sha256(platforms.read_at(descriptor, chunk_bytes(size, chunk), chunk * CHUNK_BYTES)).digest()


class PartialFile:
    """Writes and verifies the chunks of an incoming file, creating or resuming ``path``.

    ``verified_bytes`` is the number of verified bytes. The methods do blocking I/O and must not run concurrently. They
    raise ``RelayError`` on failure.
    """

    def __init__(self, path: Path, size: int) -> None:
        self.path = path
        self.size = size
        self.verified_bytes = 0
        self._partial_chunks: BoundedTable[int, tuple[int, Any]] = BoundedTable(PARTIAL_CHUNKS_MAX)
        """The byte count and running hash of each partly received chunk."""
        with translate_disk_errors():
            self._descriptor = open_regular_file(path, os.O_RDWR | os.O_CREAT)
            try:
                self._hashes = self._load_verified_hashes()
            except OSError:
                self.close()
                raise

    def has_chunk(self, chunk: int) -> bool:
        """Return whether ``chunk`` has been received and verified."""
        return self._hashes[chunk * HASH_BYTES : (chunk + 1) * HASH_BYTES] != _NO_HASH

    def chunk_bitmap(self) -> bytes:
        """Return the bitmap of verified chunks, for ``OfferAccepted.have``."""
        bits = bytearray(-(-chunks_of(self.size) // 8))
        for chunk in filter(self.has_chunk, range(chunks_of(self.size))):
            bits[chunk >> 3] |= 1 << (chunk & 7)
        return bytes(bits)

    def write(self, piece: ChunkPart) -> None:
        """Write the first or next piece of a chunk. A chunk that fails its hash check must be sent again."""
        chunk = piece.chunk
        end = piece.offset + len(piece.data)
        if chunk >= chunks_of(self.size) or end > chunk_bytes(self.size, chunk):
            raise BadBody(f"the sender sends more than the {self.size} bytes that it has offered")
        if self.has_chunk(chunk):
            return

        received_bytes, hasher = self._partial_chunks.pop(chunk, (0, None))
        if not piece.offset:
            hasher = hashlib.sha256()
        elif piece.offset != received_bytes:
            raise BadBody(f"a piece of chunk {chunk} is missing", temporary=True)
        hasher.update(piece.data)
        write_all_at(self._descriptor, piece.data, chunk * CHUNK_BYTES + piece.offset)
        if end < chunk_bytes(self.size, chunk):
            self._partial_chunks[chunk] = end, hasher
            return

        digest = hasher.digest()
        if piece.digest not in (None, digest):
            raise BadBody(f"chunk {chunk} does not match its hash; the file may have changed", temporary=True)
        write_all_at(self._descriptor, digest, self.size + chunk * HASH_BYTES)
        self._hashes[chunk * HASH_BYTES : (chunk + 1) * HASH_BYTES] = digest
        self.verified_bytes += end

    @property
    def offset(self) -> int:
        """The number of bytes received, for a file that is written with ``append``."""
        return self.verified_bytes + self._partial_chunks.get(self.verified_bytes // CHUNK_BYTES, (0,))[0]

    def append(self, data: bytes) -> None:
        """Write the next bytes of a sequential upload that has no chunk hashes."""
        rest = memoryview(data)
        while rest:
            chunk, offset = divmod(self.offset, CHUNK_BYTES)
            if self.offset >= self.size:
                raise BadBody(f"the sender sends more than the {self.size} bytes that it has offered")
            self.write(
                ChunkPart(transfer="", chunk=chunk, offset=offset, digest=None, data=rest[: CHUNK_BYTES - offset])
            )
            rest = rest[CHUNK_BYTES - offset :]

    def resume_at(self, offset: int) -> None:
        """Prepare to resume ``append`` at ``offset``, which is the number of bytes received up to the last ``sync``."""
        chunk_count = chunks_of(self.size)
        first_missing = next((chunk for chunk in range(chunk_count) if not self.has_chunk(chunk)), chunk_count)
        self._hashes[first_missing * HASH_BYTES :] = bytes(len(self._hashes) - first_missing * HASH_BYTES)
        self.verified_bytes = min(self.size, first_missing * CHUNK_BYTES)
        if self.verified_bytes < offset < self.verified_bytes + CHUNK_BYTES:
            with translate_disk_errors():
                self.append(platforms.read_at(self._descriptor, offset - self.verified_bytes, self.verified_bytes))

    def sync(self) -> None:
        """Flush the received data to disk."""
        with translate_disk_errors():
            platforms.sync_file(self._descriptor)

    def verify_and_sync(self, root: str = "") -> str:
        """Sync the complete file and return its root hash, which is computed from the hashes of all chunks.

        If ``root`` is given and the hash differs from it, delete the file and raise ``Refused``.
        """
        if self.verified_bytes < self.size:
            raise BadBody(
                f"only {self.verified_bytes} of the {self.size} bytes that were offered have come", temporary=True
            )
        actual_root = compute_root_hash(self._hashes)
        if root and actual_root != root:
            self.discard()
            raise Refused("the received chunks do not match the root hash of the offered file")
        self.sync()
        return actual_root

    def remove_hash_table(self) -> None:
        """Remove the chunk hashes from the end of the file, leaving only its content.

        Call ``verify_and_sync`` first.
        """
        with translate_disk_errors():
            os.ftruncate(self._descriptor, self.size)
        self.sync()

    def discard(self) -> None:
        """Close and delete the file."""
        self.close()
        with translate_disk_errors():
            self.path.unlink(missing_ok=True)

    def close(self) -> None:
        """Close the file, leaving it on disk."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def _load_verified_hashes(self) -> bytearray:
        if os.fstat(self._descriptor).st_nlink > 1:
            raise OSError(errno.EMLINK, "the partial file has another hard link")

        count = chunks_of(self.size)
        stored_hashes = platforms.read_at(self._descriptor, count * HASH_BYTES, self.size)
        hashes = bytearray(count * HASH_BYTES)
        for chunk in range(len(stored_hashes) // HASH_BYTES):
            digest = stored_hashes[chunk * HASH_BYTES : (chunk + 1) * HASH_BYTES]
            if digest != _NO_HASH and digest == _hash_chunk(self._descriptor, self.size, chunk):
                hashes[chunk * HASH_BYTES : (chunk + 1) * HASH_BYTES] = digest
                self.verified_bytes += chunk_bytes(self.size, chunk)
        return hashes
