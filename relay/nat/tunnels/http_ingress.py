"""Connects HTTP tunnels to the reverse proxy, with one route per endpoint and one backend per tunnel."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.address import UNIXAddress
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectionDone, ConnectionLost, ConnectionRefusedError
from twisted.internet.interfaces import IAddress, IProtocol
from twisted.python.failure import Failure

from relay.config.proxy import Policy, Pool, Route
from relay.config.tunnels import Tunnels
from relay.errors import Full
from relay.http.message import HttpPeer
from relay.nat.proxy.connectors import TUNNEL, DynamicBackend
from relay.nat.proxy.passwords import PasswordGuard
from relay.nat.proxy.proxy import Proxy
from relay.nat.tunnels.endpoints import AnyTunnel, ByteStream, Ingress, TunnelEndpoint
from relay.util.addresses import NetworkFilter
from relay.wire.tunnels.messages import Balance
from relay.wire.tunnels.resumable_pipe import Soon

POLICIES: Final[dict[Balance, Policy]] = {
    "alone": "round_robin",
    "round_robin": "round_robin",
    "weighted": "weighted",
    "sticky": "cookie",
}


class HttpIngress(Ingress):
    """The public entry point (``Ingress``) of an HTTP tunnel, which is a route in the reverse proxy.

    ``url_template`` is formatted with the host, as in ``https://{}:8443``. The constructor raises the same errors as
    ``Proxy.add_dynamic_route``.
    """

    def __init__(
        self, endpoint: TunnelEndpoint, proxy: Proxy, url_template: str, call_soon: Soon, config: Tunnels
    ) -> None:
        request = endpoint.request
        self.url = url_template.format(request.host) + request.path
        self._endpoint = endpoint
        self._proxy = proxy
        self._call_soon = call_soon
        self._config = config
        self._backends: dict[AnyTunnel, DynamicBackend] = {}
        self._networks = NetworkFilter(request.allow, request.deny) if request.allow or request.deny else None
        self._guard: PasswordGuard | None = None
        if request.hashed_password:  # All tunnels of an endpoint have the same one.
            self._guard = PasswordGuard(request.name, request.hashed_password, proxy.wrong_guesses)
        self._update_route()

    def changed(self) -> None:
        """Update the proxy's backends to match the usable tunnels."""
        usable = self._endpoint.usable_tunnels()
        if usable != list(self._backends):
            self._backends = {tunnel: self._backends.get(tunnel) or self._backend_for(tunnel) for tunnel in usable}
            self._update_route()

    def close(self) -> None:
        """Remove the route from the proxy."""
        self._proxy.remove_dynamic_route(self._endpoint.request.name)

    def _backend_for(self, tunnel: AnyTunnel) -> DynamicBackend:
        connector = _TunnelConnector(tunnel, self._call_soon)
        return DynamicBackend(
            tunnel.label,
            connector,
            tunnel.request.weight,
            reuses_connections=not tunnel.request.announced,
            guard=self._guard,
            networks=self._networks,
        )

    def _update_route(self) -> None:
        request = self._endpoint.request
        config = self._config
        pool = TUNNEL + request.name
        route = Route(host=request.host, path=request.path or "/", pool=pool, allow=request.allow, deny=request.deny)
        limits = Pool(
            name=pool, body_bytes_max=config.body_bytes_max, answer_s=config.answer_s, silence_s=config.silence_s
        )
        backends = list(self._backends.values())
        # A client that has taken the endpoint over may want other headers than the one that created it.
        current = next((tunnel.request for tunnel in self._backends), request)
        policy = POLICIES[request.balance]
        self._proxy.add_dynamic_route(
            request.name, backends, route, policy, limits, current.host_header, current.rewrite_responses
        )


class _TunnelConnector:
    def __init__(self, tunnel: AnyTunnel, call_soon: Soon) -> None:
        self._tunnel = tunnel
        self._call_soon = call_soon

    def open(self, protocol: IProtocol, client: HttpPeer) -> Deferred[Any]:
        try:
            transport = tunnel_transport(self._tunnel, protocol, client, self._call_soon)
        except Full as error:
            return fail(ConnectionRefusedError(string=str(error)))
        protocol.makeConnection(transport)  # type: ignore[arg-type]  # it has the methods that ``Connector`` requires
        return succeed(protocol)


def tunnel_transport(tunnel: AnyTunnel, protocol: IProtocol, client: HttpPeer, call_soon: Soon) -> StreamTransport:
    """Open a tunnel stream for ``client`` and return it as a transport for ``protocol``. Raises ``Full``."""
    port = getattr(client.address, "port", 0)
    unspecified_host = "::" if ":" in client.host else "0.0.0.0"
    return StreamTransport(lambda sink: tunnel.open(sink, client.host, port, unspecified_host), protocol, call_soon)


class StreamTransport:
    """Adapts a tunnel stream so that ``protocol`` can use it as a Twisted transport.

    ``open_stream(sink)`` opens the stream. This object passes itself as the sink, which receives the stream's data.
    """

    def __init__(
        self, open_stream: Callable[[StreamTransport], ByteStream], protocol: IProtocol, call_soon: Soon
    ) -> None:
        self._protocol: IProtocol | None = protocol
        self._call_soon = call_soon
        self._producer: Any = None
        self._full = self._paused = False
        self._stream = open_stream(self)
        self.write = self._stream.write

    # --- ITransport, IConsumer, IPushProducer -----------------------------------------------------------------------

    def pauseProducing(self) -> None:
        self._paused = True
        self._stream.pause()

    def resumeProducing(self) -> None:
        # As with a socket, buffered data is delivered in a later reactor iteration.
        if self._paused:
            self._paused = False
            self._call_soon(self._resume)

    def loseConnection(self) -> None:
        self._stream.close()
        self.closed("")

    def abortConnection(self) -> None:
        self._stream.reset("the external client disconnected")
        self.closed("the connection was aborted")

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        self._producer = producer
        if self._full:
            producer.pauseProducing()

    def unregisterProducer(self) -> None:
        self._producer = None

    def getPeer(self) -> IAddress:
        return UNIXAddress(None)

    # --- Sink -------------------------------------------------------------------------------------------------------

    def data(self, data: bytes) -> None:
        """Deliver response data to the protocol."""
        if self._protocol is not None:
            self._protocol.dataReceived(data)

    def ended(self) -> None:
        """Close the connection, since HTTP does not use half-close."""
        self.loseConnection()

    def closed(self, cause: str) -> None:
        """Notify the protocol that the stream has closed, in a later reactor iteration."""
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            reason = Failure(ConnectionLost(cause) if cause else ConnectionDone())
            self._call_soon(lambda: self._lost(protocol, reason))

    def writable(self, is_writable: bool) -> None:
        """Pause or resume the producer."""
        is_full = not is_writable
        if is_full == self._full:
            return
        self._full = is_full
        if self._producer is None:
            return
        if is_full:
            self._producer.pauseProducing()
        else:
            self._producer.resumeProducing()

    def _resume(self) -> None:
        if not self._paused:
            self._stream.resume()

    def _lost(self, protocol: IProtocol, reason: Failure) -> None:
        producer, self._producer = self._producer, None
        if producer is not None:
            producer.stopProducing()
        protocol.connectionLost(reason)
