"""Lets the Python load generator connect over the client library's transports.

These are TLS, WebSocket, the secure channel, UDP, KCP and QUIC.

This module uses the library's framing and transports, but not its session logic, so the generator still handles each
frame itself. RELAY_CA names the PEM file to trust for TLS and QUIC, and RELAY_KCP_KEY sets the KCP key.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Any, Final

from relay.client.aio import AsyncioRuntime
from relay.client.options import ClientOptions, KcpSettings, TlsFiles
from relay.client.protocol.reconnect import parse
from relay.client.transports.websocket import Framing, framing_for
from relay.wire.message import Message

PLAIN: Final = ("tcp", "unix")
"""URL schemes that the generator handles directly, provided that the URL has no query."""


def is_plain(address: str) -> bool:
    """Return whether the generator can connect to ``address`` without the client library."""
    return address.partition("://")[0] in PLAIN and "?" not in address


class SdkConnection:
    """Converts between bytes and messages on one connection.

    It takes the place of the client library's ``TransportAdapter``.
    """

    def __init__(
        self,
        framing: Framing,
        opened: Callable[[SdkConnection], None],
        received: Callable[[Message], None],
        lost: Callable[[str], None],
    ) -> None:
        self._framing = framing
        self._opened = opened
        self._received = received
        self._lost = lost
        self._started = False
        self.transport: Any = None

    def send(self, message: Message) -> None:
        """Send one frame."""
        self.transport.write(self._framing.encode(message))

    def abort(self) -> None:
        """Close the connection immediately."""
        self.transport.abort()

    def _begin(self) -> None:
        if self._framing.ready and not self._started:
            self._started = True
            self._opened(self)

    # --- called by the client library's transports --------------------------------------------------------------------

    def opened(self, transport: Any, reached: bool = True) -> None:
        """Start the framing's handshake on a newly opened transport."""
        self.transport = transport
        if self._framing.opening:
            transport.write(self._framing.opening)
        self._begin()

    def reached(self) -> None:
        """Ignore the notification that the server has responded."""

    def received(self, data: bytes) -> None:
        """Decode received bytes and dispatch the messages."""
        framing = self._framing
        messages = framing.receive(data)
        if framing.output:
            output, framing.output = framing.output, b""
            self.transport.write(output)
        self._begin()
        for message in messages:
            self._received(message)
        if framing.failed is not None:
            self._lost(str(framing.failed))

    def writable(self, is_writable: bool) -> None:
        """Ignore backpressure; the workload's window already limits the data in flight."""

    def lost(self, reason: str) -> None:
        """Report that the connection was lost."""
        self._lost(reason)


def open_connection(
    address: str,
    opened: Callable[[SdkConnection], None],
    received: Callable[[Message], None],
    lost: Callable[[str], None],
) -> None:
    """Start connecting to ``address``, a client library URL. Raises ``ConfigError``."""
    loop = asyncio.get_running_loop()
    options = ClientOptions(
        tls=TlsFiles(ca=os.environ.get("RELAY_CA", "")), kcp=KcpSettings(key=os.environ.get("RELAY_KCP_KEY", ""))
    )
    parsed = parse(address)
    # Typed as Any because it stands in for a TransportAdapter.
    connection: Any = SdkConnection(framing_for(parsed, options, os.urandom), opened, received, lost)
    AsyncioRuntime(loop, options).open(parsed, connection)
