"""The stored format of the session journal, and of a history's references to it."""

from __future__ import annotations

from hashlib import blake2b
from struct import Struct
from typing import Final, NamedTuple

import msgspec

from relay.errors import BadBody
from relay.interfaces.records import Publication
from relay.wire import kinds
from relay.wire._originals import pack_original
from relay.wire.binary import FIELD_SECTION_BYTES_MAX, HEADER_BYTES, encode_frame
from relay.wire.message import Message
from relay.wire.restricted_frames import decode_stored_event, restrict_frame

JOURNAL_REALM: Final = "\x1fjournal"
"""The realm that holds the journals. No client can enter it, because its name has a control character."""
ENTRY_FIELD: Final = 127
"""The number of the field in which a history's stored frame has the offset and epoch of its journal entry.

It is always the first field. The protocol does not have it, so ``decode_frame`` skips it, and no client can send it.
"""
_ENVELOPE: Final = 0
"""The kind of an entry whose body is an event with its audience. It has the event's name, by which Redis selects it."""
_NAME_AND_FIELD_SIZES: Final = Struct(">8xBxH")
_ENTRY_FIELD_HEAD: Final = Struct(">BHQ")
_OFFSET_BYTES: Final = 8
_SIZE_BYTES: Final = 2

EntryId = tuple[str, int]
"""The epoch and the offset of an entry."""


class Position(NamedTuple):
    """The last entry that has been read, and when it was published, in Unix milliseconds."""

    epoch: str
    offset: int
    at_ms: int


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
    frame = encode_frame(pack_original(msgspec.structs.replace(event, flags=flags)))
    audience = event.get(kinds.AUDIENCE)
    if audience is None:
        return frame
    return encode_frame(Message(_ENVELOPE, event.name, restrict_frame(frame, audience)))


def decode_entry(entry: Publication) -> Message:
    """Return the event in a journal entry, with the internal fields that a frame cannot hold."""
    event = decode_stored_event(entry.frame)
    if event.kind == _ENVELOPE:
        event = decode_stored_event(event.body)
    fields = event.fields or {}
    if event.flags & kinds.RETAINED:
        event.flags &= ~kinds.RETAINED
        fields[kinds.KEPT] = True
    if kinds.TTL_MS in fields:
        fields[kinds.ENDS_AT] = entry.at_ms + fields[kinds.TTL_MS]
    event.fields = fields or None
    return event


def add_entry_id(frame: bytes, entry_id: EntryId) -> bytes:
    """Return a frame for a history, with the field ``ENTRY_FIELD``. Raises ``BadBody`` if there is no room for it."""
    epoch, offset = entry_id
    encoded_epoch = epoch.encode()
    field = _ENTRY_FIELD_HEAD.pack(ENTRY_FIELD, _OFFSET_BYTES + len(encoded_epoch), offset) + encoded_epoch
    name_bytes, field_bytes = _NAME_AND_FIELD_SIZES.unpack_from(frame)
    field_bytes += len(field)
    if field_bytes > FIELD_SECTION_BYTES_MAX:
        raise BadBody(f"the stored fields have {field_bytes} bytes; at most {FIELD_SECTION_BYTES_MAX} are allowed")

    header = frame[: HEADER_BYTES - _SIZE_BYTES] + field_bytes.to_bytes(_SIZE_BYTES)
    name_end = HEADER_BYTES + name_bytes
    return b"".join((header, frame[HEADER_BYTES:name_end], field, frame[name_end:]))


def read_entry_id(frame: bytes) -> EntryId | None:
    """Return the journal entry that a history's well-formed frame names, or None if it has none."""
    name_bytes, field_bytes = _NAME_AND_FIELD_SIZES.unpack_from(frame)
    start = HEADER_BYTES + name_bytes
    if field_bytes < _ENTRY_FIELD_HEAD.size or frame[start] != ENTRY_FIELD:
        return None
    _, size, offset = _ENTRY_FIELD_HEAD.unpack_from(frame, start)
    epoch_start = start + _ENTRY_FIELD_HEAD.size
    return frame[epoch_start : epoch_start + size - _OFFSET_BYTES].decode(errors="replace"), offset
