"""Sets up KCP links through a Majula signaling server (``majula.signaling``).

    requester ── request_kcp_connection ──▶ server ──▶ target
    requester ◀─ the target's public address ─ server ◀─ target
    requester ── KCP ───────────────────────────────────▶ target

relay accepts all such links on one UDP port. Every few seconds, it asks the server for that port's public address.
These requests also keep the NAT mapping open.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from math import inf
from typing import Any, Final, cast

from autobahn.twisted.websocket import WebSocketClientFactory, WebSocketClientProtocol
from twisted.internet import defer
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay import errors
from relay.client.runtime import Runtime
from relay.compat.majula.connections import PeerDialer, client_tls
from relay.compat.majula.protocol import signaling_client as messages
from relay.compat.majula.protocol.frames import is_valid_node_id
from relay.compat.majula.protocol.network import Network
from relay.compat.majula.protocol.signaling import REQUEST, RESPONSE
from relay.compat.majula.protocol.signaling_client import SignalingData
from relay.config import Kcp
from relay.config._server_address import ServerAddress
from relay.config.majula import MajulaSignalingClient
from relay.protocols.datagram.sockets import Address, Batch
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.kcp.endpoint import cipher_for, options_of
from relay.protocols.kcp.port import KcpPort
from relay.protocols.listener_context import ListenerContext
from relay.util.dialer import dialer_for
from relay.util.reactor_interface import IReactor
from relay.wire.server_urls import parse_url

log = Logger()

PROBE_INTERVAL_S: Final = 10
"""The interval between address requests. Many NATs drop an idle UDP mapping after 30 s."""
ADDRESS_TTL_S: Final = 3 * PROBE_INTERVAL_S
"""How long an address that the server has reported remains valid."""
MESSAGE_BYTES_MAX: Final = 16_384
NO_ADDRESS: Final = "the node does not know its public address; check majula.signaling.udp_port"


class _LinkPort(KcpPort):
    """A KCP port that also exchanges address requests with the signaling server.

    Attributes:
        server: The server's UDP address, once it has been resolved.
        age_s: Seconds since the server last reported ``public_address``.
    """

    def __init__(self, context: ListenerContext, reactor: IReactor) -> None:
        settings: Kcp | None = context.listener.kcp
        assert settings is not None
        factory = ProtocolDetectorFactory(context)
        super().__init__(
            factory, settings, options_of(settings), cipher_for(settings), reactor, time.monotonic, os.urandom
        )
        self.server: Address | None = None
        self.public_address = ""
        self.age_s = ADDRESS_TTL_S

    def probe(self, node: str) -> None:
        """Ask the server for this port's public address."""
        if self.server is not None:
            self.send([messages.address_request(node, self.local_address[1])], self.server)

    def receive(self, batch: Batch) -> None:
        link_datagrams = []
        for datagram, source in batch:
            if source[:2] != self.server:
                link_datagrams.append((datagram, source))
                continue
            address = messages.parse_public_address(datagram)
            if address:
                self.public_address = address
                self.age_s = 0
        super().receive(link_datagrams)


class _Connection(WebSocketClientProtocol):  # type: ignore[misc]  # Autobahn has no types
    """The WebSocket connection to the signaling server.

    It registers as its transport's producer in order to detect that the server has stopped reading.
    """

    def __init__(self, links: SignaledLinks) -> None:
        super().__init__()
        self._links = links

    def onOpen(self) -> None:
        self.transport.registerProducer(self, True)
        self._links.opened(self)

    def pauseProducing(self) -> None:
        """Disconnect from a server that has stopped reading, because responses to it would pile up without limit."""
        self.transport.abortConnection()

    def resumeProducing(self) -> None:
        """Do nothing, because the connection is never paused."""

    def stopProducing(self) -> None:
        """Do nothing; ``onClose`` follows."""

    def onMessage(self, payload: bytes, isBinary: bool) -> None:  # noqa: N803 - Autobahn's name
        self._links.received(payload)

    def onClose(self, wasClean: bool, code: int | None, reason: str | None) -> None:  # noqa: N803 - as above
        self._links.lost(reason or "closed")


class SignaledLinks:
    """relay's registration with a signaling server, and the links that it has requested there.

    Args:
        context: The listener context of the UDP port and of all these links.
        spawn: Runs a coroutine in the background.
    """

    def __init__(
        self,
        options: MajulaSignalingClient,
        network: Network,
        context: ListenerContext,
        runtime: Runtime,
        spawn: Callable[[Coroutine[Any, Any, None], str], None],
    ) -> None:
        self._options = options
        self._network = network
        self._node = network.options.node
        self._context = context
        self._reactor = cast(IReactor, context.clock)
        self._runtime = runtime
        self._spawn = spawn
        self._port = _LinkPort(context, self._reactor)

        headers = {"X-API-Key": str(options.api_key)} if options.api_key else {}
        url = parse_url(str(options.url))
        if url.basic_authorization:
            headers["Authorization"] = url.basic_authorization
        factory = self._factory = WebSocketClientFactory(
            url.without_credentials, headers=headers, reactor=self._reactor
        )
        factory.protocol = lambda: _Connection(self)
        factory.noisy = False
        factory.setProtocolOptions(maxMessagePayloadSize=MESSAGE_BYTES_MAX, maxFramePayloadSize=MESSAGE_BYTES_MAX)
        tls = client_tls(network.options.tls) if factory.isSecure else None
        try:
            self._endpoint = dialer_for(self._reactor, ServerAddress(factory.host, factory.port), tls)
        except ValueError as error:
            raise errors.ConfigError(f"majula.signaling.url: {error}") from None

        self._attempt: defer.Deferred[None] | None = None
        self._reconnect_at_s = inf
        """The time of the next attempt to connect, or infinity if none is due."""
        self._stopped = False
        self._connection: _Connection | None = None
        self._registered = False
        self._last_received_s = self._last_heartbeat_s = 0.0

        self._pending: dict[str | int, defer.Deferred[SignalingData]] = {}
        self._dialers: dict[str, tuple[PeerDialer, str]] = {}
        """The most recent link to each node, and the address that it leads to."""
        self._link_due_s = dict.fromkeys(options.peers, 0.0)
        """The nodes to which relay keeps a link. Each value is the earliest time for the next link request."""

    def start(self) -> None:
        """Open the UDP port and connect to the server. Raises ``ConfigError``."""
        try:
            self._port.listen_at(self._context.listener.address, reuse_port=False, inherited=None)
        except OSError as error:
            raise errors.ConfigError(f"majula.signaling.listen: {self._options.listen}: {error.strerror}") from None
        self._connect_to_server()

    def stop(self) -> None:
        """Disconnect from the server and stop accepting links. Open links are left for the core to close."""
        self._stopped = True
        self._reconnect_at_s = inf
        self._link_due_s.clear()
        for dialer, _ in self._dialers.values():
            dialer.stop()

        self._port.stopListening()
        if self._connection is not None:
            self._connection.transport.abortConnection()
        elif self._attempt is not None:
            self._attempt.cancel()

    async def connect(self, node: str) -> str:
        """Dial ``node`` at the address that it reports, and return that address. Raises ``RelayError``.

        If the link is lost later, it is requested again.
        """
        if not is_valid_node_id(node) or node == self._node:
            raise errors.BadBody("target_node_id must be the id of another node")

        limit = self._network.options.started_max
        requested = len(self._link_due_s) - len(self._options.peers) + len(self._pending)
        has_too_many_pending = len(self._pending) >= limit + len(self._options.peers)
        has_too_many_links = node not in self._link_due_s and requested >= limit
        if has_too_many_pending or has_too_many_links:
            raise errors.LimitExceeded(f"the API can request at most {limit} links (majula.started_max)")

        if not self._is_dialled(node):
            address = await self._request_address(node)
            if not self._is_dialled(node):
                timeout_s = self._network.options.idle_timeout_s
                dialer = PeerDialer(self._context, self._runtime, f"kcp://{address}", timeout_s, redials=False)
                self._dialers[node] = dialer, address
                self._link_due_s[node] = self._runtime.now() + self._options.reconnect_s
                dialer.dial()
        _, address = self._dialers[node]
        return address

    def connect_soon(self, node: str) -> None:
        """Run ``connect`` in the background, and log a failure."""

        async def run() -> None:
            try:
                await self.connect(node)
            except errors.RelayError as error:
                self._context.warn(f"majula signaling {error.label}", f"no link to {node[:60]!r}: {error}")

        self._spawn(run(), "requesting a link")

    def tick(self) -> None:
        """Send heartbeats and address requests, and request the links that are missing. Called every second."""
        self._port.age_s += 1
        now_s = self._runtime.now()
        options = self._options
        if now_s >= self._reconnect_at_s:
            self._connect_to_server()
        if self._connection is None:
            return

        if self._port.age_s >= PROBE_INTERVAL_S:
            self._port.probe(self._node)
        if now_s - self._last_received_s > 2 * options.heartbeat_s:
            self._connection.transport.abortConnection()
            return
        if now_s - self._last_heartbeat_s >= options.heartbeat_s:
            self._last_heartbeat_s = now_s
            self._send(messages.encode_heartbeat(self._node, self._context.wall()))

        for node, due_s in list(self._link_due_s.items()):
            if self._registered and now_s >= due_s and node not in self._network.neighbours.link_by_node:
                self._link_due_s[node] = now_s + options.reconnect_s
                self.connect_soon(node)

    # --- for the connection -----------------------------------------------------------------------------------------

    def opened(self, connection: _Connection) -> None:
        """Register once the WebSocket handshake is complete."""
        self._spawn(self._register(connection), "registering with the signaling server")

    def received(self, payload: bytes) -> None:
        """Handle a message from the server."""
        self._last_received_s = self._runtime.now()
        try:
            type_, data = messages.read(payload)
        except errors.RemoteProtocolError as error:
            self._context.warn("majula signaling message", str(error))
            return

        if type_ == "register_response":
            self._registered = not data.error
            if data.error:
                self._context.warn("majula signaling register", f"the server rejects the node: {data.error!r}")
            else:
                log.info("majula: registered with the signaling server")
        elif type_ == REQUEST:
            is_fresh = self._port.age_s < ADDRESS_TTL_S
            address = self._port.public_address if is_fresh else ""
            failure = "" if is_fresh else NO_ADDRESS
            self._send(messages.encode_response(self._node, data, address, failure, self._context.wall()))
        elif type_ == RESPONSE and data.invoke_id in self._pending:
            self._pending.pop(data.invoke_id).callback(data)

    def lost(self, reason: str) -> None:
        """Handle a lost connection or a failed attempt: fail the pending requests, and schedule the next attempt."""
        self._connection = None
        self._registered = False
        if not self._stopped:
            self._reconnect_at_s = self._runtime.now() + self._options.reconnect_s
            self._context.warn("majula signaling lost", f"no connection to the signaling server: {reason}")
        while self._pending:
            _, pending = self._pending.popitem()
            pending.errback(errors.Unavailable("the connection to the signaling server was lost"))

    # --- inside -----------------------------------------------------------------------------------------------------

    def _connect_to_server(self) -> None:
        def connected(connection: _Connection) -> None:
            self._connection = connection
            self._last_received_s = self._last_heartbeat_s = self._runtime.now()

        def failed(failure: Failure) -> None:
            self.lost(failure.getErrorMessage())

        self._reconnect_at_s = inf
        self._attempt = self._endpoint.connect(self._factory).addCallbacks(connected, failed)

    async def _register(self, connection: _Connection) -> None:
        # If the name no longer resolves, the previous address stays in use.
        with suppress(errors.Unavailable):
            is_ipv6 = ":" in self._port.local_address[0]
            hosts = [host for host in await self._runtime.resolve(self._factory.host) if (":" in host) == is_ipv6]
            self._port.server = (hosts[0], self._options.udp_port) if hosts else None
        if connection is self._connection:
            self._port.probe(self._node)
            self._send(messages.encode_register(self._node, self._context.wall()))

    async def _request_address(self, node: str) -> str:
        if not self._registered:
            raise errors.Unavailable("not connected to signaling server")

        invoke_id = f"{self._node}-{next(self._network.invoke_ids)}"
        pending = self._pending[invoke_id] = defer.Deferred()
        self._send(messages.encode_request(self._node, node, invoke_id, self._context.wall()))
        try:
            data = await pending.addTimeout(self._options.request_s, self._reactor)
        except defer.TimeoutError:
            raise errors.Unavailable("the node has not responded in time (majula.signaling.request_s)") from None
        finally:
            self._pending.pop(invoke_id, None)

        if not data.success:
            raise errors.Refused(data.error_msg or data.error or "the node has rejected the request")
        if not messages.is_address(data.public_addr):
            raise errors.Refused(f"the node reports {data.public_addr!r}, which is not an IP address and a port")
        return data.public_addr

    def _is_dialled(self, node: str) -> bool:
        if node not in self._dialers:
            return False
        dialer, _ = self._dialers[node]
        return not dialer.stopped

    def _send(self, payload: bytes) -> None:
        if self._connection is not None and self._connection.state == _Connection.STATE_OPEN:
            self._connection.sendMessage(payload)
