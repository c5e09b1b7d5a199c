"""Encodes and decodes the binary form of relay's protocol.

``docs/reference/protocol.md`` section 2 specifies it. A frame consists of a 12-byte header, a name, a field section and
a body. On a byte stream, a 4-byte length precedes each frame. A single 16-byte ``Struct`` reads both the length and the
header::

    length u32 | kind u8 · codec u8 · flags u16 · seq u32 · name_bytes u8 · reserved u8 · field_bytes u16
               | name · fields · body

This module checks only that a name is valid UTF-8; ``relay.wire.names`` checks its syntax.

The sender can mark a flag or field as *critical*, which means that a receiver must not ignore it. If the decoder does
not recognize a critical flag or field, it stores an error message in the message's internal ``REFUSE`` field. The
receiver then rejects that message with ``Unsupported``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from struct import Struct
from struct import error as struct_error
from typing import Any, Final

from relay.errors import BadBody, BadName, FrameTooLarge, RelayError, RemoteProtocolError
from relay.wire import kinds
from relay.wire.kinds import CRITICAL_FIELD, CRITICAL_FLAGS, FIELDS, FILTERS_MAX, OFF_WIRE, OUTCOMES, PREFACE, REFUSE
from relay.wire.message import Fields, Message, Sender
from relay.wire.speedups import ALONE, IN_WEBSOCKET, ON_STREAM
from relay.wire.speedups import frame as compiled_frame
from relay.wire.speedups import take as compiled_take
from relay.wire.websocket import BINARY, server_frame

HEADER_BYTES: Final = 12
LENGTH_BYTES: Final = 4
NAME_BYTES_MAX: Final = 255
FIELD_SECTION_BYTES_MAX: Final = 0xFFFF
# The limit until the welcome frame sets another (docs/reference/protocol.md section 1).
FRAME_BYTES_MAX_AT_FIRST: Final = 65_536

_ENCODE_ERRORS: Final = (struct_error, ValueError, TypeError, AttributeError, OverflowError)
"""The exceptions that a field writer raises for a value of the wrong type or range."""

_FRAME: Final = Struct(">BBHIBBH")
_STREAM: Final = Struct(">IBBHIBBH")
_FIELD: Final = Struct(">BH")
_FIELD_BYTES: Final = 3
_KIND_FLAGS_SEQ: Final = Struct(">BxHI")
_STREAM_BYTES: Final = LENGTH_BYTES + HEADER_BYTES
_FROM: Final = frozenset((kinds.FROM_USER, kinds.FROM_SESSION, kinds.FROM_DEVICE, kinds.FROM_REALM))


# --- fields: one reader and one writer per type -------------------------------------------------------------------


def _read_uint(value: bytes) -> int:
    if not 1 <= len(value) <= 8:
        raise RemoteProtocolError(f"an integer field of {len(value)} bytes")
    return int.from_bytes(value)


def _write_uint(value: int) -> bytes:
    if value >> 64:
        raise OverflowError(value)
    return value.to_bytes((value.bit_length() + 7) // 8 or 1)


def _read_bytes(value: bytes) -> bytes:
    return value


def _write_bytes(value: bytes) -> bytes:
    if not isinstance(value, bytes):
        raise TypeError("bytes expected")
    return value


def _read_present(value: bytes) -> bool:
    if value:
        raise RemoteProtocolError("a presence-only field must not have a value")
    return True


def _write_present(value: bool) -> bytes:
    if value is not True:
        raise ValueError("True expected")
    return b""


def _read_outcome(value: bytes) -> str:
    if len(value) != 1 or value[0] >= len(OUTCOMES):
        raise RemoteProtocolError("an unknown outcome")
    return OUTCOMES[value[0]]


def _write_outcome(value: str) -> bytes:
    return bytes((OUTCOMES.index(value),))


def _read_filters(value: bytes) -> tuple[int, ...]:
    if len(value) > FILTERS_MAX:
        raise RemoteProtocolError(f"{len(value)} filters, at most {FILTERS_MAX} are allowed")
    return tuple(value)


def _write_filters(value: tuple[int, ...]) -> bytes:
    if len(value) > FILTERS_MAX:
        raise ValueError("too many filters")
    return bytes(value)


def _read_map(value: bytes) -> dict[str, str]:
    found: dict[str, str] = {}
    at, end = 0, len(value)
    while at < end:
        key_end = at + 1 + value[at]
        value_at = key_end + 2
        if value_at > end:
            raise RemoteProtocolError("a map is cut off")
        stop = value_at + int.from_bytes(value[key_end:value_at])
        if stop > end:
            raise RemoteProtocolError("a map is cut off")
        key = value[at + 1 : key_end].decode()
        if not key or key in found:
            raise RemoteProtocolError("a key of a map is empty or given twice")
        found[key] = value[value_at:stop].decode()
        at = stop
    return found


def _write_map(value: dict[str, str]) -> bytes:
    parts = []
    for key, text in value.items():
        raw_key, raw = key.encode(), text.encode()
        if not raw_key:
            raise ValueError("an empty key")
        parts += [bytes((len(raw_key),)), raw_key, len(raw).to_bytes(2), raw]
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
_COMPILED_TYPES: Final = b"".join(
    {"text": b"t", "uint": b"u"}.get(FIELDS[number][1], b"-") if number in FIELDS else b"-" for number in range(256)
)
"""Maps the number of each field that the C code can decode to that field's type."""


def _field_writer(number: int, type_: str) -> Callable[[Any], bytes]:
    """Return a function that encodes a whole field: number, length and value."""
    write = _BY_TYPE[type_][1]
    if type_ != "uint":

        def write_field(value: Any) -> bytes:
            raw = write(value)
            return _FIELD.pack(number, len(raw)) + raw

        return write_field
    # Precomputed headers save a ``pack`` call per integer field. Every event or reply with an offset has one.
    heads = [_FIELD.pack(number, size) for size in range(9)]

    def write_number(value: int) -> bytes:
        size = (value.bit_length() + 7) >> 3 or 1
        if size > 8:
            raise OverflowError(value)
        return heads[size] + value.to_bytes(size)

    return write_number


_WRITERS: Final = {number: _field_writer(number, type_) for number, (_, type_) in FIELDS.items()}


_epoch: Final = lru_cache(maxsize=256)(_WRITERS[kinds.EPOCH])
"""Encodes the epoch field, which identifies a channel's history.

The result is cached, because all of a channel's events and publish replies carry the same epoch.
"""
_offset: Final = _WRITERS[kinds.OFFSET]


def _read_fields(data: bytes, at: int, end: int) -> Fields:
    """Parse the field section ``data[at:end]``.

    Unknown fields are skipped. If one of them is marked as critical, the result includes a ``REFUSE`` field with an
    error message, so that the receiver rejects the frame.
    """
    if end - at >= _FIELD_BYTES:
        # Fast path: a single field, such as the recipient of a push.
        number, size = _FIELD.unpack_from(data, at)
        reader = _READERS.get(number)
        if reader is not None and at + _FIELD_BYTES + size == end:
            return {number & 0x7F: reader(data[at + _FIELD_BYTES : end])}
    fields: Fields = {}
    unknown: set[int] = set()
    refusal = ""
    count = 0
    while at < end:
        value_at = at + _FIELD_BYTES
        if value_at > end:
            raise RemoteProtocolError("the field section ends inside a field")
        number, size = _FIELD.unpack_from(data, at)
        at = value_at + size
        if at > end:
            raise RemoteProtocolError("a field is longer than the field section")
        count += 1
        reader = _READERS.get(number)
        if reader is not None:
            fields[number & 0x7F] = reader(data[value_at:at])
        elif number & 0x7F:
            unknown.add(number & 0x7F)
            if number & CRITICAL_FIELD:
                refusal = f"critical field {number & 0x7F} is not known here"
        else:
            raise RemoteProtocolError("a field has the number 0")
    if len(fields) + len(unknown) != count:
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
            if number in OFF_WIRE or (stamped and number in _FROM):
                continue
            parts.append(_WRITERS[number](value))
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


def _section(fields: Fields | None, sender: Sender | None) -> bytes:
    """Encode a message's field section, including the ``from_…`` fields that identify its sender."""
    section = b"" if sender is None else sender.binary
    if not fields:
        return section
    # Fast path: an event or reply on a channel with history.
    if kinds.EPOCH in fields and len(fields) - (kinds.REACHED in fields) == 2 and kinds.OFFSET in fields:
        try:
            if kinds.REACHED in fields:
                section += _WRITERS[kinds.REACHED](fields[kinds.REACHED])
            return section + _offset(fields[kinds.OFFSET]) + _epoch(fields[kinds.EPOCH])
        except _ENCODE_ERRORS:
            pass  # write_fields reports which field is invalid
    return section + write_fields(fields, sender is not None)


def _unwritable(message: Message, error: Exception) -> RelayError:
    """Return the error that explains why ``message`` cannot be encoded."""
    try:
        size = len(message.name.encode())
    except UnicodeEncodeError:
        return BadName("the name is not UTF-8")
    if size > NAME_BYTES_MAX:
        return BadName(f"the name has {size} bytes; at most {NAME_BYTES_MAX} are allowed")
    size = len(_section(message.fields, message.sender))
    if size > FIELD_SECTION_BYTES_MAX:
        return BadBody(f"the fields have {size} bytes; at most {FIELD_SECTION_BYTES_MAX} are allowed")
    return BadBody(f"a number of the header is out of range: {error}")


def encode_frame(message: Message) -> bytes:
    """Encode ``message`` without a length prefix, for a WebSocket message or a datagram.

    Raises ``BadName`` or ``BadBody`` if it cannot be encoded.
    """
    fields, sender = message.fields, message.sender
    if compiled_frame is not None:
        frame = compiled_frame(
            message.kind,
            message.codec,
            message.flags,
            message.seq,
            message.name,
            message.body,
            None if sender is None else sender.binary,
            fields,
            ALONE,
        )
        if frame is not None:
            return frame
    try:
        name = message.name.encode()
        section = b"" if fields is None and sender is None else _section(fields, sender)
        header = _FRAME.pack(message.kind, message.codec, message.flags, message.seq, len(name), 0, len(section))
    except (struct_error, UnicodeEncodeError) as error:
        raise _unwritable(message, error) from None
    return b"".join((header, name, section, message.body))


def encode_websocket(message: Message) -> bytes:
    """Encode ``message`` inside an unmasked WebSocket frame. Raises ``BadName`` or ``BadBody``."""
    if compiled_frame is not None:
        sender = message.sender
        frame = compiled_frame(
            message.kind,
            message.codec,
            message.flags,
            message.seq,
            message.name,
            message.body,
            None if sender is None else sender.binary,
            message.fields,
            IN_WEBSOCKET,
        )
        if frame is not None:
            return frame
    return server_frame(BINARY, encode_frame(message))


def join_frame(kind: int, name: bytes, body: bytes, codec: int, flags: int, section: bytes) -> bytes:
    """Assemble a frame, without a length prefix, from encoded parts. ``section`` is the field section."""
    return b"".join((_FRAME.pack(kind, codec, flags, 0, len(name), 0, len(section)), name, section, body))


def encode_stream(message: Message) -> bytes:
    """Encode ``message`` with a length prefix. Raises ``BadName`` or ``BadBody``."""
    sender, fields = message.sender, message.fields
    if compiled_frame is not None:
        frame = compiled_frame(
            message.kind,
            message.codec,
            message.flags,
            message.seq,
            message.name,
            message.body,
            None if sender is None else sender.binary,
            fields,
            ON_STREAM,
        )
        if frame is not None:
            return frame
    plain = fields is None and sender is None
    try:
        name = message.name.encode()
        body = message.body
        size = len(name)
        if plain:
            # Fast path. Length and header are packed in one call, because two cost 100 ns more.
            header = _STREAM.pack(
                HEADER_BYTES + size + len(body), message.kind, message.codec, message.flags, message.seq, size, 0, 0
            )
            return b"".join((header, name, body))
        section = _section(fields, sender)
        length = HEADER_BYTES + size + len(section) + len(body)
        header = _STREAM.pack(length, message.kind, message.codec, message.flags, message.seq, size, 0, len(section))
    except (struct_error, UnicodeEncodeError) as error:
        raise _unwritable(message, error) from None
    return b"".join((header, name, section, body))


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
    kind, codec, flags, seq, name_bytes, _, field_bytes = _FRAME.unpack_from(data, start)
    name_at = start + HEADER_BYTES
    fields_at = name_at + name_bytes
    body_at = fields_at + field_bytes
    if body_at > end:
        raise RemoteProtocolError("name and fields are longer than the frame")
    fields: Fields | None = None
    try:
        name = data[name_at:fields_at].decode()
        if field_bytes:
            fields = _read_fields(data, fields_at, body_at) or None
    except UnicodeDecodeError:
        raise RemoteProtocolError("a name or field is not UTF-8") from None
    if flags & CRITICAL_FLAGS:
        fields = fields or {}
        fields.setdefault(REFUSE, f"critical flags 0x{flags & CRITICAL_FLAGS:04x} are not known here")
    return Message(kind, name, data[body_at:end], codec, flags, seq, fields)


def is_loose_frame(frame: bytes) -> bool:
    """Return whether an encoded frame may be sent unreliably, outside the session's ordered stream.

    This equals ``is_loose(decode_frame(frame))``, but reads only the header, which takes 0.2 us instead of 1.5 us. The
    result is unspecified for an invalid frame.
    """
    if len(frame) < HEADER_BYTES:
        return False
    kind, flags, seq = _KIND_FLAGS_SEQ.unpack_from(frame)
    return bool(flags & kinds.UNRELIABLE) and not seq and kind >= kinds.SESSION_KIND_MIN


class BinaryDecoder:
    """Incrementally decodes a byte stream of binary frames into messages.

    It buffers at most one incomplete frame plus the read that completes it. ``frame_bytes_max`` may be raised at any
    time. Once ``failed`` is set, ``receive`` must not be called again.
    """

    __slots__ = ("_need", "_preface", "failed", "frame_bytes_max", "held")

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX_AT_FIRST, preface: bool = False) -> None:
        """Create a decoder. Servers pass ``preface=True`` to require that the stream starts with ``PREFACE``."""
        self.frame_bytes_max = frame_bytes_max
        self.failed: RemoteProtocolError | None = None
        self._preface = PREFACE if preface else b""
        self.held = bytearray()  # an incomplete frame, or an incomplete preface
        self._need = 0  # bytes to buffer before parsing can make progress

    def receive(self, data: bytes) -> list[Message]:
        """Return the messages that ``data`` completes, in order. See ``relay.wire.contracts.Dialect``."""
        messages: list[Message] = []
        at = 0
        if self.held:
            data = self.joined(data)
            if not data:
                return messages
        if compiled_take is not None and not self._preface:
            # Fast path: C decodes complete, plain frames. Python continues at the first frame that C cannot decode.
            at = compiled_take(data, 0, self.frame_bytes_max, Message, messages, _COMPILED_TYPES)
            if at == len(data):
                return messages
        try:
            if self._preface:
                at = self._skip_preface(data)
            if not self._preface:
                at = self._parse(data, at, messages)
        except RemoteProtocolError as error:
            self.failed = error
        else:
            if at < len(data):
                self.held += memoryview(data)[at:]
        return messages

    def joined(self, data: bytes) -> bytes:
        """Append ``data`` to the buffer, and return the buffered bytes once there are enough to continue parsing.

        The buffer is then emptied. Until then, the result is b"".
        """
        if len(self.held) + len(data) < self._need:
            self.held += data
            return b""
        data = b"".join((self.held, data))
        self.held = bytearray()
        return data

    def _skip_preface(self, data: bytes) -> int:
        size = len(self._preface)
        if data[:size] != self._preface[: len(data)]:
            raise RemoteProtocolError("the stream does not begin with the preface of relay's protocol")
        if len(data) < size:
            self._need = len(data) + 1  # check each byte as it arrives
            return 0
        self._preface = b""
        return size

    def _parse(self, data: bytes, at: int, messages: list[Message]) -> int:
        """Append the complete frames in ``data[at:]`` to ``messages``, and return the offset of the remainder."""
        size = len(data)
        header_max = size - _STREAM_BYTES
        length_max = self.frame_bytes_max
        unpack, append = _STREAM.unpack_from, messages.append
        while at <= header_max:
            length, kind, codec, flags, seq, name_bytes, _, field_bytes = unpack(data, at)
            name_at = at + _STREAM_BYTES
            body_at = name_at + name_bytes
            end = at + LENGTH_BYTES + length
            if length > length_max or body_at + field_bytes > end:
                self._check_length(length)
                raise RemoteProtocolError("name and fields are longer than the frame")
            if end > size:
                self._need = LENGTH_BYTES + length
                return at
            if field_bytes or flags > 0xFF:
                append(decode_frame(data, at + LENGTH_BYTES, end))
                if compiled_take is not None:
                    end = compiled_take(data, end, length_max, Message, messages, _COMPILED_TYPES)
            else:
                # Fast path: no fields and no critical flags, which is most of the traffic.
                try:
                    name = data[name_at:body_at].decode()
                except UnicodeDecodeError:
                    raise RemoteProtocolError("a name is not UTF-8") from None
                append(Message(kind, name, data[body_at:end], codec, flags, seq))
            at = end
        if at == size:
            return at
        self._need = LENGTH_BYTES
        if at + LENGTH_BYTES <= size:
            self._check_length(int.from_bytes(data[at : at + LENGTH_BYTES]))
            self._need = _STREAM_BYTES
        return at

    def _check_length(self, length: int) -> None:
        if length < HEADER_BYTES:
            raise RemoteProtocolError(f"a frame of {length} bytes, the header alone has {HEADER_BYTES}")
        if length > self.frame_bytes_max:
            raise FrameTooLarge(f"the frame has {length} bytes; at most {self.frame_bytes_max} are allowed")
