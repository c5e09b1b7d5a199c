"""Forwards visitors' connections and datagrams to a tunnel on another node.

visitor ─▶ port or proxy ─▶ ``RemoteTunnel`` ══▶ the other node's ``VisitorForwarder`` ─▶ ``Tunnel``
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from relay.errors import Denied, NotFound
from relay.nat.tunnels.ownership import TunnelDescription
from relay.nat.tunnels.peer_streams import PeerStream, PeerStreams, StreamAddress
from relay.util.node_ids import NodeId
from relay.wire._masked_repr import masked_repr
from relay.wire.tunnels.messages import TunnelRequest
from relay.wire.tunnels.resumable_pipe import Soon
from relay.wire.tunnels.stream import Sink

if TYPE_CHECKING:
    from relay.nat.tunnels.endpoints import HalfCloseableStream, Tunnel
    from relay.nat.tunnels.registry import TunnelRegistry

CONNECT: Final = "tunnels.connect"
DATAGRAMS: Final = "tunnels.datagrams"
EVICT: Final = "tunnels.evict"
DATAGRAM_BYTES_IN_FLIGHT_MAX: Final = 1_048_576
"""Datagrams for a node are dropped while it has not confirmed this many bytes."""
DATAGRAM_OVERHEAD_BYTES: Final = 256


class ConnectRequest(msgspec.Struct, frozen=True):
    """Asks for a stream to a tunnel, for a visitor's connection from ``source`` to ``destination``.

    ``hashed_password`` is the password that the visitor's node requires of every request on this stream.
    """

    name: str
    label: str
    source: tuple[str, int]
    destination: tuple[str, int]
    hashed_password: str = ""

    def __repr__(self) -> str:
        return masked_repr(self, "hashed_password")


class Datagram(msgspec.Struct, frozen=True, array_like=True):
    """A datagram from or to a visitor. ``flow`` identifies the visitor on the node that the visitor uses."""

    name: str
    label: str
    flow: int
    data: bytes
    is_reply: bool = False


class RemoteTunnel:
    """Takes the place of another node's ``Tunnel`` in an endpoint. That node applies the quotas."""

    def __init__(self, description: TunnelDescription, forwarder: VisitorForwarder) -> None:
        self.description = description
        self.label = description.label
        self.credit = 0
        self._node = description.node
        self._forwarder = forwarder

    @property
    def request(self) -> TunnelRequest:
        """The request with which the tunnel was opened."""
        return self.description.request

    @property
    def healthy(self) -> bool:
        """Whether the service behind the tunnel responds."""
        return self.description.is_healthy

    @property
    def is_attached(self) -> bool:
        """Whether the tunnel's client is connected."""
        return self.description.is_attached

    def open(self, sink: Sink, host: str = "", port: int = 0, to_host: str = "", to_port: int = 0) -> PeerStream:
        """Open a stream for a visitor. If the other node rejects it, ``sink`` is closed later."""
        request = ConnectRequest(
            self.request.name, self.label, (host, port), (to_host, to_port), self.request.hashed_password
        )
        return self._forwarder.streams.open(self._node, CONNECT, request, sink)

    def forward_datagram(self, flow: int, data: bytes) -> None:
        """Send a visitor's datagram to the tunnel."""
        self._forwarder.send_datagram(self._node, Datagram(self.request.name, self.label, flow, data))

    def evict(self, reason: str) -> None:
        """Ask the other node to close the tunnel."""
        self._forwarder.streams.requests.call_each([self._node], EVICT, (self.request.name, self.label, reason), None)


class VisitorForwarder:
    """Connects the visitors of other nodes to local tunnels, and exchanges datagrams in batches."""

    def __init__(self, registry: TunnelRegistry, streams: PeerStreams, call_soon: Soon) -> None:
        self.streams = streams
        self._registry = registry
        self._call_soon = call_soon
        self._batches: dict[NodeId, list[Datagram]] = {}
        self._bytes_in_flight: Counter[NodeId] = Counter()
        streams.requests.register(CONNECT, tuple[StreamAddress, ConnectRequest], self._accept_stream)
        streams.requests.register(DATAGRAMS, tuple[NodeId, list[Datagram]], self._datagrams_received)
        streams.requests.register(EVICT, tuple[str, str, str], self._evict)

    def send_datagram(self, node: NodeId, datagram: Datagram) -> None:
        """Send a datagram at the end of this reactor iteration, or drop it if the link is congested."""
        if self._bytes_in_flight[node] >= DATAGRAM_BYTES_IN_FLIGHT_MAX:
            return
        self._bytes_in_flight[node] += _size_of(datagram)
        batch = self._batches.setdefault(node, [])
        batch.append(datagram)
        if len(batch) == 1:
            self._call_soon(partial(self._send_batch, node))

    def _send_batch(self, node: NodeId) -> None:
        batch = self._batches.pop(node)

        def release(responses: object) -> None:
            self._bytes_in_flight -= Counter({node: sum(map(_size_of, batch))})

        requests = self.streams.requests
        requests.call_each([node], DATAGRAMS, (requests.node, batch), None).addCallback(release)

    def _datagrams_received(self, content: tuple[NodeId, list[Datagram]]) -> None:
        node, datagrams = content
        for datagram in datagrams:
            endpoint = self._registry.endpoints.get(datagram.name)
            tunnel = None if endpoint is None else endpoint.find_tunnel(datagram.label)
            if endpoint is None or tunnel is None:
                continue
            if datagram.is_reply:
                endpoint.ingress.send_datagram(tunnel, datagram.flow, datagram.data)
            else:
                reply = partial(self._send_reply, node, datagram.name, datagram.label, datagram.flow)
                endpoint.ingress.receive_forwarded(tunnel, (node, datagram.flow, datagram.label), datagram.data, reply)

    def _send_reply(self, node: NodeId, name: str, label: str, flow: int, data: bytes) -> None:
        self.send_datagram(node, Datagram(name, label, flow, data, is_reply=True))

    def _find_local_tunnel(self, name: str, label: str) -> Tunnel:
        endpoint = self._registry.endpoints.get(name)
        tunnel = None if endpoint is None else endpoint.find_tunnel(label)
        if tunnel is None or isinstance(tunnel, RemoteTunnel):
            raise NotFound(f"the tunnel {name} has closed")
        return tunnel

    def _evict(self, content: tuple[str, str, str]) -> None:
        name, label, reason = content
        self._registry.close(self._find_local_tunnel(name, label), reason)

    def _accept_stream(self, content: tuple[StreamAddress, ConnectRequest]) -> None:
        address, request = content
        tunnel = self._find_local_tunnel(request.name, request.label)
        if request.hashed_password != tunnel.request.hashed_password:
            # The visitor's node has not yet heard that the tunnel was reopened.
            raise Denied(f"the password of the tunnel {request.name} has just changed; try again")

        to_peer = _Splice()
        to_tunnel = _Splice()
        to_tunnel.destination = tunnel.open(to_peer, *request.source, *request.destination)
        to_peer.destination = self.streams.accept(address, to_tunnel)


def _size_of(datagram: Datagram) -> int:
    return len(datagram.data) + DATAGRAM_OVERHEAD_BYTES


class _Splice:
    """The sink of one stream, which passes everything on to another."""

    destination: HalfCloseableStream

    def data(self, data: bytes) -> None:
        self.destination.write(data)

    def ended(self) -> None:
        self.destination.end()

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
