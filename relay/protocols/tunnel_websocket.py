"""Accepts a tunnel client's connection inside a WebSocket, so that it can pass through an HTTP proxy."""

from __future__ import annotations

import math
from http import HTTPStatus
from typing import Any, Final

from twisted.internet.protocol import Factory
from twisted.protocols.policies import ProtocolWrapper, WrappingFactory

from relay.http.connection import HEAD_END
from relay.protocols.http.server import error_response
from relay.protocols.listener_context import PendingConnection, SetupProtocol, switch_protocol
from relay.protocols.websocket_admission import check_path_and_origin, resolve_client_address
from relay.wire import upgrade, websocket
from relay.wire.tunnels._websocket import MESSAGE_BYTES_MAX, SUBPROTOCOL, split_into_messages

PONG_INTERVAL_S: Final = 1.0
"""Pings are answered at most this often, so that pongs do not pile up for a client that does not read."""
_SUBPROTOCOL_HEADER: Final = f"\r\nsec-websocket-protocol: {SUBPROTOCOL}\r\n".encode()


def is_tunnel_upgrade(pending: PendingConnection, head: bytes) -> bool:
    """Return whether an upgrade request is for a tunnel connection that the listener can serve."""
    return pending.listener_context.tunnel_handshake is not None and _SUBPROTOCOL_HEADER in head.lower()


class TunnelUpgrade(SetupProtocol):
    """Responds to an upgrade request, whose headers must be complete, and starts the tunnel handshake."""

    __slots__ = ()

    def process_buffer(self) -> None:
        """Accept or reject the request."""
        pending = self.pending
        head, _, rest = self.data.partition(HEAD_END)
        request = _parse_request(head)
        if request is None:
            self.refuse(error_response(HTTPStatus.BAD_REQUEST, "this is not a valid WebSocket handshake"))
            return

        denial = check_path_and_origin(pending, request.path, request.origin, request.host)
        if denial is None:
            denial = resolve_client_address(pending, request.headers)
        if denial is not None:
            status, text = denial
            pending.listener_context.log_rejection("websocket", pending.host, text)
            self.refuse(error_response(status, text))
            return

        self.transport.write(upgrade.response(request, SUBPROTOCOL))
        switch_protocol(self.transport, TunnelWebSocket(pending), rest)


class TunnelWebSocket(ProtocolWrapper):
    """Presents a WebSocket's binary messages to the tunnel protocols as a byte stream."""

    transport: Any

    def __init__(self, pending: PendingConnection) -> None:
        context = pending.listener_context
        assert context.tunnel_handshake is not None
        super().__init__(WrappingFactory(Factory()), context.tunnel_handshake(pending))
        self._clock = context.clock
        self._parser = websocket.WebSocketMachine(server=True, message_bytes_max=MESSAGE_BYTES_MAX)
        self._ponged_at = -math.inf
        self._is_aborted = False

    def write(self, data: bytes) -> None:
        """Send ``data`` in binary messages."""
        frames = [websocket.server_frame(websocket.BINARY, payload) for payload in split_into_messages(data)]
        self.transport.write(b"".join(frames))

    def dataReceived(self, data: bytes) -> None:
        """Pass on the contents of complete messages."""
        if self._is_aborted:
            return
        for opcode, payload in self._parser.receive(data):
            if opcode == websocket.BINARY:
                self.wrappedProtocol.dataReceived(payload)
            elif opcode == websocket.PING:
                self._answer_ping(payload)
            elif opcode != websocket.PONG:
                self._abort()  # A carrier ends with a frame of its own, so a close frame is just a lost connection.
                return
        if self._parser.failed is not None:
            self._abort()

    def _answer_ping(self, payload: bytes) -> None:
        now = self._clock.seconds()
        if now - self._ponged_at >= PONG_INTERVAL_S:
            self._ponged_at = now
            self.transport.write(websocket.server_frame(websocket.PONG, payload))

    def _abort(self) -> None:
        self._is_aborted = True
        self.transport.abortConnection()


def _parse_request(head: bytes) -> upgrade.Request | None:
    """Parse an upgrade request. Unlike ``upgrade.read``, allow the repeated headers that a chain of proxies adds."""
    request_line, *lines = head.split(b"\r\n")
    headers = []
    lines_by_name = {}
    for line in lines:
        name, _, value = line.partition(b":")
        headers.append((name.lower(), value.strip()))
        if line.isascii():
            lines_by_name[name.lower()] = line

    request = upgrade.read(b"\r\n".join([request_line, *lines_by_name.values()]) + HEAD_END)
    if request is not None:
        request.headers = headers
    return request
