"""The state that a listener's connections share, and the handover of a connection from one protocol to the next.

A connection is served by one small protocol object at a time. Each object hands the connection to the next as soon as
it has read enough to choose its successor::

    ProxyHeader ─▶ ProtocolDetector ─▶ (TLS or secure channel ─┬─▶ StreamProtocol
    (optional)                          ─▶ ProtocolDetector)   ├─▶ gRPC
                                                               └─▶ RequestHead ─▶ HTTP or WebSocket

An idle connection therefore uses no memory for the steps that it has finished. One handshake timeout
(``PendingConnection.start_handshake_timeout``) covers all these set-up steps. The last step creates a ``Peer``, the
object that represents the connection in the core. From then on, the core enforces its own timeouts.
"""

from __future__ import annotations

import os
import time
import typing
from collections.abc import Callable
from ipaddress import IPv6Address as IPv6
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.interfaces import IAddress, IProtocol, IReactorTime
from twisted.logger import Logger
from twisted.protocols.policies import ProtocolWrapper
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.config import Limits, Listener, Slow, Timing
from relay.config.wamp import LoginCookie
from relay.core.sessions.send_buffer import Flusher
from relay.dialects import registry
from relay.http.client_address import ClientAddressResolver, Headers, is_local_client, passes_origin_check
from relay.interfaces import IAdmission
from relay.protocols import sniff
from relay.protocols.datagram.demux import DatagramDemuxRegistry
from relay.protocols.socket_options import set_socket_options
from relay.util.addresses import AddressCounter, NetworkFilter
from relay.util.header_filter import ForwardedHeaders, HeaderFilter
from relay.util.log_throttle import LogThrottle, suppressed_suffix
from relay.util.timer_wheel import TimerWheel
from relay.util.young_objects import young_objects

if TYPE_CHECKING:
    from twisted.protocols.tls import TLSMemoryBIOFactory

    from relay.errors import RelayError
    from relay.nat.ice.binding import ProveAddress
    from relay.nat.ice.turn.server import TurnServer
    from relay.protocols.datagram.port import WorkerHandoff
    from relay.protocols.open_connections import OpenConnections
    from relay.protocols.websocket import WebSocketAcceptor
    from relay.util.timer_wheel import TimerCall

log = Logger()


class StreamTransport(typing.Protocol):
    """The transport methods that relay uses. Twisted's transports, relay's uvloop ones and TLS all provide them."""

    def write(self, data: bytes) -> None:
        """Send ``data``."""

    def loseConnection(self) -> None:
        """Close after sending the buffered data."""

    def abortConnection(self) -> None:
        """Close immediately."""

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Register a producer, to be paused while the send buffer is full."""

    def unregisterProducer(self) -> None:
        """Remove the producer."""

    def pauseProducing(self) -> None:
        """Stop reading."""

    def resumeProducing(self) -> None:
        """Resume reading."""


class HttpAcceptor(typing.Protocol):
    """Accepts HTTP connections, and serves them (``relay.protocols.http.server``) or forwards them to a worker."""

    def configure(self) -> None:
        """Apply the listener's current configuration."""

    def stop(self) -> None:
        """Close each connection after its next response, or at its idle timeout."""

    def close(self) -> None:
        """Start no further request, and close each connection once it has none in progress."""

    def serve(self, pending: PendingConnection) -> IProtocol:
        """Return the protocol for a connection.

        It must call ``ListenerContext.remove_connection`` when the connection ends.
        """


class GrpcAcceptor(typing.Protocol):
    """Accepts gRPC connections, and serves them (``relay.protocols.grpc``) or forwards them to a worker."""

    def stop(self) -> None:
        """Reject new calls, and close each connection when its current calls have finished."""

    def serve_connection(self, pending: PendingConnection, transport: Any, data: bytes) -> None:
        """Serve a connection that starts with ``data``, and call ``ListenerContext.remove_connection`` when it ends."""


class ConnectionHandoff(typing.Protocol):
    """Hands a connection to another worker process, if only that worker can serve it."""

    def should_hand_off(self, protocol: str, data: bytes) -> bool | None:
        """Return whether to hand off a connection, given its ``protocol`` and its first bytes, ``data``.

        Return None if more bytes are needed to decide.
        """

    def serve(self, pending: PendingConnection) -> IProtocol:
        """Return the protocol that forwards a connection."""


@attrs.frozen
class HttpLocation:
    """The scheme and port on which the node serves HTTP. ``local`` means that only this host can reach it."""

    scheme: str
    port: int
    local: bool


@attrs.define(eq=False)
class ListenerContext:
    """Holds what all connections of one listener share: its configuration, its counters and some node-wide objects.

    Call ``apply_settings`` to replace the listener's configuration. The configuration, ``limits``, ``timing`` and
    ``slow`` may change at any time. A change affects only connections that are opened afterwards.

    Attributes:
        addresses: The connection counts of the whole node, by address.
        tls, http, websockets, grpc: The handlers for TLS, HTTP, WebSocket and gRPC. Each is None if that protocol is
            disabled.
        allows_unencrypted: Whether an encrypted listener also accepts unencrypted connections.
        identity: The node's private key if the listener uses relay's secure channel (an alternative to TLS). Otherwise
            it is empty.
        tunnel_handshake: Creates the handshake protocol for a tunnel client's connection.
        common: State shared by the connections of each protocol. See ``ListenerSettings``.
        protocol_settings: The settings of the protocol plugins. See ``ListenerSettings``.
        open_connections: Tracks the connections of an embedded node, so that it can close them when it stops.
        http_location: Where to redirect HTTP clients that this listener cannot serve.
        workers: Forwards datagrams to the other workers that share the port.
        demuxes: The demultiplexers for the node's UDP addresses.
        turn: Returns the node's TURN server, if it has one.
        prove_address: Creates the address proofs in STUN responses.
        process_count: The number of processes that share the port.
        handoff: Hands connections to the worker that must serve them.
        open: The number of open connections.
        in_setup: The number of those that have not reached their protocol yet.
        rejections_open: The number of rejected connections that are still open so that the client can be told why.
        unknown: The number of connections closed because their protocol was not recognized.
        on_refused: Called with the client's address, the origin and the reason when an origin is rejected.
        on_dropped: Records a message that a protocol adapter rejected or dropped. See ``RejectionLog.message``.
        on_lost: Reports such a message if its sender is not told. See ``LossReports.report``.
        on_cookie_issued: Called for each new WAMP login cookie. See ``CookieLogins.cookie_replaced``.
        header_filter: Selects the request headers that a connection keeps for the auth webhooks and HTTP hooks.
        are_logins_backed_up: Returns whether many returning clients are waiting for their sessions from other nodes.
        address_resolver: Determines the real address of an HTTP client, which may be behind a proxy.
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
    allows_unencrypted: bool = False
    identity: bytes = b""
    http: HttpAcceptor | None = None
    websockets: WebSocketAcceptor | None = None
    grpc: GrpcAcceptor | None = None
    tunnel_handshake: Callable[[PendingConnection], SetupProtocol] | None = None
    common: dict[str, Any] = attrs.field(factory=dict)
    protocol_settings: dict[str, Any] = attrs.field(factory=dict)
    open_connections: OpenConnections | None = None
    http_location: HttpLocation | None = None
    workers: WorkerHandoff | None = None
    demuxes: DatagramDemuxRegistry = attrs.field(factory=DatagramDemuxRegistry)
    turn: Callable[[], TurnServer | None] = lambda: None
    prove_address: ProveAddress | None = None
    process_count: int = 1
    handoff: ConnectionHandoff | None = None
    open: int = 0
    in_setup: int = 0
    rejections_open: int = 0
    refused: int = 0
    unknown: int = 0
    expired: int = 0
    wall: Callable[[], float] = time.time
    clock_lag_s: Callable[[], float] = lambda: 0.0
    on_refused: Callable[[str, str, str], None] | None = None
    on_dropped: Callable[..., None] | None = None
    on_lost: Callable[..., None] | None = None
    on_cookie_issued: Callable[[str, LoginCookie, bytes, str], None] = lambda *arguments: None
    header_filter: HeaderFilter = attrs.field(factory=HeaderFilter)
    are_logins_backed_up: Callable[[], bool] = lambda: False
    address_resolver: ClientAddressResolver = attrs.field(init=False)
    networks: NetworkFilter = attrs.field(init=False)
    """The listener's ``allow`` and ``deny``, for requests that open no connection."""
    _log_throttle: LogThrottle = attrs.field(init=False)
    _warning_throttle: LogThrottle = attrs.field(init=False)
    detectable: tuple[str, ...] = attrs.field(init=False)
    skips_detection: bool = attrs.field(init=False)
    """Whether protocol detection is skipped.

    This is true if the listener has a single protocol and the clients of that protocol may connect without sending
    anything.
    """

    def __attrs_post_init__(self) -> None:
        self._log_throttle = LogThrottle(self.clock)
        self._warning_throttle = LogThrottle(self.clock, 60.0)
        self.apply_settings(self.listener)

    def apply_settings(self, listener: Listener) -> None:
        """Apply ``listener`` to future connections."""
        self.listener = listener
        self.networks = NetworkFilter(listener.allow, listener.deny)
        needs_websocket = listener.websocket.required and "websocket" in listener.protocols
        specs = [] if needs_websocket else registry.on_streams(listener.protocols)
        names = tuple(spec.name for spec in specs if spec.first != registry.ANY)
        if not set(listener.protocols).isdisjoint((*registry.TRANSPORTS, registry.ADMIN)):
            names += (sniff.HTTP,)
        names += tuple(name for name in (registry.GRPC, registry.PROXY) if name in listener.protocols)

        self.detectable = (*names, *(spec.name for spec in specs if spec.first == registry.ANY))
        self.skips_detection = not names and all(spec.quiet for spec in specs)
        if listener.transport == "stun":
            self.detectable = (sniff.STUN,)
        self.address_resolver = ClientAddressResolver(listener.proxies, listener.websocket.origins)

    def is_proxy(self, host: str) -> bool:
        """Return whether ``host`` is a proxy, which is exempt from the per-address limit."""
        return self.listener.proxy_protocol or self.address_resolver.trusts(host)

    def add_connection(self, host: str) -> None:
        """Count a new connection from ``host``."""
        self.open += 1
        self.addresses.add_connection(host)

    def remove_connection(self, host: str) -> None:
        """Stop counting a closed connection from ``host``."""
        self.open -= 1
        self.addresses.remove_connection(host)
        young_objects.count_close()

    def is_at_address_limit(self, host: str) -> bool:
        """Return whether ``host`` has reached the per-address limit, including connections still being set up."""
        return self.addresses.count_for(host) >= self.limits.connections_per_address_max

    def random_bytes(self, size: int) -> bytes:
        """Return cryptographically random bytes for protocol adapters to use."""
        return os.urandom(size)

    def log_rejection(self, cause: str, host: str, text: str) -> None:
        """Log why ``host`` was rejected, at most once a second for each ``cause``."""
        suppressed = self._log_throttle.check(cause)
        if suppressed is not None:
            log.warn(
                "refused a connection from {host} on {listener}: {sentence}{others}",
                host=host or "local",
                listener=self.name,
                sentence=text,
                others=suppressed_suffix(suppressed),
            )

    def report_disabled_protocol(self, host: str, remedy: str) -> None:
        """Log and record that ``host`` asked for a protocol that is not enabled. ``remedy`` names the setting."""
        text = f"the client's protocol is not enabled; {remedy}"
        self.log_rejection(remedy, host, text)
        if self.on_dropped is not None:
            self.on_dropped("protocol", text, self.name, address=host, logged=True)

    def warn(self, cause: str, sentence: str, *, is_recorded: bool = False) -> None:
        """Log a warning about a client's behaviour, at most once a minute for each ``cause``.

        Args:
            is_recorded: Whether the node's list of rejections has an entry for it already.
        """
        if self.on_dropped is not None and not is_recorded:
            self.on_dropped("protocol", sentence, self.name, logged=True)
        suppressed = self._warning_throttle.check(cause)
        if suppressed is not None:
            log.warn(
                "{listener}: {sentence}{others}",
                listener=self.name,
                sentence=sentence,
                others=suppressed_suffix(suppressed),
            )

    def rejected(self, error: RelayError, kind: int, name: str, identity: Any, address: str) -> None:
        """Record a message that a protocol adapter rejected or dropped. ``identity`` is None before the login."""
        if self.on_dropped is not None:
            self.on_dropped(error.label, str(error), self.name, kind, name, identity, address)

    @property
    def name(self) -> str:
        """The listener's label."""
        return self.listener.label

    def allowed_first_protocols(self, secure: bool) -> tuple[str, ...]:
        """Return the protocols that a client may start with.

        ``secure`` is true if the connection is already encrypted.
        """
        protocols = self.detectable
        if self.tunnel_handshake is not None:
            protocols += (sniff.RELAY_TUNNEL,)
        if secure or (self.tls is None and not self.identity):
            return protocols

        encryption = sniff.TLS if self.tls is not None else sniff.RELAY_SECURE
        return (encryption, *protocols) if self.allows_unencrypted else (encryption,)


@attrs.define(eq=False)
class PendingConnection:
    """The state of a connection that is still being set up. Each set-up step passes it to the next as ``pending``.

    Attributes:
        host, remote: The client's address, as reported by the proxy if there is one.
        uses_secure_channel: Whether the connection uses the secure channel.
        key: The public key with which the client authenticated on that channel.
        help_sent: Whether a help message has been sent because the input looked like text that a person had typed.
        deadline: The timer for the handshake timeout.
        local: Whether the client is on this host.
        http_headers: The request headers that may be forwarded to the application.
        issued_cookie: The value of the login cookie that was sent to the client, or "".
        tracker: Where the first step must record the connection's transport, if anywhere.
        counted_host: The address under which the connection is counted, or "" if there is none.
    """

    listener_context: ListenerContext
    remote: IAddress | None
    host: str
    unix: bool = False
    secure: bool = False
    certificate: str = ""
    uses_secure_channel: bool = False
    key: str = ""
    help_sent: bool = False
    deadline: TimerCall | None = None
    local: bool = attrs.field(init=False)
    http_headers: ForwardedHeaders = attrs.field(default=(), repr=False)
    issued_cookie: str = attrs.field(default="", repr=False)
    tracker: OpenConnections | None = None
    counted_host: str = ""

    def __attrs_post_init__(self) -> None:
        self.local = is_local_client(self.host, None)

    def store_headers(self, headers: Headers) -> None:
        """Store the request headers that the application asks for. If the origin check fails, keep only Origin."""
        context = self.listener_context
        self.http_headers = context.header_filter.select(headers)
        if self.http_headers and not passes_origin_check(headers, context.listener.origins_with_credentials):
            # The origin is no credential, and an application that checks it must not take the client for a program.
            self.http_headers = tuple(header for header in self.http_headers if header[0] == b"origin")

    def set_proxied_host(self, host: str) -> bool:
        """Count the connection under ``host``, the client address that a proxy reported.

        Return whether that client is admitted.
        """
        listener_context = self.listener_context
        is_rejected = listener_context.is_at_address_limit(host) or listener_context.gate.admit(
            host, listener_context.name
        )
        self.count_under(host)
        self.host = host
        return not is_rejected

    def count_under(self, host: str) -> None:
        """Move the connection's count to ``host``, or to no address if that is ""."""
        self.listener_context.remove_connection(self.counted_host)
        self.listener_context.add_connection(host)
        self.counted_host = host

    def start_handshake_timeout(self, transport: StreamTransport) -> None:
        """Start the handshake timeout, which aborts ``transport`` when it expires."""
        listener_context = self.listener_context

        def on_timeout() -> None:
            listener_context.expired += 1
            transport.abortConnection()

        if self.deadline is None:
            listener_context.in_setup += 1
        self.deadline = listener_context.wheel.call_later(listener_context.timing.handshake_timeout_s, on_timeout)

    def cancel_handshake_timeout(self) -> None:
        """Cancel the handshake timeout, because the connection has been handed over or closed."""
        if self.deadline is not None:
            self.deadline.cancel()
            self.deadline = None
            self.listener_context.in_setup -= 1

    @property
    def label(self) -> str:
        """The transport's name for logs and metrics, such as ``tcp`` or ``tls``."""
        if self.uses_secure_channel:
            return "secure"
        transport = self.listener_context.listener.transport
        if transport != "stream":
            return transport
        if self.secure:
            return "tls"
        return "unix" if self.unix else "tcp"


@implementer(IProtocol)
class SetupProtocol:
    """Base class for the protocols that set up a connection before it is handed to the core.

    Input accumulates in ``data``.
    """

    __slots__ = ("closing", "data", "pending", "transport")

    def __init__(self, pending: PendingConnection) -> None:
        self.pending = pending
        self.data = b""
        self.closing = False
        self.transport: Any = None

    def drop(self) -> None:
        """Close the connection and count it as an unrecognized protocol."""
        self.pending.listener_context.unknown += 1
        self._close()

    def refuse(self, response: bytes = b"") -> None:
        """Send ``response``, close the connection and count it as rejected."""
        self.pending.listener_context.refused += 1
        if response:
            self.transport.write(response)
        self._close()

    def _close(self) -> None:
        # The handshake timeout keeps running, and aborts a client that prevents an orderly close.
        self.closing = True
        self.data = b""
        self.transport.loseConnection()

    def process_buffer(self) -> None:
        """Process ``data`` after more bytes have been appended to it."""
        raise NotImplementedError

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def makeConnection(self, transport: Any) -> None:
        self.transport = transport
        tracker = self.pending.tracker
        if tracker is not None:
            self.pending.tracker = None  # Later steps may have a wrapper of this transport.
            tracker.add(transport)
        self.connectionMade()

    def connectionMade(self) -> None:
        """Start the handshake timeout and set the socket's options, if this is the connection's first step."""
        transport = self.transport
        pending = self.pending
        if pending.deadline is None:
            pending.start_handshake_timeout(transport)
            nodelay = pending.listener_context.listener.nodelay
            # relay's transports expose the current value. Querying the socket would cost as much as setting it.
            if not pending.unix and nodelay != getattr(transport, "nodelay", False):
                transport.setTcpNoDelay(nodelay)
            options = pending.listener_context.listener.socket
            if options is not None:
                try:
                    set_socket_options(transport, options, is_tcp=not pending.unix)
                except OSError as error:
                    sentence = f"a `socket` setting has no effect ({error}); if this recurs, lower or remove it"
                    pending.listener_context.warn("socket", sentence)

    def dataReceived(self, data: bytes) -> None:
        """Buffer the data and call ``process_buffer``.

        TLS can deliver data after ``loseConnection``; such data is ignored.
        """
        if self.closing:
            return
        self.data += data
        try:
            self.process_buffer()
        except Exception:  # noqa: BLE001 - a bug must not reach the reactor
            log.failure(
                "unexpected error in a new connection on {listener}", listener=self.pending.listener_context.name
            )
            self.transport.abortConnection()

    def connectionLost(self, reason: Failure) -> None:
        """Stop counting a connection that closed during set-up, and cancel its handshake timeout."""
        self.pending.listener_context.remove_connection(self.pending.host)
        self.pending.cancel_handshake_timeout()
        self.transport = None


def host_of(address: IAddress | None) -> str:
    """Return an address's host, or "" for a Unix socket. IPv4-mapped IPv6 addresses are converted to IPv4."""
    if not isinstance(address, IPv4Address | IPv6Address):
        return ""
    host: str = address.host
    if host.startswith("::ffff:"):
        return str(IPv6(host).ipv4_mapped or host)
    return host


def switch_protocol(transport: Any, protocol: IProtocol, data: bytes = b"") -> None:
    """Switch the connection to ``protocol``, and deliver ``data`` to it first.

    Twisted has no interface for switching protocols, so this sets the transport's attribute directly. The attribute is
    ``protocol`` on Twisted's and relay's transports, and ``wrappedProtocol`` on the TLS wrapper.
    """
    if isinstance(transport, ProtocolWrapper):
        transport.wrappedProtocol = protocol
    else:
        transport.protocol = protocol
    protocol.makeConnection(transport)
    if data:
        protocol.dataReceived(data)
