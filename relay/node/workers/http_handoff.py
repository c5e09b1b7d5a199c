"""Hands connections from secondary workers to worker 0.

Worker 0 is the primary worker. It serves all plain HTTP connections, so that pages, the API and metrics
give the same results on every connection. It also serves persistent MQTT sessions, including those over WebSocket.
Those sessions are stored on disk, and must be found again when their clients reconnect.

    client ─▶ any worker's listener ─▶ ``ClientEnd`` ─ Unix socket ─▶ ``HandoffReceiver``

The Unix socket carries a header that describes the connection, followed by the client's data, which has already been
decrypted.
"""

from __future__ import annotations

import re
from functools import partial
from struct import Struct
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.interfaces import IProtocolFactory
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.config._server_address import parse_endpoint
from relay.dialects.mqtt.peek import needs_persistent_session
from relay.http.connection import HEAD_END
from relay.protocols.detection import ProtocolDetector
from relay.protocols.listener_context import ListenerContext, PendingConnection, switch_protocol
from relay.protocols.sniff import HTTP
from relay.util.dialer import dialer_for
from relay.util.log_throttle import LogThrottle, suppressed_suffix
from relay.util.reactor_interface import IReactor

if TYPE_CHECKING:
    from relay.util.timer_wheel import TimerCall

log = Logger()

MQTT: Final = "mqtt"
OVER_WEBSOCKET: Final = re.compile(rb"\r\nsec-websocket-protocol[ \t]*:[^\r\n]*\bmqtt", re.IGNORECASE)
ADDRESS: Final = "unix:{}/pages"
LENGTH: Final = Struct("<I")
HEAD_BYTES_MAX: Final = 65_536
DRAIN_TIMEOUT_S: Final = 60.0
"""How long a client may take to read the remaining data after worker 0 has closed the connection."""
WARNING_INTERVAL_S: Final = 10.0
"""The minimum interval between warnings about failed handoffs."""


class HandoffHeader(msgspec.Struct, array_like=True, frozen=True):
    """Describes a handed-off connection to worker 0."""

    listener: str
    host: str
    port: int
    local: bool
    secure: bool
    certificate: str
    unix: bool = False
    channel: bool = False
    key: str = ""


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(HandoffHeader).decode


class HttpHandoff:
    """Replaces ``relay.protocols.http.server.HttpServer`` in secondary workers, forwarding connections to worker 0."""

    def __init__(self, listener_context: ListenerContext, reactor: IReactor, directory: str) -> None:
        self._listener_context = listener_context
        self._reactor = reactor
        self._directory = directory
        self._log_throttle = LogThrottle(reactor, WARNING_INTERVAL_S)

    def configure(self) -> None:
        """Do nothing, because worker 0 applies the listener's configuration."""

    def stop(self) -> None:
        """Do nothing, because worker 0 closes the connections."""

    def close(self) -> None:
        """Do nothing, because worker 0 closes the connections."""

    def serve_connection(self, pending: PendingConnection, transport: Any, data: bytes) -> None:
        """Hand off a gRPC connection. This implements ``relay.protocols.listener_context.GrpcAcceptor``."""
        pending.cancel_handshake_timeout()
        switch_protocol(transport, self.serve(pending), data)

    def should_hand_off(self, protocol: str, data: bytes) -> bool | None:
        """Return whether an MQTT connection must be handed to worker 0, judging by its first bytes, ``data``.

        Return None if more bytes are needed to decide. Plain HTTP requests are handed off later, by ``RequestHead``.
        """
        if protocol == MQTT:
            return needs_persistent_session(data)
        if protocol != HTTP:
            return False
        end = data.find(HEAD_END)
        if end < 0:
            return None if len(data) <= self._listener_context.listener.http.request_bytes_max else False
        return OVER_WEBSOCKET.search(data, 0, end) is not None

    def serve(self, pending: PendingConnection) -> Protocol:
        """Connect to worker 0 and return the protocol for the client's side."""
        remote = pending.remote
        port = remote.port if isinstance(remote, IPv4Address | IPv6Address) else 0
        header = HandoffHeader(
            self._listener_context.name,
            pending.host,
            port,
            pending.local,
            pending.secure,
            pending.certificate,
            pending.unix,
            pending.uses_secure_channel,
            pending.key,
        )
        client = ClientEnd(_encode(header), self._listener_context)

        # Worker 0 counts it from now on.
        self._listener_context.remove_connection(pending.host)
        factory = Factory.forProtocol(lambda: client.primary_end)
        factory.noisy = False
        connecting = dialer_for(self._reactor, parse_endpoint(ADDRESS.format(self._directory))).connect(factory)
        connecting.addErrback(partial(self._handoff_failed, client))
        return client

    def _handoff_failed(self, client_end: ClientEnd, failure: Failure) -> None:
        client_end.end()
        others = self._log_throttle.check(self._listener_context.name)
        if others is not None:
            log.warn(
                "a connection to {listener} is closed, as worker 0 cannot be reached: {error}{others}",
                listener=self._listener_context.name,
                error=failure.getErrorMessage(),
                others=suppressed_suffix(others),
            )


class SpliceEnd(Protocol):
    """One of two connections that are spliced together."""

    other: SpliceEnd

    def connectionMade(self) -> None:
        """Link the flow control of the two ends once both are connected, so that a slow reader pauses the other end."""
        assert self.transport is not None
        if self.other.transport is None:
            self.transport.pauseProducing()  # type: ignore[attr-defined]  # all stream transports have it
            return
        for end, opposite in ((self, self.other), (self.other, self)):
            assert end.transport is not None
            end.transport.registerProducer(opposite.transport, True)  # type: ignore[attr-defined]  # as above
        self.other.transport.resumeProducing()  # type: ignore[attr-defined]  # as above

    def dataReceived(self, data: bytes) -> None:
        """Copy the data to the other end."""
        if self.other.transport is not None:
            self.other.transport.write(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Close the other end after flushing it."""
        self.end()

    def end(self) -> None:
        """Close both ends."""
        for end in (self, self.other):
            transport = end.transport
            end.transport = None
            if transport is not None:
                end.close(transport)

    def close(self, transport: Any) -> None:
        """Close one transport after flushing it."""
        transport.unregisterProducer()
        transport.loseConnection()


class PrimaryEnd(SpliceEnd):
    """The connection to worker 0."""

    def __init__(self, client_end: ClientEnd, header: bytes) -> None:
        self.other = client_end
        self._client_end = client_end
        self._header = header

    def connectionMade(self) -> None:
        """Send the header and any data that the client has already sent."""
        assert self.transport is not None
        if self.other.transport is None:
            self.transport.loseConnection()
            return
        self.transport.write(LENGTH.pack(len(self._header)) + self._header + self._client_end.early_data)
        super().connectionMade()


class ClientEnd(SpliceEnd):
    """The client's connection."""

    def __init__(self, header: bytes, listener_context: ListenerContext) -> None:
        self.early_data = b""
        self.primary_end = self.other = PrimaryEnd(self, header)
        self._listener_context = listener_context
        self._deadline: TimerCall | None = None

    def close(self, transport: Any) -> None:
        """Close the connection, with a timeout for flushing it.

        The timeout is needed because the connection no longer counts towards any connection limit.
        """
        self._deadline = self._listener_context.wheel.call_later(DRAIN_TIMEOUT_S, transport.abortConnection)
        super().close(transport)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Close the other end and cancel the deadline."""
        super().connectionLost(reason)
        if self._deadline is not None:
            self._deadline.cancel()

    def dataReceived(self, data: bytes) -> None:
        """Forward the data, or buffer it until worker 0 is connected."""
        if self.primary_end.transport is None:
            self.early_data += data
        else:
            super().dataReceived(data)


class HandoffReceiver(Protocol):
    """Receives a handed-off connection in worker 0.

    After reading the handoff header, it treats the connection as if worker 0 had accepted it.
    """

    def __init__(self, listener_contexts: dict[str, ListenerContext]) -> None:
        self._listener_contexts = listener_contexts
        self._data = b""

    def dataReceived(self, data: bytes) -> None:
        """Buffer data until the header is complete, then start protocol detection."""
        self._data += data
        if len(self._data) < LENGTH.size:
            return
        (length,) = LENGTH.unpack_from(self._data)
        end = LENGTH.size + length
        assert self.transport is not None
        if length > HEAD_BYTES_MAX:
            self.transport.loseConnection()
            return
        if len(self._data) < end:
            return

        header = _decode(self._data[LENGTH.size : end])
        listener_context = self._listener_contexts.get(header.listener)
        if listener_context is None:
            self.transport.loseConnection()  # the listener is gone
            return

        address_type = IPv6Address if ":" in header.host else IPv4Address
        remote = address_type("TCP", header.host, header.port)
        pending = PendingConnection(
            listener_context,
            remote if header.host else None,
            header.host,
            unix=True,
            secure=header.secure,
            certificate=header.certificate,
            uses_secure_channel=header.channel,
            key=header.key,
        )
        pending.local = header.local

        # As in the accepting worker, a trusted proxy's connection is not counted until it names the client.
        pending.counted_host = "" if listener_context.address_resolver.trusts(header.host) else header.host
        listener_context.add_connection(pending.counted_host)
        detector = ProtocolDetector(pending)
        switch_protocol(self.transport, detector)
        pending.unix = header.unix  # it was True so that no TCP options were set on the handoff socket
        detector.dataReceived(self._data[end:])


@implementer(IProtocolFactory)
class HandoffFactory(Factory):
    """Accepts handed-off connections on the Unix socket at ``ADDRESS``."""

    noisy = False

    def __init__(self, listener_contexts: dict[str, ListenerContext]) -> None:
        self._listener_contexts = listener_contexts

    def buildProtocol(self, addr: object) -> HandoffReceiver:
        return HandoffReceiver(self._listener_contexts)
