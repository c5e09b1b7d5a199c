"""Interfaces for protocol adapters (dialects), message encoders and transfer filters."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, Protocol

from relay.errors import RemoteProtocolError
from relay.wire.message import Message

# An encoding identifies a combination of dialect, serialization and framing. Receivers with the same encoding share the
# encoded bytes. Other dialects use numbers from 8 up.
BINARY_STREAM: Final = 0
BINARY_MESSAGE: Final = 1
JSON_LINE: Final = 2
JSON_MESSAGE: Final = 3
WS_BINARY: Final = 4  # BINARY_MESSAGE inside one unmasked (server's) WebSocket frame
WS_JSON: Final = 5  # JSON_MESSAGE inside one unmasked WebSocket frame
GRPC: Final = 6  # a length-prefixed gRPC message


LOGOUT: Final = "wamp.close.logout"
"""The text of a goodbye with which a client asks the node to forget its login."""
DISCLOSE: Final = "wamp.disclose"
"""The metadata key with which a message asks that its sender's identity be shown to WAMP clients.

The node sets the key's value to the sender's role.
"""
PUBLISHER_INFO: Final = "centrifuge.info"
"""The metadata key under which a publication carries its publisher's info for Centrifuge clients, as JSON."""

Frame = Any
"""An encoded message, as returned by ``Dialect.encode`` and passed to ``IPeer.send``.

A message is encoded only once for all receivers that use the same encoding.
"""


class Dialect(Protocol):
    """A client protocol implemented as a state machine without I/O. Each connection has its own instance.

    On a byte stream, ``receive`` accepts chunks of any size. On a transport that preserves message boundaries, it
    accepts one whole message at a time. If the client violates the protocol, ``receive`` sets ``failed`` and returns
    the messages that preceded the violation. It must not be called again after that.
    """

    failed: RemoteProtocolError | None

    @property
    def name(self) -> str:
        """The name of the protocol."""

    @property
    def encoding(self) -> int:
        """The number that the dialect shares with those that encode a message as the same bytes."""

    def receive(self, data: bytes) -> Iterable[Message]:
        """Return the messages that ``data`` completes, in order."""

    def encode(self, message: Message) -> Frame:
        """Encode ``message`` for this connection's transport, including framing."""


class BoundedDialect(Dialect, Protocol):
    """A dialect whose frame size limit can be raised during the connection. Errors call it ``limit_name``."""

    frame_bytes_max: int
    limit_name: str


class Encoder(Protocol):
    """A stateless encoder, whose output can be shared by all receivers with the same encoding."""

    def __call__(self, message: Message) -> bytes:
        """Encode ``message``, including framing."""


class Filter(Protocol):
    """A reversible transformation of a message body, such as compression or a checksum."""

    name: str
    number: int

    def wrap(self, body: bytes) -> bytes:
        """Apply the filter to ``body``."""

    def unwrap(self, body: bytes, bytes_max: int) -> bytes:
        """Undo the filter. Raises ``FilterError`` if ``body`` is corrupt or the result would exceed ``bytes_max``."""
