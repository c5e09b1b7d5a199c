"""Decodes stored events that have no flags, and no fields other than their sender. Most publications are like that.

The result has a ``Sender``, as a local publication has, so that delivery need not encode the sender's fields again.
"""

from __future__ import annotations

from functools import lru_cache
from struct import Struct
from typing import Final

from relay.core.journal.entries import ENTRY_FIELD
from relay.interfaces.records import Publication
from relay.wire import kinds
from relay.wire.binary import HEADER_BYTES, decode_frame
from relay.wire.message import Message
from relay.wire.senders import sender_of

CACHED_HEADS_MAX: Final = 4096
HEAD_BYTES_MAX: Final = 512
"""The size limit for a cached head, which is the part of a frame before its body."""

_NAME_AND_FIELD_SIZES: Final = Struct(">8xBxH")


def decode_plain_event(realm: str, publication: Publication, epoch: str) -> Message | None:
    """Return the event with its offset and epoch, or None if it is not a plain one."""
    frame = publication.frame
    name_bytes, field_bytes = _NAME_AND_FIELD_SIZES.unpack_from(frame)
    head_bytes = HEADER_BYTES + name_bytes + field_bytes
    if head_bytes > HEAD_BYTES_MAX or (field_bytes and frame[HEADER_BYTES + name_bytes] == ENTRY_FIELD):
        return None
    head = _decode_head(realm, frame[:head_bytes])
    if head is None:
        return None

    position = {kinds.OFFSET: publication.offset, kinds.EPOCH: epoch}
    return Message(head.kind, head.name, frame[head_bytes:], head.codec, fields=position, sender=head.sender)


@lru_cache(maxsize=CACHED_HEADS_MAX)
def _decode_head(realm: str, encoded: bytes) -> Message | None:
    head = decode_frame(encoded)
    fields = head.fields or {}
    user = fields.pop(kinds.FROM_USER, "")
    session = fields.pop(kinds.FROM_SESSION, "")
    device = fields.pop(kinds.FROM_DEVICE, "")
    # A ``Sender`` always has a session.
    if fields or head.flags or ((user or device) and not session):
        return None

    if session:
        head.sender = sender_of(realm, user, session, device)
    return head
