"""Recognizes the valid messages that autobahn-python cannot decode.

It closes its connection when it meets one. One user could thus disconnect a back end, and fail everybody else's calls.

Whether it can decode MessagePack maps whose keys are not strings depends on its library, which it does not announce.
They have a check of their own, which the listener's ``wamp.strict_map_keys`` turns on.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Mapping
from typing import Final

import cbor2
import msgspec

from relay.dialects.wamp import payload, serializers
from relay.dialects.wamp.passthru import BARE
from relay.wire.json_depth import is_deeper_than
from relay.wire.message import Message

JSON_DEPTH_MAX: Final = 450
"""Its JSON scanner takes two of Python's 1,000 stack frames for each level."""

_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"')
_DIGITS_AS_ZEROS: Final = bytes.maketrans(b"123456789", b"000000000")
_TOO_MANY_DIGITS: Final = b"0" * 4301
_MSGPACK_MAPS: Final = frozenset((*range(0x80, 0x90), 0xDE, 0xDF))
_CUSTOM: Final = r"x_([a-z][\da-z_]+)?"
_PASSTHRU_VALUES: Final = {
    BARE: re.compile(f"cryptobox|mqtt|xbr|{_CUSTOM}"),
    "enc_serializer": re.compile(f"json|msgpack|cbor|ubjson|flatbuffers|{_CUSTOM}"),
}


def find_decoding_error(serializer: serializers.Serializer, message: bytes) -> str:
    """Return why the client would fail to decode a serialized message, or ""."""
    try:
        if serializer is serializers.JSON:
            _check_json(message)
        elif serializer is serializers.CBOR:
            _check_cbor(message)
        else:
            _check_msgpack(message)
    except serializers.FAULTS as error:
        return str(error)
    return ""


def find_map_key_error(message: bytes) -> str:
    """Return why the client's usual MessagePack library would fail to decode a serialized message, or ""."""
    # Imported lazily: many nodes never have such a client.
    import msgpack

    try:
        msgpack.unpackb(message)
    except serializers.FAULTS as error:
        return f"{str(error) or type(error).__name__} (wamp.strict_map_keys)"
    return ""


def find_passthru_error(options: Mapping[str, str], message: Message) -> str:
    """Return why the client would reject the opaque payload that has these options, or ""."""
    if BARE not in options:
        return ""
    for name, pattern in _PASSTHRU_VALUES.items():
        if name in options and not pattern.fullmatch(options[name]):
            return f"its {name} is unknown"

    args, kwargs = payload.unpack(message)
    value = args[1:-1]
    is_opaque = value.startswith(payload.BYTES) and not kwargs
    is_ordinary = value.startswith(b"[") or value in payload.NOTHING
    return "" if is_opaque or is_ordinary else "its opaque payload is not binary"


def _check_cbor(message: bytes) -> None:
    last = cbor2.loads(message)[-1]  # This fails at the same depth as the client.
    if isinstance(last, dict) and not all(isinstance(key, str) for key in last):
        raise ValueError("a key of its kwargs is not a string")


def _check_msgpack(message: bytes) -> None:
    last = msgspec.msgpack.decode(message, type=list[msgspec.Raw])[-1]
    if memoryview(last)[0] in _MSGPACK_MAPS:
        msgspec.msgpack.decode(last, type=dict[str, msgspec.Raw])  # The keys of kwargs must be strings.


def _check_json(text: bytes) -> None:
    """Raise ``ValueError`` where Autobahn's decoder would fail. That is written in Python, and too slow to run here."""
    if payload.BYTES in text:
        for string in _STRING.finditer(text):
            is_key = text.startswith(b":", string.end())
            if string[0].startswith(payload.BYTES) and not is_key:
                base64.b64decode(json.loads(string[0])[1:])
    if len(text) <= JSON_DEPTH_MAX:
        return

    if is_deeper_than(text, JSON_DEPTH_MAX):
        raise ValueError(f"it has more than {JSON_DEPTH_MAX} levels")
    if _TOO_MANY_DIGITS in text.translate(_DIGITS_AS_ZEROS):
        json.loads(text)  # Python refuses so many digits only in an integer.
