"""Encodes and decodes the frames of each Teleport and erpc version.

Teleport is a Go RPC framework, which is called erpc from version 6 on. Numbers are big-endian::

    u32 total size │ mark │ u8 count, filter IDs │ filtered: seq, u8 type, route, status, meta, u8 codec, body

    version    mark    seq                    route length    status                      meta length
    3          ``f``   8 bytes                u32             JSON in meta                u32
    3-late     ``f``   u32 length, decimal    u32             JSON in meta                u32
    4          ``r``   u16 length, decimal    u16             JSON in meta                u16
    5          none    u8 length, base 36     u8              JSON in meta                u16
    6 and 7    none    u8 length, base 36     u8              u16 length, query string    u16

erpc's JSON protocol (``JSON``) starts with the same list of filters. Its size field does not include its own four
bytes, and the filtered content is a JSON object::

    {"seq":1,"mtype":1,"serviceMethod":"/a","status":"code=0","meta":"","bodyCodec":106,"body":"…"}

The list of filters is called the *pipe*. The filters are applied from the last ID to the first. The filter ``m``
appends an MD5 checksum. The filter ``g`` is gzip; Teleport 3 does not terminate the gzip stream. Any other ID is the
number of a filter that the application has registered with ``relay.wire.filters``.

``limits.inflate_ratio_max`` applies only to a frame that inflates to more than 64 KiB. A registered filter has the same
limits as gzip, but exceeding them is a protocol error.
"""

from __future__ import annotations

import hashlib
import re
import zlib
from struct import Struct
from typing import Annotated, Final
from urllib.parse import parse_qsl, quote

import msgspec

from relay.dialects.length_prefixed import UNPACK_LIMITS, decode_utf8
from relay.errors import FilterError, FrameTooLarge, LimitExceeded, RemoteProtocolError
from relay.wire import filters

CALL: Final = 1
REPLY: Final = 2
PUSH: Final = 3
AUTH_CALL: Final = 4
AUTH_REPLY: Final = 5

GZIP: Final = ord("g")
MD5: Final = ord("m")
GZIP_BITS: Final = 31
GZIP_LEVEL: Final = 5
MD5_BYTES: Final = 16
SIZE_BYTES: Final = 4
FILTERS_MAX: Final = 4
PAIRS_MAX: Final = 256
REPLY_ERROR: Final = "X-Reply-Error"
_SINGLE_VALUED: Final = ("relay.user", "relay.channel", REPLY_ERROR)
"""The metadata that relay itself interprets. A list would mean something else, so the last value counts."""
OK: Final = b"code=0"
PLAIN: Final = b"\0\6code=0\0\0"
"""The length-prefixed status and meta of a version 6 or 7 frame that has no error and no metadata."""
SIZE: Final = Struct(">I")
_PLAIN_START: Final = Struct(">IxB")
_PLAIN_REPLY: Final = tuple(b"%c\0%b%c" % (REPLY, PLAIN, codec) for codec in range(256))
_BODY_START: Final = b',"body":"'
_BODY_END: Final = b'"}'
_NEEDS_ESCAPE: Final = re.compile(rb'[\x00-\x1f"\\]')
DIGITS: Final = b"0123456789abcdefghijklmnopqrstuvwxyz"


class Version(msgspec.Struct, frozen=True):
    """The frame layout of one protocol version.

    Attributes:
        seq_length_bytes: The size of seq's length prefix in bytes, or 0 if it has none.
        route_length_bytes: The size of the route's length prefix.
        meta_length_bytes: The size of the metadata's length prefix.
        cause_key: The key for an error's cause within the metadata, or "" if the status has its own field.
    """

    mark: bytes
    seq_length_bytes: int
    route_length_bytes: int
    meta_length_bytes: int
    cause_key: str

    def encode_seq(self, number: int) -> bytes:
        """Encode a positive number as a seq in this version's format."""
        if not self.seq_length_bytes:
            return number.to_bytes(8)
        if self.seq_length_bytes != 1:
            return b"%d" % number

        digits = bytearray()
        while number:
            number, digit = divmod(number, len(DIGITS))
            digits.insert(0, DIGITS[digit])
        return bytes(digits)


V3: Final = Version(b"f", 0, 4, 4, "detail")
V3_LATE: Final = Version(b"f", 4, 4, 4, "reason")
V4: Final = Version(b"r", 2, 2, 2, "reason")
V5: Final = Version(mark=b"", seq_length_bytes=1, route_length_bytes=1, meta_length_bytes=2, cause_key="reason")
V6: Final = Version(mark=b"", seq_length_bytes=1, route_length_bytes=1, meta_length_bytes=2, cause_key="")
JSON: Final = Version(mark=b"", seq_length_bytes=4, route_length_bytes=0, meta_length_bytes=0, cause_key="")
"""erpc's JSON protocol. Its seq is decimal, and its fields have no length prefixes."""
VERSIONS: Final[dict[int | str, Version]] = {3: V3, "3-late": V3_LATE, 4: V4, 5: V5, 6: V6, 7: V6}


class Status(msgspec.Struct, frozen=True):
    """An error status."""

    code: int
    message: str = ""
    cause: str = ""


class _Error(msgspec.Struct):
    """An error status as it is encoded in the metadata."""

    code: int = 0
    message: str = ""
    detail: str = ""
    reason: str = ""


class Frame(msgspec.Struct, gc=False):
    """A decoded frame. ``seq`` stays encoded because it is only echoed. ``status`` is None on success."""

    type: int
    seq: bytes
    route: str = ""
    codec: int = 0
    body: bytes = b""
    meta: dict[str, str] | None = None
    status: Status | None = None
    filters: bytes = b""


class _JsonHeader(msgspec.Struct, rename="camel"):
    """The fields before the body in erpc's JSON protocol."""

    seq: int = 0
    mtype: int = 0
    service_method: str = ""
    status: str = ""
    meta: str = ""
    body_codec: Annotated[int, msgspec.Meta(ge=0, le=255)] = 0


class Oversized(FrameTooLarge):
    """Raised if a frame exceeds the size limit after decompression.

    ``frame`` holds the frame's header, so that the caller can reject this one message and keep the connection.
    """

    def __init__(self, text: str, frame: Frame) -> None:
        super().__init__(text)
        self.frame = frame


def detect_version(data: bytes, bytes_max: int) -> Version:
    """Detect a peer's protocol version from its first frame. Raises ``RemoteProtocolError``."""
    mark = data[SIZE_BYTES : SIZE_BYTES + 1]
    if mark == V4.mark:
        return V4
    if mark == V3.mark:
        _, content, _ = _undo_filters(V3, data, bytes_max)
        has_seq_length = any(content[:4])  # otherwise these are the high bytes of a small seq
        return V3_LATE if has_seq_length else V3

    _, content, _ = _undo_filters(V6, data, bytes_max)
    _, seq_end = _read_length_prefixed(content, at=0, length_bytes=1)
    _, route_end = _read_length_prefixed(content, seq_end + 1, 1)
    status_or_meta, _ = _read_length_prefixed(content, route_end, 2)
    return V6 if status_or_meta.startswith(b"code=") else V5


def read(version: Version, data: bytes, bytes_max: int) -> Frame:
    """Decode one size-prefixed frame, decompressing at most ``bytes_max`` bytes.

    Raises:
        Oversized: If the frame has a valid header but decompresses to more than ``bytes_max``.
        RemoteProtocolError: If it is invalid.
    """
    pipe, data, is_complete = _undo_filters(version, data, bytes_max)
    if is_complete:
        return _parse_json(data, pipe) if version is JSON else _parse_binary(version, data, pipe)

    text = f"a frame unpacks to more than {bytes_max} bytes ({UNPACK_LIMITS})"
    try:
        frame = _parse_json(data + _BODY_END, pipe) if version is JSON else _parse_binary(version, data, pipe)
    except RemoteProtocolError:
        raise FrameTooLarge(text) from None
    frame.body = b""
    raise Oversized(text, frame)


def _parse_json(data: bytes, pipe: bytes) -> Frame:
    """Parse the content of a JSON frame.

    erpc escapes only the quotation marks in a body, so the frame as a whole is often not valid JSON.
    """
    head, separator, body = data.partition(_BODY_START)
    if not separator or not body.endswith(_BODY_END):
        raise RemoteProtocolError("a frame does not end with its body; does teleport.protocol match the peer?")
    try:
        header = msgspec.json.decode(head + b"}", type=_JsonHeader)
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise RemoteProtocolError(f"the header of a JSON frame is invalid: {error}") from None

    return Frame(
        type=header.mtype,
        seq=b"%d" % header.seq,
        route=header.service_method,
        codec=header.body_codec,
        body=body[: -len(_BODY_END)].replace(b'\\"', b'"'),
        meta=parse_metadata(header.meta.encode()) or None,
        status=_status_of(parse_query(header.status.encode())),
        filters=pipe,
    )


def _parse_binary(version: Version, data: bytes, pipe: bytes) -> Frame:
    if version.seq_length_bytes:
        seq, seq_end = _read_length_prefixed(data, 0, version.seq_length_bytes)
    else:
        seq_end = 8
        seq = data[:seq_end]
    route, offset = _read_length_prefixed(data, seq_end + 1, version.route_length_bytes)

    status = None
    if not version.cause_key:
        status_field, offset = _read_length_prefixed(data, offset, 2)
        if status_field != OK:
            status = _status_of(parse_query(status_field))

    query, offset = _read_length_prefixed(data, offset, version.meta_length_bytes)
    if offset >= len(data):
        raise RemoteProtocolError("a frame ends before its codec")
    meta = parse_metadata(query) if query else None
    if meta and version.cause_key and REPLY_ERROR in meta:
        status = _parse_json_status(meta.pop(REPLY_ERROR))

    frame_type = data[seq_end]
    codec = data[offset]
    body = data[offset + 1 :]
    return Frame(frame_type, seq, decode_utf8(route, "a route"), codec, body, meta or None, status, pipe)


def read_plain(data: bytes) -> Frame | None:
    """Decode a simple version 6 or 7 frame on the fast path.

    Returns None if the frame has filters, a status or metadata, or cannot be decoded. Use ``read`` for those.
    """
    try:
        filter_count = data[4]
        seq_end = 6 + data[5]
        route_end = seq_end + 2 + data[seq_end + 1]
        codec_offset = route_end + 10  # len(PLAIN)
        if filter_count or data[route_end:codec_offset] != PLAIN:
            return None

        frame_type = data[seq_end]
        route = data[seq_end + 2 : route_end].decode()
        return Frame(frame_type, data[6:seq_end], route, data[codec_offset], data[codec_offset + 1 :])
    except IndexError, UnicodeDecodeError:
        return None  # ``read`` will report the error.


def encode_plain_reply_header(seq: bytes, codec: int, body_bytes: int) -> bytes:
    """Encode the header of a ``V6`` reply without filters, status or metadata. ``seq`` comes from the request."""
    rest = seq + _PLAIN_REPLY[codec]
    return _PLAIN_START.pack(6 + len(rest) + body_bytes, len(seq)) + rest


def write(version: Version, frame: Frame) -> bytes:
    """Encode a frame. Raises ``LimitExceeded`` if a field is too long for its length prefix."""
    data = _encode_json(frame) if version is JSON else _encode_binary(version, frame)
    for filter_id in reversed(frame.filters):
        if filter_id == GZIP:
            data = zlib.compress(data, GZIP_LEVEL, GZIP_BITS)
        elif filter_id == MD5:
            data = data + _md5(data)
        else:
            data = filters.wrap(data, (filter_id,))

    size = len(version.mark) + 1 + len(frame.filters) + len(data)
    if version is not JSON:
        size += SIZE_BYTES
    return b"%b%b%c%b%b" % (size.to_bytes(SIZE_BYTES), version.mark, len(frame.filters), frame.filters, data)


def _encode_json(frame: Frame) -> bytes:
    """Encode the content of a JSON frame.

    The content is fully escaped. erpc requires full escaping in the frames that it reads, although the frames that it
    writes are only partly escaped.
    """
    status = _encode_status(frame.status).decode()
    meta = _encode_query(frame.meta or {}).decode()
    head = msgspec.json.encode(_JsonHeader(int(frame.seq), frame.type, frame.route, status, meta, frame.codec))
    body = _NEEDS_ESCAPE.sub(_escape, frame.body)
    return head[:-1] + _BODY_START + body + _BODY_END


def _escape(match: re.Match[bytes]) -> bytes:
    character = match[0]
    if character >= b" ":
        return b"\\" + character
    return b"\\u%04x" % character[0]


def _encode_status(status: Status | None) -> bytes:
    if status is None:
        return OK
    return _encode_query({"code": str(status.code), "msg": status.message, "cause": status.cause})


def _encode_binary(version: Version, frame: Frame) -> bytes:
    meta = frame.meta
    status = frame.status
    status_field = b""
    if not version.cause_key:
        status_field = _length_prefixed(_encode_status(status), 2, "status")
    elif status is not None:
        error = {"code": status.code, "message": status.message, version.cause_key: status.cause}
        error = {key: value for key, value in error.items() if value}
        meta = {**(meta or {}), REPLY_ERROR: msgspec.json.encode(error).decode()}

    return b"%b%c%b%b%b%c%b" % (
        _length_prefixed(frame.seq, version.seq_length_bytes, "seq") if version.seq_length_bytes else frame.seq,
        frame.type,
        _length_prefixed(frame.route.encode(), version.route_length_bytes, "route"),
        status_field,
        _length_prefixed(_encode_query(meta) if meta else b"", version.meta_length_bytes, "metadata"),
        frame.codec,
        frame.body,
    )


def parse_query(query: bytes) -> dict[str, str]:
    """Parse a query string, in which the last value of a key counts. Raises ``RemoteProtocolError``."""
    return dict(_parse_pairs(query))


def parse_metadata(query: bytes, more: dict[str, str] | None = None) -> dict[str, str]:
    """Parse a query string, and add the metadata ``more``. Raises ``RemoteProtocolError``.

    The values of a repeated key are joined with commas, like those of an HTTP header.
    """
    metadata: dict[str, str] = {}

    def add(key: str, value: str) -> None:
        is_repeated = key in metadata and key not in _SINGLE_VALUED
        metadata[key] = f"{metadata[key]}, {value}" if is_repeated else value

    for key, value in _parse_pairs(query):
        add(key, value)
    for key, value in (more or {}).items():
        if metadata.get(key) != value:  # A peer may send the same pair in its route and in its metadata.
            add(key, value)
    return metadata


def _parse_pairs(query: bytes) -> list[tuple[str, str]]:
    try:
        return parse_qsl(query.decode(), keep_blank_values=True, errors="replace", max_num_fields=PAIRS_MAX)
    except ValueError:
        raise RemoteProtocolError(f"metadata must be a UTF-8 query string of at most {PAIRS_MAX} pairs") from None


def _encode_query(pairs: dict[str, str]) -> bytes:
    return (
        "&".join(f"{quote(key, '*')}={quote(value, '*')}" for key, value in pairs.items()).replace("~", "%7E").encode()
    )


def _status_of(pairs: dict[str, str]) -> Status | None:
    try:
        code = int(pairs.get("code", "0"))
    except ValueError:
        raise RemoteProtocolError("the status code is not a number") from None
    return Status(code, pairs.get("msg", ""), pairs.get("cause", "")) if code else None


def _parse_json_status(text: str) -> Status | None:
    try:
        error = msgspec.json.decode(text, type=_Error)
    except msgspec.DecodeError, RecursionError:
        raise RemoteProtocolError(f"{REPLY_ERROR} is not a valid JSON error") from None
    return Status(error.code, error.message, error.detail or error.reason) if error.code else None


def _read_length_prefixed(data: bytes, at: int, length_bytes: int) -> tuple[bytes, int]:
    """Read the length-prefixed field at ``at``, and return it with its end offset."""
    start = at + length_bytes
    end = start + int.from_bytes(data[at:start])
    if end > len(data):
        raise RemoteProtocolError("a field extends past the end of the frame; does teleport.version match the peer?")
    return data[start:end], end


def _length_prefixed(data: bytes, length_bytes: int, description: str) -> bytes:
    if len(data) >> 8 * length_bytes:
        raise LimitExceeded(f"the {description} has {len(data)} bytes, more than a frame of Teleport can hold")
    return len(data).to_bytes(length_bytes) + data


def _undo_filters(version: Version, data: bytes, bytes_max: int) -> tuple[bytes, bytes, bool]:
    """Undo a frame's filters.

    Returns:
        The filter IDs, the unfiltered content, and whether the content is complete. Content beyond ``bytes_max`` is cut
        off.
    """
    if not data.startswith(version.mark, SIZE_BYTES):
        raise RemoteProtocolError("the frame's Teleport version does not match teleport.version")
    pipe, content_start = _read_length_prefixed(data, SIZE_BYTES + len(version.mark), 1)
    if len(pipe) > FILTERS_MAX:
        raise RemoteProtocolError(f"a pipe of {len(pipe)} filters; is teleport.version that of the peer?")

    data = data[content_start:]
    is_complete = True
    for filter_id in pipe:
        if filter_id == GZIP:
            data = _inflate(data, bytes_max + 1)
            is_complete = is_complete and len(data) <= bytes_max
        elif filter_id == MD5:
            digest = data[-MD5_BYTES:]
            data = data[:-MD5_BYTES]
            if is_complete and _md5(data) != digest:
                raise RemoteProtocolError("the MD5 of a frame is wrong")
        else:
            data = _undo_own_filter(filter_id, data, bytes_max)
    return pipe, data, is_complete


def _undo_own_filter(filter_id: int, data: bytes, bytes_max: int) -> bytes:
    if filter_id not in filters.APPLICATION_NUMBERS or filter_id not in filters.known().values():
        raise RemoteProtocolError(
            f"the filter {filter_id} is unknown; there are g (gzip), m (MD5) and those that a plugin registers"
        )
    try:
        return filters.unwrap(data, (filter_id,), ratio_max=bytes_max, bytes_max=bytes_max)
    except FilterError as error:
        raise RemoteProtocolError(f"the filter {filter_id}: {error}") from None


def _inflate(data: bytes, bytes_max: int) -> bytes:
    try:
        return zlib.decompressobj(GZIP_BITS).decompress(data, bytes_max)
    except zlib.error as error:
        raise RemoteProtocolError(f"gzip: {error}") from None


def _md5(data: bytes) -> bytes:
    return hashlib.md5(data, usedforsecurity=False).digest()
