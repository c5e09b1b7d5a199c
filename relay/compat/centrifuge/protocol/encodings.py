"""The JSON and protobuf encodings of the Centrifuge protocol.

In protobuf, ``data`` always holds the bytes of the message body. In JSON it depends on the body's codec::

    JSON, WAMP     inline
    text           a string
    MessagePack    the value converted to JSON
    others         a base64 string
    empty          ``null``

An unpaired surrogate in a JSON string is replaced with U+FFFD. Protobuf data that is not JSON reaches other clients as
text or raw bytes.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator
from typing import Any, Final, Protocol

import msgspec
from msgspec import Raw

from relay.compat.centrifuge.protocol import commands, protobuf
from relay.dialects.payloads import is_json, require_json, text_or_raw
from relay.wire import kinds
from relay.wire.bodies import decode_body, encode_body
from relay.wire.message import Message

Json = dict[str, Any]
"""A JSON object, in which ``data`` is already encoded (a ``msgspec.Raw``)."""

NULL: Final = b"null"


class Encoding(Protocol):
    """A wire encoding of the protocol. ``text`` is True if payloads and their deltas must be UTF-8."""

    text: bool

    def read(self, data: bytes, commands_max: int) -> Iterator[tuple[int, object]]:
        """Yield each command's ID and request (None for a pong). Raises ``CentrifugeProtocolError``."""

    def write(self, document: Json) -> bytes:
        """Encode a reply or push."""

    def encode_data(self, message: Message) -> Raw:
        """Convert a message body to a ``data`` field. Raises ``BadBody`` if it is malformed."""

    def encode_delta_data(self, payload: bytes) -> Raw:
        """Convert a full payload or a delta to a ``data`` field, for a client that has enabled delta compression."""

    def detect_codec(self, data: bytes) -> int:
        """Return the relay codec of ``data`` received from the client."""


class JsonEncoding:
    """The JSON encoding, with one command or reply per line."""

    text = True
    read = staticmethod(commands.read)

    def write(self, document: Json) -> bytes:
        return msgspec.json.encode(document)

    def encode_data(self, message: Message) -> Raw:
        """Convert a message body to JSON on a single line."""
        body = message.body
        codec = message.codec
        if codec in (kinds.JSON, kinds.WAMP):
            # Newlines separate messages. In JSON they occur only between tokens, so replacing them is safe.
            return Raw(require_json(body).replace(b"\n", b" ") if body else NULL)
        if codec in (kinds.TEXT, kinds.MSGPACK):
            return Raw(encode_body(decode_body(body, codec), kinds.JSON))
        return Raw(b'"%b"' % base64.b64encode(body) if body else NULL)

    def encode_delta_data(self, payload: bytes) -> Raw:
        """Encode as a JSON string, which can hold either a payload or a delta."""
        return Raw(msgspec.json.encode(payload.decode()))

    def detect_codec(self, data: bytes) -> int:
        return kinds.JSON if data else kinds.RAW


class ProtobufEncoding:
    """The protobuf encoding, with length-prefixed commands and replies."""

    text = False
    read = staticmethod(protobuf.read)
    write = staticmethod(protobuf.write)

    def encode_data(self, message: Message) -> Raw:
        return Raw(message.body)

    def encode_delta_data(self, payload: bytes) -> Raw:
        return Raw(payload)

    def detect_codec(self, data: bytes) -> int:
        """Detect the codec from the content. Most applications send JSON."""
        if not data:
            return kinds.RAW
        return kinds.JSON if is_json(data) else text_or_raw(data)


JSON: Final = JsonEncoding()
PROTOBUF: Final = ProtobufEncoding()
