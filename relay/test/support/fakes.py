"""Fake connections, gates and transports. ``test_peer.py`` verifies each against its interface."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.error import ConnectionAborted, ConnectionDone
from twisted.internet.interfaces import IAddress
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.config import Slow
from relay.core.sessions.send_buffer import Flusher, SendBuffer
from relay.errors import FrameTooLarge, RelayError
from relay.interfaces import IAdmission, IConnection, IPeer
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.runs import Run


def idle_outbox() -> SendBuffer:
    """Return an outbox for a fake peer that writes nothing to it."""
    return SendBuffer(Flusher(lambda flush: None), len, Slow(), lambda: None)


@implementer(IConnection)
class FakeConnection:
    """Records the calls that a transport makes to the core, and calls ``on_receive`` for each message."""

    def __init__(self, peer: Any, on_receive: Callable[[Any, Message], object] | None = None) -> None:
        self.peer = peer
        self.messages: list[Message] = []
        self.errors: list[RelayError] = []
        self.ends: list[tuple[str, bool]] = []
        self.on_receive = on_receive
        self.heard = False

    def run_length(self, run: Run) -> int:
        return 1

    def receive_run(self, run: Run) -> None:
        (message,) = run.messages()
        self.messages.append(message)
        if self.on_receive is not None:
            self.on_receive(self, message)

    def failed(self, error: RelayError) -> None:
        """Record the error and close the peer, as the core does."""
        self.errors.append(error)
        self.peer.close(kinds.TOO_LARGE if isinstance(error, FrameTooLarge) else kinds.PROTOCOL, str(error))

    def lost(self, text: str, clean: bool) -> None:
        self.ends.append((text, clean))

    @property
    def names(self) -> list[str]:
        """The names of the messages, in order."""
        return [message.name for message in self.messages]


@implementer(IAdmission)
class FakeGate:
    """Admits every address that is not in ``refuse``, and lists the ``connections`` in order of arrival."""

    def __init__(self, on_receive: Callable[[Any, Message], object] | None = None) -> None:
        self.connections: list[FakeConnection] = []
        self.asked: list[tuple[str, str]] = []
        self.refuse: dict[str, int] = {}
        self.on_receive = on_receive

    def admit(self, address: str, listener: str) -> int:
        """Return the address's close reason in ``refuse``, or 0 to admit it."""
        self.asked.append((address, listener))
        return self.refuse.get(address, 0)

    def connected(self, peer: IPeer) -> IConnection:
        """Return a new ``FakeConnection`` for ``peer``."""
        connection = FakeConnection(peer, self.on_receive)
        self.connections.append(connection)
        return connection

    @property
    def last(self) -> FakeConnection:
        """The most recent connection."""
        return self.connections[-1]


class WireTransport(StringTransport):
    """A ``StringTransport`` that closes like a socket: ``protocol`` is notified once, when the test says so.

    Attributes:
        ended: The most recent kind of close: "half" (our side only), "lost" or "aborted".
    """

    def __init__(self, peer: IAddress | None = None) -> None:
        super().__init__(peerAddress=peer)
        self.protocol: Any = None
        self.producer: Any = None
        self.ended = ""
        self.gone = False
        self.nodelay = False

    def feed(self, data: bytes, step: int = 0) -> None:
        """Deliver ``data`` to the protocol, optionally in chunks of ``step`` bytes, until the connection closes."""
        step = step or len(data) or 1
        for start in range(0, len(data), step):
            if not self.gone and self.ended not in ("lost", "aborted"):
                self.protocol.dataReceived(data[start : start + step])

    def take(self) -> bytes:
        """Return and clear the written data."""
        data: bytes = self.value()
        self.clear()
        return data

    def lose(self, error: Exception | None = None) -> None:
        """End the connection with ``error``, or with a clean close by the peer."""
        if not self.gone:
            self.gone = True
            producer, self.producer = self.producer, None
            if producer is not None:
                producer.stopProducing()
            self.protocol.connectionLost(Failure(error or ConnectionDone()))

    def settle(self) -> None:
        """Complete a pending close or abort, as the reactor would in its next iteration."""
        if self.ended == "aborted":
            self.lose(ConnectionAborted())
        elif self.ended == "lost":
            self.lose()

    # --- ITCPTransport ----------------------------------------------------------------------------------------------

    def unregisterProducer(self) -> None:
        """Unregister the producer. As in Twisted, there need not be one."""
        self.producer = None

    def loseConnection(self) -> None:
        """Start closing. As in Twisted, nothing more is read."""
        super().loseConnection()
        if self.ended != "aborted":
            self.ended = "lost"

    def loseWriteConnection(self) -> None:
        self.ended = self.ended or "half"

    def abortConnection(self) -> None:
        super().abortConnection()
        self.ended = "aborted"

    def setTcpNoDelay(self, enabled: bool) -> None:
        self.nodelay = bool(enabled)
