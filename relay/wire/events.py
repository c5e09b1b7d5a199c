"""The application's view of messages.

This module builds outgoing messages from values and keyword arguments, and presents received ones as ``Event`` objects.
Both the clients and in-process applications use it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypedDict

import msgspec

from relay.errors import BadBody
from relay.wire import handshake, kinds
from relay.wire.bodies import body_of, decode_body, encode_body, refuse_masked_secrets
from relay.wire.message import Fields, Message

INFLATE_RATIO_MAX = 100
INFLATE_BYTES_MAX = 16_777_216
_SUPPORTED_CODECS = frozenset({kinds.RAW, kinds.TEXT, kinds.JSON, kinds.MSGPACK, kinds.WAMP})
_NOT_DECODED: Any = object()


class Extras(TypedDict, total=False):
    """Optional message fields, named as in ``docs/reference/protocol.md`` section 3."""

    ttl_ms: int
    idempotency_key: str
    ordering_key: str
    conflation_key: str
    priority: int
    traceparent: str
    tracestate: str
    metadata: dict[str, str]
    tags: dict[str, str]


class Event:
    """A message received from the server: a publication, push, call, reply or presence notification."""

    __slots__ = ("_value", "message")

    def __init__(self, message: Message) -> None:
        self.message = message
        self._value: Any = _NOT_DECODED

    @property
    def kind(self) -> str:
        """``event``, ``joined``, ``left``, ``occupied``, ``vacated``, ``push``, ``pull`` or ``reply``."""
        return kinds.KINDS.get(self.message.kind, str(self.message.kind))

    @property
    def name(self) -> str:
        """The channel, push route or procedure name."""
        return self.message.name

    @property
    def body(self) -> bytes:
        """The body as bytes, with transfer filters removed. Raises ``FilterError``."""
        numbers = self.message.get(kinds.FILTERS)
        if not numbers:
            return self.message.body
        from relay.wire import filters  # imported lazily to keep zlib, zstd and crc32c out of start-up

        return filters.unwrap(self.message.body, numbers, INFLATE_RATIO_MAX, INFLATE_BYTES_MAX)

    @property
    def codec(self) -> str | int:
        """The name of the body's codec, or the codec's number if it has no name."""
        return kinds.CODECS.get(self.message.codec, self.message.codec)

    @property
    def value(self) -> Any:
        """The decoded body: a ``str`` for text, the parsed value for JSON and MessagePack, and otherwise ``bytes``.

        Raises ``BadBody`` or ``FilterError`` if the body is corrupt.
        """
        if self._value is _NOT_DECODED:
            codec = self.message.codec
            self._value = decode_body(self.body, codec) if codec in _SUPPORTED_CODECS else self.body
        return self._value

    def decode[T](self, type: type[T]) -> T:
        """Return the body as ``type``: a generated Protobuf class, or any type that msgspec or pydantic supports.

        Raises ``BadBody`` if the body does not fit, or ``FilterError`` if it is corrupt.
        """
        value: T = decode_body(self.body, self.message.codec, type)
        return value

    @property
    def sender_user(self) -> str:
        """The sender's user name, as set by the server. It is '' if the sender is anonymous or is the server itself."""
        return str(self.message.get(kinds.FROM_USER, ""))

    @property
    def sender_session(self) -> str:
        """The sender's session ID."""
        return str(self.message.get(kinds.FROM_SESSION, ""))

    @property
    def sender_device(self) -> str:
        """The sender's device."""
        return str(self.message.get(kinds.FROM_DEVICE, ""))

    @property
    def offset(self) -> int | None:
        """The message's sequence number in the channel's history, or None if the channel has no history."""
        offset: int | None = self.message.get(kinds.OFFSET)
        return offset

    @property
    def epoch(self) -> str:
        """The ID of the history that ``offset`` refers to. It changes if the history is lost and starts again."""
        return str(self.message.get(kinds.EPOCH, ""))

    @property
    def retained(self) -> bool:
        """Whether this is the channel's last value (retained message), which the subscription asked to receive."""
        return bool(self.message.flags & kinds.RETAINED)

    @property
    def metadata(self) -> dict[str, str]:
        """The key-value pairs that the sender attached to the message."""
        metadata: dict[str, str] = self.message.get(kinds.METADATA, {})
        return metadata

    @property
    def fields(self) -> dict[str, Any]:
        """All fields, by name."""
        fields = self.message.fields or {}
        return {kinds.FIELDS[number][0]: value for number, value in fields.items() if number and number in kinds.FIELDS}

    @property
    def member(self) -> handshake.Member:
        """The member that joined, left or was updated. Raises ``BadBody`` for other kinds of message."""
        return handshake.read(self.message, handshake.Member)

    def __repr__(self) -> str:
        return f"<Event {self.message.describe()}>"


class History(msgspec.Struct, frozen=True):
    """One page of a channel's history.

    Attributes:
        first: The oldest stored offset.
        last: The highest offset ever assigned.
        next: The value to pass as ``after`` to get the next page, or 0 if this is the last page. When reading
            backwards, pass it as ``before``.
        stale: Whether newer events may be missing, because the node could not catch up with its cluster.
    """

    events: tuple[Event, ...]
    epoch: str
    first: int
    last: int
    next: int
    stale: bool = False


def encode(value: Any, codec: str | int | None) -> tuple[bytes, int]:
    """Encode ``value`` and return the body and the codec number. Raises ``BadBody``.

    Without ``codec``, bytes are sent as raw, strings as text, Protobuf messages as protobuf and anything else as JSON.
    For a codec that relay cannot encode, bytes are passed through unchanged.
    """
    if codec is None:
        return body_of(value)
    number = kinds.CODEC_NUMBERS.get(codec) if isinstance(codec, str) else codec
    if number is None or not 0 <= number <= 255:
        raise BadBody(f"{codec!r} is not a valid codec; use {', '.join(kinds.CODEC_NUMBERS)} or a number from 0 to 255")
    if number not in _SUPPORTED_CODECS and isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value), number
    return encode_body(value, number), number


def fields_of(extras: dict[str, Any]) -> Fields | None:
    """Convert keyword arguments to fields, omitting ``None``, ``False`` and empty maps. Raises ``BadBody``."""
    fields: Fields = {}
    for name, value in extras.items():
        number = kinds.FIELD_NUMBERS.get(name)
        if number is None:
            raise BadBody(f"there is no field {name}")
        if value is None or value is False or value == {}:
            continue
        if kinds.FIELDS[number][1] == "uint" and (type(value) is not int or value < 0):
            raise BadBody(f"{name}: expected a whole number of at least 0")
        if kinds.FIELDS[number][1] == "text" and not isinstance(value, str):
            raise BadBody(f"{name}: expected a string, not {value!r}")
        fields[number] = value
    return fields or None


def compose(
    kind: int,
    name: str,
    value: Any,
    extras: dict[str, Any],
    codec: str | int | None = None,
    flags: Iterable[str] = (),
    filters: Iterable[str] = (),
) -> Message:
    """Build a message with ``value`` as its body. Raises ``BadBody`` or ``FilterError``."""
    if codec is None and type(value) is bytes:
        body = value
        codec_number = kinds.RAW
    else:
        body, codec_number = encode(value, codec)
        if kind == kinds.PULL or "queue" in extras:
            refuse_masked_secrets(value, body, codec_number)

    # Fast path: no options.
    if not (extras or flags or filters):
        return Message(kind, name, body, codec_number)

    fields = fields_of(extras)
    flag_bits = 0
    for flag in flags:
        if flag not in kinds.FLAG_NUMBERS:
            raise BadBody(f"{flag!r} is not a valid flag; use one of {', '.join(kinds.FLAG_NUMBERS)}")
        flag_bits |= kinds.FLAG_NUMBERS[flag]

    filter_names = tuple(filters)
    if filter_names:
        from relay.wire.filters import known, wrap  # imported lazily to shorten start-up

        filter_numbers = known()
        for filter_name in filter_names:
            if filter_name not in filter_numbers:
                raise BadBody(f"{filter_name!r} is not a valid filter; use one of {', '.join(filter_numbers)}")
        applied = tuple(filter_numbers[filter_name] for filter_name in filter_names)
        body = wrap(body, applied)
        fields = {**(fields or {}), kinds.FILTERS: applied}
    return Message(kind, name, body, codec_number, flag_bits, fields=fields)
