r"""Raft snapshot files. Each is written atomically, and the newest two of each group are kept.

File format, with all integers little-endian::

    | magic 8 "RLYSNP\r\n" | version u32 | group u32 | index u64 | term u64 | metadata len u32 | crc u32 | metadata |
    | len u32 | crc u32 | chunk |   repeated, len > 0
    | 0 u32   | chunks u32 | bytes u64 | sha256 32 |

``crc`` is a CRC-32C. In the header, it covers the preceding fields and the metadata. Each chunk has its own CRC, so a
reader that streams a snapshot to another node detects corruption as soon as it reaches the damaged chunk. The SHA-256
covers everything before it. ``metadata`` is the group's encoded membership (``ConfState``). The file name is
``group-index-term.snap``, with the numbers in hexadecimal.

A snapshot is first written to a ``.tmp`` file. That file has a unique number in its name, because a node may be taking
a snapshot while it receives the same snapshot from its leader. The file is then synced and renamed, the directory is
synced, and older snapshots are deleted.

Compact the log only up to the older of the two snapshots (:meth:`SnapshotStore.oldest_kept`), so that the node can
still start if the newer one is corrupt. To compact further, first call :meth:`SnapshotStore.duplicate_newest`. It
stores the same bytes as ``group-index-term.snap.spare``, which replaces a corrupt original at start-up.

An fsync error terminates the process, as it does in the write-ahead log. A full disk only makes that one snapshot fail.

A chunk has at most 1 MiB. A corrupt snapshot is renamed to ``.damaged``. Start-up syncs the snapshot directory, or its
parent if it is empty. Otherwise, a snapshot that was renamed just before a crash could replace the log and then vanish
in a power loss.
"""

from __future__ import annotations

import hashlib
import os.path
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import count
from struct import Struct
from typing import NamedTuple

import attrs
from crc32c import crc32c

from relay.cluster.raft.types import ConfState, Snapshot
from relay.errors import Full
from relay.store.filesystem import File, FileSystem
from relay.store.wal.format import LogDamaged
from relay.store.wal.log import LogStopped, end_process
from relay.store.wal.raft_storage import decode_conf_state, encode_conf_state
from relay.store.wal.segment import NO_SPACE_ERRNOS, TEMPORARY_SUFFIX

VERSION = 1
SNAPSHOTS_KEPT = 2
CHUNK_BYTES_MAX = 1 << 20
METADATA_BYTES_MAX = 64 << 10
SUFFIX = ".snap"
DAMAGED_SUFFIX = ".damaged"
SPARE_SUFFIX = ".spare"

_MAGIC = b"RLYSNP\r\n"
_HEADER = Struct("<8sIIQQI")
_CRC = Struct("<I")
_CHUNK = Struct("<II")
_TRAILER = Struct("<IIQ")
_TOTAL = Struct("<Q")
_DIGEST_BYTES = 32
_HEADER_BYTES = _HEADER.size + _CRC.size


class SnapshotFull(Full):
    """The disk is too full for the snapshot. The partial file has been deleted."""


class SnapshotId(NamedTuple):
    """Identifies a snapshot: the state of ``group`` after the log entry at index ``position``."""

    group: int
    position: int
    term: int

    @property
    def file_name(self) -> str:
        """The snapshot's file name. Within a group, names sort by index."""
        return f"{self.group:08x}-{self.position:016x}-{self.term:016x}{SUFFIX}"

    @classmethod
    def from_name(cls, name: str) -> SnapshotId | None:
        """Parse a snapshot file name. Return None for any other name."""
        if not name.endswith(SUFFIX):
            return None
        parts = name[: -len(SUFFIX)].split("-")
        try:
            numbers = [int(part, 16) for part in parts]
        except ValueError:
            return None

        if len(numbers) != 3:
            return None
        snapshot_id = cls(*numbers)
        return snapshot_id if snapshot_id.file_name == name else None


@attrs.frozen
class SnapshotInfo:
    """The metadata of a verified snapshot file."""

    id: SnapshotId
    conf_state: ConfState
    chunks: int
    length: int  # total bytes in all chunks
    sha256: bytes  # covers the rest of the file, so identical files have the same digest

    def as_raft(self, data: bytes = b"") -> Snapshot:
        """Convert to the Raft core's ``Snapshot``, with ``data`` as its application-defined payload."""
        return Snapshot(data, self.id.position, self.id.term, self.conf_state)


class SnapshotWriter:
    """Writes one snapshot: ``write`` the chunks in order, then ``commit`` or ``abort``. It may run in a thread."""

    def __init__(self, store: SnapshotStore, snapshot_id: SnapshotId, conf_state: ConfState, suffix: str = "") -> None:
        self._store = store
        self.id = snapshot_id
        self._conf_state = conf_state
        self._path = os.path.join(store.directory, snapshot_id.file_name + suffix)
        self._temporary_path = f"{self._path}.{next(store.temporary_numbers)}{TEMPORARY_SUFFIX}"
        self._digest = hashlib.sha256()
        self._offset = 0
        self._chunks = 0
        self._bytes = 0
        self._file: File | None = store.files.create(self._temporary_path)

        metadata = encode_conf_state(conf_state)
        if len(metadata) > METADATA_BYTES_MAX:
            self.abort()
            raise ValueError(f"the Raft configuration is too large: {len(metadata)} bytes")
        header = _HEADER.pack(_MAGIC, VERSION, snapshot_id.group, snapshot_id.position, snapshot_id.term, len(metadata))
        self._append(header + _CRC.pack(crc32c(metadata, crc32c(header))) + metadata)

    def write(self, chunk: bytes) -> None:
        """Append a chunk of at most 1 MiB. If the disk is full, abort and raise SnapshotFull."""
        if not 0 < len(chunk) <= CHUNK_BYTES_MAX:
            raise ValueError(f"invalid chunk size: {len(chunk)} bytes")
        self._append(_CHUNK.pack(len(chunk), crc32c(chunk)) + chunk)
        self._chunks += 1
        self._bytes += len(chunk)

    def commit(self) -> SnapshotInfo:
        """Make the snapshot durable under its final name, and delete all but the newest two."""
        self._append(_TRAILER.pack(0, self._chunks, self._bytes))
        digest = self._digest.digest()
        self._append(digest)

        file = self._require_file()
        self._file = None
        files = self._store.files
        with self._store.fatal_on_disk_error():
            file.sync()
            file.close()
            files.rename(self._temporary_path, self._path)
            files.sync_directory(self._store.directory)

        self._store.prune(self.id.group)
        return SnapshotInfo(self.id, self._conf_state, self._chunks, self._bytes, digest)

    def abort(self) -> None:
        """Discard the snapshot. This does nothing after ``commit`` or an earlier ``abort``."""
        if self._file is not None:
            self._file.close()
            self._file = None
            self._store.files.unlink(self._temporary_path)

    def _require_file(self) -> File:
        if self._file is None:
            raise LogStopped("the snapshot was already committed or aborted")
        return self._file

    def _append(self, data: bytes) -> None:
        try:
            self._require_file().write(self._offset, data)
        except OSError as error:
            self.abort()
            if error.errno in NO_SPACE_ERRNOS:
                raise SnapshotFull(f"not enough disk space for {self._path}: {error.strerror}") from error
            raise
        self._digest.update(data)
        self._offset += len(data)


class SnapshotReader:
    """Reads a snapshot file, verifying each chunk and finally the total length and digest."""

    def __init__(self, files: FileSystem, path: str, snapshot_id: SnapshotId) -> None:
        self._path = path
        self._id = snapshot_id
        self._file = files.open(path, writable=False)
        self._digest = hashlib.sha256()
        self._offset = 0
        self.info: SnapshotInfo | None = None  # set once the whole file has been read and verified
        try:
            self.conf_state = self._read_header()
        except LogDamaged:
            self.close()
            raise

    def __iter__(self) -> Iterator[bytes]:
        """Yield the chunks. Raises LogDamaged at the first sign of corruption."""
        chunks = total = 0
        while True:
            length, crc = _CHUNK.unpack(self._read_exactly(_CHUNK.size))
            if not length:
                stated_chunks = crc  # the trailer has the number of chunks in place of a CRC
                break
            if length > CHUNK_BYTES_MAX:
                raise self._damage_error(f"invalid chunk size: {length} bytes")
            chunk = self._read_exactly(length)
            if crc32c(chunk) != crc:
                raise self._damage_error("a chunk fails its checksum")
            chunks += 1
            total += length
            yield chunk

        (stated_total,) = _TOTAL.unpack(self._read_exactly(_TOTAL.size))
        if (stated_chunks, stated_total) != (chunks, total):
            raise self._damage_error(f"{chunks} chunks of {total} bytes, not {stated_chunks} of {stated_total}")

        expected = self._digest.digest()
        digest = self._read_exactly(_DIGEST_BYTES)
        if digest != expected:
            raise self._damage_error("the digest does not match")
        if self._file.size() != self._offset:
            raise self._damage_error("there is extra data after the digest")
        self.info = SnapshotInfo(self._id, self.conf_state, chunks, total, digest)

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def _read_header(self) -> ConfState:
        header = self._read_exactly(_HEADER_BYTES)
        magic, version, group, index, term, length = _HEADER.unpack_from(header)
        if magic != _MAGIC or version != VERSION or length > METADATA_BYTES_MAX:
            raise self._damage_error("not a snapshot, or an unsupported version")

        metadata = self._read_exactly(length)
        (stored_crc,) = _CRC.unpack_from(header, _HEADER.size)
        if stored_crc != crc32c(metadata, crc32c(header[: _HEADER.size])):
            raise self._damage_error("the header fails its checksum")
        if (group, index, term) != self._id:
            raise self._damage_error("the file has the name of another snapshot")
        try:
            return decode_conf_state(metadata)
        except ValueError as error:
            raise self._damage_error(str(error)) from None

    def _read_exactly(self, length: int) -> bytes:
        data = self._file.read(self._offset, length)
        if len(data) < length:
            raise self._damage_error("the file ends too early")
        self._digest.update(data)
        self._offset += length
        return data

    def _damage_error(self, reason: str) -> LogDamaged:
        return LogDamaged(self._path, self._offset, reason)


class SnapshotStore:
    """Manages the directory with the snapshots of all Raft groups. Every method blocks, so use a thread."""

    def __init__(
        self, files: FileSystem, directory: str, *, on_fatal: Callable[[BaseException], object] = end_process
    ) -> None:
        self.files = files
        self.directory = directory
        self.temporary_numbers = count()
        """Supplies unique numbers for temporary files."""
        self._on_fatal = on_fatal

    def open(self) -> None:
        """Create the directory if needed, delete unfinished snapshots and sync the directory.

        The sync matters if the previous process was killed just after renaming a snapshot. The new name may then exist
        only in the page cache. If the Raft log were compacted up to that snapshot, a power failure could lose both the
        snapshot and the compacted entries.
        """
        self.files.make_directory(self.directory)
        names = self.files.list(self.directory)
        for name in names:
            if name.endswith(TEMPORARY_SUFFIX):
                self.files.unlink(os.path.join(self.directory, name))
        if names:
            self.files.sync_directory(self.directory)

    def kept(self, group: int) -> list[SnapshotId]:
        """List the snapshots of ``group``, newest first, without verifying them."""
        snapshots = []
        for name in self.files.list(self.directory):
            snapshot_id = SnapshotId.from_name(name)
            if snapshot_id is not None and snapshot_id.group == group:
                snapshots.append(snapshot_id)
        return sorted(snapshots, reverse=True)

    def create(self, group: int, index: int, term: int, conf_state: ConfState) -> SnapshotWriter:
        """Begin a snapshot of the state after the entry at ``index``."""
        return SnapshotWriter(self, SnapshotId(group, index, term), conf_state)

    def read(self, snapshot_id: SnapshotId) -> SnapshotReader:
        """Open a snapshot. Raises FileNotFoundError, and LogDamaged when its header is damaged."""
        return SnapshotReader(self.files, os.path.join(self.directory, snapshot_id.file_name), snapshot_id)

    def verify(self, snapshot_id: SnapshotId) -> SnapshotInfo:
        """Read a snapshot from end to end. Raises LogDamaged."""
        reader = self.read(snapshot_id)
        try:
            for _ in reader:
                pass
        finally:
            reader.close()
        assert reader.info is not None
        return reader.info

    def newest(self, group: int) -> tuple[SnapshotInfo | None, list[LogDamaged]]:
        """Return the newest intact snapshot, and the errors found in newer ones.

        Corrupt snapshots are replaced with their spare copy, if they have one. Otherwise they are renamed, so that they
        do not count towards the two that are kept.
        """
        damaged: list[LogDamaged] = []
        while snapshots := self.kept(group):
            try:
                return self.verify(snapshots[0]), damaged
            except LogDamaged as error:
                damaged.append(error)
                self._quarantine(snapshots[0])
        return None, damaged

    def duplicate_newest(self, group: int) -> None:
        """Verify the newest snapshot of ``group``, and store a spare copy of it unless it has one.

        Raises:
            LogDamaged: The snapshot is corrupt.
            SnapshotFull: The snapshot is intact, but the disk has no room for the copy.
        """
        snapshot_id = self.kept(group)[0]
        info = self.verify(snapshot_id)
        if snapshot_id.file_name + SPARE_SUFFIX in self.files.list(self.directory):
            return

        try:
            writer = SnapshotWriter(self, snapshot_id, info.conf_state, SPARE_SUFFIX)
        except OSError as error:
            if error.errno in NO_SPACE_ERRNOS:
                raise SnapshotFull(f"not enough disk space in {self.directory}: {error.strerror}") from error
            raise
        try:
            with closing(self.read(snapshot_id)) as reader:
                for chunk in reader:
                    writer.write(chunk)
            writer.commit()
        finally:
            writer.abort()

    def oldest_kept(self, group: int) -> int:
        """Return the index up to which the group's log may be compacted, or 0 until it has two snapshots."""
        snapshots = self.kept(group)
        return snapshots[SNAPSHOTS_KEPT - 1].position if len(snapshots) >= SNAPSHOTS_KEPT else 0

    def prune(self, group: int) -> None:
        """Remove all but the newest two snapshots of ``group``, and the spare copies of all but the newest."""
        snapshots = self.kept(group)
        spares = {snapshot_id.file_name + SPARE_SUFFIX for snapshot_id in snapshots[1:]}
        # The spares go first, because they can only be found while their originals exist.
        old = sorted(spares.intersection(self.files.list(self.directory)))
        old += [snapshot_id.file_name for snapshot_id in snapshots[SNAPSHOTS_KEPT:]]
        with self.fatal_on_disk_error():
            for name in old:
                self.files.unlink(os.path.join(self.directory, name))
            if old:
                self.files.sync_directory(self.directory)

    def _quarantine(self, snapshot_id: SnapshotId) -> None:
        """Overwrite a corrupt snapshot with its spare copy, or rename it if it has none."""
        path = os.path.join(self.directory, snapshot_id.file_name)
        has_spare = snapshot_id.file_name + SPARE_SUFFIX in self.files.list(self.directory)
        with self.fatal_on_disk_error():
            if has_spare:
                self.files.rename(path + SPARE_SUFFIX, path)
            else:
                self.files.rename(path, path + DAMAGED_SUFFIX)
            self.files.sync_directory(self.directory)

    @contextmanager
    def fatal_on_disk_error(self) -> Iterator[None]:
        """Treat any disk error in the ``with`` block as fatal to the process."""
        try:
            yield
        except OSError as error:
            self._on_fatal(error)
            raise LogStopped(f"the write-ahead log failed: {error}") from error
