"""Removes the copy of a payload that ``relay.dialects.wamp.originals`` has attached to a message."""

from __future__ import annotations

from typing import Final

from relay.wire import kinds
from relay.wire.message import Fields

METADATA_KEYS: Final = ("wamp.msgpack", "wamp.cbor")


def without_original(fields: Fields | None) -> Fields | None:
    """Return ``fields`` without the original payload, from which receivers could read what a hook has replaced."""
    if fields is None:
        return None
    metadata = fields.get(kinds.METADATA, {})
    if kinds.ORIGINAL not in fields and not any(key in metadata for key in METADATA_KEYS):
        return fields

    remaining = {number: value for number, value in fields.items() if number != kinds.ORIGINAL}
    if metadata:
        remaining[kinds.METADATA] = {key: value for key, value in metadata.items() if key not in METADATA_KEYS}
    return remaining
