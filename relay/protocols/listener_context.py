"""What all connections of one listener share, and how a connection passes from one protocol object to the next.

A connection is served by one small object at a time, each replaced by the next as soon as it knows what that is::

    accepted ─▶ ProxyHeader ─▶ Greeting ─▶ (TLS ─▶ Greeting) ─┬─▶ Stream                    relay's stream forms
               (if configured)  first bytes   or the channel  ├─▶ HTTP/2                    gRPC
                                                              └─▶ RequestHead ─┬─▶ Connection HTTP
                                                                               └─▶ Opening ─▶ WebSocket

so that an idle connection pays for none of the steps it has left behind. Until a peer exists, all steps together have
the handshake time-out (``ListenerContext.expect``); afterwards the core watches the peer.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from ipaddress import IPv6Address as IPv6
from typing import TYPE_CHECKING, Any, Protocol

import attrs
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.interfaces import IAddress, IProtocol, IReactorTime
from twisted.logger import Logger
from twisted.protocols.policies import ProtocolWrapper
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.config import Limits, Listener, Slow, Timing
from relay.core.sessions.outbox import Flusher
from relay.dialects import registry
from relay.http.client_address import ClientAddressResolver, on_this_machine
from relay.interfaces import IAdmission
from relay.protocols import sniff
from relay.protocols.datagram.demux import DatagramDemuxRegistry
from relay.util.addresses import AddressCounter
from relay.util.log_throttle import LogThrottle, and_others
from relay.util.timer_wheel import TimerWheel

if TYPE_CHECKING:
    from twisted.protocols.tls import TLSMemoryBIOFactory

    from relay.nat.ice.turn.server import TurnServer
    from relay.protocols.datagram.port import WorkerHandoff
    from relay.protocols.websocket import AutobahnFactory
    from relay.util.timer_wheel import TimerCall

log = Logger(namespace="relay.protocols.entrance")


class StreamTransport(Protocol):
    """What is used of a transport: Twisted's own, relay's over uvloop, and TLS over either provide it."""

    def write(self, data: bytes) -> None:
        """Send ``data``."""

    def loseConnection(self) -> None:
        """Close when everything is sent."""

    def abortConnection(self) -> None:
        """Close now."""

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Tell ``producer`` when to pause."""

    def unregisterProducer(self) -> None:
        """Tell nobody any more."""

    def pauseProducing(self) -> None:
        """Stop reading."""

    def resumeProducing(self) -> None:
        """Read again."""


class HttpAcceptor(Protocol):
    """What takes connections that speak HTTP: ``relay.protocols.http.server``, or who passes them on."""

    def configure(self) -> None:
        """The listener has another configuration."""

    def stop(self) -> None:
        """End each connection with its next answer, or when it has been idle for long."""

    def serve(self, arrival: PendingConnection) -> IProtocol:
        """The protocol of one connection. The entrance is left when it ends."""


class GrpcAcceptor(Protocol):
    """What takes connections that speak gRPC: ``relay.protocols.grpc``, or who passes them on."""

    def stop(self) -> None:
        """Take no new calls on connections that exist; each ends with its last one."""

    def take(
        self, arrival: PendingConnection, transport: Any, data: bytes
    ) -> None:
        """Serve a connection that begins with ``data``. The entrance is left when it ends."""


class ConnectionHandoff(Protocol):
    """The way to another process, which has to serve some connections."""

    def wants(self, protocol: str, data: bytes) -> bool | None:
        """Whether one that speaks ``protocol`` and begins with ``data`` goes there; None: more has to come."""

    def serve(self, arrival: PendingConnection) -> IProtocol:
        """As ``HttpAcceptor``."""


@attrs.frozen
class HttpLocation:
    """Where the node serves HTTP; ``local``: for this machine only."""

    scheme: str
    port: int
    local: bool


@attrs.define(eq=False)
class ListenerContext:
    """One listener's configuration and the parts of the node that its connections meet.

    ``tls``, ``pages`` and ``websockets`` are None where the listener has none; with ``plain`` a listener that has TLS
    takes connections without it, too. ``locality`` tells where HTTP clients are. ``open``: connections there are now,
    ``addresses``: those of the whole node by address; ``identity``: the node's private key where the listener has the
    secure channel, else b''. ``web``: where HTTP is, for who asks here; ``told``: connections that are
    being turned away. ``unknown``: connections closed because their first bytes are no protocol of this
    listener. ``use`` replaces the listener, and ``limits``, ``timing`` and ``slow`` may be replaced, at any time:
    connections that come later use the new ones. ``on_refused`` is told of pages that may not open a WebSocket: the
    client's address, the page's origin, and why. ``workers``: the other processes that listen on a port for datagrams;
    ``sharers``: processes among which the connections of a port are spread; ``passage``: to one that serves
    some. ``calls``: what serves gRPC, or None. ``doors``: the node's UDP addresses. ``turn()``: its TURN server.
    ``carriers``: makes the first step of a tunnel client's connection. ``common``: see ``Setting``.
    """

    listener: Listener
    gate: IAdmission
    flusher: Flusher
    wheel: TimerWheel
    clock: IReactorTime
    limits: Limits
    timing: Timing
    slow: Slow
    addresses: AddressCounter = attrs.field(factory=AddressCounter)
    tls: TLSMemoryBIOFactory | None = None
    plain: bool = False
    identity: bytes = b""
    pages: HttpAcceptor | None = None
    websockets: AutobahnFactory | None = None
    calls: GrpcAcceptor | None = None
    carriers: Callable[[PendingConnection], SetupProtocol] | None = None
    common: dict[str, Any] = attrs.field(factory=dict)
    web: HttpLocation | None = None
    workers: WorkerHandoff | None = None
    doors: DatagramDemuxRegistry = attrs.field(factory=DatagramDemuxRegistry)
    turn: Callable[[], TurnServer | None] = lambda: None
    sharers: int = 1
    passage: ConnectionHandoff | None = None
    open: int = 0
    told: int = 0
    refused: int = 0
    unknown: int = 0
    expired: int = 0
    wall: Callable[[], float] = time.time
    on_refused: Callable[[str, str, str], None] | None = None
    locality: ClientAddressResolver = attrs.field(init=False)
    _seldom: LogThrottle = attrs.field(init=False)
    _warned: LogThrottle = attrs.field(init=False)
    spoken: tuple[str, ...] = attrs.field(init=False)
    quiet: bool = attrs.field(init=False)
    """One protocol is spoken, whose clients may begin by saying nothing."""

    def __attrs_post_init__(self) -> None:
        self._seldom = LogThrottle(self.clock)
        self._warned = LogThrottle(self.clock, 60.0)
        self.use(self.listener)

    def use(self, listener: Listener) -> None:
        """Take this configuration for connections to come."""
        self.listener = listener
        rows = registry.on_streams(listener.protocols)
        names = tuple(row.name for row in rows if row.first != registry.ANY)
        if not set(listener.protocols).isdisjoint(registry.CARRIERS):
            names += (sniff.HTTP,)
        names += tuple(each for each in (registry.GRPC, registry.PROXY) if each in listener.protocols)
        self.spoken = (*names, *(row.name for row in rows if row.first == registry.ANY))
        self.quiet = not names and all(row.quiet for row in rows)
        if listener.transport == "stun":
            self.spoken = (sniff.STUN,)
        self.locality = ClientAddressResolver(listener.proxies, listener.websocket.origins)

    def has_proxy(self, host: str) -> bool:
        """Whether ``host`` is that of a proxy, and so not counted: many clients come from there."""
        return self.listener.proxy_protocol or self.locality.trusts(host)

    def arrive(self, host: str) -> None:
        """One connection more, from ``host``."""
        self.open += 1
        self.addresses.arrive(host)

    def leave(self, host: str) -> None:
        """One connection less."""
        self.open -= 1
        self.addresses.leave(host)

    def crowded(self, host: str) -> bool:
        """Whether ``host`` has as many connections as one address may, with a peer or without."""
        return self.addresses.of(host) >= self.limits.connections_per_address_max

    def random_bytes(self, size: int) -> bytes:
        """Unpredictable bytes, for the machines of dialects."""
        return os.urandom(size)

    def report(self, cause: str, host: str, sentence: str) -> None:
        """Say in the log that ``host`` was refused, and why: a line a second for each ``cause``."""
        others = self._seldom.due(cause)
        if others is not None:
            log.warn(
                "refused a connection from {host} on {listener}: {sentence}{others}",
                host=host or "local", listener=self.name, sentence=sentence, others=and_others(others),
            )  # fmt: skip

    def warn(self, cause: str, sentence: str) -> None:
        """Something that a client does may be a mistake: a line a minute for each ``cause``."""
        others = self._warned.due(cause)
        if others is not None:
            log.warn("{listener}: {sentence}{others}", listener=self.name, sentence=sentence, others=and_others(others))

    @property
    def name(self) -> str:
        """The listener's label."""
        return self.listener.label

    def sniffed(self, secure: bool) -> tuple[str, ...]:
        """What first bytes a connection may have; ``secure``: those inside of TLS or of the channel."""
        outer = sniff.TLS if self.tls is not None else sniff.RELAY_SECURE if self.identity else ""
        inner = self.spoken if self.carriers is None else (*self.spoken, sniff.RELAY_TUNNEL)
        if not outer or secure:
            return inner
        return (outer, *inner) if self.plain else (outer,)


@attrs.define(eq=False)
class PendingConnection:
    """What is known of a connection that has no peer yet; handed from step to step, gone with the last of them.

    ``host`` and ``remote`` are the client's, also behind a proxy that names it; ``local``: it is on this machine.
    ``deadline`` cuts the connection off. ``channel``: inside of the secure channel; ``key``: what the client proved
    there. ``helped``: it was told what is spoken here.
    """

    entrance: ListenerContext
    remote: IAddress | None
    host: str
    unix: bool = False
    secure: bool = False
    certificate: str = ""
    channel: bool = False
    key: str = ""
    helped: bool = False
    deadline: TimerCall | None = None
    local: bool = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.local = on_this_machine(self.host, None)

    def speaks_for(self, host: str) -> bool:
        """A proxy has said that the client is ``host``: count and admit it. False: it may not come in."""
        entrance = self.entrance
        admitted = not entrance.crowded(host) and not entrance.gate.admit(host, entrance.name)
        entrance.leave("")
        entrance.arrive(host)
        self.host = host
        return admitted

    def expect(self, transport: StreamTransport) -> None:
        """The handshake time-out starts; when it is over, ``transport`` is closed."""
        entrance = self.entrance

        def too_late() -> None:
            entrance.expired += 1
            transport.abortConnection()

        self.deadline = entrance.wheel.after(entrance.timing.handshake_timeout_s, too_late)

    def arrived(self) -> None:
        """Somebody else watches the time from now on, or the connection is gone."""
        if self.deadline is not None:
            self.deadline.cancel()
            self.deadline = None

    @property
    def label(self) -> str:
        """The label of the transport."""
        if self.channel:
            return "secure"
        carrier = self.entrance.listener.transport
        if carrier != "stream":
            return carrier
        return "tls" if self.secure else "unix" if self.unix else "tcp"


@implementer(IProtocol)
class SetupProtocol:
    """Base of the objects that serve a connection until it has a peer: bytes are collected in ``data``."""

    __slots__ = ("arrival", "closing", "data", "transport")

    def __init__(self, arrival: PendingConnection) -> None:
        self.arrival = arrival
        self.data = b""
        self.closing = False
        self.transport: Any = None

    def drop(self) -> None:
        """Close the connection: what came is nothing for this listener."""
        self.arrival.entrance.unknown += 1
        self._close()

    def refuse(self, response: bytes = b"") -> None:
        """Close the connection after ``response``: it may not come in."""
        self.arrival.entrance.refused += 1
        if response:
            self.transport.write(response)
        self._close()

    def _close(self) -> None:
        # The handshake time-out goes on: it cuts off who does not let the connection close.
        self.closing = True
        self.data = b""
        self.transport.loseConnection()

    def step(self) -> None:
        """Look at ``data``, which has grown."""
        raise NotImplementedError

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def makeConnection(self, transport: Any) -> None:
        self.transport = transport
        self.connectionMade()

    def connectionMade(self) -> None:
        """Wait for bytes, within the handshake time-out that the first step starts."""
        transport = self.transport
        arrival = self.arrival
        if arrival.deadline is None:
            arrival.expect(transport)
            wanted = arrival.entrance.listener.nodelay
            # Relay's reactor says what it is; asking the socket would cost as much as setting it.
            if not arrival.unix and wanted != getattr(transport, "nodelay", False):
                transport.setTcpNoDelay(wanted)

    def dataReceived(self, data: bytes) -> None:
        """Look again. TLS delivers also after ``loseConnection``: that is nothing to look at."""
        if self.closing:
            return
        self.data += data
        try:
            self.step()
        except Exception:  # noqa: BLE001 - logged; our mistake must not reach the reactor
            log.failure("a new connection of listener {listener} met an error", listener=self.arrival.entrance.name)
            self.transport.abortConnection()

    def connectionLost(self, reason: Failure) -> None:
        """It never had a peer."""
        self.arrival.entrance.leave(self.arrival.host)
        self.arrival.arrived()
        self.transport = None


def host_of(address: IAddress | None) -> str:
    """The host of a remote address, '' for a Unix socket. An IPv4 address mapped to IPv6 is written as IPv4."""
    if not isinstance(address, IPv4Address | IPv6Address):
        return ""
    host: str = address.host
    if host.startswith("::ffff:"):
        return str(IPv6(host).ipv4_mapped or host)
    return host


def pass_on(transport: Any, protocol: IProtocol, data: bytes = b"") -> None:
    """Let ``protocol`` serve the connection from now on, beginning with ``data``.

    The attribute that names a transport's protocol is in no interface; Twisted's transports and relay's have
    ``protocol``, and TLS, being a wrapper, ``wrappedProtocol``.
    """
    if isinstance(transport, ProtocolWrapper):
        transport.wrappedProtocol = protocol
    else:
        transport.protocol = protocol
    protocol.makeConnection(transport)
    if data:
        protocol.dataReceived(data)
