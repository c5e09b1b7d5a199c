"""The multiplexed connection that carries a client's tunnel traffic.

It connects to the same port on the node as the client's main connection.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import cast

from relay.client.aio import tls_context
from relay.client.options import ClientOptions
from relay.client.protocol.reconnect import Address
from relay.client.transports.proxied import destination_of
from relay.client.transports.unix_packet import open_packet_connection
from relay.client.transports.websocket import Framing
from relay.client.tunnels._framing import as_message, carrier_framing
from relay.client.tunnels.service import reason_of
from relay.errors import ConfigError, Gone, RelayError, Unavailable
from relay.util.platforms import limit_unsent_bytes
from relay.wire.tunnels.frames import HELLO, PREFACE, WELCOME
from relay.wire.tunnels.messages import Lease
from relay.wire.tunnels.mux import PING_S, SILENCE_S, UNSENT_BYTES_MAX, Mux, StreamAcceptor

STREAMS = ("tcp", "tls", "unix", "unixpacket", "ws", "wss")


class ClientMuxSession:
    """A multiplexer session with the node, whose streams survive reconnects. ``mux.over`` is true once it has ended."""

    def __init__(self, lease: Lease, listening: StreamAcceptor, options: ClientOptions) -> None:
        self.lease = lease
        self.mux = Mux(listening, lease.windows, time.monotonic, asyncio.get_running_loop().call_soon)
        self._options = options
        self._connection: _MuxConnection | None = None
        self._pinged_at = self._attached_at = time.monotonic()

    @property
    def attached(self) -> bool:
        """Whether the session currently has a connection."""
        return self.mux.pipe.attached

    async def connect(self, address: Address) -> None:
        """Connect or reconnect. Raises ``Gone`` if the node rejects the ticket, or another ``RelayError``."""
        if address.scheme not in STREAMS:
            raise ConfigError(f"tunnels need a URL with tcp, tls, unix, ws or wss, not {address}")

        self.cut()
        hello = HELLO.pack(PREFACE, self.lease.ticket.encode(), self.mux.received)
        framing = carrier_framing(address, hello, self._options)
        connection = self._connection = _MuxConnection(self.mux, hello, address, framing)
        loop = asyncio.get_running_loop()
        tls = self._options.tls
        try:
            async with asyncio.timeout(self._options.connect_timeout_s):
                if address.scheme == "unix":
                    await loop.create_unix_connection(lambda: connection, address.path)
                elif address.scheme == "unixpacket":
                    await open_packet_connection(connection, address.path)
                else:
                    context = tls_context(tls) if address.tls else None
                    server_name = (tls.server_name or address.host) if address.tls else None
                    destination = await destination_of(address, self._options.proxy)
                    await loop.create_connection(
                        lambda: connection, **destination, ssl=context, server_hostname=server_name
                    )
                await connection.handshake_done.wait()
        except OSError as error:
            self.cut()
            raise Unavailable(f"no connection for tunnels to {address}: {reason_of(error)}") from None
        if connection.refusal is not None:
            raise connection.refusal

    def cut(self) -> None:
        """Abort the current connection, but keep the session."""
        connection = self._connection
        self._connection = None
        if connection is not None:
            connection.abort()

    async def close(self, why: str) -> None:
        """End the session, and wait for the node to read the remaining data and close the connection."""
        was_attached = self.attached
        connection = self._connection
        self.mux.close(why)
        try:
            if was_attached and connection is not None:
                with suppress(TimeoutError):
                    await asyncio.wait_for(connection.lost.wait(), self._options.close_timeout_s)
        finally:
            self.cut()

    def tick(self) -> None:
        """Send keepalive pings and enforce timeouts. Call this periodically."""
        now = time.monotonic()
        if not self.attached:
            if now - self._attached_at > self.lease.away_s:
                self.mux.close("the node was unreachable for too long")
            return

        self._attached_at = now
        if now - self.mux.heard_at > SILENCE_S:
            self.cut()
        elif now - self._pinged_at >= PING_S:
            self._pinged_at = now
            self.mux.ping()


class _MuxConnection(asyncio.Protocol):
    """One connection of a mux session.

    ``handshake_done`` is set when the handshake ends. If the handshake failed, ``refusal`` holds the cause.
    """

    def __init__(self, mux: Mux, hello: bytes, address: Address, framing: Framing | None) -> None:
        self.handshake_done = asyncio.Event()
        self.lost = asyncio.Event()
        self.refusal: RelayError | None = None
        self._mux = mux
        self._address = address
        self._hello = hello
        self._partial_welcome: bytes | None = b""
        """The part of the node's handshake response received so far, or None once it is complete."""
        self._transport: asyncio.Transport | None = None
        self._framing = framing

    def abort(self, reason: RelayError | None = None) -> None:
        """Abort the connection and detach it from the multiplexer."""
        transport = self._transport
        self._transport = None
        if transport is not None:
            transport.abort()
            if self._partial_welcome is None:
                self._mux.pipe.detach()
        if not self.handshake_done.is_set():
            self.refusal = reason or Unavailable(f"{self._address} rejected the tunnel connection")
        self.handshake_done.set()
        self.lost.set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        with suppress(AttributeError, OSError):  # Not a TCP socket, or the option is unsupported.
            handle = transport.get_extra_info("socket")
            limit_unsent_bytes(handle, UNSENT_BYTES_MAX)
        self._transport.write(self._hello if self._framing is None else self._framing.opening)

    def data_received(self, data: bytes) -> None:
        if self._transport is None:
            return
        try:
            if self._framing is not None:
                data = b"".join([message.body for message in self._framing.receive(data)])
                self._transport.write(self._framing.output)
                self._framing.output = b""
                if self._framing.failed is not None:
                    self.abort(self._framing.failed)
                    return

            if self._partial_welcome is not None:
                data = self._receive_welcome(self._partial_welcome + data)
            if data:
                self._mux.receive(data)
        except RelayError as error:
            if self._partial_welcome is None:
                self._mux.close(str(error))
            self.abort(error)

    def connection_lost(self, exc: Exception | None) -> None:
        self.abort()

    def pause_writing(self) -> None:
        if self._transport is not None:
            self._mux.writable(False)

    def resume_writing(self) -> None:
        if self._transport is not None:
            self._mux.writable(True)

    def _receive_welcome(self, data: bytes) -> bytes:
        """Parse the node's handshake response, and return the data after it."""
        self._partial_welcome = data
        if data[:1] > b"\x01":  # A welcome starts with a Boolean, so this is another protocol.
            self.abort()
        if len(data) < WELCOME.size or self._transport is None:
            return b""

        is_ticket_valid, received = WELCOME.unpack_from(data)
        if not is_ticket_valid:
            raise Gone("the node does not know this client's tunnels", temporary=True)
        self._partial_welcome = None
        self._mux.attach(self._write, received)
        self.handshake_done.set()
        return data[WELCOME.size :]

    def _write(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(data if self._framing is None else self._framing.encode(as_message(data)))
