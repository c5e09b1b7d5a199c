"""Bodies of messages as the fields ``body``, ``text``, ``data`` and ``codec`` of a reply."""

from __future__ import annotations

from typing import Any

import msgspec

from relay.wire import kinds


def value_of(body: bytes, codec: int) -> dict[str, Any]:
    """A value where the body is one, else its bytes."""
    try:
        if codec == kinds.JSON:
            return {"body": msgspec.json.decode(body)}
        if codec == kinds.TEXT:
            return {"text": body.decode()}
    except (msgspec.DecodeError, UnicodeDecodeError):
        pass  # not what it says it is: the caller gets the bytes
    if codec == kinds.RAW and not body:
        return {}
    return {"data": body, "codec": kinds.CODECS.get(codec, str(codec))}


def whole(value: Any) -> Any:
    """``value`` with whole numbers where a point stands in them: 5.0 is one in JSON, and what some languages write."""
    if isinstance(value, float):
        return int(value) if value.is_integer() else value
    if isinstance(value, dict):
        return {key: whole(each) for key, each in value.items()}
    return [whole(each) for each in value] if isinstance(value, list) else value
