"""The two forms of the protocol, and what a body is in them.

=============  ============================  ===========================================
body           ``data`` in JSON              ``data`` in protobuf
=============  ============================  ===========================================
JSON, WAMP     inline                        the bytes of the body
text           a string                      likewise
MessagePack    its value as JSON             likewise
others         a string of base64            likewise
empty          ``null``                      empty
=============  ============================  ===========================================
"""

from __future__ import annotations

import base64
from collections.abc import Iterator
from typing import Any, Final, Protocol

import msgspec
from msgspec import Raw

from relay.dialects.centrifuge import commands, protobuf
from relay.dialects.payloads import checked, is_json, text_or_raw
from relay.wire import kinds
from relay.wire.bodies import decode_body
from relay.wire.message import Message

Json = dict[str, Any]
"""Any: as JSON has it. ``data`` is ``Raw``."""

NULL: Final = b"null"


class Encoding(Protocol):
    """One of them. ``text``: its payloads are UTF-8, and so is all that is made of them."""

    text: bool

    def read(self, data: bytes, commands_max: int) -> Iterator[tuple[int, object]]:
        """The commands of a frame: id and request, None for the answer to a ping. Raises ``Broken``."""

    def write(self, said: Json) -> bytes:
        """A reply."""

    def data(self, message: Message) -> Raw:
        """The body for the client. Raises ``BadBody``."""

    def chained(self, payload: bytes) -> Raw:
        """``payload``, or what has changed in it, for a client that gets deltas."""

    def codec(self, data: bytes) -> int:
        """What the client's ``data`` is for others."""


class JsonEncoding:
    """A line each."""

    text = True
    read = staticmethod(commands.read)

    def write(self, said: Json) -> bytes:
        """As ``Encoding``."""
        return msgspec.json.encode(said)

    def data(self, message: Message) -> Raw:
        """As ``Encoding``: in one line."""
        body, codec = message.body, message.codec
        if codec in (kinds.JSON, kinds.WAMP):
            # Lines part messages; in JSON they can only stand between its tokens.
            return Raw(checked(body).replace(b"\n", b" ") if body else NULL)
        if codec in (kinds.TEXT, kinds.MSGPACK):
            return Raw(msgspec.json.encode(decode_body(body, codec)))
        return Raw(b'"%b"' % base64.b64encode(body) if body else NULL)

    def chained(self, payload: bytes) -> Raw:
        """As ``Encoding``: a string, which holds both."""
        return Raw(msgspec.json.encode(payload.decode()))

    def codec(self, data: bytes) -> int:
        """As ``Encoding``."""
        return kinds.JSON if data else kinds.RAW


class ProtobufEncoding:
    """With lengths."""

    text = False
    read = staticmethod(protobuf.read)
    write = staticmethod(protobuf.write)

    def data(self, message: Message) -> Raw:
        """As ``Encoding``."""
        return Raw(message.body)

    def chained(self, payload: bytes) -> Raw:
        """As ``Encoding``."""
        return Raw(payload)

    def codec(self, data: bytes) -> int:
        """As ``Encoding``: most SDKs' applications send JSON."""
        if not data:
            return kinds.RAW
        return kinds.JSON if is_json(data) else text_or_raw(data)


JSON: Final = JsonEncoding()
PROTOBUF: Final = ProtobufEncoding()
