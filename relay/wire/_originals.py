"""Stores, forwards and removes the copy of a payload that ``relay.dialects.wamp.originals`` has attached to a message.

A frame's fields cannot hold a large one. In a store or between nodes, it therefore follows the body, and a reserved key
of the metadata gives its length.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from relay.errors import RemoteProtocolError
from relay.wire import kinds
from relay.wire.message import Fields, Message

METADATA_KEYS: Final = ("wamp.msgpack", "wamp.cbor")
PACKED_BYTES_MAX: Final = 2_000_000
"""The largest body and original that are carried together. They must fit in one of Raft's proposals."""

_LENGTH_KEY: Final = "relay.original-bytes"


def pack_original(message: Message) -> Message:
    """Return ``message``, or a copy whose frame includes the original payload."""
    fields = message.fields
    if fields is None or (kinds.ORIGINAL not in fields and _LENGTH_KEY not in fields.get(kinds.METADATA, ())):
        return message

    original = fields.get(kinds.ORIGINAL, b"")
    if len(message.body) + len(original) > PACKED_BYTES_MAX:
        original = b""
    # This also replaces a length that a client has set, by which it could cut a body that a hook has approved.
    metadata = fields.get(kinds.METADATA, {}) | {_LENGTH_KEY: str(len(original))}
    return replace(message, body=message.body + original, fields=fields | {kinds.METADATA: metadata})


def unpack_original(message: Message) -> None:
    """Undo ``pack_original`` in a message that has just been decoded. Raises ``RemoteProtocolError``."""
    fields = message.fields
    if fields is None or _LENGTH_KEY not in fields.get(kinds.METADATA, ()):
        return

    length = fields[kinds.METADATA].pop(_LENGTH_KEY)
    if not length.isdecimal() or int(length) > len(message.body):
        raise RemoteProtocolError("the length of an original payload is wrong")
    if not fields[kinds.METADATA]:
        del fields[kinds.METADATA]
    body_bytes = len(message.body) - int(length)
    if body_bytes < len(message.body):
        fields[kinds.ORIGINAL] = message.body[body_bytes:]
        message.body = message.body[:body_bytes]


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
