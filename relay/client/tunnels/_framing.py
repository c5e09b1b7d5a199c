"""Passes a carrier's bytes through the secure channel or a WebSocket, by treating them as the bodies of messages."""

from __future__ import annotations

import os

from relay.client.options import ClientOptions
from relay.client.protocol.reconnect import Address
from relay.client.transports.stream import StreamFraming
from relay.client.transports.websocket import Framing, WebSocketFraming
from relay.wire import kinds, websocket
from relay.wire.message import Message
from relay.wire.tunnels._websocket import MESSAGE_BYTES_MAX, SUBPROTOCOL, split_into_messages


def carrier_framing(address: Address, hello: bytes, options: ClientOptions) -> Framing | None:
    """Return a framing that sends ``hello`` after its own handshake, or None if the bytes are sent as they are."""
    if address.websocket:
        return RawWebSocketFraming(address, hello)
    if address.key:
        from relay.client.transports.secure import SecureFraming  # Lazy: it imports cryptography.

        return SecureFraming(RawFraming(hello), address, options.secure, os.urandom)
    return None


def as_message(data: bytes) -> Message:
    """Wrap a carrier's bytes for a framing."""
    return Message(kinds.PUSH, body=data)


class RawFraming(StreamFraming):
    """The framing inside the secure channel, which adds nothing to the bytes."""

    def __init__(self, opening: bytes) -> None:
        super().__init__("binary", 0)
        self.opening = opening
        self.encode = lambda message: message.body

    def receive(self, data: bytes) -> list[Message]:
        return [as_message(data)]


class RawWebSocketFraming(WebSocketFraming):
    """Sends the bytes in binary WebSocket messages."""

    def __init__(self, address: Address, hello: bytes) -> None:
        super().__init__(address, MESSAGE_BYTES_MAX, os.urandom)
        self._opcode = websocket.BINARY
        self._decode_payload = as_message
        self._hello = hello

    def encode(self, message: Message) -> bytes:
        payloads = split_into_messages(message.body)
        return b"".join([websocket.client_frame(websocket.BINARY, payload, os.urandom(4)) for payload in payloads])

    def _choose_subprotocol(self, address: Address) -> str:
        return SUBPROTOCOL

    def _receive_handshake(self, data: bytes) -> bytes:
        rest = super()._receive_handshake(data)
        if self.ready:
            self.output += self.encode(as_message(self._hello))
        return rest
