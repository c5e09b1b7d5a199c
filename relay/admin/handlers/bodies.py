"""Converts message bodies to the ``body``, ``text``, ``data`` and ``codec`` fields of admin replies."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from relay.wire import kinds
from relay.wire.bodies import DEPTH_MAX
from relay.wire.json_depth import is_deeper_than
from relay.wire.typed.rounded_decimals import is_rounded

# A float keeps any number without so many digits or so large an exponent. A regular expression would be slower.
_NUMBER_SHAPES: Final = bytes.maketrans(b"123456789.E", b"0000000000e")
_LONG_DIGITS: Final = b"0" * 16
_LONG_EXPONENT: Final = b"0e000"


def describe_body(body: bytes, codec: int, verbatim: bool = False, embeds: bool = False) -> dict[str, Any]:
    """Return the reply fields for a body: decoded if it is JSON or text, and raw bytes otherwise.

    JSON stays bytes too if decoding would lose a part of it, or with ``verbatim``, which also keeps its spelling.
    With ``embeds``, the reply will be written as JSON, and so can hold the body's own text instead of its value.
    """
    try:
        if codec == kinds.JSON and not verbatim and not is_deeper_than(body, DEPTH_MAX):
            value = msgspec.json.decode(body)  # One body that cannot be read would spoil a whole page.
            if embeds:
                return {"body": msgspec.Raw(body.replace(b"\n", b" "))}  # Some replies are separated by newlines.
            encoded = msgspec.json.encode(value)
            is_unchanged = encoded == body or encoded == msgspec.json.format(body, indent=-1)
            if is_unchanged or not (_has_lost_keys(body, encoded) or _has_rounded_number(body)):
                return {"body": value}
        if codec == kinds.TEXT:
            return {"text": body.decode()}
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        pass  # The body does not match its codec, so return the bytes.
    if codec == kinds.RAW and not body:
        return {}
    return {"data": body, "codec": kinds.CODECS.get(codec, str(codec))}


def _has_lost_keys(body: bytes, encoded: bytes) -> bool:
    """Return whether ``body`` has duplicate keys, given its value encoded again. Each key has a colon."""
    escaped_colons = 0
    if b"\\u003" in body:
        escaped_colons = body.replace(b"\\\\", b"").lower().count(b"\\u003a")
    return body.count(b":") + escaped_colons != encoded.count(b":")


def _has_rounded_number(body: bytes) -> bool:
    shape = body.translate(_NUMBER_SHAPES, b"-")
    if _LONG_DIGITS not in shape and _LONG_EXPONENT not in shape:
        return False
    numbers: list[str] = []
    msgspec.json.Decoder(float_hook=numbers.append).decode(body)
    # Some encoders write every float with 17 digits, such as 0.1 as 0.10000000000000001.
    return any(number != f"{float(number):.17g}" and is_rounded(number) for number in numbers)


def floats_to_ints(value: Any) -> Any:
    """Recursively convert floats such as 5.0 to integers. Some languages write JSON integers that way."""
    if isinstance(value, float):
        return int(value) if value.is_integer() else value
    if isinstance(value, dict):
        return {key: floats_to_ints(item) for key, item in value.items()}
    if isinstance(value, list):
        return [floats_to_ints(item) for item in value]
    return value
