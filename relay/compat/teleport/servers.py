"""Connects to the Teleport and erpc servers in ``teleport_servers``, so that relay can forward calls to them.

Teleport and its successor, erpc, are third-party RPC frameworks for Go. Each connection is a session that registers the
server's procedures. The core therefore balances calls among the servers that are connected, and applies its usual
deadlines and limits.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.endpoints import connectProtocol
from twisted.internet.protocol import Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from relay.compat.teleport.protocol.dialect import DialledTeleportProtocol
from relay.config import Config, Listener
from relay.config._server_address import parse_endpoint
from relay.config.teleport import Teleport, TeleportServer
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.errors import RelayError
from relay.node.admission import AdmissionService
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.protocols.listener_context import ListenerContext, PendingConnection
from relay.protocols.peer import Peer
from relay.protocols.stream import DialectStreamProtocol
from relay.util.backoff import Backoff
from relay.util.dialer import describe_unusable_endpoint, dialer_for
from relay.wire.names import check_pattern

NAME: Final = "teleport_servers"
"""The listener name that logs and metrics show for these connections, which belong to no real listener."""
REDIAL_S_MIN: Final = 0.1
ENDPOINT_TYPES: Final = ("tcp", "tls", "unix")
"""The supported endpoint types, which also serve as transport labels in logs and metrics."""


class TeleportServersService(NodeService):
    """Keeps one connection to each server."""

    def __init__(self, node: NodeServices) -> None:
        core = node[CoreService]
        gate = node[AdmissionService].admission
        config = node.config
        self._dialers = []
        for server in config.teleport_servers:
            options = Teleport(
                protocol=server.protocol, version=server.version, naming=server.naming, provides=server.provides
            )
            listener = Listener(name=NAME, address=NAME, protocols=("teleport",), realm=server.realm, teleport=options)
            context = ListenerContext(
                listener, gate, core.flusher, core.hub.wheel, node.reactor, config.limits, config.timing, config.slow
            )
            endpoint = dialer_for(node.reactor, parse_endpoint(str(server.address)))
            self._dialers.append(ServerDialer(context, server, endpoint))

    def startService(self) -> None:
        """Start connecting. The node starts even if a server is down."""
        super().startService()
        for dialer in self._dialers:
            dialer.start()

    def reconfigure(self, config: Config) -> None:
        """Apply the new limits to future connections."""
        for dialer in self._dialers:
            dialer.context.limits = config.limits
            dialer.context.timing = config.timing
            dialer.context.slow = config.slow

    def drain(self) -> None:
        """Stop reconnecting. The core closes the open connections along with its other sessions."""
        for dialer in self._dialers:
            dialer.stop()

    def stopService(self) -> None:
        """Stop reconnecting."""
        super().stopService()
        self.drain()


class ServerDialer:
    """Connects to ``server`` at ``endpoint``, and reconnects with exponential backoff."""

    def __init__(self, context: ListenerContext, server: TeleportServer, endpoint: Any) -> None:
        self.context = context
        self._server = server
        self._endpoint = endpoint
        self._task: Deferred[None] | None = None
        self._stopped = False

    def start(self) -> None:
        """Make the first attempt."""
        self._task = Deferred.fromCoroutine(self._run())
        self._task.addErrback(lambda failure: failure.trap(CancelledError))

    def stop(self) -> None:
        """Make no further attempts."""
        self._stopped = True
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        server = self._server
        clock = self.context.clock
        backoff = Backoff(REDIAL_S_MIN, server.timeout_s)
        while True:
            connection = _Connection(self.context, server)
            started_s = clock.seconds()
            connecting = connectProtocol(self._endpoint, connection).addTimeout(server.timeout_s, clock)
            # Each type of endpoint has its own exceptions, and all of them call for another attempt.
            reason = await connecting.addCallbacks(
                lambda connected: connected.closed, lambda failure: repr(failure.value)
            )
            if self._stopped:
                return

            if connection.established and clock.seconds() - started_s > backoff.delay_s:
                backoff.reset()
            self.context.warn(str(server.address), f"no connection to {server.address}, trying again: {reason}")
            await deferLater(clock, backoff.next_s())


class _Connection(Protocol):
    """Hands a connection to the core. ``closed`` fires with the reason when it ends."""

    _stream: DialectStreamProtocol

    def __init__(self, context: ListenerContext, server: TeleportServer) -> None:
        self._context = context
        self._server = server
        self.closed: Deferred[str] = Deferred()
        self.established = False

    def connectionMade(self) -> None:
        context = self._context
        server = self._server
        transport: Any = self.transport
        permit = replace(server.permissions, register=(*server.permissions.register, *server.provides))
        identity = Identity("", server.realm, permissions_for(permit, ""), NAME)
        dialect = DialledTeleportProtocol(context, identity, str(server.token))

        transport_name = str(server.address).partition(":")[0]
        if transport_name != "unix":
            transport.setTcpNoDelay(True)
            transport.setTcpKeepAlive(True)  # The protocol has no ping that every server answers.

        peer = Peer(PendingConnection(context, None, str(server.address)), transport, transport_name, dialect)
        self._stream = DialectStreamProtocol(context, peer, dialect)
        self.established = True
        context.add_connection(str(server.address))
        self._stream.makeConnection(transport)

    def dataReceived(self, data: bytes) -> None:
        self._stream.dataReceived(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._stream.connectionLost(reason)
        cause = self._stream.dialect.failed or self._stream.peer.ended or reason.getErrorMessage()
        self.closed.callback(str(cause))


def check_servers(servers: Sequence[TeleportServer]) -> Iterator[str]:
    """Yield a message for each problem in ``teleport_servers``."""
    for index, server in enumerate(servers):
        expected = f"{NAME}[{index}].address: expected tcp:HOST:PORT, tls:HOST:PORT or unix:PATH"
        address = str(server.address)
        if address.partition(":")[0] not in ENDPOINT_TYPES:
            yield expected
        elif reason := describe_unusable_endpoint(address):
            yield f"{expected}: {reason}"

        try:
            for pattern in server.provides:
                check_pattern(pattern)
            permissions_for(server.permissions, "")
        except RelayError as error:
            yield f"{NAME}[{index}]: {error}"
