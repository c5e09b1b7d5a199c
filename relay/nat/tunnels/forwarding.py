"""Connects the reverse proxy of one node to an HTTP tunnel on another.

visitor ─▶ proxy ─▶ ``RemoteConnector`` ══ ``PeerStream`` ══▶ ``accept_stream`` ─▶ tunnel
"""

from __future__ import annotations

import os
from functools import partial
from typing import Any, Final

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.interfaces import IProtocol

from relay.errors import NotFound, RelayError
from relay.http.message import HttpPeer
from relay.nat.tunnels.http_ingress import ByteStream, StreamTransport
from relay.nat.tunnels.peer_streams import PeerStream, PeerStreams
from relay.nat.tunnels.registry import TunnelRegistry
from relay.util.node_ids import NodeId
from relay.wire.tunnels.resumable_pipe import Soon

CONNECT: Final = "tunnels.connect"
STREAM_ID_BYTES: Final = 12


class ConnectRequest(msgspec.Struct, frozen=True):
    """Asks for a stream from ``node`` to a tunnel, for the visitor at ``host`` and ``port``."""

    node: NodeId
    stream: bytes
    name: str
    label: str
    host: str
    port: int


@attrs.frozen
class RemoteConnector:
    """Opens the proxy's connections to one tunnel on ``node``."""

    streams: PeerStreams
    node: NodeId
    name: str
    label: str
    soon: Soon

    def open(self, protocol: IProtocol, client: HttpPeer) -> Deferred[Any]:
        """Connect ``protocol`` to the tunnel."""
        return Deferred.fromCoroutine(self._connect(protocol, client))

    async def _connect(self, protocol: IProtocol, client: HttpPeer) -> IProtocol:
        requests = self.streams.requests
        stream_id = os.urandom(STREAM_ID_BYTES)
        port = getattr(client.address, "port", 0)
        request = ConnectRequest(requests.node, stream_id, self.name, self.label, client.host, port)
        try:
            await requests.call(self.node, CONNECT, request, None)
        except RelayError as error:
            raise ConnectionRefusedError(string=str(error)) from None

        transport = StreamTransport(partial(PeerStream, self.streams, self.node, stream_id), protocol, self.soon)
        protocol.makeConnection(transport)  # type: ignore[arg-type]  # it has the methods that ``Connector`` requires
        return protocol


def accept_stream(registry: TunnelRegistry, streams: PeerStreams, request: ConnectRequest) -> None:
    """Join another node's stream to a new stream of a local tunnel. Raises ``Full`` or ``NotFound``."""
    endpoint = registry.endpoints.get(request.name)
    tunnels = [] if endpoint is None else endpoint.tunnels
    tunnel = next((tunnel for tunnel in tunnels if tunnel.label == request.label), None)
    if tunnel is None:
        raise NotFound(f"the tunnel {request.name} has closed")

    to_peer = _Splice()
    to_tunnel = _Splice()
    unspecified_host = "::" if ":" in request.host else "0.0.0.0"
    to_tunnel.destination = to_peer.source = tunnel.open(to_peer, request.host, request.port, unspecified_host)
    to_peer.destination = to_tunnel.source = PeerStream(streams, request.node, request.stream, to_tunnel)


class _Splice:
    """The sink of ``source``, which passes everything on to ``destination``."""

    source: ByteStream
    destination: ByteStream

    def data(self, data: bytes) -> None:
        self.destination.write(data)

    def ended(self) -> None:
        """Close both streams, since HTTP does not use half-close."""
        self.destination.close()
        self.source.close()

    def closed(self, reason: str) -> None:
        if reason:
            self.destination.reset(reason)
        else:
            self.destination.close()

    def writable(self, is_writable: bool) -> None:
        if is_writable:
            self.destination.resume()
        else:
            self.destination.pause()
