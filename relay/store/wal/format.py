"""The on-disk format of the write-ahead log: segment headers, records and the hint file.

The log is a sequence of files called *segments*. A small *hint file* records how far the log has been synced. This
module does no I/O.

All integers are little-endian. A segment is ``header (4096) · records · zeros``; a record is::

    0        4        8      9       13       21      29
    | len u32| crc u32| type | group | index  | term   | payload …
                        u8     u32     u64      u64

``len`` counts the bytes from ``type`` on (21 + payload), and 0 marks the end of the records. ``crc`` is a CRC-32C over
``salt u64 · offset u64 · type … payload``, where ``salt`` is the segment's random number and ``offset`` is the record's
position in the file. Bytes from another file, another offset or an earlier use of the disk block therefore fail the
check.

``RecordType`` lists the types, and any other is an error. The configuration in a record is the MessagePack array
``[[voters], [learners], [outgoing voters], [learners next], auto leave]``.

A segment's header and the hint file each end with the CRC-32C (RFC 3720) of the fields before it::

    header   "RLYWAL" CR LF · version u32 · header length u32 · segment u64 · salt u64 · file length u64 · crc u32
    hint     "RLYSYN" CR LF · version u32 · segment u64 · its salt u64 · offset u64 · crc u32

The header is padded with zeros. Everything before the hint's offset is synced. ``docs/internals/storage.md``
has an example of each.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

import attrs
from crc32c import crc32c

from relay.cluster.raft.types import Entry
from relay.errors import RelayError

VERSION = 1
HEADER_BYTES = 4096  # a whole page, so that record writes never touch the header's sectors
RECORD_HEAD_BYTES = 29
RECORD_FIXED_BYTES = 21  # the part of ``len`` that is not payload
_PREFIX_BYTES = 8  # ``len`` and ``crc``, which ``len`` does not count
SEGMENT_BYTES_MIN = 16 << 10
SEGMENT_BYTES_MAX = 1 << 30

SEQUENCE_SHIFT = 32  # a record's position in the whole log is sequence << 32 | offset
OFFSET_MASK = (1 << SEQUENCE_SHIFT) - 1

_SEGMENT_MAGIC = b"RLYWAL\r\n"  # the CRLF reveals a text-mode transfer
_SYNCED_MAGIC = b"RLYSYN\r\n"
_SEGMENT_HEADER = Struct("<8sIIQQQ")  # magic, version, header bytes, sequence, salt, size
_SYNCED = Struct("<8sIQQQ")  # magic, version, sequence, salt, offset
_CRC = Struct("<I")
_CRC_SEED = Struct("<QQ")  # salt, offset
_CRC_SEED_AND_HEADER = Struct("<QQBIQQ")  # salt, offset, type, group, index, term
_RECORD = Struct("<IIBIQQ")
_U64 = Struct("<Q")

MARK_BYTES = RECORD_HEAD_BYTES + 8
END_BYTES = RECORD_HEAD_BYTES
FIRST_BYTES = RECORD_HEAD_BYTES
SYNCED_BYTES = _SYNCED.size + 4


class RecordType(IntEnum):
    """The record types. The comments describe how each uses ``index``, ``term`` and the payload.

    A Raft entry has a type of its own: 0 for an ordinary entry, and 1 or 2 for a membership change. Adding ``ENTRY`` to
    that number gives the entry's record type, so no lookup table is needed. For an entry that was copied from an older
    segment, ``COPY`` is added instead.
    """

    ENTRY = 1  # a Raft entry; replaces the group's entries from this index on
    ENTRY_CONF_CHANGE = 2
    ENTRY_CONF_CHANGE_V2 = 3
    COPY = 5  # the existing entry (index, term), relocated here; drops nothing
    COPY_CONF_CHANGE = 6
    COPY_CONF_CHANGE_V2 = 7
    HARD_STATE = 16  # index = commit, term = term, payload = vote u64
    SNAPSHOT = 17  # a snapshot up to (index, term) exists; payload = configuration state, opaque here
    COMPACT = 18  # entries up to index are dropped; term = term of the entry at index
    RESTORE = 19  # the whole log is replaced by the snapshot (index, term); payload as SNAPSHOT
    REMOVE = 20  # the group was removed from this node
    MARK = 32  # group 0, index = segment, term = own offset, payload = salt: everything earlier is synced
    FIRST = 34  # group 0, index = the oldest segment still needed; only earlier ones may be missing
    END = 33  # group 0, index = segment + 1, where the log continues; this segment is synced


COPY_KINDS = frozenset((RecordType.COPY, RecordType.COPY_CONF_CHANGE, RecordType.COPY_CONF_CHANGE_V2))
COPY_OF_ENTRY = RecordType.COPY - RecordType.ENTRY


class LogDamaged(RelayError):
    """The log or a snapshot is corrupt, and the node must not start.

    The message gives the file, the offset and the reason.
    """

    label = "log_damaged"

    def __init__(self, path: str, offset: int, reason: str) -> None:
        super().__init__(f"{path}: offset {offset}: {reason}")
        self.path = path
        self.offset = offset
        self.reason = reason


class SegmentHeader(NamedTuple):
    """The immutable header at the start of a segment."""

    sequence: int  # 1, 2, 3 …; also the file's name
    salt: int
    size: int  # file size in bytes


@attrs.define
class Record:
    """A decoded record. ``end`` is the offset of the next one."""

    kind: int
    group: int
    index: int
    term: int
    payload: bytes
    offset: int
    end: int


class SyncPosition(NamedTuple):
    """The contents of the hint file, which records how far the log has been synced.

    When the file was written, segment ``sequence`` had been synced up to ``offset``.
    """

    sequence: int
    salt: int
    offset: int


def segment_name(sequence: int) -> str:
    """Return a segment's file name, padded to 16 hexadecimal digits so that names sort numerically."""
    return f"{sequence:016x}.wal"


def segment_sequence(name: str) -> int | None:
    """Parse a segment's file name into its sequence number. Return None for any other name."""
    stem, _, suffix = name.partition(".")
    if suffix != "wal" or len(stem) != 16 or not set(stem) <= set("0123456789abcdef"):
        return None
    return int(stem, 16)


def encode_segment_header(header: SegmentHeader) -> bytes:
    """Encode a segment header, zero-padded to 4096 bytes."""
    fixed = _SEGMENT_HEADER.pack(_SEGMENT_MAGIC, VERSION, HEADER_BYTES, header.sequence, header.salt, header.size)
    return (fixed + _CRC.pack(crc32c(fixed))).ljust(HEADER_BYTES, b"\0")


def decode_segment_header(data: bytes, path: str) -> SegmentHeader:
    """Read a segment's header. Raises :class:`LogDamaged` naming ``path``."""
    size = _SEGMENT_HEADER.size
    if len(data) < HEADER_BYTES:
        raise LogDamaged(path, len(data), "the file ends within the segment header")

    fixed = data[:size]
    magic, version, header_bytes, sequence, salt, segment_bytes = _SEGMENT_HEADER.unpack(fixed)
    if magic != _SEGMENT_MAGIC:
        raise LogDamaged(path, 0, "not a segment of a write-ahead log")
    if _CRC.unpack_from(data, size)[0] != crc32c(fixed):
        raise LogDamaged(path, 0, "the segment header fails its checksum")
    if version != VERSION or header_bytes != HEADER_BYTES:
        raise LogDamaged(path, 8, f"segment format {version} is not supported (expected {VERSION})")
    return SegmentHeader(sequence, salt, segment_bytes)


def encode_record(salt: int, offset: int, kind: int, group: int, index: int, term: int, payload: bytes) -> bytes:
    """Encode a record to be written at ``offset`` in the segment with this ``salt``."""
    crc_input = _CRC_SEED_AND_HEADER.pack(salt, offset, kind, group, index, term)
    crc = crc32c(payload, crc32c(crc_input))
    return _RECORD.pack(RECORD_FIXED_BYTES + len(payload), crc, kind, group, index, term) + payload


def encode_entries(
    out: list[bytes], positions: array[int], salt: int, position: int, group: int, entries: Sequence[Entry], shift: int
) -> int:
    """Encode ``entries`` into ``out``, append their positions to ``positions``, and return the next position.

    This inlines :func:`encode_record`, because every payload passes through this loop.

    Args:
        position: The position of the first record, as ``sequence << 32 | offset``. ``sequence`` is the segment's
            number, and ``offset`` is the byte offset in that segment.
        shift: Added to an entry's type to get its record type.
    """
    append_bytes = out.append
    append_position = positions.append
    pack_crc_input = _CRC_SEED_AND_HEADER.pack
    pack_header = _RECORD.pack

    for entry in entries:
        data = entry.data
        kind = entry.type + shift
        index = entry.index
        term = entry.term
        length = RECORD_FIXED_BYTES + len(data)
        crc = crc32c(data, crc32c(pack_crc_input(salt, position & OFFSET_MASK, kind, group, index, term)))
        append_bytes(pack_header(length, crc, kind, group, index, term))
        append_bytes(data)
        append_position(position)
        position += _PREFIX_BYTES + length
    return position


def decode_record(data: bytes | memoryview, offset: int, salt: int, base: int = 0) -> Record | str | None:
    """Decode the record at ``offset`` of a segment, where ``data`` holds the segment's bytes from ``base`` on.

    Returns:
        The record, which may be of an unknown type. None if the records end here, because ``len`` is 0 or fewer than
        four bytes remain. If the bytes are invalid, a string that explains why.
    """
    start = offset - base
    available = len(data) - start
    if available < RECORD_HEAD_BYTES:
        if available < 4 or not any(data[start : start + 4]):  # ``len`` is absent or 0
            return None
        return "no record fits here"

    length, crc, kind, group, index, term = _RECORD.unpack_from(data, start)
    if length == 0:
        return None
    if not RECORD_FIXED_BYTES <= length <= available - _PREFIX_BYTES:
        return f"a record cannot have length {length} here"

    end = start + _PREFIX_BYTES + length
    if crc32c(data[start + _PREFIX_BYTES : end], crc32c(_CRC_SEED.pack(salt, offset))) != crc:
        return "a record fails its checksum"

    payload = bytes(data[start + RECORD_HEAD_BYTES : end])
    return Record(kind, group, index, term, payload, offset, base + end)


def encode_mark(salt: int, offset: int, sequence: int) -> bytes:
    """Encode a mark record.

    The record states that all earlier segments, and this segment up to ``offset``, have been synced.
    """
    return encode_record(salt, offset, RecordType.MARK, 0, sequence, offset, _U64.pack(salt))


def find_mark(data: bytes, start: int, salt: int) -> int | None:
    """Search a segment for the first valid mark record at or after ``start``. Return its offset, or None.

    A mark's payload is the segment's salt (a random number), so candidates are found by searching for those eight
    bytes.
    """
    needle = _U64.pack(salt)
    salt_offset = data.find(needle, start + RECORD_HEAD_BYTES)
    while salt_offset >= 0:
        offset = salt_offset - RECORD_HEAD_BYTES
        record = decode_record(data, offset, salt)
        if isinstance(record, Record) and record.kind == RecordType.MARK and record.term == offset:
            return offset
        salt_offset = data.find(needle, salt_offset + 1)
    return None


def encode_vote(vote: int) -> bytes:
    """Encode the payload of a hard-state record."""
    return _U64.pack(vote)


def decode_vote(payload: bytes) -> int:
    """Decode the vote in a hard-state record. Raises ValueError if the length is wrong."""
    if len(payload) != 8:
        raise ValueError(f"a hard state has 8 bytes of payload, not {len(payload)}")
    return int(_U64.unpack(payload)[0])


def encode_synced(synced: SyncPosition) -> bytes:
    """Encode the contents of the hint file."""
    fixed = _SYNCED.pack(_SYNCED_MAGIC, VERSION, synced.sequence, synced.salt, synced.offset)
    return fixed + _CRC.pack(crc32c(fixed))


def decode_synced(data: bytes) -> SyncPosition | None:
    """Decode the hint file. Return None if it is invalid.

    An invalid hint file does not mean that the log itself is corrupt.
    """
    if len(data) != SYNCED_BYTES:
        return None

    fixed = data[: -_CRC.size]
    magic, version, sequence, salt, offset = _SYNCED.unpack(fixed)
    if magic != _SYNCED_MAGIC or version != VERSION or _CRC.unpack_from(data, len(fixed))[0] != crc32c(fixed):
        return None
    return SyncPosition(sequence, salt, offset)
