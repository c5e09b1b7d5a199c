"""The transport for one KCP session. A session carries one connection, or several if it uses smux.

smux is a protocol that multiplexes streams over one connection. Each stream is treated as a client connection::

    datagrams ─▶ KcpPort ─▶ KcpTransport ─▶ protocol detection ─▶ StreamProtocol
                                  └──▶ SmuxSession ─▶ a transport per stream ─▶ protocol detection ─▶ StreamProtocol

KCP has no close message. A session ends in one of four cases:

- ``loseConnection`` was called, and the peer has acknowledged all data.
- A segment has been retransmitted too many times.
- Nothing has arrived within the idle timeout.
- ``abortConnection`` was called.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from twisted.internet.interfaces import IAddress
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.protocols.datagram.transport import DONE, DatagramTransport
from relay.wire.kcp.session import KcpSession

if TYPE_CHECKING:
    from relay.protocols.kcp.port import KcpPort

log = Logger()


class KcpTransport(DatagramTransport):
    """One session of a ``KcpPort``.

    Attributes:
        peer_address: The peer's current address.
        needs_validation: True until the peer proves that it can receive at that address. Meanwhile, ``budget`` limits
            how many bytes are sent to it.
    """

    __slots__ = ("_paused", "last_received_at", "needs_validation", "peer_address", "session")
    _port: KcpPort

    def __init__(self, port: KcpPort, session: KcpSession, address: IAddress, peer_address: Any, now: int) -> None:
        super().__init__(port, address)
        self.session = session
        self.peer_address = peer_address
        self.last_received_at = now
        self.needs_validation = True
        self._paused = False  # Whether reading is paused.

    # --- the port -------------------------------------------------------------------------------------------------

    def deliver(self) -> None:
        """Pass the received data to the protocol."""
        if self._paused or self.protocol is None:
            return
        data = self.session.receive()
        if data is None:
            return
        try:
            self.protocol.dataReceived(data)
        except Exception:  # noqa: BLE001 - A bug in one session must not affect the others.
            log.failure("unexpected error in a KCP session")
            self.abortConnection()

    def check_drained(self) -> None:
        """Resume the producer if the send buffer has drained. Finish a pending close once all data is acknowledged."""
        queued = self.session.kcp.queued_bytes
        if self._closing:
            if not queued:
                # Acknowledge the peer's last segment now. Nothing will do it later, and the peer would keep waiting.
                self.session.kcp.make_acks_due()
                self._port.transmit(self)
                self.lost(DONE)
        elif self._is_send_buffer_full and queued <= self._port.low_bytes:
            self._buffer_drained()

    def lost(self, reason: Failure) -> None:
        if self.protocol is not None:
            self._port.remove(self)
            self._notify_lost(reason, log, "KCP session")

    @property
    def unsent(self) -> int:
        """The number of bytes written that the peer has not acknowledged."""
        return self.session.kcp.queued_bytes

    # --- ITransport, IConsumer, IPushProducer ---------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Send ``data``.

        If the session has received data in this reactor iteration, sending is deferred to the end of the iteration.
        """
        if self.protocol is None or self._closing:
            return
        session = self.session
        session.send(data)
        port = self._port
        if not self.is_flush_scheduled:
            port.transmit(self)
        if self._producer is not None and session.kcp.queued_bytes > port.high_bytes and not self._is_send_buffer_full:
            self._buffer_filled()

    def writeSequence(self, pieces: list[bytes]) -> None:
        """Write the concatenation of ``pieces``."""
        self.write(b"".join(pieces))

    def loseConnection(self) -> None:
        """Close the session once everything written has been acknowledged. Nothing more is delivered."""
        if self._closing or self.protocol is None:
            return
        self._closing = True
        self._is_send_buffer_full = False
        if not self.session.kcp.queued_bytes:
            # Deferred, so that connectionLost is not called from inside the protocol's own call.
            self._port.call_soon(self.check_drained)

    def unregisterProducer(self) -> None:
        super().unregisterProducer()
        self._is_send_buffer_full = False

    def pauseProducing(self) -> None:
        """Stop delivering data. The receive window then fills up, which stops the peer from sending."""
        self._paused = True

    def resumeProducing(self) -> None:
        """Resume delivering data."""
        if self._paused and self.protocol is not None:
            self._paused = False
            self._port.call_soon(self._resume)

    def _resume(self) -> None:
        if not self._paused:
            self.deliver()
            if self.protocol is not None:
                self._port.transmit(self)  # Announce the reopened window.

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call ``function`` after the current call stack has returned."""
        self._port.call_soon(function)

    def getHost(self) -> IAddress:
        """Return the port's local address."""
        return self._port.getHost()
