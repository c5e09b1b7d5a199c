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
from datetime import datetime
from math import isfinite
from typing import Any, Final

import cbor2
import msgspec
from msgspec import Raw

from relay.dialects.payloads import require_json
from relay.dialects.wamp.cbor_values import decode_tagged
from relay.dialects.wamp.messages import ID_MAX
from relay.errors import BadBody
from relay.wire import kinds
from relay.wire.bodies import decode_body
from relay.wire.message import Message
from relay.wire.size_limits import describe_fault

NOTHING: Final = (b"", b"null", b"[]", b"{}")
BYTES: Final = b'"\\u0000'
"""The start of a serialized JSON string that represents bytes."""

Parts = tuple[bytes, bytes]
"""args and kwargs as JSON. Each is empty if absent."""

FLOAT_IDS_FROM: Final = 2**32
"""wampy.js encodes integers from this value upwards as floats."""

_UNCHANGED: Final = frozenset((int, bool, type(None)))
"""Types that need no conversion. Skipping them speeds up large arrays."""
_MAY_HOLD_BYTES: Final = frozenset((str, list, dict))
_WITHOUT_EQUIVALENT: Final = frozenset((type(cbor2.undefined), cbor2.CBORSimpleValue, msgspec.msgpack.Ext))
_WITHOUT_ESCAPES: Final = bytes.maketrans(b'"\\', b"'/")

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
            raise BadBody(f"wamp body: {describe_fault(error)}") from None
        args = bytes(args_kwargs.args)
        kwargs = bytes(args_kwargs.kwargs)
        if args[:1] != b"[" or kwargs[:1] != b"{":
            raise BadBody("wamp body: args has to be an array and kwargs an object")
        return args, b"" if kwargs in NOTHING else kwargs

    if codec in (kinds.TEXT, kinds.MSGPACK):
        try:
            return msgspec.json.encode([to_json_value(decode_body(body, codec))]), b""
        except (TypeError, ValueError, RecursionError) as error:
            raise BadBody(f"the body cannot be converted to JSON: {describe_fault(error)}") from None
    return (b"[%b]" % _encode_binary(body), b"") if body else (b"", b"")


def to_json_value(value: Any) -> Any:
    """Convert a decoded MessagePack or CBOR ``value`` to one that can be encoded as WAMP's JSON."""
    return JsonConversion().convert(value)


def is_float_id(number: float) -> bool:
    """Return whether ``number`` may be a large ID, which some clients send as a float."""
    return FLOAT_IDS_FROM <= number <= ID_MAX and number.is_integer()


class JsonConversion:
    """Converts a decoded MessagePack or CBOR value to one that can be encoded as WAMP's JSON.

    A JSON client would take a string that starts with U+0000 for base64 data, and try to decode it. Such a string is
    therefore sent as bytes. Values that have no equivalent become null.

    A message can have a value in each of its bytes, and the node is blocked while they are converted. So everything is
    done in one pass.

    Args:
        restores_ids: Whether floats that may be IDs become integers, in plain lists and dictionaries.

    Attributes:
        is_exact: Whether ``from_json_value`` can restore everything that has been converted.
    """

    __slots__ = ("_restores_ids", "is_exact")

    def __init__(self, restores_ids: bool = False) -> None:
        self._restores_ids = restores_ids
        self.is_exact = True

    def convert(self, value: Any) -> Any:
        """Return the converted value, and leave ``value`` unchanged."""
        kind = type(value)
        if kind is list:
            if not value:
                return value
            items = []
            for item in value:
                items.append(item if type(item) in _UNCHANGED else self.convert(item))  # noqa: PERF401 - see above
            return items
        if kind is dict:
            entries = {}
            for key, item in value.items():
                json_key = key if type(key) is str else self._convert_key(key)
                entries[json_key] = item if type(item) in _UNCHANGED else self.convert(item)
            return entries
        if kind is bytes:
            return "\0" + binascii.b2a_base64(value, newline=False).decode()
        if kind is str and value[:1] != "\0":
            return value
        if kind is float and isfinite(value) and not (self._restores_ids and is_float_id(value)):
            return value
        return value if kind in _UNCHANGED else self._convert_unusual(value)

    def _convert_unusual(self, value: Any) -> Any:
        kind = type(value)
        if kind in _WITHOUT_EQUIVALENT:
            converted = None
        elif kind is cbor2.CBORTag:
            while type(value) is cbor2.CBORTag:
                value = decode_tagged(value)
            converted = self._convert_without_ids(value)
        elif kind is str:
            converted = self.convert(value.encode())
        elif kind is tuple:
            converted = self._convert_without_ids(list(value))
        elif kind is float:
            converted = int(value) if isfinite(value) else None
        elif kind is not datetime and isinstance(value, Mapping):
            return self._convert_without_ids(dict(value))
        else:
            converted = value  # msgspec writes it as a string.
        self.is_exact = False
        return converted

    def _convert_without_ids(self, value: Any) -> Any:
        if not self._restores_ids:
            return self.convert(value)
        self._restores_ids = False
        converted = self.convert(value)
        self._restores_ids = True
        return converted

    def _convert_key(self, key: Any) -> Any:
        """Convert a map key that is not a string to one that msgspec writes as a string."""
        self.is_exact = False
        if type(key) in (int, bytes):
            return key
        text = msgspec.json.encode(self._convert_without_ids(key))
        if text.startswith((b"[", b"{")):
            # Keys can be nested in keys, and each level would double the escapes. Replace quotes and backslashes.
            return text.translate(_WITHOUT_ESCAPES).decode()
        return msgspec.json.decode(text) if text.startswith(b'"') else text.decode()


def from_json_value(value: Any) -> Any:
    """Replace the strings that represent bytes in a decoded JSON ``value`` with bytes. Containers change in place."""
    kind = type(value)
    if kind is list:
        for index, item in enumerate(value):
            if item and type(item) in _MAY_HOLD_BYTES:
                value[index] = from_json_value(item)
    elif kind is dict:
        for key, item in value.items():
            if item and type(item) in _MAY_HOLD_BYTES:
                value[key] = from_json_value(item)
    elif kind is str and value[:1] == "\0":
        try:
            return binascii.a2b_base64(value[1:], strict_mode=True)
        except ValueError:
            pass  # An ordinary string that happens to start with U+0000.
    return value


def _decode_binary(text: bytes) -> bytes:
    try:
        return base64.b64decode(text[len(BYTES) : -1], validate=True)
    except binascii.Error:
        return b""


def _encode_binary(body: bytes) -> bytes:
    return b'%b%b"' % (BYTES, base64.b64encode(body))
