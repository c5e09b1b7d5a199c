"""The WAMP serializers: JSON, MessagePack and CBOR.

    inbound:   bytes ─▶ read ─▶ a type from ``messages`` ─▶ body ─▶ a relay body and codec
    outbound:  a relay message ─▶ tail (once for all recipients) ─▶ write (adds the per-recipient elements)
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn, Protocol

import cbor2
import msgspec
from msgspec import Raw

from relay.dialects.payloads import KNOWN
from relay.dialects.wamp import payload
from relay.dialects.wamp.messages import ID_MAX, Incoming
from relay.errors import BadBody, RemoteProtocolError
from relay.wire.message import Message

Tail = tuple[int, bytes]
"""The serialized args and kwargs that end a message: the number of elements, and their bytes."""
NO_TAIL: Final[Tail] = (0, b"")

_FAULTS: Final = (msgspec.MsgspecError, UnicodeError, ValueError, OverflowError, RecursionError, TypeError)
"""Errors caused by malformed input. ``TypeError`` comes from map keys that are not strings."""


class Serializer(Protocol):
    """Encodes and decodes WAMP messages in one format."""

    text: bool

    def read(self, data: bytes) -> Any:
        """Decode a message. Raises ``RemoteProtocolError`` if it is invalid."""

    def body(self, args: Raw, kwargs: Raw, bare: bool = False) -> tuple[bytes, int]:
        """Convert args and kwargs to a relay body and codec. Raises ``RemoteProtocolError`` if they are invalid.

        With ``bare``, ``args`` is a single value instead of a list.
        """

    def parts(self, args: Raw, kwargs: Raw) -> payload.Parts:
        """Convert args and kwargs to JSON. Raises ``RemoteProtocolError`` if they are invalid."""

    def tail(self, parts: payload.Parts) -> Tail:
        """Convert JSON args and kwargs to this format. Raises ``BadBody`` if it cannot represent them."""

    def write(self, elements: Sequence[object], tail: Tail = NO_TAIL) -> bytes:
        """Encode a complete message from its leading elements and its tail."""


class _Newest:
    """Caches the most recently received JSON body, with its codec and tail.

    That body is usually sent right away, and then does not have to be parsed again.
    """

    __slots__ = ("body", "codec", "tail")

    def __init__(self) -> None:
        self.body = b""
        self.codec = 0
        self.tail = NO_TAIL


NEWEST: Final = _Newest()


class JsonSerializer:
    """The ``wamp.2.json`` serializer. It passes args and kwargs through without decoding their values."""

    text = True
    _decode = staticmethod(msgspec.json.Decoder(Incoming).decode)

    def read(self, data: bytes) -> Any:
        try:
            if not data.isascii():
                data.decode()
            return self._decode(data)
        except _FAULTS as error:
            raise RemoteProtocolError(f"invalid WAMP message: {error}") from None

    def body(self, args: Raw, kwargs: Raw, bare: bool = False) -> tuple[bytes, int]:
        try:
            one, more = b"[%b]" % args if bare else bytes(args), bytes(kwargs)
            found = payload.pack(one, more)
            body, codec = found
            if codec:
                KNOWN.body = body
                if not bare:
                    NEWEST.body, NEWEST.codec = found
                    if more in payload.NOTHING:
                        NEWEST.tail = (1, b"," + one)
                    else:
                        NEWEST.tail = self.tail((b"" if one in payload.NOTHING else one, more))
            return found
        except _FAULTS as error:
            raise RemoteProtocolError(f"args and kwargs: {error}") from None

    def parts(self, args: Raw, kwargs: Raw) -> payload.Parts:
        return bytes(args), bytes(kwargs)

    def tail(self, parts: payload.Parts) -> Tail:
        args, kwargs = parts
        if kwargs:
            return 2, b",%b,%b" % (args or b"[]", kwargs)
        return (1, b"," + args) if args else NO_TAIL

    def write(self, elements: Sequence[object], tail: Tail = NO_TAIL) -> bytes:
        return msgspec.json.encode(elements)[:-1] + tail[1] + b"]"


JSON: Final = JsonSerializer()


SCALARS: Final = frozenset((int, str, bool, type(None)))
"""Types that need no conversion. Skipping them speeds up large arrays."""
FLOAT_IDS_FROM: Final = 2**32
"""wampy.js encodes integers from this value upwards as floats."""


def tail_of(form: Serializer, message: Message, bare: bool = False) -> Tail:
    """Serialize any message's body as args and kwargs. Raises ``BadBody`` if it does not match its codec.

    With ``bare``, the body is sent as args itself instead of inside a list.
    """
    # Fast path: the body has just arrived from another JSON client.
    if message.body is NEWEST.body and form is JSON and message.codec == NEWEST.codec and not bare:
        return NEWEST.tail
    if not message.body and not message.codec:
        return NO_TAIL
    args, kwargs = payload.unpack(message)
    return form.tail((args[1:-1], b"") if bare else (args, kwargs))


class MsgPackSerializer:
    """The ``wamp.2.msgpack`` serializer.

    It has two workarounds for wampy.js. The extension type for undefined values is read as null, and large IDs that
    arrive as floats are converted to integers.
    """

    text = False
    _decode = staticmethod(msgspec.msgpack.Decoder(Incoming).decode)
    _loosely = staticmethod(msgspec.msgpack.Decoder(ext_hook=lambda code, data: None).decode)

    def read(self, data: bytes) -> Any:
        try:
            try:
                return self._decode(data)
            except msgspec.ValidationError:
                return self._decode(msgspec.msgpack.encode(_plain(self._loosely(data))))
        except _FAULTS as error:
            raise RemoteProtocolError(f"invalid WAMP message: {error}") from None

    def parts(self, args: Raw, kwargs: Raw) -> payload.Parts:
        try:
            return self._json(bytes(args)), self._json(bytes(kwargs))
        except _FAULTS as error:
            raise RemoteProtocolError(f"args and kwargs: {error}") from None

    def body(self, args: Raw, kwargs: Raw, bare: bool = False) -> tuple[bytes, int]:
        one, more = self.parts(args, kwargs)
        try:
            return payload.pack(b"[%b]" % one if bare else one, more)
        except _FAULTS as error:
            raise RemoteProtocolError(f"args and kwargs: {error}") from None

    def tail(self, parts: payload.Parts) -> Tail:
        args, kwargs = parts
        if not args and not kwargs:
            return NO_TAIL
        try:
            found = [_values(args or b"[]")]
            if kwargs:
                found.append(_values(kwargs))
            return len(found), b"".join(map(self.encode, found))
        except (cbor2.CBORError, *_FAULTS) as error:
            raise BadBody(f"the body cannot be represented in this WAMP serializer: {error}") from None

    def write(self, elements: Sequence[object], tail: Tail = NO_TAIL) -> bytes:
        """Encode a message. An array of up to 15 elements starts with 0x90 plus its length."""
        return bytes((0x90 + len(elements) + tail[0],)) + self.encode(elements)[1:] + tail[1]

    def encode(self, value: object) -> bytes:
        """Encode a single value."""
        return msgspec.msgpack.encode(value)

    def _json(self, data: bytes) -> bytes:
        if not data:
            return b""
        value = self._loosely(data)
        # These bytes mark binary values, which need converting. A false match inside a string is harmless.
        if b"\xc4" in data or b"\xc5" in data or b"\xc6" in data:
            value = payload.written(value)
        return msgspec.json.encode(value)


CBOR_TAGS: Final = frozenset((0, 1, 37, 55799))
"""The tags that clients may use: two kinds of timestamp, UUIDs and the optional CBOR marker."""


class _TagFilter(dict[int, Callable[..., Any]]):
    """Overrides cbor2's decoder for every tag outside ``CBOR_TAGS``.

    cbor2's built-in tag decoders follow references, compile regular expressions and do arithmetic on numbers of any
    size. With them, a few bytes of input could cost minutes of CPU time and gigabytes of memory.
    """

    def __missing__(self, tag: int) -> NoReturn:
        if tag in CBOR_TAGS:
            raise KeyError(tag)  # cbor2 then uses its own decoder.
        raise ValueError(f"CBOR tag {tag} is not supported")


_TAG_FILTER: Final = _TagFilter()


class CborSerializer(MsgPackSerializer):
    """The ``wamp.2.cbor`` serializer."""

    def read(self, data: bytes) -> Any:
        try:
            value = cbor2.loads(data, semantic_decoders=_TAG_FILTER)
            # Skip the conversion unless some byte could start a float.
            if b"\xfb" in data or b"\xfa" in data:
                value = _plain(value)
            return self._decode(msgspec.msgpack.encode(value, enc_hook=_nothing))
        except (cbor2.CBORError, EOFError, NotImplementedError, *_FAULTS) as error:
            raise RemoteProtocolError(f"invalid WAMP message: {error.__cause__ or error}") from None

    def write(self, elements: Sequence[object], tail: Tail = NO_TAIL) -> bytes:
        """Encode a message. An array of up to 23 elements starts with 0x80 plus its length."""
        return bytes((0x80 + len(elements) + tail[0],)) + self.encode(elements)[1:] + tail[1]

    def encode(self, value: object) -> bytes:
        """Encode a single value."""
        return bytes(cbor2.dumps(value))


MSGPACK: Final = MsgPackSerializer()
CBOR: Final = CborSerializer()


def _values(data: bytes) -> Any:
    """Decode JSON, restoring the strings that represent bytes."""
    value = msgspec.json.decode(data)
    return payload.restored(value) if b"\\u0000" in data else value


def _plain(value: Any) -> Any:
    """Convert large IDs that some clients send as floats back to integers."""
    if isinstance(value, dict):
        return {key: each if type(each) in SCALARS else _plain(each) for key, each in value.items()}
    if isinstance(value, list):
        return [each if type(each) in SCALARS else _plain(each) for each in value]
    if isinstance(value, float) and value.is_integer() and FLOAT_IDS_FROM <= value <= ID_MAX:
        return int(value)
    return value


def _nothing(value: object) -> None:
    """Encode CBOR's ``undefined`` as null, and reject other CBOR-only types."""
    if value is not cbor2.undefined:
        raise NotImplementedError(f"a value of type {type(value).__name__}")
