"""Converts the args and kwargs of a WAMP message to a relay message body, and back.

    args and kwargs         Body                                           Codec
    none                    empty                                          raw
    one arg, no kwargs      that value, as other protocols expect it       json, or raw for bytes
    anything else           ``{"args": […], "kwargs": {…}}``               wamp

This module works on JSON; ``serializers`` converts the other formats. WAMP represents bytes in JSON as a string that
consists of U+0000 followed by base64.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Mapping
from typing import Any, Final

import cbor2
import msgspec
from msgspec import Raw

from relay.dialects.payloads import require_json
from relay.dialects.wamp.cbor_values import decode_tagged
from relay.errors import BadBody
from relay.wire import kinds
from relay.wire.bodies import decode_body
from relay.wire.message import Message

NOTHING: Final = (b"", b"null", b"[]", b"{}")
BYTES: Final = b'"\\u0000'
"""The start of a serialized JSON string that represents bytes."""

Parts = tuple[bytes, bytes]
"""args and kwargs as JSON. Each is empty if absent."""

NUMBERS: Final = frozenset((int, float, bool, type(None)))
"""Types that need no conversion. Skipping them speeds up large arrays."""

_decode_single: Final = msgspec.json.Decoder(tuple[Raw]).decode
"""Decodes an array of exactly one element, and stops early on a longer one."""


class ArgsKwargs(msgspec.Struct):
    """A body with the codec ``wamp``."""

    args: Raw = Raw(b"[]")
    kwargs: Raw = Raw(b"{}")


_decode_args_kwargs: Final = msgspec.json.Decoder(ArgsKwargs).decode


def pack(args: bytes, kwargs: bytes) -> tuple[bytes, int]:
    """Convert JSON args and kwargs to a body and codec. Raises ``msgspec.DecodeError`` if they have the wrong type."""
    if kwargs in NOTHING:
        if args in NOTHING:
            return b"", kinds.RAW
        if args[:1] != b"[":
            raise msgspec.DecodeError("args: an array expected")
        try:
            only_arg = bytes(_decode_single(args)[0])
        except msgspec.ValidationError:
            if args[1:-1].isspace():
                return b"", kinds.RAW
            kwargs = b"{}"  # There are several args.
        else:
            data = _decode_binary(only_arg) if only_arg.startswith(BYTES) else b""
            return (data, kinds.RAW) if data else (only_arg, kinds.JSON)
    elif kwargs[:1] != b"{":
        raise msgspec.DecodeError("kwargs: expected an object")
    elif args in NOTHING:
        args = b"[]"
    elif args[:1] != b"[":
        raise msgspec.DecodeError("args: expected an array")
    return b'{"args":%b,"kwargs":%b}' % (args, kwargs), kinds.WAMP


def unpack(message: Message) -> Parts:
    """Convert any message's body to args and kwargs. Raises ``BadBody`` if it does not match its codec."""
    body = message.body
    codec = message.codec
    if codec == kinds.JSON:
        return (b"[%b]" % require_json(body), b"") if body else (b"", b"")

    if codec == kinds.WAMP:
        try:
            args_kwargs = _decode_args_kwargs(require_json(body))
        except (msgspec.DecodeError, RecursionError) as error:
            raise BadBody(f"wamp body: {error}") from None
        args = bytes(args_kwargs.args)
        kwargs = bytes(args_kwargs.kwargs)
        if args[:1] != b"[" or kwargs[:1] != b"{":
            raise BadBody("wamp body: args has to be an array and kwargs an object")
        return args, b"" if kwargs in NOTHING else kwargs

    if codec in (kinds.TEXT, kinds.MSGPACK):
        try:
            return msgspec.json.encode([to_json_value(decode_body(body, codec))]), b""
        except (TypeError, ValueError, RecursionError) as error:
            raise BadBody(f"the body cannot be converted to JSON: {error}") from None
    return (b"[%b]" % _encode_binary(body), b"") if body else (b"", b"")


def to_json_value(value: Any) -> Any:
    """Convert a decoded MessagePack or CBOR ``value`` to one that can be encoded as WAMP's JSON.

    A JSON client would take a string that starts with U+0000 for base64 data, and try to decode it. Such a string is
    therefore sent as bytes. Values that have no equivalent become null.
    """
    if isinstance(value, str):
        return to_json_value(value.encode()) if value.startswith("\0") else value
    if isinstance(value, bytes):
        return "\0" + base64.b64encode(value).decode()
    if isinstance(value, list | tuple):
        return [item if type(item) in NUMBERS else to_json_value(item) for item in value]
    if isinstance(value, Mapping):
        return {
            _convert_key(key): item if type(item) in NUMBERS else to_json_value(item) for key, item in value.items()
        }
    if isinstance(value, cbor2.CBORTag):
        return to_json_value(decode_tagged(value))
    if value is cbor2.undefined or isinstance(value, msgspec.msgpack.Ext | cbor2.CBORSimpleValue):
        return None
    return value


def _convert_key(key: Any) -> Any:
    """Convert a map key of any type to one that msgspec writes as a string."""
    if type(key) in (str, int, bytes):
        return key
    value = msgspec.to_builtins(to_json_value(key))
    if isinstance(value, list | dict):
        # Keys can be nested in keys, and each level would double the escapes. Replace quotes and backslashes.
        return msgspec.json.encode(value).decode().replace('"', "'").replace("\\", "/")
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def from_json_value(value: Any) -> Any:
    """Replace the strings that represent bytes in a decoded JSON ``value`` with bytes."""
    if isinstance(value, str):
        if value.startswith("\0"):
            try:
                return base64.b64decode(value[1:], validate=True)
            except ValueError:
                pass  # An ordinary string that happens to start with U+0000.
        return value
    if isinstance(value, dict):
        return {key: item if type(item) in NUMBERS else from_json_value(item) for key, item in value.items()}
    if isinstance(value, list):
        return [item if type(item) in NUMBERS else from_json_value(item) for item in value]
    return value


def _decode_binary(text: bytes) -> bytes:
    try:
        return base64.b64decode(text[len(BYTES) : -1], validate=True)
    except binascii.Error:
        return b""


def _encode_binary(body: bytes) -> bytes:
    return b'%b%b"' % (BYTES, base64.b64encode(body))
