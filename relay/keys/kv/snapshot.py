"""The snapshot format of the key-value store: a deterministic stream of records.

    magic "RLYKV" · version u8 · ( length u32 · MessagePack [kind, content] )…

    head      [revision, time_ms, compacted, limits]
    pairs     a batch of pairs, in key order
    leases    [[id, ttl_ms, deadline_ms or nil], …] by ID; their keys are derived from the pairs
    sessions  one session, [id, used, floor, [[seq, result], …]], least recently used first
    events    a batch of the watch history, in order
    end       [number of preceding records, SHA-256 of all preceding bytes]

The stream may be split into chunks at any byte. It is written a chunk at a time, while further commands are being
applied. The snapshot is still consistent, because the lists of pairs, events and results are copied at the start, and
the objects in those lists are immutable.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from struct import Struct
from typing import Any, Final

import msgspec

from relay.errors import InternalError
from relay.keys.kv.commands import Event, Limits, Pair, Result
from relay.keys.kv.leases import Lease, Leases
from relay.keys.kv.sessions import Session, Sessions
from relay.keys.kv.state import KeyValueState
from relay.keys.kv.watch_history import WatchHistory, event_bytes

MAGIC: Final = b"RLYKV"
VERSION: Final = 1
RECORD_BYTES: Final = 65_536
"""The target size of a record. One large pair can exceed it."""
RECORD_BYTES_MAX: Final = 64 << 20
CHUNK_BYTES_MAX: Final = 262_144

_LENGTH: Final = Struct("<I")
_encode: Final = msgspec.msgpack.Encoder().encode


class BadSnapshot(InternalError):
    """A snapshot is corrupt or has an unsupported version."""


class _Head(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    revision: int
    time_ms: int
    compacted: int
    limits: Limits


class _Lease(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    id: int
    ttl_ms: int
    deadline_ms: int | None


class _Session(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    id: int
    used: int
    floor: int
    results: list[tuple[int, Result]]


# --- writing ------------------------------------------------------------------------------------------------------


def write_snapshot(state: KeyValueState) -> Iterator[bytes]:
    """Capture ``state`` now, and return an iterator that lazily encodes it in chunks of at most 256 KiB."""
    head = _Head(state.keys.revision, state.leases.time_ms, state.keys.history.compacted, state.limits)
    leases = [_Lease(lease.id, lease.ttl_ms, lease.deadline_ms) for lease in state.leases.all()]
    sessions = [
        _Session(session.id, session.last_used_index, session.acknowledged_seq, sorted(session.results.items()))
        for session in state.sessions.all()
    ]
    return _encode_chunks(_records(head, state.keys.pairs(), leases, sessions, state.keys.history.events()))


def _records(
    head: _Head, pairs: list[Pair], leases: list[_Lease], sessions: list[_Session], events: list[Event]
) -> Iterator[tuple[str, object]]:
    yield "head", head
    for batch in _batches(pairs, [len(pair.key) + len(pair.value) for pair in pairs]):
        yield "pairs", batch
    yield "leases", leases
    for session in sessions:
        yield "sessions", session
    for event_batch in _batches(events, [event_bytes(event) for event in events]):
        yield "events", event_batch


def _batches[T](values: list[T], sizes: list[int]) -> Iterator[list[T]]:
    """Split ``values`` into batches of about ``RECORD_BYTES``."""
    first = size = 0
    for position, value_bytes in enumerate(sizes):
        size += value_bytes
        if size >= RECORD_BYTES:
            yield values[first : position + 1]
            first = position + 1
            size = 0
    if first < len(values):
        yield values[first:]


def _encode_chunks(records: Iterator[tuple[str, object]]) -> Iterator[bytes]:
    digest = hashlib.sha256()
    buffer = bytearray(MAGIC + bytes((VERSION,)))
    count = 0
    for record in records:
        count += 1
        buffer += _length_prefixed(record)
        while len(buffer) >= CHUNK_BYTES_MAX:
            chunk = bytes(buffer[:CHUNK_BYTES_MAX])
            del buffer[:CHUNK_BYTES_MAX]
            digest.update(chunk)
            yield chunk

    digest.update(buffer)
    buffer += _length_prefixed(("end", [count, digest.digest()]))
    yield bytes(buffer)


def _length_prefixed(record: tuple[str, object]) -> bytes:
    data = _encode(record)
    return _LENGTH.pack(len(data)) + data


# --- reading ------------------------------------------------------------------------------------------------------


def read_snapshot(chunks: Iterable[bytes]) -> KeyValueState:
    """Decode a snapshot. Raises ``BadSnapshot``."""
    contents = _SnapshotContents()
    for kind, content in _parse_records(chunks):
        try:
            contents.add(kind, content)
        except msgspec.ValidationError as error:
            raise BadSnapshot(f"invalid {kind} record in a snapshot: {error}") from None
    return contents.state()


class _SnapshotContents:
    """Accumulates the records of a snapshot."""

    def __init__(self) -> None:
        self.head: _Head | None = None
        self.pairs: list[Pair] = []
        self.leases: list[_Lease] = []
        self.sessions: list[_Session] = []
        self.events: list[Event] = []

    def add(self, kind: str, content: Any) -> None:
        """Add one record."""
        match kind:
            case "head":
                self.head = msgspec.convert(content, _Head)
            case "pairs":
                self.pairs += msgspec.convert(content, list[Pair])
            case "leases":
                self.leases = msgspec.convert(content, list[_Lease])
            case "sessions":
                self.sessions.append(msgspec.convert(content, _Session))
            case "events":
                self.events += msgspec.convert(content, list[Event])
            case _:
                raise BadSnapshot(f"a snapshot has an unknown record {kind!r}")

    def state(self) -> KeyValueState:
        """Build the state from the records."""
        if self.head is None:
            raise BadSnapshot("a snapshot has no header")
        keys_by_lease: dict[int, list[str]] = {}
        for pair in self.pairs:
            if pair.lease:
                keys_by_lease.setdefault(pair.lease, []).append(pair.key)

        state = KeyValueState()
        state.limits = self.head.limits
        state.keys.load(self.head.revision, self.pairs, WatchHistory(self.head.compacted, self.events))
        state.leases = Leases(
            self.head.time_ms,
            [
                Lease(lease.id, lease.ttl_ms, lease.deadline_ms, keys_by_lease.get(lease.id, ()))
                for lease in self.leases
            ],
        )
        state.sessions = Sessions(
            Session(session.id, session.used, session.floor, session.results) for session in self.sessions
        )
        return state


def _parse_records(chunks: Iterable[bytes]) -> Iterator[tuple[str, Any]]:
    """Yield every record except the final ``end`` record.

    Check the length of each record, and the digest in ``end``.
    """
    digest = hashlib.sha256()
    buffer = bytearray()
    header_seen = False
    count = 0
    end: Sequence[Any] | None = None
    for chunk in chunks:
        buffer += chunk
        if not header_seen:
            if len(buffer) <= len(MAGIC):
                continue
            if buffer[: len(MAGIC)] != MAGIC or buffer[len(MAGIC)] != VERSION:
                raise BadSnapshot(f"not a snapshot of version {VERSION}")
            digest.update(buffer[: len(MAGIC) + 1])
            del buffer[: len(MAGIC) + 1]
            header_seen = True

        offset = 0
        for framed in _complete_records(buffer):
            if end is not None:
                raise BadSnapshot("a snapshot has data after its end")
            kind, content = _decode_record(framed)
            offset += len(framed)
            if kind == "end":
                end = content
                continue
            digest.update(framed)
            count += 1
            yield kind, content
        del buffer[:offset]

    if buffer or end is None:
        raise BadSnapshot("a snapshot is truncated")
    if list(end) != [count, digest.digest()]:
        raise BadSnapshot("a snapshot's digest does not match its content")


def _complete_records(buffer: bytearray) -> Iterator[bytes]:
    """Yield the complete records at the start of ``buffer``, including their length prefixes."""
    offset = 0
    while len(buffer) - offset >= _LENGTH.size:
        (length,) = _LENGTH.unpack_from(buffer, offset)
        if length > RECORD_BYTES_MAX:
            raise BadSnapshot(f"a record of {length} bytes in a snapshot")
        end = offset + _LENGTH.size + length
        if end > len(buffer):
            return
        yield bytes(buffer[offset:end])
        offset = end


def _decode_record(framed: bytes) -> tuple[str, Any]:
    try:
        record: tuple[str, Any] = msgspec.msgpack.decode(memoryview(framed)[_LENGTH.size :], type=tuple[str, Any])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadSnapshot(f"a record of a snapshot cannot be read: {error}") from None
    return record
