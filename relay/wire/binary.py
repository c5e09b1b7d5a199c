"""Encodes and decodes the binary form of relay's protocol.

``docs/reference/protocol.md`` section 2 specifies it. A frame consists of a 12-byte header, a name, a field section and
a body. On a byte stream, a 4-byte length precedes each frame::

    length u32 | kind u8 · codec u8 · flags u16 · seq u32 · name_bytes u8 · reserved u8 · field_bytes u16
               | name · fields · body

This module checks only that a name is valid UTF-8; ``relay.wire.names`` checks its syntax.

The sender can mark a flag or field as *critical*, which means that a receiver must not ignore it. If the decoder does
not recognize a critical flag or field, it stores an error message in the message's internal ``REFUSE`` field. The
receiver then rejects that message with ``Unsupported``.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from struct import error as struct_error
from typing import Any, Final

from relay.errors import BadBody, BadName, FrameTooLarge, RelayError, RemoteProtocolError
from relay.wire import kinds
from relay.wire.frame_decoder import FrameDecoder
from relay.wire.kinds import CRITICAL_FIELD, CRITICAL_FLAGS, FIELDS, FILTERS_MAX, OFF_WIRE, OUTCOMES, PREFACE, REFUSE
from relay.wire.message import Fields, Message, Sender
from relay.wire.runs import Run, alone
from relay.wire.size_limits import FIRST_FRAME_LIMIT, describe_excess
from relay.wire.websocket import BINARY, server_frame, server_head

HEADER_BYTES: Final = 12
LENGTH_BYTES: Final = 4
NAME_BYTES_MAX: Final = 255
FIELD_SECTION_BYTES_MAX: Final = 0xFFFF
# The limit until the welcome frame sets another (docs/reference/protocol.md section 1).
FRAME_BYTES_MAX_AT_FIRST: Final = 65_536

_ENCODE_ERRORS: Final = (struct_error, ValueError, TypeError, AttributeError, OverflowError)
"""The exceptions that a field writer raises for a value of the wrong type or range."""

_FRAME_HEADER: Final = Struct(">BBHIBBH")
_FIELD_HEADER: Final = Struct(">BH")
_FIELD_HEADER_BYTES: Final = 3
_FIELD_NUMBER_MASK: Final = 0x7F  # Removes the CRITICAL_FIELD bit.
_KIND_FLAGS_SEQ: Final = Struct(">BxHI")
_STREAM_HEADER_BYTES: Final = LENGTH_BYTES + HEADER_BYTES
_SEQ_START: Final = 4
_SEQ_END: Final = 8
_SENDER_FIELDS: Final = frozenset((kinds.FROM_USER, kinds.FROM_SESSION, kinds.FROM_DEVICE, kinds.FROM_REALM))


# --- fields: one reader and one writer per type -------------------------------------------------------------------

# A writer's value may come from a plugin, and so may have any type.


def _read_uint(value: bytes) -> int:
    if not 1 <= len(value) <= 8:
        raise RemoteProtocolError(f"an integer field of {len(value)} bytes")
    return int.from_bytes(value)


def _write_uint(value: Any) -> bytes:
    if not isinstance(value, int):
        raise TypeError("an integer expected")
    if value < 0 or value.bit_length() > 64:
        raise OverflowError(value)
    return value.to_bytes((value.bit_length() + 7) // 8 or 1, "big")


def _read_bytes(value: bytes) -> bytes:
    return value


def _write_bytes(value: Any) -> bytes:
    if not isinstance(value, bytes):
        raise TypeError("bytes expected")
    return value


def _read_present(value: bytes) -> bool:
    if value:
        raise RemoteProtocolError("a presence-only field must not have a value")
    return True


def _write_present(value: Any) -> bytes:
    if value is not True:
        raise ValueError("True expected")
    return b""


def _read_outcome(value: bytes) -> str:
    if len(value) != 1 or value[0] >= len(OUTCOMES):
        raise RemoteProtocolError("an unknown outcome")
    return OUTCOMES[value[0]]


def _write_outcome(value: Any) -> bytes:
    return bytes((OUTCOMES.index(value),))


def _read_filters(value: bytes) -> tuple[int, ...]:
    if len(value) > FILTERS_MAX:
        raise RemoteProtocolError(f"{len(value)} filters, at most {FILTERS_MAX} are allowed")
    return tuple(value)


def _write_filters(value: Any) -> bytes:
    if len(value) > FILTERS_MAX:
        raise ValueError("too many filters")
    return bytes(value)


def _read_map(value: bytes) -> dict[str, str]:
    entries: dict[str, str] = {}
    offset = 0
    end = len(value)
    while offset < end:
        key_end = offset + 1 + value[offset]
        value_start = key_end + 2
        if value_start > end:
            raise RemoteProtocolError("a map is cut off")
        value_end = value_start + int.from_bytes(value[key_end:value_start])
        if value_end > end:
            raise RemoteProtocolError("a map is cut off")

        key = value[offset + 1 : key_end].decode()
        if not key or key in entries:
            raise RemoteProtocolError("a key of a map is empty or given twice")
        entries[key] = value[value_start:value_end].decode()
        offset = value_end
    return entries


def _write_map(value: Any) -> bytes:
    parts = []
    for key, text in value.items():
        raw_key = key.encode()
        raw_value = text.encode()
        if not raw_key:
            raise ValueError("an empty key")
        parts += [bytes((len(raw_key),)), raw_key, len(raw_value).to_bytes(2), raw_value]
    return b"".join(parts)


_BY_TYPE: Final[dict[str, tuple[Callable[[bytes], Any], Callable[[Any], bytes]]]] = {
    "uint": (_read_uint, _write_uint),
    "text": (bytes.decode, str.encode),
    "bytes": (_read_bytes, _write_bytes),
    "present": (_read_present, _write_present),
    "outcome": (_read_outcome, _write_outcome),
    "filters": (_read_filters, _write_filters),
    "map": (_read_map, _write_map),
}
_READERS: Final = {number: _BY_TYPE[type_][0] for number, (_, type_) in FIELDS.items()}
_READERS.update({number | CRITICAL_FIELD: reader for number, reader in list(_READERS.items())})


_WRITERS: Final = {number: _BY_TYPE[type_][1] for number, (_, type_) in FIELDS.items()}


def _read_fields(data: bytes, offset: int, end: int) -> Fields:
    """Parse the field section ``data[offset:end]``.

    Unknown fields are skipped. If one of them is marked as critical, the result includes a ``REFUSE`` field with an
    error message, so that the receiver rejects the frame.
    """
    if end - offset >= _FIELD_HEADER_BYTES:
        # Fast path: a single field, such as the recipient of a push.
        number, size = _FIELD_HEADER.unpack_from(data, offset)
        reader = _READERS.get(number)
        if reader is not None and offset + _FIELD_HEADER_BYTES + size == end:
            return {number & _FIELD_NUMBER_MASK: reader(data[offset + _FIELD_HEADER_BYTES : end])}

    fields: Fields = {}
    unknown_numbers: set[int] = set()
    refusal = ""
    count = 0
    while offset < end:
        value_start = offset + _FIELD_HEADER_BYTES
        if value_start > end:
            raise RemoteProtocolError("the field section ends inside a field")
        number, size = _FIELD_HEADER.unpack_from(data, offset)
        offset = value_start + size
        if offset > end:
            raise RemoteProtocolError("a field is longer than the field section")

        count += 1
        reader = _READERS.get(number)
        field_number = number & _FIELD_NUMBER_MASK
        if reader is not None:
            fields[field_number] = reader(data[value_start:offset])
        elif field_number:
            unknown_numbers.add(field_number)
            if number & CRITICAL_FIELD:
                refusal = f"critical field {field_number} is not known here"
        else:
            raise RemoteProtocolError("a field has the number 0")

    if len(fields) + len(unknown_numbers) != count:
        raise RemoteProtocolError("a field is given twice")
    if refusal:
        fields[REFUSE] = refusal
    return fields


def write_fields(fields: Fields, stamped: bool = False) -> bytes:
    """Encode a field section. Raises ``BadBody`` for an invalid value.

    If ``stamped`` is true, the ``from_…`` fields are omitted, because the server supplies the sender's identity.
    """
    parts = []
    try:
        for number, value in fields.items():
            # The server's stamp replaces any from_... fields that the client set.
            if number in OFF_WIRE or (stamped and number in _SENDER_FIELDS):
                continue
            encoded = _WRITERS[number](value)
            parts.append(_FIELD_HEADER.pack(number, len(encoded)))
            parts.append(encoded)
    except KeyError:
        raise BadBody(f"there is no field {number}") from None
    except _ENCODE_ERRORS as error:
        raise BadBody(f"field {FIELDS[number][0]}: {error}") from None
    return b"".join(parts)


def stamp(sender: Sender) -> bytes:
    """Encode the ``from_…`` fields that identify ``sender``. The result is cached in ``Sender.binary``."""
    values = ((kinds.FROM_USER, sender.user), (kinds.FROM_SESSION, sender.session), (kinds.FROM_DEVICE, sender.device))
    return write_fields({number: text for number, text in values if text})


# --- encoding -----------------------------------------------------------------------------------------------------


def _encode_section(fields: Fields | None, sender: Sender | None) -> bytes:
    """Encode a message's field section, including the ``from_…`` fields that identify its sender."""
    section = b"" if sender is None else sender.binary
    if not fields:
        return section
    return section + write_fields(fields, sender is not None)


def _encoding_error(message: Message, error: Exception) -> RelayError:
    """Return the error that explains why ``message`` cannot be encoded."""
    try:
        size = len(message.name.encode())
    except UnicodeEncodeError:
        return BadName("the name is not UTF-8")
    if size > NAME_BYTES_MAX:
        return BadName(f"the name has {size} bytes; at most {NAME_BYTES_MAX} are allowed")
    size = len(_encode_section(message.fields, message.sender))
    if size > FIELD_SECTION_BYTES_MAX:
        return BadBody(f"the fields have {size} bytes; at most {FIELD_SECTION_BYTES_MAX} are allowed")
    return BadBody(f"a number of the header is out of range: {error}")


def _encode_head(message: Message) -> bytes:
    """Encode all of a frame that precedes its body."""
    fields = message.fields
    sender = message.sender
    try:
        name = message.name.encode()
        section = b"" if fields is None and sender is None else _encode_section(fields, sender)
        header = _FRAME_HEADER.pack(message.kind, message.codec, message.flags, message.seq, len(name), 0, len(section))
    except (struct_error, UnicodeEncodeError) as error:
        raise _encoding_error(message, error) from None
    return header + name + section


def encode_frame(message: Message) -> bytes:
    """Encode ``message`` without a length prefix, for a WebSocket message or a datagram.

    Raises ``BadName`` or ``BadBody`` if it cannot be encoded.
    """
    return _encode_head(message) + message.body


def encode_websocket(message: Message) -> bytes:
    """Encode ``message`` inside an unmasked WebSocket frame. Raises ``BadName`` or ``BadBody``."""
    return server_frame(BINARY, encode_frame(message))


def join_frame(kind: int, name: bytes, body: bytes, codec: int, flags: int, section: bytes) -> bytes:
    """Assemble a frame, without a length prefix, from encoded parts. ``section`` is the field section."""
    return b"".join((_FRAME_HEADER.pack(kind, codec, flags, 0, len(name), 0, len(section)), name, section, body))


def encode_stream(message: Message) -> bytes:
    """Encode ``message`` with a length prefix. Raises ``BadName`` or ``BadBody``."""
    head = _encode_head(message)
    body = message.body
    return b"".join((_encode_length(len(head) + len(body)), head, body))


def encode_binary_run(run: Run, in_websocket: bool) -> bytes:
    """Encode a run as consecutive frames, each in a WebSocket frame or else with a length prefix.

    Raises ``BadName`` or ``BadBody``.
    """
    head = _encode_head(run.first)
    has_seqs = run.count > 1 and run.seqs[0] != 0
    before_seq = head[:_SEQ_START] if has_seqs else head
    after_seq = head[_SEQ_END:] if has_seqs else b""
    parts: list[bytes] = []
    for index in range(run.count):
        body = run.bodies[index]
        size = len(head) + len(body)
        parts.append(server_head(BINARY, size) if in_websocket else _encode_length(size))
        parts.append(before_seq)
        if has_seqs:
            parts.append(run.seqs[index].to_bytes(_SEQ_END - _SEQ_START, "big"))
            parts.append(after_seq)
        parts.append(body)
    return b"".join(parts)


def _encode_length(size: int) -> bytes:
    return size.to_bytes(LENGTH_BYTES, "big")


# --- decoding -----------------------------------------------------------------------------------------------------


def decode_frame(data: bytes, start: int = 0, end: int | None = None) -> Message:
    """Decode the frame ``data[start:end]``. Raises ``RemoteProtocolError`` if it is malformed.

    If the frame has an unknown flag or field that is marked as critical, the result includes a ``REFUSE`` field with an
    error message, so that the receiver rejects the frame.
    """
    if end is None:
        end = len(data)
    if end - start < HEADER_BYTES:
        raise RemoteProtocolError(f"a frame of {end - start} bytes, the header alone has {HEADER_BYTES}")

    kind, codec, flags, seq, name_bytes, _, field_bytes = _FRAME_HEADER.unpack_from(data, start)
    name_start = start + HEADER_BYTES
    fields_start = name_start + name_bytes
    body_start = fields_start + field_bytes
    if body_start > end:
        raise RemoteProtocolError("name and fields are longer than the frame")

    fields: Fields | None = None
    try:
        name = data[name_start:fields_start].decode()
        if field_bytes:
            fields = _read_fields(data, fields_start, body_start) or None
    except UnicodeDecodeError:
        raise RemoteProtocolError("a name or field is not UTF-8") from None

    if flags & CRITICAL_FLAGS:
        fields = fields or {}
        fields.setdefault(REFUSE, f"critical flags 0x{flags & CRITICAL_FLAGS:04x} are not known here")
    return Message(kind, name, data[body_start:end], codec, flags, seq, fields)


def read_binary_run(frames: list[bytes], start: int, frame_bytes_max: int) -> Run:
    """Decode ``frames[start]``, and the following frames for as long as they repeat its header byte for byte.

    Such a frame means the same, so its header need not be decoded. Raises ``RemoteProtocolError`` for the first frame.
    """
    frame = frames[start]
    run = alone(decode_frame(frame))
    if start + 1 == len(frames):
        return run

    head_bytes = len(frame) - run.body_bytes
    has_seqs = run.seqs[0] != 0
    before_seq = frame[:_SEQ_START] if has_seqs else frame[:head_bytes]
    after_seq = frame[_SEQ_END:head_bytes]
    for index in range(start + 1, len(frames)):
        frame = frames[index]
        if run.is_full() or not head_bytes <= len(frame) <= frame_bytes_max or not frame.startswith(before_seq):
            break
        seq = _read_uint32(frame, _SEQ_START)
        if has_seqs and (not seq or frame[_SEQ_END:head_bytes] != after_seq):
            break
        run.append(frame[head_bytes:], seq)
    return run


def _read_uint32(data: bytes, offset: int) -> int:
    return data[offset] << 24 | data[offset + 1] << 16 | data[offset + 2] << 8 | data[offset + 3]


def frame_name(frame: bytes) -> str:
    """Return the name in a frame that may be malformed, or "" if that cannot be read."""
    if len(frame) < HEADER_BYTES:
        return ""
    _, _, _, _, name_bytes, _, field_bytes = _FRAME_HEADER.unpack_from(frame)
    if HEADER_BYTES + name_bytes + field_bytes > len(frame):
        return ""
    try:
        return frame[HEADER_BYTES : HEADER_BYTES + name_bytes].decode()
    except UnicodeDecodeError:
        return ""


def frame_flags(frame: bytes) -> int:
    """Return the flags of a frame from ``encode_frame``, without decoding the rest."""
    _, flags, _ = _KIND_FLAGS_SEQ.unpack_from(frame)
    return int(flags)


def is_loose_frame(frame: bytes) -> bool:
    """Return whether an encoded frame may be sent unreliably, outside the session's ordered stream.

    This equals ``is_loose(decode_frame(frame))``, but reads only the header, which takes 0.2 us instead of 1.5 us. The
    result is unspecified for an invalid frame.
    """
    if len(frame) < HEADER_BYTES:
        return False
    kind, flags, seq = _KIND_FLAGS_SEQ.unpack_from(frame)
    return bool(flags & kinds.UNRELIABLE) and not seq and kind >= kinds.SESSION_KIND_MIN


class BinaryDecoder(FrameDecoder):
    """Incrementally decodes a byte stream of binary frames into messages.

    It buffers at most one incomplete frame plus the read that completes it.
    """

    __slots__ = ("_needed_bytes", "_preface", "held")

    def __init__(
        self,
        frame_bytes_max: int = FRAME_BYTES_MAX_AT_FIRST,
        preface: bool = False,
        limit_name: str = FIRST_FRAME_LIMIT,
    ) -> None:
        """Create a decoder. Servers pass ``preface=True`` to require that the stream starts with ``PREFACE``."""
        super().__init__(frame_bytes_max, limit_name)
        self._preface = PREFACE if preface else b""
        self.held = bytearray()  # an incomplete frame, or an incomplete preface
        self._needed_bytes = 0  # bytes to buffer before parsing can make progress

    def split(self, data: bytes) -> list[bytes]:
        frames: list[bytes] = []
        if self.held:
            if len(self.held) + len(data) < self._needed_bytes:
                self.held += data
                return frames
            data = b"".join((self.held, data))
            self.held = bytearray()

        try:
            offset = self._skip_preface(data) if self._preface else 0
            if not self._preface:
                offset = self._take_frames(data, offset, frames)
        except RemoteProtocolError as error:
            self.failed = error
        else:
            if offset < len(data):
                self.held += memoryview(data)[offset:]
        return frames

    def decode(self, frame: bytes) -> Message:
        return decode_frame(frame)

    def read_run(self, frames: list[bytes], start: int) -> Run:
        return read_binary_run(frames, start, self.frame_bytes_max)

    def _skip_preface(self, data: bytes) -> int:
        size = len(self._preface)
        if data[:size] != self._preface[: len(data)]:
            raise RemoteProtocolError("the stream does not begin with the preface of relay's protocol")
        if len(data) < size:
            self._needed_bytes = len(data) + 1  # check each byte as it arrives
            return 0
        self._preface = b""
        return size

    def _take_frames(self, data: bytes, offset: int, frames: list[bytes]) -> int:
        """Append the complete frames in ``data[offset:]`` to ``frames``, and return the offset of the remainder."""
        size = len(data)
        while offset + LENGTH_BYTES <= size:
            length = _read_uint32(data, offset)
            self._check_length(length)
            start = offset + LENGTH_BYTES
            if start + length > size:
                self._await_frame(data, start, length)
                return offset
            offset = start + length
            frames.append(data[start:offset])
        self._needed_bytes = LENGTH_BYTES
        return offset

    def _await_frame(self, data: bytes, start: int, length: int) -> None:
        """Wait for the rest of a frame, unless its header already shows that it is malformed."""
        if start + HEADER_BYTES > len(data):
            self._needed_bytes = _STREAM_HEADER_BYTES
            return
        _, _, _, _, name_bytes, _, field_bytes = _FRAME_HEADER.unpack_from(data, start)
        if HEADER_BYTES + name_bytes + field_bytes > length:
            raise RemoteProtocolError("name and fields are longer than the frame")
        self._needed_bytes = LENGTH_BYTES + length

    def _check_length(self, length: int) -> None:
        if length < HEADER_BYTES:
            raise RemoteProtocolError(f"a frame of {length} bytes, the header alone has {HEADER_BYTES}")
        if length > self.frame_bytes_max:
            raise FrameTooLarge(describe_excess("frame", length, self.frame_bytes_max, self.limit_name))
