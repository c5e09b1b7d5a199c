"""The client's WebSocket framing, and the choice of framing for an address. It does no I/O.

A *framing* is an object that converts between messages and the bytes of one connection. All framings have the same
interface. ``opening`` holds the bytes to send first. ``receive`` accepts incoming data in chunks of any size. Messages
may be encoded once ``ready`` is true. ``output`` holds control data to send, such as WebSocket pongs and close frames.

The handshake follows RFC 6455 section 4.1: a GET request, and a 101 response with the requested subprotocol.
"""

from __future__ import annotations

import hashlib
from base64 import b64encode
from collections.abc import Callable
from typing import TYPE_CHECKING, Union

from relay.client.options import ClientOptions
from relay.client.protocol.reconnect import Address
from relay.client.transports.stream import FrameFraming, StreamFraming
from relay.errors import RelayError, RemoteProtocolError, Unavailable
from relay.wire import binary, kinds, text, websocket
from relay.wire.hosts import bracket_host
from relay.wire.message import Message
from relay.wire.size_limits import CLIENT_LIMIT

if TYPE_CHECKING:
    from relay.client.transports.secure import SecureFraming

HEAD_BYTES_MAX = 16_384  # The limit on the handshake response's headers.
_GUID = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"  # RFC 6455 section 1.3


class WebSocketFraming:
    """Encodes messages on a WebSocket.

    ``random_bytes`` generates the handshake key and the frame masks. It must be cryptographically secure.
    """

    def __init__(self, address: Address, frame_bytes_max: int, random_bytes: Callable[[int], bytes]) -> None:
        self.ready = False
        self.failed: RelayError | None = None
        self.output = b""
        is_json = address.form == "json"
        self._opcode = websocket.TEXT if is_json else websocket.BINARY
        self._encode_payload = text.encode_json if is_json else binary.encode_frame
        self._decode_payload: Callable[[bytes], Message] = text.decode_json if is_json else binary.decode_frame
        self._subprotocol = self._choose_subprotocol(address)
        self._random_bytes = random_bytes
        self._machine = websocket.WebSocketMachine(
            server=False, message_bytes_max=frame_bytes_max, limit_name=CLIENT_LIMIT
        )
        self._response_buffer = b""
        self._closed = False

        key = b64encode(random_bytes(16))
        self._expected_accept = b64encode(hashlib.sha1(key + _GUID, usedforsecurity=False).digest()).decode()
        self.opening = self._build_request(address, key.decode())

    def _choose_subprotocol(self, address: Address) -> str:
        return kinds.SUBPROTOCOL_JSON if address.form == "json" else kinds.SUBPROTOCOL_BINARY

    def _build_request(self, address: Address, key: str) -> bytes:
        lines = (
            f"GET {address.path} HTTP/1.1",
            f"Host: {bracket_host(address.host)}:{address.port}",
            "Upgrade: websocket",
            "Connection: Upgrade",
            f"Sec-WebSocket-Key: {key}",
            "Sec-WebSocket-Version: 13",
            f"Sec-WebSocket-Protocol: {self._subprotocol}",
            "",
            "",
        )
        return "\r\n".join(lines).encode()

    def encode(self, message: Message) -> bytes:
        """Encode ``message`` as one masked WebSocket message."""
        return websocket.client_frame(self._opcode, self._encode_payload(message), self._random_bytes(4))

    def receive(self, data: bytes) -> list[Message]:
        """Return the messages that ``data`` completes. A protocol error sets ``failed``."""
        messages: list[Message] = []
        if self._closed:
            return messages
        try:
            if not self.ready:
                data = self._receive_handshake(data)
            if data:
                self._receive_frames(data, messages)
        except RelayError as error:
            self.failed = error
        return messages

    def closing(self) -> bytes:
        """Return a close frame, unless one has already been sent."""
        if self._closed or not self.ready:
            return b""
        self._closed = True
        return self._control_frame(websocket.CLOSE, websocket.close_payload(1000))

    def _control_frame(self, opcode: int, payload: bytes) -> bytes:
        return websocket.client_frame(opcode, payload, self._random_bytes(4))

    def _receive_frames(self, data: bytes, messages: list[Message]) -> None:
        for opcode, payload in self._machine.receive(data):
            if opcode == self._opcode:
                messages.append(self._decode_payload(payload))
            elif opcode == websocket.PING:
                self.output += self._control_frame(websocket.PONG, payload)
            elif opcode == websocket.CLOSE:
                self._closed = True
                self.output += self._control_frame(websocket.CLOSE, payload)
            elif opcode != websocket.PONG:
                raise RemoteProtocolError("a WebSocket message has the wrong type for the subprotocol")
        if self._machine.failed is not None:
            raise self._machine.failed

    def _receive_handshake(self, data: bytes) -> bytes:
        """Parse the headers of the handshake response, and return the data after them."""
        self._response_buffer += data
        head, separator, rest = self._response_buffer.partition(b"\r\n\r\n")
        if not separator:
            if len(self._response_buffer) > HEAD_BYTES_MAX:
                raise RemoteProtocolError("the answer to the WebSocket request is too long")
            return b""
        self._response_buffer = b""

        status, *lines = head.decode("latin-1").split("\r\n")
        status_fields = status.split(" ", 2)
        if len(status_fields) < 2 or not status_fields[0].startswith("HTTP/1."):
            raise RemoteProtocolError("the server did not answer the WebSocket request with HTTP")
        if status_fields[1] != "101":
            is_server_error = status_fields[1].startswith("5")
            hint = "is a node running behind this address?" if is_server_error else "is the path right?"
            raise Unavailable(f"the server answered the WebSocket request with {' '.join(status_fields[1:])}; {hint}")

        headers: dict[str, str] = {}
        for line in lines:
            name, _, value = line.partition(":")
            headers[name.strip().lower()] = value.strip()
        if (
            headers.get("upgrade", "").lower() != "websocket"
            or headers.get("sec-websocket-accept") != self._expected_accept
        ):
            raise RemoteProtocolError("the answer to the WebSocket request is not a WebSocket handshake")
        if headers.get("sec-websocket-protocol") != self._subprotocol:
            raise Unavailable(f"the server does not speak {self._subprotocol} at this path")
        if "sec-websocket-extensions" in headers:
            raise RemoteProtocolError("the server uses a WebSocket extension that the client did not offer")

        self.ready = True
        return rest


Framing = Union[StreamFraming, WebSocketFraming, "SecureFraming"]


def framing_for(address: Address, options: ClientOptions, random_bytes: Callable[[int], bytes]) -> Framing:
    """Create the framing for a new connection to ``address``."""
    if address.websocket:
        return WebSocketFraming(address, options.frame_bytes_max, random_bytes)
    if address.scheme == "udp":
        return FrameFraming(options.frame_bytes_max)
    stream = StreamFraming(address.form, options.frame_bytes_max)
    if not address.key:
        return stream
    from relay.client.transports.secure import SecureFraming  # Lazy: it imports cryptography.

    return SecureFraming(stream, address, options.secure, random_bytes)
