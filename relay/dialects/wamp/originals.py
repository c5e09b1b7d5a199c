"""Carries a MessagePack or CBOR payload unchanged to the receivers that use the same serializer.

The body of a WAMP message is always JSON, which every protocol can deliver. If the conversion to JSON changed a value,
the original args and kwargs accompany the body as the metadata ``wamp.msgpack`` or ``wamp.cbor``, so that they also
reach other nodes and histories. An original that is too large for metadata travels in a field that stays on this node.
"""

from __future__ import annotations

import base64
from typing import Final

from relay.dialects.wamp import payload
from relay.dialects.wamp.serializers import FAULTS, MsgPackSerializer, Serializer, Tail
from relay.dialects.wamp.uris import OWN
from relay.errors import RelayError
from relay.wire import kinds
from relay.wire.message import Fields, Message

METADATA_BYTES_MAX: Final = 32_768
"""The most that an original adds to the metadata, whatever ``limits.metadata_bytes_max`` allows."""
RESERVED_BYTES: Final = 512
"""The part of ``limits.metadata_bytes_max`` that is left for the message's other fields."""


def attached(fields: Fields | None, form: Serializer, original: bytes, metadata_bytes_max: int) -> Fields:
    """Return ``fields`` with ``original`` added."""
    fields = fields or {}
    if len(original) * 4 // 3 + RESERVED_BYTES > min(metadata_bytes_max, METADATA_BYTES_MAX):
        return fields | {kinds.ORIGINAL: form.name.encode() + original}
    metadata = fields.get(kinds.METADATA, {}) | {OWN + form.name: base64.b64encode(original).decode()}
    return fields | {kinds.METADATA: metadata}


def tail_of(form: Serializer, message: Message, parts: payload.Parts | None = None) -> Tail | None:
    """Return the original args and kwargs of ``message`` if they are in ``form``, or else None.

    The original is used only if it converts to the message's body, or to ``parts`` if they are given. A hook may have
    replaced the body, and any client can set metadata.
    """
    if not isinstance(form, MsgPackSerializer):
        return None
    name, local = form.name.encode(), message.get(kinds.ORIGINAL, b"")
    text = message.get(kinds.METADATA, {}).get(OWN + form.name)
    if not text and not local.startswith(name):
        return None
    try:
        elements = form.split(base64.b64decode(text) if text else local.removeprefix(name))
        expected = (message.body, message.codec) if parts is None else payload.pack(*parts)
        body, codec, original = form.body(*elements)
    except (RelayError, *FAULTS):
        return None
    if not original or (body, codec) != expected:
        return None
    # In both formats, the low bits of a short list's first byte are its length.
    return original[0] & 0x0F, original[1:]
