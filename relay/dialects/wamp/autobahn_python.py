"""Recognizes the valid messages that autobahn-python cannot decode.

It closes its connection when it meets one. A caller could thus disconnect a callee, and fail everybody else's calls.
"""

from __future__ import annotations

import base64
import json
import re
from itertools import accumulate
from typing import Final

import cbor2

from relay.dialects.wamp import payload, serializers

JSON_DEPTH_MAX: Final = 450
"""Its JSON scanner takes two of Python's 1,000 stack frames for each level."""
CBOR_DEPTH_MAX: Final = 400

_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"')
_DIGITS_AS_ZEROS: Final = bytes.maketrans(b"123456789", b"000000000")
_TOO_MANY_DIGITS: Final = b"0" * 4301
_DEPTH_CHANGES: Final = dict.fromkeys(b"[{", 1) | dict.fromkeys(b"]}", -1)
_ALL_BUT_BRACKETS: Final = bytes(byte for byte in range(256) if byte not in _DEPTH_CHANGES)


def find_decoding_error(serializer: serializers.Serializer, message: bytes) -> str:
    """Return why the client would fail to decode a serialized message, or ""."""
    try:
        if serializer is serializers.JSON:
            _check_json(message)
        elif serializer is serializers.CBOR and len(message) > CBOR_DEPTH_MAX:
            cbor2.loads(message)
    except serializers.FAULTS as error:
        return str(error)
    return ""


def _check_json(text: bytes) -> None:
    """Raise ``ValueError`` where Autobahn's decoder would fail. That is written in Python, and too slow to run here."""
    if payload.BYTES in text:
        for string in _STRING.finditer(text):
            is_key = text.startswith(b":", string.end())
            if string[0].startswith(payload.BYTES) and not is_key:
                base64.b64decode(json.loads(string[0])[1:])
    if len(text) <= JSON_DEPTH_MAX:
        return

    if text.count(b"[") + text.count(b"{") > JSON_DEPTH_MAX:
        brackets = _STRING.sub(b"", text).translate(None, _ALL_BUT_BRACKETS)
        if max(accumulate(map(_DEPTH_CHANGES.__getitem__, brackets))) > JSON_DEPTH_MAX:
            raise ValueError(f"it has more than {JSON_DEPTH_MAX} levels")
    if _TOO_MANY_DIGITS in text.translate(_DIGITS_AS_ZEROS):
        json.loads(text)  # Python refuses so many digits only in an integer.
