"""Converts between Python values and message bodies, for the codecs that relay understands.

Handlers, clients and the command line use this module; bodies that are only forwarded are never decoded.
``docs/reference/protocol.md`` section 4, "Bodies", lists the codec numbers.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import Any, Final

import msgspec

from relay.errors import BadBody
from relay.wire import kinds
from relay.wire.map_keys import UNCHECKED_BYTES_MAX, check_body_keys, decode_untyped_msgpack
from relay.wire.size_limits import describe_fault
from relay.wire.typed import protobuf_bodies, pydantic_bodies
from relay.wire.typed.nested_objects import find_objects
from relay.wire.typed.pydantic_dataclasses import DATACLASSES_MODULE, mask_dataclasses
from relay.wire.typed.value_differences import is_secret_class

DEPTH_MAX: Final = 100
"""The maximum nesting depth of a JSON value that will be embedded in another message.

Without this limit, a value could be just shallow enough to decode, but too deep to encode once it is embedded. The
error would then affect the recipient instead of the sender.
"""
_OBJECT_CODECS: Final = (kinds.JSON, kinds.WAMP, kinds.MSGPACK)
_ASTERISKS: Final = b"****"
_ERRORS = (msgspec.MsgspecError, UnicodeError, TypeError, ValueError, OverflowError, RecursionError)


def encode_custom(value: object, keeps_bytes: bool = False, is_reply: bool = False) -> Any:
    """Convert a pydantic or Protobuf object to JSON types. This is an ``enc_hook`` for msgspec."""
    validator = pydantic_bodies.find_validator(type(value))
    if validator is None:
        return protobuf_bodies.to_builtins(value)
    return validator.serialize(value, keeps_bytes, is_reply=is_reply)


def decode_custom(cls: type, value: object) -> object:
    """Create a pydantic or Protobuf object from decoded values. This is a ``dec_hook`` for msgspec."""
    validator = pydantic_bodies.find_validator(cls)
    if validator is None:
        return protobuf_bodies.from_builtins(cls, value)
    return pydantic_bodies.from_builtins(validator, value)


encode_json: Final = msgspec.json.Encoder(enc_hook=encode_custom).encode
encode_msgpack: Final = msgspec.msgpack.Encoder(enc_hook=partial(encode_custom, keeps_bytes=True)).encode
encode_msgpack_reply: Final = msgspec.msgpack.Encoder(
    enc_hook=partial(encode_custom, keeps_bytes=True, is_reply=True)
).encode


def convert_value(value: Any, type: Any, str_keys: bool = False) -> Any:
    """Convert a decoded value to ``type``, as ``decode_body`` would. Raises ``msgspec.ValidationError``."""
    validator = pydantic_bodies.find_validator(type)
    if validator is not None:
        return validator.convert(value)
    return msgspec.convert(value, type, str_keys=str_keys, dec_hook=decode_custom)


def decode_json(body: bytes, type: Any, strict: bool = True) -> Any:
    """Decode JSON as ``type``. A pydantic type has its own rules for ``strict``. Raises ``msgspec.DecodeError``."""
    validator = pydantic_bodies.find_validator(type)
    if validator is not None:
        return validator.decode_json(body)
    if pydantic_bodies.has_pydantic_parts(type):
        decode = partial(msgspec.json.decode, type=type, strict=strict, dec_hook=decode_custom)
        return pydantic_bodies.decode_mixed_json(decode, body)
    return msgspec.json.decode(body, type=type, strict=strict, dec_hook=decode_custom)


def encode_body(value: Any, codec: int) -> bytes:
    """Encode ``value`` with ``codec``. Raises ``BadBody`` if the value or the codec is not supported."""
    try:
        if DATACLASSES_MODULE in sys.modules and codec in _OBJECT_CODECS:  # This spares other programs the call.
            value = mask_dataclasses(value, keeps_bytes=codec == kinds.MSGPACK)
        if codec in (kinds.JSON, kinds.WAMP):
            return encode_json(value)
        if codec == kinds.MSGPACK:
            return encode_msgpack(value)
        if codec == kinds.TEXT and isinstance(value, str):
            return value.encode()
        if codec == kinds.RAW and isinstance(value, (bytes, bytearray, memoryview)):
            return bytes(value)
        if codec in (kinds.PROTOBUF, kinds.RAW) and protobuf_bodies.is_message(value):
            return protobuf_bodies.serialize(value)
    except _ERRORS as error:
        raise BadBody(f"the body cannot be written as {kinds.CODECS[codec]}: {describe_fault(error)}") from None
    raise BadBody(f"a {type(value).__name__} cannot be written as {kinds.CODECS.get(codec, f'codec {codec}')}")


def refuse_masked_secrets(value: Any, body: bytes, codec: int = kinds.JSON) -> None:
    """Raise ``BadBody`` if a secret in ``value`` has become asterisks in ``body``, which has its encoded form.

    This is for a value whose reader needs it whole. A secret that its model reveals or excludes is accepted.
    """
    if codec not in _OBJECT_CODECS or _ASTERISKS not in body:
        return
    for secret in find_objects(value, is_secret_class, enters_models=True):
        mask = encode_body(secret, codec)
        if _ASTERISKS in mask and mask in body:
            raise BadBody(
                f"a {type(secret).__name__} in this {type(value).__name__} would arrive as asterisks; "
                "send it as plain text, or reveal it with a field_serializer"
            )


def decode_body(body: bytes, codec: int, type: Any = Any) -> Any:
    """Decode ``body`` as ``type``, which may be any type that msgspec or pydantic supports, or a Protobuf class.

    The ``raw`` codec yields bytes, and ``text`` yields a string. ``json`` and ``msgpack`` yield the value that was
    encoded. ``wamp`` yields a dictionary of args and kwargs. A Protobuf class is read from its binary form if the
    codec is ``protobuf`` or ``raw``, and otherwise from its JSON mapping.

    Raises ``BadBody`` if the body is malformed, does not match ``type``, or has an unsupported codec.
    """
    try:
        if len(body) > UNCHECKED_BYTES_MAX:
            if codec == kinds.MSGPACK and type is Any:
                return decode_untyped_msgpack(body)
            check_body_keys(body, codec, type)
        if codec in (kinds.JSON, kinds.WAMP):
            if type is Any:  # Fast path: most events are read without a type.
                return msgspec.json.decode(body)
            return decode_json(body, type)
        if codec == kinds.MSGPACK:
            validator = pydantic_bodies.find_validator(type)
            if validator is not None:
                return validator.decode_msgpack(body)
            return msgspec.msgpack.decode(body, type=type, dec_hook=decode_custom)
        if codec in (kinds.PROTOBUF, kinds.RAW) and protobuf_bodies.is_message_class(type):
            return protobuf_bodies.parse(body, type)
        if codec == kinds.TEXT:
            return convert_value(body.decode(), type)
        if codec == kinds.RAW:
            return body if type in (Any, bytes) else convert_value(body, type)
    except _ERRORS as error:
        raise BadBody(f"{kinds.CODECS[codec]} body: {describe_fault(error)}") from None
    raise BadBody(f"relay cannot read a body in {kinds.CODECS.get(codec, f'codec {codec}')}")


def body_of(value: Any) -> tuple[bytes, int]:
    """Encode ``value``, choosing the codec from its type. Return the body and the codec.

    Bytes use the ``raw`` codec, strings use ``text``, Protobuf messages use ``protobuf``, and anything else uses
    ``json``.
    """
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value), kinds.RAW
    if isinstance(value, str):
        return encode_body(value, kinds.TEXT), kinds.TEXT
    if protobuf_bodies.is_message(value):
        return protobuf_bodies.serialize(value), kinds.PROTOBUF
    return encode_body(value, kinds.JSON), kinds.JSON


def check_nesting[T](value: T, depth_max: int = DEPTH_MAX) -> T:
    """Return a decoded JSON value, or raise ``msgspec.DecodeError`` if it is nested deeper than ``depth_max``."""
    level: list[object] = [value]
    for _ in range(depth_max + 1):
        containers = [item for item in level if isinstance(item, dict | list)]
        if not containers:
            return value
        level = []
        for container in containers:
            level += container.values() if isinstance(container, dict) else container
    raise msgspec.DecodeError(f"at most {depth_max} levels of JSON are allowed")
