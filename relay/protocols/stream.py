"""One connection that speaks a dialect: bytes to the dialect, its messages to the core, nothing else.

    transport ──dataReceived──▶ Stream ──▶ dialect.receive ──▶ connection.receive, for each message
                                   └─▶ the lane (``relay.core.fastpath``), for whole frames of the binary form

It is not derived from Twisted's ``Protocol``, whose instances have a dictionary each; ``IProtocol`` is three methods.
An exception that is no ``RelayError`` is our own mistake: it is logged and costs this connection, no other.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from twisted.internet.interfaces import IProtocol
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.core.fastpath import extension
from relay.core.sessions.admission import ConnectionAdmission
from relay.core.sessions.outbox import CONTROL
from relay.dialects.relay_v1 import BinaryStream, JsonLines
from relay.errors import FrameTooLarge, RelayError
from relay.protocols.rejection import HELP, is_typed
from relay.wire import kinds
from relay.wire.contracts import JSON_LINE, BoundedDialect

if TYPE_CHECKING:
    from relay.core.fastpath.route_cache import FastPath
    from relay.interfaces import IConnection
    from relay.protocols.listener_context import ListenerContext
    from relay.protocols.peer import Peer
    from relay.wire.message import Message

log = Logger()


@implementer(IProtocol)
class StreamProtocol:
    """``receive`` is where messages go: after the first of them, the core's ``IConnection.receive`` itself.
    From then on whole frames go to ``lane``, where there is one for them."""

    __slots__ = ("connection", "dialect", "entrance", "lane", "peer", "receive", "transport")

    laned: type = BinaryStream
    """The dialect whose frames the lane reads as ``dataReceived`` gets them."""

    def __init__(self, entrance: ListenerContext, peer: Peer, dialect: BoundedDialect) -> None:
        self.entrance = entrance
        self.peer = peer
        self.dialect = dialect
        self.transport: Any = None
        self.connection: IConnection | None = None
        self.receive = self._receive_first
        self.lane: FastPath | None = None

    def fail(self, error: RelayError) -> None:
        """The peer broke the rules: the core says goodbye; whatever it does, the peer is closed."""
        if self.peer.ended:
            return
        if self.connection is not None:
            self.connection.failed(error)
        self.peer.close(kinds.TOO_LARGE if isinstance(error, FrameTooLarge) else kinds.PROTOCOL, str(error))

    def broken(self) -> None:
        """We made a mistake: log the exception that is being handled, and close this connection."""
        log.failure(
            "a connection of listener {listener} from {address!r} met an error",
            listener=self.peer.listener,
            address=self.peer.address,
        )
        self.peer.close(kinds.INTERNAL)

    def apart(self, message: Message) -> None:
        """A message that the transport carried beside the stream; before the first of the stream it means nothing."""
        if self.peer.ended or self.receive == self._receive_first:
            return
        try:
            self.receive(message)
        except Exception:  # noqa: BLE001 - logged; our mistake must not reach the reactor
            self.broken()

    # --- Turns ------------------------------------------------------------------------------------------------------

    def tell(self, message: Message) -> None:
        """See ``Turns``."""
        self.entrance.clock.callLater(0, self.apart, message)

    def after(self, delay_s: float, function: Callable[[], object]) -> None:
        """See ``Turns``."""
        self.entrance.wheel.after(delay_s, lambda: self.transport is None or self.peer.ended or function())

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def makeConnection(self, transport: Any) -> None:
        self.transport = transport
        self.connectionMade()

    def connectionMade(self) -> None:
        """Introduce the peer to the core."""
        self.transport.registerProducer(self.peer.outbox, True)
        try:
            self.connection = self.entrance.gate.connected(self.peer)
            if self.peer.machine is not None:
                for message in self.peer.machine.opened(self):
                    self.receive(message)
        except Exception:  # noqa: BLE001 - logged; our mistake, or a plugin's, must not reach the reactor
            self.broken()

    def dataReceived(self, data: bytes) -> None:
        """Everything that ``data`` completes, to the core."""
        peer = self.peer
        if peer.ended:
            peer.forget(data)
            return
        try:
            if self.lane is not None:
                decoder: Any = self.dialect
                if decoder.held:
                    data = decoder.joined(data)
                at = extension.run(self.lane, self.connection, data, decoder.frame_bytes_max, False)
                if at == len(data) or peer.ended:
                    return
                data = data[at:]
            for message in self.dialect.receive(data):
                self.receive(message)
                if peer.ended:
                    return
            if self.dialect.failed is not None and not self._helped(data):
                self.fail(self.dialect.failed)
        except Exception:  # noqa: BLE001 - logged; our mistake must not reach the reactor
            self.broken()

    def connectionLost(self, reason: Failure) -> None:
        """Tell the core, and let go of everything."""
        self.entrance.leave(self.peer.address)
        text, clean = self.peer.gone(reason)
        connection, self.connection = self.connection, None
        self.transport = self.lane = None
        self.receive = _nowhere
        if connection is not None:
            try:
                connection.lost(text, clean)
            except Exception:  # noqa: BLE001 - logged; our mistake must not reach the reactor
                log.failure("the end of a connection met an error")

    def _helped(self, data: bytes) -> bool:
        """Whether somebody typed words between lines of JSON: a line of help, and the session goes on."""
        if self.peer.encoding != JSON_LINE or not is_typed(data):
            return False
        self.dialect = JsonLines(self.dialect.frame_bytes_max)
        self.peer.send(HELP, None, CONTROL)
        return True

    def _receive_first(self, message: Message) -> None:
        # Until something came that looks like a hello, frames are bounded by what every client may assume.
        assert self.connection is not None
        self.dialect.frame_bytes_max = self.entrance.limits.frame_bytes_max
        self.receive = self.connection.receive
        gate = self.entrance.gate
        if isinstance(gate, ConnectionAdmission) and type(self.dialect) is self.laned:
            self.lane = gate.lane
        self.receive(message)


class DialectStreamProtocol(StreamProtocol):
    """As ``StreamProtocol`` for the machine of another protocol. It may keep to itself what comes, an acknowledgement
    say: that is a sign of life, too."""

    __slots__ = ()

    def dataReceived(self, data: bytes) -> None:
        if self.connection is not None:
            self.connection.heard = True
        StreamProtocol.dataReceived(self, data)


def _nowhere(message: Message) -> None:
    """Takes the place of a connection that is gone."""
