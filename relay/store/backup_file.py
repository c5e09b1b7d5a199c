r"""The file format of a cluster backup. It is written and read as a stream, one record at a time.

::

    | magic 8 "RLYBAK\r\n" | version u32 |
    | len u32 | crc u32 | MessagePack |      the ``Origin``, then each record (``relay.interfaces.backup_records``)
    | 0 u32   | 0 u32   | sha256 32 |

Integers are little-endian. ``crc`` is the CRC-32C of the MessagePack data, so that no damaged record is ever used. The
SHA-256 covers everything before it, and detects records that are missing or out of order.
"""

from __future__ import annotations

import hashlib
import os
import os.path
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from struct import Struct
from typing import BinaryIO, Final

import msgspec
from crc32c import crc32c

from relay.errors import BadBody
from relay.interfaces.backup_records import (
    FileRecord,
    GroupKeyRecord,
    HistoryRecord,
    KeyRecord,
    LastValueRecord,
    Origin,
    OutboxRecord,
    QueueRecord,
    Record,
    SessionRecord,
)
from relay.store.filesystem import OsFileSystem
from relay.store.internal_names import is_internal_queue, is_internal_realm
from relay.util import platforms

MAGIC: Final = b"RLYBAK\r\n"
VERSION: Final = 3
VERSION_MIN: Final = 1
"""Stored by relay 1.1: versions 1 and 2, which only lack some types of records."""
RECORD_BYTES_MAX: Final = 1 << 28
"""The maximum size of a record, which is far above the size of any message.

It prevents a corrupt length field from causing a huge memory allocation.
"""
PART_SUFFIX: Final = ".part"

_HEADER: Final = Struct("<8sI")
_FRAME: Final = Struct("<II")
_encode: Final = msgspec.msgpack.Encoder().encode
_ORIGIN_DECODER: Final = msgspec.msgpack.Decoder(Origin)
_RECORD_DECODER: Final[msgspec.msgpack.Decoder[Record]] = msgspec.msgpack.Decoder(Record)


class BadBackup(BadBody):
    """A file is damaged, incomplete, or not a cluster backup."""


class Contents(msgspec.Struct):
    """Counts what a backup contains.

    ``keys`` counts the entries of the key-value store, including revocations and relay's other replicated tables.
    ``pending_events`` counts the undelivered messages of webhooks and brokers' sinks.
    """

    channels: int = 0
    publications: int = 0
    queues: int = 0
    messages: int = 0
    dead_letters: int = 0
    last_values: int = 0
    sessions: int = 0
    keys: int = 0
    pending_events: int = 0
    files: int = 0

    def __str__(self) -> str:
        return (
            f"{self.publications} publications in {self.channels} channels; {self.messages} messages and "
            f"{self.dead_letters} dead letters in {self.queues} queues; {self.last_values} last values; "
            f"{self.sessions} sessions; {self.keys} keys; {self.pending_events} pending events; {self.files} files"
        )

    def add(self, record: Record) -> None:
        """Count one record, unless it belongs to one of relay's own histories or queues."""
        match record:
            case HistoryRecord() if not is_internal_realm(record.realm):
                self.channels += bool(record.last)
                self.publications += len(record.rows)
                self.last_values += record.retained is not None
            case QueueRecord() if not is_internal_queue(record.realm, record.name):
                dead_letters = sum(row.reason is not None for row in record.rows)
                self.queues += bool(record.last)
                self.messages += len(record.rows) - dead_letters
                self.dead_letters += dead_letters
            case LastValueRecord():
                self.last_values += 1
            case SessionRecord():
                self.sessions += record.parts is not None
            case KeyRecord() | GroupKeyRecord():
                self.keys += 1
            case OutboxRecord():
                self.pending_events += len(record.rows)
            case FileRecord():
                self.files += bool(record.metadata)


def encode_record(record: Origin | Record) -> bytes:
    """Return a record as it is stored in a backup file."""
    data = _encode(record)
    return _FRAME.pack(len(data), crc32c(data)) + data


class BackupEncoder:
    """Adds the beginning and the end of a backup file to its encoded records."""

    def __init__(self) -> None:
        self._digest = hashlib.sha256()

    def begin(self, origin: Origin) -> bytes:
        """Return the bytes that precede the records."""
        return self.add(_HEADER.pack(MAGIC, VERSION) + encode_record(origin))

    def add(self, data: bytes) -> bytes:
        """Count the next bytes of the records in the checksum, and return them."""
        self._digest.update(data)
        return data

    def end(self) -> bytes:
        """Return the bytes that follow the records."""
        trailer = self.add(_FRAME.pack(0, 0))
        return trailer + self._digest.digest()


def encode_backup(origin: Origin, records: Iterable[Record]) -> Iterator[bytes]:
    """Yield the bytes of a backup file, a record at a time."""
    encoder = BackupEncoder()
    yield encoder.begin(origin)
    for record in records:
        yield encoder.add(encode_record(record))
    yield encoder.end()


class BackupReader:
    """Iterates over the records of an open backup file. Construction and iteration raise ``BadBackup``.

    Attributes:
        origin: The description at the start of the file.
        offset: The number of bytes read so far.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        header = file.read(_HEADER.size)
        if len(header) < _HEADER.size or not header.startswith(MAGIC):
            raise BadBackup(f"{file.name} is not a backup made by `relay cluster backup`")
        version = _HEADER.unpack(header)[1]
        if not VERSION_MIN <= version <= VERSION:
            raise BadBackup(f"{file.name} has format {version}, but this relay reads {VERSION}; use a newer relay")

        self._digest = hashlib.sha256(header)
        self.offset = len(header)
        self.origin = self._decode(_ORIGIN_DECODER, self._read_frame())

    def __iter__(self) -> Iterator[Record]:
        while data := self._read_frame():
            yield self._decode(_RECORD_DECODER, data)
        expected = self._digest.digest()
        if self._read(len(expected)) != expected or self._file.read(1):
            raise self._damage_error("the file fails its checksum")

    def _read_frame(self) -> bytes:
        size, crc = _FRAME.unpack(self._read(_FRAME.size))
        if size > RECORD_BYTES_MAX:
            raise self._damage_error("a record has an invalid size")
        data = self._read(size)
        if crc32c(data) != crc:
            raise self._damage_error("a record fails its checksum")
        return data

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        if len(data) < size:
            raise self._damage_error("the file is incomplete")
        self._digest.update(data)
        self.offset += size
        return data

    def _decode[T](self, decoder: msgspec.msgpack.Decoder[T], data: bytes) -> T:
        try:
            return decoder.decode(data)
        except msgspec.DecodeError as error:
            raise self._damage_error(f"a record cannot be decoded: {error}") from None

    def _damage_error(self, reason: str) -> BadBackup:
        return BadBackup(f"{self._file.name} is damaged near byte {self.offset} ({reason}); use another backup")


def verify(path: str, progress: Callable[[int], object] = int) -> tuple[Origin, Contents]:
    """Read and check a whole backup, calling ``progress`` with the bytes read. Raises ``BadBackup``."""
    contents = Contents()
    with open(path, "rb") as file:
        reader = BackupReader(file)
        for record in reader:
            contents.add(record)
            progress(reader.offset)
    return reader.origin, contents


def is_backup(path: str) -> bool:
    """Return whether the file at ``path`` starts like a cluster backup."""
    with open(path, "rb") as file:
        return file.read(len(MAGIC)) == MAGIC


@contextmanager
def open_for_replacement(path: str) -> Iterator[BinaryIO]:
    """Open a private temporary file, which durably replaces ``path`` if the ``with`` block succeeds."""
    temporary_path = path + PART_SUFFIX
    with suppress(FileNotFoundError):
        os.unlink(temporary_path)

    try:
        with open(temporary_path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            yield file
            file.flush()
            platforms.sync_file(file.fileno())
        os.replace(temporary_path, path)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary_path)
    OsFileSystem().sync_directory(os.path.dirname(path) or ".")
