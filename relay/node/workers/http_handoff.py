"""Connections that worker 0 serves, whichever worker they came to.

===============================  =======================================================================================
HTTP, but for WebSocket          so pages, API and metrics are the same wherever a client comes in
MQTT sessions that outlive       their clients find them again, and they are on the disk; also over WebSocket
their connection
===============================  =======================================================================================

::

    client ─▶ listener of any worker ─▶ ``ClientEnd`` ─ Unix socket: head, then bytes ─▶ ``HandoffReceiver``

The head says what the listener knows of the connection. What follows is what the client says, without TLS.
"""

from __future__ import annotations

import re
from functools import partial
from struct import Struct
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.endpoints import clientFromString
from twisted.internet.interfaces import IProtocolFactory
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.dialects.mqtt.peek import outlives
from relay.http.connection import HEAD_END
from relay.protocols.detection import ProtocolDetector
from relay.protocols.listener_context import ListenerContext, PendingConnection, pass_on
from relay.protocols.sniff import HTTP
from relay.util.log_throttle import LogThrottle, and_others

if TYPE_CHECKING:
    from relay.util.timer_wheel import TimerCall

log = Logger(namespace="relay.workers")

MQTT: Final = "mqtt"
OVER_WEBSOCKET: Final = re.compile(rb"\r\nsec-websocket-protocol[ \t]*:[^\r\n]*\bmqtt", re.IGNORECASE)
ADDRESS: Final = "unix:{}/pages"
LENGTH: Final = Struct("<I")
HEAD_BYTES_MAX: Final = 65_536
TAKE_S: Final = 60.0
"""For the last bytes of a connection that worker 0 has closed: they may go over a slow line."""
LINE_S: Final = 10.0
"""Between two lines in the log about connections that worker 0 did not take."""


class HandoffHeader(msgspec.Struct, array_like=True, frozen=True):
    """What is known of a connection."""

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
    """In the place of ``relay.protocols.http.server.HttpServer`` in other workers than 0."""

    def __init__(self, entrance: ListenerContext, reactor: Any, folder: str) -> None:
        self._entrance = entrance
        self._reactor = reactor
        self._folder = folder
        self._seldom = LogThrottle(reactor, LINE_S)

    def configure(self) -> None:
        """Worker 0 has the listener's configuration, too."""

    def stop(self) -> None:
        """Worker 0 ends them."""

    def take(self, arrival: PendingConnection, transport: Any, data: bytes) -> None:
        """Serve a connection that speaks gRPC, as ``relay.protocols.grpc.GrpcServer`` does."""
        arrival.arrived()
        pass_on(transport, self.serve(arrival), data)

    def wants(self, protocol: str, data: bytes) -> bool | None:
        """Whether a connection that begins so is for worker 0; None: more has to come. Other pages are passed by
        ``RequestHead``."""
        if protocol == MQTT:
            return outlives(data)
        if protocol != HTTP:
            return False
        end = data.find(HEAD_END)
        if end < 0:
            return None if len(data) <= self._entrance.listener.http.request_bytes_max else False
        return OVER_WEBSOCKET.search(data, 0, end) is not None

    def serve(self, arrival: PendingConnection) -> Protocol:
        """The protocol of one connection."""
        remote = arrival.remote
        port = remote.port if isinstance(remote, IPv4Address | IPv6Address) else 0
        head = HandoffHeader(
            self._entrance.name, arrival.host, port, arrival.local, arrival.secure, arrival.certificate, arrival.unix,
            arrival.channel, arrival.key,
        )  # fmt: skip
        passage = ClientEnd(_encode(head), self._entrance)
        # Worker 0 counts it from now on.
        self._entrance.leave(arrival.host)
        factory = Factory.forProtocol(lambda: passage.far)
        factory.noisy = False
        connecting = clientFromString(self._reactor, ADDRESS.format(self._folder)).connect(factory)
        connecting.addErrback(partial(self._not_taken, passage))
        return passage

    def _not_taken(self, passage: ClientEnd, failure: Failure) -> None:
        passage.end()
        others = self._seldom.due(self._entrance.name)
        if others is not None:
            log.warn(
                "a connection to {listener} is closed, as worker 0 cannot be reached: {error}{others}",
                listener=self._entrance.name, error=failure.getErrorMessage(), others=and_others(others),
            )  # fmt: skip


class SpliceEnd(Protocol):
    """One of two connections that carry the same bytes."""

    other: SpliceEnd

    def connectionMade(self) -> None:
        """When both are there, each is read as fast as the other takes it."""
        assert self.transport is not None
        if self.other.transport is None:
            self.transport.pauseProducing()  # type: ignore[attr-defined]  # all stream transports have it
            return
        for one, two in ((self, self.other), (self.other, self)):
            assert one.transport is not None
            one.transport.registerProducer(two.transport, True)  # type: ignore[attr-defined]  # as above
        self.other.transport.resumeProducing()  # type: ignore[attr-defined]  # as above

    def dataReceived(self, data: bytes) -> None:
        """For the other one."""
        if self.other.transport is not None:
            self.other.transport.write(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """The other one ends when all is written."""
        self.end()

    def end(self) -> None:
        """Both end."""
        for each in (self, self.other):
            transport, each.transport = each.transport, None
            if transport is not None:
                each.close(transport)

    def close(self, transport: Any) -> None:
        """When all is written."""
        transport.unregisterProducer()
        transport.loseConnection()


class PrimaryEnd(SpliceEnd):
    """The connection to worker 0."""

    def __init__(self, near: ClientEnd, head: bytes) -> None:
        self.other = near
        self._near = near
        self._head = head

    def connectionMade(self) -> None:
        """Say whose it is, and what came meanwhile."""
        assert self.transport is not None
        if self.other.transport is None:
            self.transport.loseConnection()
            return
        self.transport.write(LENGTH.pack(len(self._head)) + self._head + self._near.early)
        super().connectionMade()


class ClientEnd(SpliceEnd):
    """The client's connection."""

    def __init__(self, head: bytes, entrance: ListenerContext) -> None:
        self.early = b""
        self.far = self.other = PrimaryEnd(self, head)
        self._entrance = entrance
        self._deadline: TimerCall | None = None

    def close(self, transport: Any) -> None:
        """A client that does not take what is left is cut off: nobody counts it any more."""
        self._deadline = self._entrance.wheel.after(TAKE_S, transport.abortConnection)
        super().close(transport)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """As ``SpliceEnd``."""
        super().connectionLost(reason)
        if self._deadline is not None:
            self._deadline.cancel()

    def dataReceived(self, data: bytes) -> None:
        """The first bytes come before the other connection stands."""
        if self.far.transport is None:
            self.early += data
        else:
            super().dataReceived(data)


class HandoffReceiver(Protocol):
    """Worker 0's side: reads the head, then the connection is like one of its own."""

    def __init__(self, entrances: dict[str, ListenerContext]) -> None:
        self._entrances = entrances
        self._data = b""

    def dataReceived(self, data: bytes) -> None:
        """Look for the whole head."""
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
        head = _decode(self._data[LENGTH.size : end])
        entrance = self._entrances.get(head.listener)
        if entrance is None:
            self.transport.loseConnection()  # the listener is gone
            return
        remote = (IPv6Address if ":" in head.host else IPv4Address)("TCP", head.host, head.port)
        arrival = PendingConnection(
            entrance, remote if head.host else None, head.host, unix=True, secure=head.secure,
            certificate=head.certificate, channel=head.channel, key=head.key,
        )  # fmt: skip
        arrival.local = head.local
        # As where it came in: a proxy's connections are not counted until it says whose they are.
        entrance.arrive("" if entrance.locality.trusts(head.host) else head.host)
        greeting = ProtocolDetector(arrival)
        pass_on(self.transport, greeting)
        arrival.unix = head.unix  # until now it was about this connection, which has no options of TCP
        greeting.dataReceived(self._data[end:])


@implementer(IProtocolFactory)
class HandoffFactory(Factory):
    """For the socket at ``ADDRESS``."""

    noisy = False

    def __init__(self, entrances: dict[str, ListenerContext]) -> None:
        self._entrances = entrances

    def buildProtocol(self, addr: object) -> HandoffReceiver:
        """One connection."""
        return HandoffReceiver(self._entrances)
