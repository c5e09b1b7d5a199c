"""The stored format of the session journal."""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

import msgspec

from relay.core.sessions.stored.positions import Position
from relay.interfaces.records import Publication
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Message

JOURNAL_REALM: Final = "\x1fjournal"
"""The realm that holds the journals. No client can enter it, because its name has a control character."""
BEGINNING: Final = Position(epoch="", offset=0, at_ms=0)
"""The position before the first entry, in any epoch."""


def journal_channel(realm: str) -> str:
    """Return the channel that holds a realm's journal. The realm's own name may not be a valid channel name."""
    return blake2b(realm.encode(), digest_size=16).hexdigest()


def position_of(epoch: str, entry: Publication) -> Position:
    """Return the position of a session that has just read ``entry``."""
    return Position(epoch, entry.offset, entry.at_ms)


def encode_entry(event: Message, *, is_retained: bool, skips_publisher: bool) -> bytes:
    """Encode an event for the journal. Raises ``RelayError``."""
    flags = event.flags
    if is_retained:
        flags |= kinds.RETAINED
    if skips_publisher:
        flags |= kinds.NO_ECHO
    return encode_frame(msgspec.structs.replace(event, flags=flags))


def decode_entry(entry: Publication) -> Message:
    """Return the event in a journal entry, with the internal fields that a frame cannot hold."""
    event = decode_frame(entry.frame)
    fields = event.fields or {}
    if event.flags & kinds.RETAINED:
        event.flags &= ~kinds.RETAINED
        fields[kinds.KEPT] = True
    if kinds.TTL_MS in fields:
        fields[kinds.ENDS_AT] = entry.at_ms + fields[kinds.TTL_MS]
    event.fields = fields or None
    return event
