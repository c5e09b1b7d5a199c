"""Forwards TCP connections over Majula's streams.

Other nodes can connect to the addresses in ``majula.targets``. Connections to the local ports in ``majula.forwards``
are forwarded to other nodes. A stub is Majula's term for one end of a stream.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, cast

from twisted.internet import protocol
from twisted.internet.defer import CancelledError
from twisted.internet.error import ConnectError, ConnectingCancelledError, DNSLookupError
from twisted.internet.interfaces import IAddress, IPushProducer, IReactorTime
from twisted.python.failure import Failure
from zope.interface import implementer

from relay import errors
from relay.compat.majula.check import TUNNEL, host_and_port
from relay.compat.majula.protocol.network import Network
from relay.compat.majula.protocol.streams import Stub
from relay.config._server_address import ServerAddress
from relay.config.majula import MajulaForward
from relay.http.message import HttpPeer
from relay.util.dialer import dialer_for
from relay.util.reactor_interface import IReactor

if TYPE_CHECKING:
    from relay.nat.tunnels.endpoints import TunnelEndpoint
    from relay.util.timer_wheel import TimerCall, TimerWheel

CONNECT: Final = "_frp_connect"
CONNECT_TO: Final = "_frp_dynamic_connect"
UNKNOWN_HOST: Final = "0.0.0.0"
"""A placeholder, because Majula does not report a connection's origin."""


@implementer(IPushProducer)
class StreamSocket(protocol.Protocol):
    """Joins a TCP connection to a Majula stream.

    ``stub`` is the local end of the stream. The stream stays paused until the TCP connection has been made.
    """

    transport: Any

    def __init__(
        self,
        network: Network,
        wheel: TimerWheel,
        create_stub: Callable[[StreamSocket], Stub],
        on_open: Callable[[Stub], None],
    ) -> None:
        self._network = network
        self._wheel = wheel
        self._on_open = on_open
        self._close_reason: str | None = None
        self._deadline: TimerCall | None = None
        self.stub = create_stub(self)
        self.stub.pause()

    # --- StreamEndpoint ---------------------------------------------------------------------------------------------

    def data(self, data: bytes) -> None:
        """Write data from the other node to the connection."""
        self.transport.write(data)

    def writable(self, is_writable: bool) -> None:
        """Resume or pause reading as the stream drains or fills."""
        if is_writable:
            self.transport.resumeProducing()
        else:
            self.transport.pauseProducing()

    def closed(self, reason: str) -> None:
        """Close the connection, or reset it if the stream failed."""
        if reason and self._close_reason is None:
            self._network.host.setting.warn("majula stream", f"majula: a tunnel connection has ended: {reason}")
        self._close_reason = reason
        if self.transport is None:
            return

        if reason:
            self.transport.abortConnection()
        else:
            self.transport.unregisterProducer()
            self.transport.loseConnection()
            self._network.streams.lingering += 1
            self._deadline = self._wheel.call_later(self._network.options.stream_idle_s, self.transport.abortConnection)

    # --- IProtocol, IPushProducer -----------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        if self._close_reason is not None:
            self.closed(self._close_reason)
            return
        self.transport.registerProducer(self, True)
        self._on_open(self.stub)
        self.stub.resume()

    def dataReceived(self, data: bytes) -> None:
        self.stub.write(data)

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._network.streams.lingering -= 1
        self.stub.close()

    def pauseProducing(self) -> None:
        self.stub.pause()

    def resumeProducing(self) -> None:
        self.stub.resume()

    def stopProducing(self) -> None:
        """Do nothing, because ``connectionLost`` follows."""


class TargetConnector:
    """Connects other nodes to the targets in ``majula.targets``. ``tunnel`` looks up a relay tunnel by name."""

    def __init__(
        self, network: Network, reactor: IReactorTime, wheel: TimerWheel, tunnel: Callable[[str], TunnelEndpoint | None]
    ) -> None:
        self._network = network
        self._reactor = reactor
        self._wheel = wheel
        self._find_tunnel = tunnel

    async def open(self, node: str, peer: str, address: str, code: str, on_open: Callable[[Stub], None]) -> None:
        """Connect a stream from ``node`` to a target, or raise ``RelayError``.

        The target is selected from ``majula.targets`` by its ``address`` or its ``code``. ``peer`` is the stub on the
        remote node. ``on_open`` is called with the local stub before any data is transferred.
        """
        network = self._network
        for target in network.options.targets:
            if target.address == address or (code and target.code == code):
                break
        else:
            raise errors.Denied(f"{address or code!r} is not in majula.targets")

        socket = StreamSocket(network, self._wheel, lambda end: network.streams.accept(node, peer, end), on_open)
        try:
            if target.address.startswith(TUNNEL):
                self._connect_via_tunnel(target.address.removeprefix(TUNNEL), socket)
            else:
                await self._dial(target.address, socket)
        except errors.RelayError as error:
            socket.stub.reset(str(error), notify_peer=False)
            raise

    async def _dial(self, address: str, socket: StreamSocket) -> None:
        host_port = host_and_port(address)
        timeout_s = self._network.options.call_timeout_s
        assert host_port is not None
        endpoint = dialer_for(cast(IReactor, self._reactor), ServerAddress(*host_port, timeout_s=timeout_s))
        factory = protocol.Factory.forProtocol(lambda: socket)
        factory.noisy = False
        try:
            await endpoint.connect(factory)
        except (ConnectError, ConnectingCancelledError, CancelledError, DNSLookupError) as error:
            raise errors.Unavailable(f"{address}: {error}") from None

    def _connect_via_tunnel(self, name: str, socket: StreamSocket) -> None:
        from relay.nat.tunnels.http_ingress import tunnel_transport

        tunnel = self._find_tunnel(name)
        if tunnel is None or tunnel.owner[0] != self._network.options.realm or tunnel.request.kind == "udp":
            raise errors.NotFound(f"there is no tunnel {name!r} for TCP or HTTP")

        client = HttpPeer(None, UNKNOWN_HOST)
        transport = tunnel_transport(tunnel.choose_tunnel(UNKNOWN_HOST), socket, client, self._call_soon)
        socket.makeConnection(transport)  # type: ignore[no-untyped-call]  # twisted's is untyped

    def _call_soon(self, function: Callable[[], object]) -> None:
        self._reactor.callLater(0, function)


class PortForwarder(protocol.ServerFactory):
    """Accepts connections on a local port, and forwards each of them to a target on another node."""

    noisy = False

    def __init__(self, network: Network, wheel: TimerWheel, forward: MajulaForward) -> None:
        self._network = network
        self._wheel = wheel
        self._forward = forward

    def buildProtocol(self, addr: IAddress | None) -> StreamSocket | None:
        try:
            return StreamSocket(self._network, self._wheel, self._connect, lambda stub: None)
        except errors.Full as error:
            self._network.host.setting.warn("majula full", f"majula: refused a forwarded connection: {error}")
            return None

    def _connect(self, end: StreamSocket) -> Stub:
        forward = self._forward
        if forward.code:
            return self._network.streams.connect(forward.node, CONNECT, {"code": forward.code}, end)
        return self._network.streams.connect(forward.node, CONNECT_TO, {"tcp_target": forward.address}, end)
