"""Converts message bodies to the ``body``, ``text``, ``data`` and ``codec`` fields of admin replies."""

from __future__ import annotations

from typing import Any

import msgspec

from relay.wire import kinds
from relay.wire.bodies import DEPTH_MAX
from relay.wire.json_depth import is_deeper_than


def describe_body(body: bytes, codec: int, verbatim: bool = False) -> dict[str, Any]:
    """Return the reply fields for a body: decoded if it is JSON or text, and raw bytes otherwise.

    With ``verbatim``, JSON stays bytes too, because decoding it loses duplicate keys and the digits of long decimals.
    """
    try:
        if codec == kinds.JSON and not verbatim and not is_deeper_than(body, DEPTH_MAX):
            return {"body": msgspec.json.decode(body)}
        if codec == kinds.TEXT:
            return {"text": body.decode()}
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        pass  # The body does not match its codec, so return the bytes.
    if codec == kinds.RAW and not body:
        return {}
    return {"data": body, "codec": kinds.CODECS.get(codec, str(codec))}


def floats_to_ints(value: Any) -> Any:
    """Recursively convert floats such as 5.0 to integers. Some languages write JSON integers that way."""
    if isinstance(value, float):
        return int(value) if value.is_integer() else value
    if isinstance(value, dict):
        return {key: floats_to_ints(item) for key, item in value.items()}
    if isinstance(value, list):
        return [floats_to_ints(item) for item in value]
    return value
