"""Connects a client inside the node to the core, through a pair of in-memory transports instead of a socket.

    client ◀──▶ PipeEnd ◀──▶ PipeEnd ◀──▶ StreamProtocol ◀──▶ InProcessConnection

The pipe carries bytes, so both sides work as they do on a socket and share no mutable objects. A write is never
delivered before it has returned: the router is not entered from a delivery, nor a client's callback from the router.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.config import Listener, Slow
from relay.core.sessions.in_process import IN_PROCESS, InProcessConnection
from relay.protocols.listener_context import ListenerContext, PendingConnection
from relay.protocols.peer import Peer
from relay.protocols.stream import StreamProtocol

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.core.sessions.admission import ConnectionAdmission
    from relay.wire.contracts import BoundedDialect

log = Logger()

TO_NODE_BYTES: Final = 65_536
"""The client is paused beyond this many undelivered bytes, which is as much as one read from a socket."""
TO_CLIENT_BYTES: Final = 4 << 20
"""The same for the node. It is large, so that the client can keep up with many sockets in one reactor iteration."""
SLOW: Final = Slow(queue_bytes_max=64 << 20)
"""What may wait behind a full pipe. If one burst exceeds it, the client gets a new session."""
DEFAULT_LISTENER: Final = Listener(name=IN_PROCESS, address="external")

Schedule = Callable[[Callable[[], None]], object]


class PipeEnd:
    """One end of an in-memory stream, with the methods of a Twisted transport.

    Args:
        schedule: Calls a function later, from the reactor.
        buffer_bytes: The producer is paused while more than this many bytes are undelivered.
    """

    joins_writes = True
    disconnecting = False  # Twisted's receivers read this.
    other: PipeEnd

    def __init__(self, schedule: Schedule, buffer_bytes: int) -> None:
        self.protocol: Any = None
        self.unsent = 0
        self._schedule = schedule
        self._buffer_bytes = buffer_bytes
        self._chunks: list[bytes] = []
        self._producer: Any = None
        self._is_producer_paused = False
        self._is_reading = True
        self._is_scheduled = False
        self._is_closing = False
        self._is_aborted = False
        self._is_lost = False

    def write(self, data: bytes) -> None:
        """Send ``data`` to the other end."""
        if self._is_closing:
            return
        self._chunks.append(data)
        self.unsent += len(data)
        if not self._is_scheduled:
            self._schedule_delivery()
        if self.unsent > self._buffer_bytes and self._producer is not None and not self._is_producer_paused:
            self._is_producer_paused = True
            self._producer.pauseProducing()

    def loseConnection(self) -> None:
        """Close both ends once the written data has been delivered."""
        self._is_closing = True
        self._schedule_delivery()

    def abortConnection(self) -> None:
        """Close both ends, and discard the undelivered data."""
        self._is_aborted = True
        self._chunks = []
        self.unsent = 0
        self.loseConnection()

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Register a push producer, to be paused while the buffer is full."""
        self._producer = producer

    def unregisterProducer(self) -> None:
        """Remove the producer."""
        self._producer = None

    def pauseProducing(self) -> None:
        """Stop reading."""
        self._is_reading = False

    def resumeProducing(self) -> None:
        """Resume reading."""
        self._is_reading = True
        if not self._is_lost:
            self.other._schedule_delivery()

    def _schedule_delivery(self) -> None:
        if not self._is_scheduled and not self._is_lost:
            self._is_scheduled = True
            self._schedule(self._deliver)

    def _deliver(self) -> None:
        self._is_scheduled = False
        if self._is_lost:
            return
        if self._chunks and self.other._is_reading:
            data = b"".join(self._chunks)
            self._chunks = []
            self.unsent = 0
            try:
                self.other.protocol.dataReceived(data)
            except Exception:  # noqa: BLE001 - as on a socket, a bug costs the connection
                log.failure("unexpected error in an in-process connection")
                self.abortConnection()

        if self._is_closing and not self._chunks:
            reason = Failure(ConnectionLost() if self._is_aborted else ConnectionDone())
            self._lose(reason)
            self.other._lose(reason)
            del self.other.other, self.other  # These are a reference cycle, as each end and its protocol are.
        elif self._is_producer_paused and self.unsent <= self._buffer_bytes:
            self._is_producer_paused = False
            if self._producer is not None:
                self._producer.resumeProducing()

    def _lose(self, reason: Failure) -> None:
        if not self._is_lost:
            self._is_lost = self._is_closing = True
            self._chunks = []
            self.unsent = 0
            self._producer = None
            self.protocol.connectionLost(reason)
            self.protocol = None


class _InProcessProtocol(StreamProtocol):
    """The node's side of the pipe. It bypasses admission control, which is meant for sockets."""

    __slots__ = ("_in_process_connection",)

    def __init__(self, context: ListenerContext, dialect: BoundedDialect, connection: InProcessConnection) -> None:
        assert isinstance(connection.peer, Peer)
        super().__init__(context, connection.peer, dialect)
        self._in_process_connection = connection

    def connectionMade(self) -> None:
        self.listener_context.add_connection(self.peer.address)
        self.transport.registerProducer(self.peer.outbox, True)
        self.connection = self._in_process_connection
        self.enable_turns()
        if self.peer.machine is not None:
            for message in self.peer.machine.opened(self):
                self.receive(message)


def connect_in_process(
    admission: ConnectionAdmission,
    identity: Identity,
    create_dialect: Callable[[ListenerContext], BoundedDialect],
    client_protocol: Any,
    listener: Listener = DEFAULT_LISTENER,
) -> InProcessConnection:
    """Connect a Twisted protocol to the core, where its hello opens a session with ``identity``.

    Args:
        listener: Holds the options of the client's protocol.
    """
    hub = admission.hub
    client_end = PipeEnd(hub.flusher.at_turn_end, TO_NODE_BYTES)
    node_end = PipeEnd(hub.flusher.at_turn_end, TO_CLIENT_BYTES)
    client_end.other = node_end
    node_end.other = client_end

    config = hub.config
    context = ListenerContext(
        listener, admission, hub.flusher, hub.wheel, hub.clock, config.limits, config.timing, SLOW
    )
    pending = PendingConnection(context, remote=None, host="")
    pending.local = False  # Local clients have extra rights, which a narrowed identity must not get.
    dialect = create_dialect(context)
    connection = InProcessConnection(admission, Peer(pending, node_end, IN_PROCESS, dialect), identity)

    node_end.protocol = _InProcessProtocol(context, dialect, connection)
    node_end.protocol.makeConnection(node_end)
    client_end.protocol = client_protocol
    client_protocol.makeConnection(client_end)
    return connection
