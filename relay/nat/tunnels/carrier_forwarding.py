"""Forwards a tunnel client's second connection, which can arrive at any process, to the one that has its carrier.

client ─▶ listener ─▶ ``ForwardedCarrier`` ══ ``PeerStream`` ══▶ ``_RemoteConnection`` ─▶ ``ServerMuxSession``
"""

from __future__ import annotations

from typing import Final, Protocol

from relay.errors import NotFound
from relay.nat.tunnels.mux_session import MuxConnection, ServerMuxSession
from relay.nat.tunnels.peer_streams import PeerStream, PeerStreams, StreamAddress
from relay.nat.tunnels.registry import TunnelRegistry
from relay.nat.tunnels.tickets import issuer_of
from relay.wire.tunnels.frames import WELCOME
from relay.wire.tunnels.stream import NullSink

ATTACH: Final = "tunnels.attach"

AttachRequest = tuple[StreamAddress, tuple[bytes, int]]
"""A new stream, with the ticket and the number of bytes that the client has received."""


class ClientConnection(MuxConnection, Protocol):
    """A connection that a listener of this process has accepted."""

    def set_reading(self, is_reading: bool) -> None:
        """Resume or pause reading from the client."""


class ForwardedCarrier:
    """Takes the place of the carrier for one connection. It implements ``relay.protocols.tunnel.MuxTarget``."""

    _stream: PeerStream

    def __init__(self, streams: PeerStreams, ticket: bytes) -> None:
        self._streams = streams
        self._ticket = ticket

    def attach(self, connection: ClientConnection, received: int) -> None:
        """Present the ticket to the process that issued it."""
        sink = _ClientSink(connection)
        self._stream = self._streams.open(issuer_of(self._ticket), ATTACH, (self._ticket, received), sink)
        self._stream.is_carrier = True

    def receive(self, *chunks: bytes) -> None:
        """Forward bytes from the client."""
        self._stream.write(b"".join(chunks))

    def writable(self, is_writable: bool) -> None:
        """Resume or pause the data for the client."""
        if is_writable:
            self._stream.resume()
        else:
            self._stream.pause()

    def cut(self) -> None:
        """Report the loss of the connection, after its last bytes."""
        self._stream.close()

    def close(self, reason: str) -> None:
        """Abort the stream."""
        self._stream.reset(reason)


def serve_forwarded_carriers(registry: TunnelRegistry, streams: PeerStreams) -> None:
    """Accept the connections that other processes forward."""

    def attach(request: AttachRequest) -> None:
        address, (ticket, received) = request
        carrier = registry.find_by_ticket(ticket)
        if carrier is None:
            raise NotFound("no carrier has this ticket")
        carrier.attach(_RemoteConnection(carrier, streams, address), received)

    streams.requests.register(ATTACH, AttachRequest, attach)


class _ClientSink(NullSink):
    """Passes the carrier's data to the client."""

    def __init__(self, connection: ClientConnection) -> None:
        self._connection = connection
        self._is_accepted = False

    def data(self, data: bytes) -> None:
        self._is_accepted = True
        self._connection.write(data)

    def closed(self, reason: str) -> None:
        if not self._is_accepted:
            self._connection.write(WELCOME.pack(False, 0))
        self._connection.cut(graceful=True)

    def writable(self, is_writable: bool) -> None:
        self._connection.set_reading(is_writable)


class _RemoteConnection(NullSink):
    """Presents a stream from another process to a carrier as its ``MuxConnection``."""

    def __init__(self, carrier: ServerMuxSession, streams: PeerStreams, address: StreamAddress) -> None:
        self._carrier = carrier
        self._stream = streams.accept(address, self)
        self._stream.is_carrier = True

    def write(self, data: bytes) -> None:
        self._stream.write(data)

    def cut(self, graceful: bool) -> None:
        if graceful:
            self._stream.close()
        else:
            self._stream.reset("the carrier has dropped this connection")

    def data(self, data: bytes) -> None:
        self._carrier.receive(data)

    def closed(self, reason: str) -> None:
        self._carrier.cut()

    def writable(self, is_writable: bool) -> None:
        self._carrier.writable(is_writable)
