"""The stored form of a last value that is only for certain receivers.

A frame has no field for its audience, so both are wrapped together. Stores and backups carry the result like any frame.
It starts with a header whose name is not UTF-8, so it can never be mistaken for a plain frame.
"""

from __future__ import annotations

from typing import Final

import msgspec

from relay.errors import RemoteProtocolError
from relay.wire import kinds
from relay.wire._originals import unpack_original
from relay.wire.audience import Audience
from relay.wire.binary import decode_frame
from relay.wire.message import Message

_MARKER: Final = bytes(8) + b"\x01\x00\x00\x00\xff"
_decode_contents: Final = msgspec.msgpack.Decoder(tuple[Audience, bytes]).decode


def restrict_frame(frame: bytes, audience: object) -> bytes:
    """Return the stored form of an event's frame. It is empty if the audience is a function, which cannot be stored."""
    if audience is None or not frame:
        return frame
    if not isinstance(audience, Audience):
        return b""
    return _MARKER + msgspec.msgpack.encode((audience, frame))


def is_restricted(stored: bytes) -> bool:
    """Return whether a result of ``restrict_frame`` has an audience."""
    return stored.startswith(_MARKER)


def decode_stored_event(stored: bytes) -> Message:
    """Decode a result of ``restrict_frame``. Raises ``RemoteProtocolError``."""
    if not is_restricted(stored):
        return _decode_event(stored)
    try:
        audience, frame = _decode_contents(stored.removeprefix(_MARKER))
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"its receivers cannot be read: {error}") from None
    event = _decode_event(frame)
    event.fields = {**(event.fields or {}), kinds.AUDIENCE: audience}
    return event


def _decode_event(frame: bytes) -> Message:
    event = decode_frame(frame)
    unpack_original(event)
    return event
