"""The WAMP serializers: JSON, MessagePack and CBOR.

inbound:   bytes ─▶ read ─▶ a type from ``messages`` ─▶ body ─▶ a relay body and codec
outbound:  a relay message ─▶ tail (once for all recipients) ─▶ write (adds the per-recipient elements)

A payload that cannot be converted, such as CBOR with shared references, fails only its publication or call. A message
that is nested too deeply to decode, or has too many composite map keys, is invalid and aborts the session.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final, Protocol

import cbor2
import msgspec
from msgspec import Raw

from relay.dialects.payloads import LAST_VALID_JSON
from relay.dialects.wamp import cbor_values, codes, payload
from relay.dialects.wamp.messages import ABSENT, Incoming
from relay.errors import BadBody, RemoteProtocolError
from relay.wire import kinds
from relay.wire.bodies import decode_body
from relay.wire.lenient_json import repair_json
from relay.wire.map_keys import UNCHECKED_BYTES_MAX, check_msgpack_keys
from relay.wire.message import Message
from relay.wire.size_limits import describe_fault

Tail = tuple[int, bytes]
"""The serialized args and kwargs that end a message: the number of elements, and their bytes."""
NO_TAIL: Final[Tail] = (0, b"")

FAULTS: Final = (msgspec.MsgspecError, cbor2.CBORError, ValueError, OverflowError, RecursionError, TypeError)
"""Errors caused by malformed input. ``TypeError`` comes from map keys that are not strings."""


class Serializer(Protocol):
    """Encodes and decodes WAMP messages in one format."""

    name: str
    text: bool

    def read(self, data: bytes) -> Any:
        """Decode a message. Raises ``RemoteProtocolError`` if it is invalid."""

    def body(self, args: Raw, kwargs: Raw, bare: bool = False) -> tuple[bytes, int, bytes]:
        """Convert args and kwargs to a relay message body.

        Return the body, its codec, and the original payload if the conversion changed a value (see ``convert``).

        With ``bare``, ``args`` is a single value instead of a list.

        Raises:
            RemoteProtocolError: args is not a list, or kwargs is not a dictionary.
            BadBody: A value cannot be converted.
        """

    def convert(self, args: Raw, kwargs: Raw) -> tuple[payload.Parts, bytes]:
        """Convert args and kwargs to JSON. Raises ``BadBody`` if a value cannot be converted.

        Return a pair. The first item holds the converted args and kwargs. The second is normally empty. If the
        conversion changed a value, it holds the original args and kwargs as a serialized list.
        """

    def tail(self, parts: payload.Parts) -> Tail:
        """Convert JSON args and kwargs to this format. Raises ``BadBody`` if it cannot represent them."""

    def prepare(self, text: bytes) -> Raw:
        """Convert a JSON value, so that ``write`` only has to copy it. Raises ``BadBody`` as ``tail`` does."""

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

    name = "json"
    text = True
    _decode = staticmethod(msgspec.json.Decoder(Incoming).decode)

    def read(self, data: bytes) -> Any:
        try:
            if not data.isascii():
                data.decode()
            try:
                return self._decode(data)
            except msgspec.DecodeError:
                return self._decode(repair_json(data))
        except FAULTS as error:
            raise RemoteProtocolError(f"invalid WAMP message: {describe_fault(error)}") from None

    def body(self, args: Raw, kwargs: Raw, bare: bool = False) -> tuple[bytes, int, bytes]:
        try:
            args_json = b"[%b]" % args if bare else bytes(args)
            kwargs_json = bytes(kwargs)
            body, codec = payload.pack(args_json, kwargs_json)
            if codec:
                LAST_VALID_JSON.body = body
                if not bare:
                    NEWEST.body = body
                    NEWEST.codec = codec
                    if kwargs_json in payload.NOTHING:
                        NEWEST.tail = (1, b"," + args_json)
                    else:
                        NEWEST.tail = self.tail((b"" if args_json in payload.NOTHING else args_json, kwargs_json))
            return body, codec, b""
        except FAULTS as error:
            raise RemoteProtocolError(f"args and kwargs: {describe_fault(error)}") from None

    def convert(self, args: Raw, kwargs: Raw) -> tuple[payload.Parts, bytes]:
        return (bytes(args), bytes(kwargs)), b""

    def tail(self, parts: payload.Parts) -> Tail:
        args, kwargs = parts
        if kwargs:
            return 2, b",%b,%b" % (args or b"[]", kwargs)
        return (1, b"," + args) if args else NO_TAIL

    def prepare(self, text: bytes) -> Raw:
        return Raw(text)

    def write(self, elements: Sequence[object], tail: Tail = NO_TAIL) -> bytes:
        return b"".join((msgspec.json.encode(elements)[:-1], tail[1], b"]"))


JSON: Final = JsonSerializer()


PAYLOAD_INDEX: Final = {codes.ERROR: 5, codes.PUBLISH: 4, codes.CALL: 4, codes.YIELD: 3}
"""The index of args in ERROR, PUBLISH, CALL and YIELD."""
_CBOR_FLOAT_ID: Final = re.compile(rb"\xfb[\x41-\x43]|\xfa[\x4f-\x5a]")
"""Matches the start of each CBOR float that is in the range of large IDs. A false match is harmless."""


def tail_of(serializer: Serializer, message: Message, bare: bool = False) -> Tail:
    """Serialize any message's body as args and kwargs. Raises ``BadBody`` if it does not match its codec.

    With ``bare``, the body is sent as args itself instead of inside a list.
    """
    # Fast path: the body has just arrived from another JSON client.
    if message.body is NEWEST.body and serializer is JSON and message.codec == NEWEST.codec and not bare:
        return NEWEST.tail
    if not message.body and not message.codec:
        return NO_TAIL
    if message.codec == kinds.MSGPACK and serializer is MSGPACK and not bare:
        decode_body(message.body, message.codec)  # A malformed body would make the client disconnect.
        return 1, b"\x91" + message.body

    args, kwargs = payload.unpack(message)
    return serializer.tail((args[1:-1], b"") if bare else (args, kwargs))


class MsgPackSerializer:
    """The ``wamp.2.msgpack`` serializer.

    It has two workarounds for wampy.js. The extension type for undefined values is read as null, and large IDs that
    arrive as floats are converted to integers.
    """

    name = "msgpack"
    text = False
    _decode = staticmethod(msgspec.msgpack.Decoder(Incoming).decode)
    _decode_elements = staticmethod(msgspec.msgpack.Decoder(list[Raw]).decode)
    _decode_ignoring_extensions = staticmethod(msgspec.msgpack.Decoder(ext_hook=lambda code, data: None).decode)

    def __init__(self) -> None:
        self._newest_conversion = (b"", 0, b"")

    def read(self, data: bytes) -> Any:
        try:
            if len(data) > UNCHECKED_BYTES_MAX:
                check_msgpack_keys(data)
            try:
                return self._decode(data)
            except msgspec.ValidationError:
                elements = self._decode_elements(data)
                code = self._decode_ignoring_extensions(elements[0]) if elements else None
                args_index = _payload_index(code, len(elements))
                head = [
                    _restore_integer_ids(self._decode_ignoring_extensions(element)) for element in elements[:args_index]
                ]
                return self._decode(msgspec.msgpack.encode(head + elements[args_index:]))
        except FAULTS as error:
            raise RemoteProtocolError(f"invalid WAMP message: {describe_fault(error)}") from None

    def convert(self, args: Raw, kwargs: Raw) -> tuple[payload.Parts, bytes]:
        try:
            (args_json, are_args_exact) = self._convert_to_json(args)
            (kwargs_json, are_kwargs_exact) = self._convert_to_json(kwargs)
            # Some clients send null or undefined for absent arguments, which other clients would reject.
            no_args = args_json in payload.NOTHING
            no_kwargs = kwargs_json in payload.NOTHING
            if (are_args_exact or no_args) and (are_kwargs_exact or no_kwargs):
                return (args_json, kwargs_json), b""

            elements = [self.encode([]) if no_args else bytes(args)]
            if not no_kwargs:
                elements.append(bytes(kwargs))
            return (args_json, kwargs_json), self.write((), (len(elements), b"".join(elements)))
        except FAULTS as error:
            raise BadBody(f"args and kwargs cannot be converted: {describe_fault(error)}") from None

    def split(self, original: bytes) -> tuple[Raw, Raw]:
        """Split an original payload, as returned by ``convert``, into args and kwargs."""
        # An original can come from a client's metadata, which ``read`` has not checked.
        if len(original) > UNCHECKED_BYTES_MAX:
            check_msgpack_keys(original)
        args, kwargs, *_ = *self._decode_elements(original), ABSENT, ABSENT
        return args, kwargs

    def body(self, args: Raw, kwargs: Raw, bare: bool = False) -> tuple[bytes, int, bytes]:
        (args_json, kwargs_json), original = self.convert(args, kwargs)
        try:
            body, codec = payload.pack(b"[%b]" % args_json if bare else args_json, kwargs_json)
        except FAULTS as error:
            raise RemoteProtocolError(f"args and kwargs: {describe_fault(error)}") from None
        if bare or not original:
            return body, codec, b""
        self._newest_conversion = (body, codec, original)
        return self._newest_conversion

    def has_just_converted(self, original: bytes, body: bytes, codec: int) -> bool:
        """Return whether the newest original payload that ``body`` has returned came with this body and codec."""
        return self._newest_conversion == (body, codec, original)

    def tail(self, parts: payload.Parts) -> Tail:
        args, kwargs = parts
        if not args and not kwargs:
            return NO_TAIL
        try:
            values = [_decode_json(args or b"[]")]
            if kwargs:
                values.append(_decode_json(kwargs))
            return len(values), b"".join(map(self.encode, values))
        except FAULTS as error:
            raise BadBody(f"the body cannot be represented in this WAMP serializer: {describe_fault(error)}") from None

    def prepare(self, text: bytes) -> Raw:
        _, data = self.tail((text, b""))
        return Raw(data)

    def write(self, elements: Sequence[object], tail: Tail = NO_TAIL) -> bytes:
        """Encode a message. An array of up to 15 elements starts with 0x90 plus its length."""
        tail_count, tail_bytes = tail
        return bytes((0x90 + len(elements) + tail_count,)) + self.encode(elements)[1:] + tail_bytes

    def encode(self, value: object) -> bytes:
        """Encode a single value."""
        return msgspec.msgpack.encode(value)

    def _convert_to_json(self, raw: Raw) -> tuple[bytes, bool]:
        """Return args or kwargs as JSON, and whether all values survived the conversion unchanged."""
        data = bytes(raw)
        if not data:
            return b"", True
        # These bytes mark binary values, which need converting. A false match inside a string is harmless.
        may_have_binary = b"\xc4" in data or b"\xc5" in data or b"\xc6" in data
        return _to_json(msgspec.msgpack.decode(data), may_have_binary)


class _CborValue:
    """Wraps the decoded args or kwargs of a CBOR message.

    The other serializers leave these undecoded, as ``msgspec.Raw``. A CBOR message is decoded all at once, so this
    class is used in place of ``Raw``.
    """

    __slots__ = ("may_have_float_ids", "value")

    def __init__(self, value: object, may_have_float_ids: bool = True) -> None:
        self.value = value
        self.may_have_float_ids = may_have_float_ids

    def __bytes__(self) -> bytes:
        return bytes(cbor2.dumps(self.value))


class CborSerializer(MsgPackSerializer):
    """The ``wamp.2.cbor`` serializer."""

    name = "cbor"

    def read(self, data: bytes) -> Any:
        try:
            value = cbor_values.loads(data)
            if not isinstance(value, list | tuple) or not value:
                raise ValueError("expected a non-empty array")

            may_have_ids = (b"\xfb" in data or b"\xfa" in data) and _CBOR_FLOAT_ID.search(data) is not None
            args_index = _payload_index(value[0], len(value))
            head = _restore_integer_ids(value[:args_index]) if may_have_ids else value[:args_index]
            message = self._decode(msgspec.msgpack.encode(head, enc_hook=_untagged))
            pairs = zip(("args", "kwargs"), value[args_index:], strict=False)
            return msgspec.structs.replace(message, **{name: _CborValue(item, may_have_ids) for name, item in pairs})
        except (EOFError, *FAULTS) as error:
            raise RemoteProtocolError(f"invalid WAMP message: {error.__cause__ or error}") from None

    def split(self, original: bytes) -> tuple[Any, Any]:
        args, kwargs, *_ = *map(_CborValue, cbor_values.loads(original)), ABSENT, ABSENT
        return args, kwargs

    def _convert_to_json(self, raw: Raw | _CborValue) -> tuple[bytes, bool]:
        if not isinstance(raw, _CborValue):
            return b"", True
        return _to_json(raw.value, binary=False, restores_ids=raw.may_have_float_ids)

    def write(self, elements: Sequence[object], tail: Tail = NO_TAIL) -> bytes:
        """Encode a message. An array of up to 23 elements starts with 0x80 plus its length."""
        tail_count, tail_bytes = tail
        return bytes((0x80 + len(elements) + tail_count,)) + self.encode(elements)[1:] + tail_bytes

    def encode(self, value: object) -> bytes:
        """Encode a single value."""
        return bytes(cbor2.dumps(value, default=_write_prepared))


def _write_prepared(encoder: cbor2.CBOREncoder, value: Raw) -> None:
    """Copy a value that ``prepare`` has returned. No other type is unknown to the encoder."""
    encoder.write(bytes(value))


MSGPACK: Final = MsgPackSerializer()
CBOR: Final = CborSerializer()


def _decode_json(data: bytes) -> Any:
    """Decode JSON, restoring the strings that represent bytes."""
    value = msgspec.json.decode(data)
    return payload.from_json_value(value) if b"\\u0000" in data else value


def _to_json(value: Any, binary: bool, restores_ids: bool = False) -> tuple[bytes, bool]:
    """Return ``value`` as JSON, and whether it can be restored exactly from that JSON.

    ``binary`` is a hint that the value contains bytes. ``restores_ids`` is passed to ``JsonConversion``.
    """
    # Fast path: the value consists of JSON's own types.
    if not binary and not restores_ids:
        try:
            text = msgspec.json.encode(value)
        except TypeError:
            pass  # It has a key or a value that ``JsonConversion`` must convert.
        else:
            if b"\\u0000" not in text and msgspec.json.decode(text) == value:
                return text, True
    conversion = payload.JsonConversion(restores_ids)
    text = msgspec.json.encode(conversion.convert(value))
    return text, conversion.is_exact


def _payload_index(code: object, length: int) -> int:
    """Return the index of args in a message of ``length`` elements whose type is ``code``."""
    return PAYLOAD_INDEX.get(code, length) if type(code) is int else length


def _restore_integer_ids(value: Any) -> Any:
    """Convert large IDs that some clients send as floats back to integers."""
    kind = type(value)
    if kind is dict and value:
        return {key: _restore_integer_ids(item) for key, item in value.items()}
    if kind is list and value:
        return [_restore_integer_ids(item) for item in value]
    return int(value) if kind is float and payload.is_float_id(value) else value


def _untagged(value: object) -> object:
    """Convert a value in a CBOR message's options that MessagePack cannot represent.

    A value with a CBOR tag is converted by ``cbor_values.decode_tagged``. Any other value becomes null.
    """
    return cbor_values.decode_tagged(value) if isinstance(value, cbor2.CBORTag) else None
