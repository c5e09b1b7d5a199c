"""The ``Message`` type, which every protocol adapter decodes to and encodes from.

The body is opaque bytes with a codec number; relay never inspects a body that it only forwards. Treat messages as
immutable: once passed to ``deliver``, a message is shared by all its receivers and their resume buffers.
"""

from __future__ import annotations

from typing import Any

import msgspec

from relay.wire._masked_repr import masked_repr
from relay.wire.kinds import (
    BIND,
    CONFLATION_KEY,
    FIELDS,
    HELLO,
    KINDS,
    LATEST,
    REFRESH,
    SESSION_KIND_MIN,
    SUBSCRIBE,
    UNRELIABLE,
    WELCOME,
)

# Maps field numbers to values. The field type (relay.wire.kinds.FIELDS) determines the Python type: uint -> int, text
# and outcome -> str, bytes -> bytes, present -> True, map -> dict[str, str], filters -> tuple[int, ...].
Fields = dict[int, Any]


class Sender(msgspec.Struct, frozen=True, gc=False):
    """The sender's identity, which the server attaches to each message. A session's messages share one instance.

    ``binary`` and ``json`` cache the encoded ``from_…`` fields (see ``relay.wire.binary.stamp`` and
    ``relay.wire.text.stamp_json``), so that they are not encoded again for every message.
    """

    realm: str
    user: str
    session: str
    device: str = ""
    binary: bytes = b""
    json: bytes = b""


class Message(msgspec.Struct, gc=False):
    """One protocol message, independent of its encoding. ``relay.wire.kinds`` defines kinds, flags and codecs.

    Attributes:
        name: The channel, pattern, procedure or route.
        seq: The number that pairs a request with its reply, or 0.
        fields: Optional fields by number, or None.
        sender: Set only by the server. Client-side decoders leave the ``from_…`` values in ``fields``.
    """

    kind: int
    name: str = ""
    body: bytes = b""
    codec: int = 0
    flags: int = 0
    seq: int = 0
    fields: Fields | None = None
    sender: Sender | None = None

    def __repr__(self) -> str:
        may_hold_credentials = self.kind in (HELLO, WELCOME, BIND, REFRESH, SUBSCRIBE)
        return masked_repr(self, "body") if may_hold_credentials else masked_repr(self)

    def get(self, number: int, default: Any = None) -> Any:
        """Return field ``number``, or ``default`` if it is absent."""
        return default if self.fields is None else self.fields.get(number, default)

    def describe(self) -> str:
        """Return a one-line summary for logs: kind, seq, name, field names and body size."""
        parts = [KINDS.get(self.kind, f"kind {self.kind}")]
        if self.seq:
            parts.append(f"#{self.seq}")
        if self.name:
            parts.append(self.name)
        if self.fields:
            field_names = [FIELDS[number][0] if number in FIELDS else str(number) for number in self.fields]
            parts.append("{" + " ".join(field_names) + "}")
        parts.append(f"{len(self.body)} B")
        return " ".join(parts)


def for_ordered_stream(message: Message, apart: int) -> Message:
    """Return a version of ``message`` that is sent on the session's ordered stream rather than out of band.

    ``apart`` is a bitmask of the flags that make the transport send a message out of band. These flags are cleared in
    the result. Like every frame on the ordered stream, the result is included in the frame count that is used to resume
    the session.

    Use this function for a message that is resent after a reconnect or replayed from a channel's history, because such
    messages must stay in order.
    """
    if not is_loose(message, apart):
        return message
    return msgspec.structs.replace(message, flags=message.flags & ~apart)


def place_of(message: Message) -> str:
    """Return a key made of the message's kind, name and conflation key.

    A newer message with the same key supersedes this one. A newline separates the name from the conflation key, which
    is unambiguous because names cannot contain control characters.
    """
    return f"{message.kind} {message.name}\n{message.get(CONFLATION_KEY, '')}"


def latest_key(message: Message) -> str | None:
    """Return the message's ``place_of`` key if it has the ``LATEST`` flag, or else None.

    If several out-of-band messages have the same key, only the newest is delivered.
    """
    return place_of(message) if message.flags & LATEST else None


def is_loose(message: Message, apart: int = UNRELIABLE) -> bool:
    """Return whether ``message`` travels out of band, that is, outside the session's ordered stream.

    Such a message is not included in the frame count that is used to resume the session. ``apart`` is a bitmask of the
    flags that make the transport send a message out of band. For a lossy transport, it is ``UNRELIABLE``.
    """
    return bool(message.flags & apart) and not message.seq and message.kind >= SESSION_KIND_MIN
