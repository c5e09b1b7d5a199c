"""Converts the core's messages to Centrifuge pushes (server-initiated messages).

Each push is encoded once and shared by all clients that use the same encoding.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from typing import ClassVar

from relay.compat.centrifuge.protocol import codes
from relay.compat.centrifuge.protocol.channels import channel_of
from relay.compat.centrifuge.protocol.client_info import client_info_of, publisher_info
from relay.compat.centrifuge.protocol.delta import compute_delta
from relay.compat.centrifuge.protocol.encodings import JSON, PROTOBUF, Encoding, Json
from relay.dialects.base import SharedEncoding
from relay.wire import kinds
from relay.wire.handshake import Member, read
from relay.wire.message import Message


def member_of(member: Member) -> Json:
    """Convert a presence member to a client info object."""
    return client_info_of(member.user, member.session, None if member.unverified else member.info)


def publication(message: Message, serializer: Encoding) -> Json:
    """Convert a live or historical event to a publication. Raises ``BadBody`` if its body is malformed."""
    document: Json = {"data": serializer.encode_data(message)}
    sender = message.sender
    fields = message.fields or {}
    info = publisher_info(fields.get(kinds.METADATA))
    if sender is not None:
        document["info"] = client_info_of(sender.user, sender.session, info)
    elif fields.get(kinds.FROM_SESSION):
        document["info"] = client_info_of(fields.get(kinds.FROM_USER, ""), fields[kinds.FROM_SESSION], info)

    offset = fields.get(kinds.OFFSET)
    if offset:
        document["offset"] = offset
        if offset == 1:
            document["epoch"] = fields.get(kinds.EPOCH)
    tags = fields.get(kinds.TAGS)
    if tags:
        document["tags"] = tags
    return document


def push(channel: str, push_key: str, document: Json) -> Json:
    """Wrap a channel notification in a push envelope."""
    return {"push": {"channel": channel, push_key: document}}


class EncodedPush(SharedEncoding):
    """An outgoing message for all clients of one encoding. ``data`` is the push, or empty if there is none."""

    serializer: ClassVar[Encoding]
    payload = b""
    """The base for the next delta. Set by ``encode_against``."""

    def __init__(self, message: Message) -> None:
        super().__init__(message)
        self._frame_by_base: dict[int, tuple[bytes | None, bytes]] = {}
        if message.kind == kinds.EVENT:
            self.name = message.name
            self._is_droppable = not message.get(kinds.OFFSET)
        document = self._build_push()
        self.data = b"" if document is None else self.serializer.write(self.apply_envelope(document))

    def frame(self, number: int) -> bytes:
        return self.data

    def encode_against(self, base: bytes | None) -> bytes:
        """Encode the event for a client whose previous payload was ``base``.

        A delta against ``base`` is used if it is shorter than the payload. The result is cached for all clients that
        have the same base.
        """
        cached = self._frame_by_base.get(id(base))
        if cached is not None:
            _, frame = cached
            return frame

        document = publication(self.message, self.serializer)
        if not self.payload:
            self.payload = bytes(document["data"])
        data = self.payload
        if base is not None:
            difference = compute_delta(base, data, self.serializer.text)
            if len(difference) < len(data):
                document["delta"] = True
                data = difference
        document["data"] = self.serializer.encode_delta_data(data)

        frame = self.serializer.write(self.apply_envelope(push(channel_of(self.message.name), "pub", document)))
        self._frame_by_base[id(base)] = base, frame  # Holding ``base`` prevents reuse of its id.
        return frame

    def apply_envelope(self, document: Json) -> Json:
        """Return the push in the envelope that these clients expect."""
        return document

    def _build_push(self) -> Json | None:
        message = self.message
        kind = message.kind
        if kind == kinds.EVENT:
            return push(channel_of(message.name), "pub", publication(message, self.serializer))
        if kind in (kinds.JOINED, kinds.LEFT):
            push_key = "join" if kind == kinds.JOINED else "leave"
            return push(channel_of(message.name), push_key, {"info": member_of(read(message, Member))})
        if kind == kinds.UNSUBSCRIBE:
            expired = codes.CODE_BY_RELAY_ERROR.get(message.get(kinds.ERROR_CODE, 0)) == codes.TOKEN_EXPIRED
            code = codes.SUBSCRIPTION_EXPIRED if expired else codes.UNSUBSCRIBED_BY_SERVER
            reason = codes.text_of(message)
            return push(channel_of(message.name), "unsubscribe", {"code": code, "reason": reason})
        if kind == kinds.PUSH:
            return {"push": {"message": {"data": self.serializer.encode_data(message)}}}
        return None


class JsonPush(EncodedPush):
    """A push encoded as JSON."""

    serializer = JSON


class ProtobufPush(EncodedPush):
    """A push encoded as protobuf."""

    serializer = PROTOBUF
