"""Carries a MessagePack or CBOR payload unchanged to the receivers that use the same serializer.

The body of a WAMP message is always JSON, which every protocol can deliver. Some MessagePack and CBOR values do not
survive the conversion to JSON. In that case, the args and kwargs as the client sent them (the *original*) are attached
to the message as the metadata ``wamp.msgpack`` or ``wamp.cbor``. Metadata also reaches other nodes and is stored in
histories. An original that is too large for metadata is put in an internal field instead, which
``relay.wire._originals`` carries to both.

An original fits if its size as base64, plus 512 bytes, is within ``limits.metadata_bytes_max``.
"""

from __future__ import annotations

import base64
from typing import Final

from relay.dialects.wamp import payload
from relay.dialects.wamp.serializers import FAULTS, MsgPackSerializer, Serializer, Tail
from relay.dialects.wamp.uris import RESERVED_PREFIX
from relay.errors import RelayError
from relay.wire import kinds
from relay.wire.message import Fields, Message

METADATA_BYTES_MAX: Final = 32_768
"""The maximum size of an original payload in the metadata, even if ``limits.metadata_bytes_max`` allows more."""
RESERVED_BYTES: Final = 512
"""The part of ``limits.metadata_bytes_max`` that is left for the message's other fields."""


def attached(fields: Fields | None, serializer: Serializer, original: bytes, metadata_bytes_max: int) -> Fields:
    """Return ``fields`` with ``original`` added."""
    fields = fields or {}
    if len(original) * 4 // 3 + RESERVED_BYTES > min(metadata_bytes_max, METADATA_BYTES_MAX):
        return fields | {kinds.ORIGINAL: serializer.name.encode() + original}
    metadata = fields.get(kinds.METADATA, {}) | {RESERVED_PREFIX + serializer.name: base64.b64encode(original).decode()}
    return fields | {kinds.METADATA: metadata}


def tail_of(serializer: Serializer, message: Message, parts: payload.Parts | None = None) -> Tail | None:
    """Return the original args and kwargs of ``message`` if the sender used ``serializer``, or else None.

    The original cannot simply be trusted, because a hook may have replaced the body, and any client can set metadata.
    It is therefore converted to JSON, and used only if the result equals the message's body.

    Args:
        parts: The decoded args and kwargs to compare with, instead of the message's body.
    """
    if not isinstance(serializer, MsgPackSerializer):
        return None

    name = serializer.name.encode()
    from_field = message.get(kinds.ORIGINAL, b"")
    from_metadata = message.get(kinds.METADATA, {}).get(RESERVED_PREFIX + serializer.name)
    if not from_metadata and not from_field.startswith(name):
        return None

    try:
        original = base64.b64decode(from_metadata) if from_metadata else from_field.removeprefix(name)
        expected = (message.body, message.codec) if parts is None else payload.pack(*parts)
        # A message is usually sent right after it has arrived, and then does not have to be converted again.
        if not serializer.has_just_converted(original, *expected):
            body, codec, original = serializer.body(*serializer.split(original))
            if (body, codec) != expected:
                return None
    except (RelayError, *FAULTS):
        return None
    if not original:
        return None

    # In both formats, the low bits of a short list's first byte are its length.
    return original[0] & 0x0F, original[1:]
