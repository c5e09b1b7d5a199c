"""The transport for one QUIC connection.

The session's frames travel in order on stream 0. Messages can also travel outside that stream, so that they do not wait
for lost packets. These are called out-of-band messages, or ``apart`` in identifiers.

::

    datagrams ─▶ QuicPort ─▶ QuicTransport ─▶ QuicLink ─┬─ stream 0 ─▶ protocol detection ─▶ StreamProtocol ─▶ core
                                                        └─ out of band ────────────────────▶ StreamProtocol.apart

An attacker can replay data that a client sends before the QUIC handshake is complete (0-RTT data). Only the first frame
of such data, the hello that opens a relay session, is delivered and answered. The rest is buffered until the completed
QUIC handshake shows that the data is not a replay.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from OpenSSL.crypto import X509
from twisted.internet import error
from twisted.internet.interfaces import IAddress
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.protocols.datagram.transport import DONE, DatagramTransport
from relay.protocols.stream import StreamProtocol
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.quic_connection import BoundedConnection
from relay.wire.quic_link import APART, QuicLink, first_frame_bytes

if TYPE_CHECKING:
    from collections.abc import Callable

    from relay.protocols.quic.port import QuicPort

log = Logger()

BUFFERED_MESSAGES_MAX: Final = 256
"""How many out-of-band messages are buffered while reading is paused.

Beyond that, unreliable messages are dropped, and the client is granted no new streams for independent ones.
"""


class QuicTransport(DatagramTransport):
    """One connection of a ``QuicPort``.

    Attributes:
        ids: The connection IDs under which the port has registered this transport.
    """

    __slots__ = (
        "_buffered",
        "_certificate",
        "_early_data",
        "_overflow_count",
        "_paused",
        "ids",
        "is_in_handshake",
        "link",
    )
    _port: QuicPort
    joins_writes = False  # One write per reactor iteration is cheaper, so let the outbox join them.
    unsent = property(lambda self: self.link.connection.queued_bytes(), doc="The number of unacknowledged bytes.")

    def __init__(self, port: QuicPort, connection: BoundedConnection, address: IAddress) -> None:
        super().__init__(port, address)
        self.link = QuicLink(connection, self)
        self.ids: set[bytes] = set()
        self.is_in_handshake = True
        """Whether the QUIC handshake is still in progress."""
        self._paused = False
        self._buffered: list[bytes | Message] = []
        self._overflow_count = 0
        """The number of independent messages that have arrived since the buffer became full."""
        self._early_data: bytes | None = b""
        """Undelivered 0-RTT data, or None once the hello has been delivered."""
        self._certificate: X509 | None = None
        connection.paused = True

    @property
    def carries_apart(self) -> tuple[Callable[[bytes, str | None], None] | None, int]:
        """The values for ``IPeer.loose`` and ``IPeer.apart``, which let the core send messages out of band.

        The first value is the function that sends a message out of band. The second is the bitmask of the flags that
        mark a message for out-of-band delivery. The result is ``(None, 0)`` if the client does not accept DATAGRAM
        frames.
        """
        return (self.send_out_of_band, APART) if self.link.connection.datagram_bytes_max else (None, 0)

    def getPeerCertificate(self) -> Any:  # noqa: N802 - The name that TLS transports use.
        """Return the client's verified certificate as an OpenSSL X509 object, or None."""
        return self._certificate

    # --- relay.wire.quic_link.Sink ----------------------------------------------------------------------------------

    def received(self, data: bytes) -> None:
        """Handle data from the session's stream."""
        if not self.is_in_handshake and not self._paused and not self._buffered:
            # Fast path.
            if self.protocol is not None and not self.link.connection.over:
                self.protocol.dataReceived(data)
            return

        self._buffered.append(data)
        if self.is_in_handshake and self._early_data is not None:
            self._early_data += data
            size = first_frame_bytes(self._early_data)
            if 0 < size <= len(self._early_data):
                hello = self._early_data[:size]
                rest = self._early_data[size:]
                self._early_data = None
                self._buffered = [rest] if rest else []
                if self.protocol is not None:
                    self.protocol.dataReceived(hello)

    def apart(self, message: Message) -> None:
        """Handle an out-of-band message. It is ignored during the handshake, because it could be a replay."""
        if self.is_in_handshake:
            return
        if self._paused or self._buffered:
            if len(self._buffered) < BUFFERED_MESSAGES_MAX:
                self._buffered.append(message)
            elif message.flags & kinds.UNRELIABLE:
                self._port.dropped += 1
            else:
                self._buffer_overflow(message)
        elif type(self.protocol) is StreamProtocol:
            self.protocol.apart(message)

    def confirmed(self, resumed: bool, early: bool) -> None:
        """Finish the handshake and deliver the buffered data, which is now known not to be a replay."""
        self.is_in_handshake = False
        self._early_data = None
        # A handshake completes only if the certificates that the client has sent, if any, have been verified.
        certificates = self.link.connection.tls.peer_certificates
        if certificates:
            self._certificate = X509.from_cryptography(certificates[0])

        self._port.confirmed(self, resumed, early)
        if not self._paused and not self.link.connection.over:
            self._resume()

    def ended(self, reason: str, clean: bool) -> None:
        """Handle the end of the QUIC connection."""
        self.lost(DONE if clean else Failure(error.ConnectionLost(reason)))

    def named(self, connection_id: bytes, active: bool) -> None:
        """Register a connection ID that the client may use, or retire it if ``active`` is false."""
        self._port.set_connection_id(self, connection_id, active)

    # --- the port ---------------------------------------------------------------------------------------------------

    def check_drained(self) -> None:
        """Resume the producer if the send buffer has drained. Finish a pending close once all data is acknowledged."""
        if not self._is_send_buffer_full and not self._closing:
            return
        queued = self.link.connection.queued_bytes()
        if self._is_send_buffer_full and queued * 2 <= self._port.queue_bytes_max:
            self._buffer_drained()
        if self._closing and not queued:
            self.lost(DONE)

    def lost(self, reason: Failure) -> None:
        port = self._port
        if not port.remove(self):
            return
        self._closing = True
        port.dropped += self.link.dropped
        self._buffered = []
        self._notify_lost(reason, log, "QUIC connection")

    # --- StreamTransport --------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Queue ``data`` on the session's stream, to be sent at the end of the reactor iteration."""
        if self._closing or self.protocol is None:
            return
        self.link.write(data)
        self._port.schedule_flush(self)
        if not self._is_send_buffer_full and self.link.connection.queued_bytes() > self._port.queue_bytes_max:
            self._buffer_filled()

    def send_out_of_band(self, frame: bytes, key: str | None) -> None:
        """Send a frame out of band, or drop it if the send buffer is full."""
        if self._closing or self.protocol is None:
            return
        if self._is_send_buffer_full or self.link.connection.queued_bytes() > self._port.queue_bytes_max:
            self._port.dropped += 1
            return
        self.link.send_apart(frame, key)
        self._port.schedule_flush(self)

    def loseConnection(self) -> None:
        """Close the connection once everything written has been acknowledged."""
        if not self._closing:
            self._closing = True
            self.link.finish()
            self._port.schedule_flush(self)

    def pauseProducing(self) -> None:
        """Stop delivering data. It is buffered, and the client's flow control window stops growing."""
        self._paused = self.link.connection.paused = True

    def resumeProducing(self) -> None:
        """Resume delivery, starting with the buffered data."""
        if self._paused and self.protocol is not None:
            self._port.call_soon(self._resume)

    # --- inside -----------------------------------------------------------------------------------------------------

    def _buffer_overflow(self, message: Message) -> None:
        """Keep an independent message although the buffer is full, and stop granting streams for more.

        The client must then wait, or use the session's stream, whose window does not advance during a pause.
        """
        connection = self.link.connection
        connection.withholds_streams = True
        self._overflow_count += 1
        if self._overflow_count > connection.streams_max:
            # aioquic accepts a new stream for each one that has closed, even if it was never granted.
            self.link.fail("more independent frames arrived than streams were granted (quic.streams_max)")
        else:
            self._buffered.append(message)

    def _resume(self) -> None:
        self._paused = False
        if self.is_in_handshake:
            return

        while self._buffered and not self._paused and self.protocol is not None:
            received = self._buffered.pop(0)
            if isinstance(received, bytes):
                self.protocol.dataReceived(received)
            elif type(self.protocol) is StreamProtocol:
                self.protocol.apart(received)

        if self._overflow_count and len(self._buffered) < BUFFERED_MESSAGES_MAX and self.protocol is not None:
            self._overflow_count = 0
            self.link.connection.withholds_streams = False
            self._port.schedule_flush(self)

        if not self._paused and self.protocol is not None:
            self.link.connection.paused = False
            self._port.schedule_flush(self)
