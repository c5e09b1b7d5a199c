"""The client's QUIC transport, for any event loop.

    TransportAdapter ◀─ stream data, out-of-band messages ── QuicConnection ◀─datagram── the runtime's UDP socket
    TransportAdapter ── preface and frames, or JSON lines ─▶ QuicConnection ──send─────▶

If this process has a session ticket for the server, the hello is sent in the first datagram (0-RTT) and no certificates
are exchanged. Each ticket is used once.

QUIC's pacer needs a high-resolution clock. This module does not use the event loop's clock, whose value may be cached
and rounded to milliseconds.
"""

from __future__ import annotations

import hashlib
import ssl
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from aioquic.quic.configuration import QuicConfiguration
from aioquic.tls import SessionTicket
from cryptography.x509 import load_pem_x509_certificates

from relay.client.options import TlsFiles
from relay.client.protocol.reconnect import Address
from relay.client.protocol.stale_messages import outgoing_latest_key
from relay.client.runtime import Runtime, Task
from relay.errors import ConfigError
from relay.util.bounded_table import BoundedTable
from relay.wire.binary import LENGTH_BYTES, decode_frame
from relay.wire.message import Message, is_loose
from relay.wire.quic_connection import ALPN, CONNECTION_ID_BYTES, WINDOW_BYTES, BoundedConnection
from relay.wire.quic_link import FLAGS_AT, QuicLink

if TYPE_CHECKING:
    from relay.client.transports.adapter import TransportAdapter

IDLE_TIMEOUT_S: Final = 60.0
QUEUE_BYTES_MAX: Final = 1_048_576
"""The amount of unacknowledged data at which sending pauses."""
STREAMS_MAX: Final = 64
STREAM_BYTES_MAX: Final = 1_048_576
"""The maximum size of a message that the server sends on a stream of its own. ``STREAMS_MAX`` limits their number."""
DATAGRAM_FRAME_BYTES_MAX: Final = 65_535
HELD_MAX: Final = 1024
"""The maximum number of out-of-band messages to buffer until the server's handshake response (welcome) arrives.

These messages bypass the session's stream, so they can arrive first if the welcome is lost and retransmitted.
"""
TICKETS_MAX: Final = 256
TICKETS_EACH_MAX: Final = 4
TIMER_S_MIN: Final = 0.0005
ANSWER_AFTER: Final = 8
"""The number of datagrams to acknowledge together when there is nothing else to send."""

_tickets: BoundedTable[str, list[SessionTicket]] = BoundedTable(TICKETS_MAX)
"""This process's session tickets, keyed by address, server name, CA file and client certificate."""


def forget_tickets() -> None:
    """Discard all session tickets, so that the next connections use a full handshake."""
    _tickets.clear()


def _ticket_key(address: Address, files: TlsFiles, config: QuicConfiguration) -> str:
    # Resumption skips certificate checks, so a ticket is valid only for the trust settings that obtained it. The CA
    # file counts by its content, since each resumption yields a new ticket and would otherwise outlive a replaced CA.
    trust = hashlib.sha256(config.cadata or b"").hexdigest()
    return f"{address.host}:{address.port} {config.server_name} {trust} {files.certificate}"


def _store_ticket(ticket_key: str, ticket: SessionTicket) -> None:
    tickets = _tickets.setdefault(ticket_key, [])
    tickets.append(ticket)
    del tickets[:-TICKETS_EACH_MAX]


def _pop_ticket(ticket_key: str) -> SessionTicket | None:
    tickets = _tickets.get(ticket_key)
    while tickets:
        ticket = tickets.pop()
        if ticket.is_valid:
            return ticket
    return None


def configuration_of(files: TlsFiles, host: str) -> QuicConfiguration:
    """Create a QUIC configuration that verifies the server. Raises ``ConfigError`` if a file cannot be used."""
    config = QuicConfiguration(
        is_client=True,
        alpn_protocols=[ALPN],
        connection_id_length=CONNECTION_ID_BYTES,
        idle_timeout=IDLE_TIMEOUT_S,
        max_datagram_frame_size=DATAGRAM_FRAME_BYTES_MAX,
        max_stream_data=WINDOW_BYTES,
        server_name=files.server_name or host,
    )

    try:
        if files.ca:
            with open(files.ca, "rb") as file:
                config.load_verify_locations(cadata=file.read())
        else:
            # aioquic falls back on certifi if the system has neither path. It does not read Windows' store.
            system_paths = ssl.get_default_verify_paths()
            config.load_verify_locations(cafile=system_paths.cafile, capath=system_paths.capath)
        if files.certificate:
            config.load_cert_chain(files.certificate, files.key or None)
            with open(files.certificate, "rb") as file:  # aioquic skips the intermediates that follow a key.
                _, *config.certificate_chain = load_pem_x509_certificates(file.read())
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror}") from None
    except (ValueError, TypeError, IndexError) as error:
        raise ConfigError(f"{files.certificate}: not usable for QUIC ({error})") from None
    return config


class QuicConnection:
    """A ``DatagramConnection`` over QUIC.

    ``send`` transmits datagrams, and ``shut`` is called once to close the socket.

    After the handshake, ``resumed`` and ``early`` say whether it used a session ticket and 0-RTT data.
    """

    def __init__(
        self,
        address: Address,
        files: TlsFiles,
        runtime: Runtime,
        adapter: TransportAdapter,
        send: Callable[[Sequence[bytes]], object],
        shut: Callable[[], object],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        config = configuration_of(files, address.host)
        self._ticket_key = _ticket_key(address, files, config)
        config.session_ticket = _pop_ticket(self._ticket_key)

        self._out_of_band_flags = address.apart
        self._has_ticket = config.session_ticket is not None
        self._runtime = runtime
        self._adapter = adapter
        self._send = send
        self._close_socket = shut
        self._clock = clock
        self._peer = ("server", 0)  # A placeholder, since the socket is connected.

        key = self._ticket_key
        self.link = QuicLink(
            BoundedConnection(
                config, STREAMS_MAX, STREAM_BYTES_MAX, session_ticket_handler=lambda ticket: _store_ticket(key, ticket)
            ),
            self,
        )

        self.resumed = self.early = False
        self._has_sent_preface = False
        self._buffered: list[Message] = []
        self._unacked_datagrams = 0
        self._is_paused = False
        self._closing = False
        self._closed = False
        self._timer: Task | None = None
        self._timer_at = 0.0
        self._flush_task: Task | None = None

    # --- called by the runtime --------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the handshake. With a session ticket, the hello is sent immediately."""
        self.link.connection.connect(self._peer, self._clock())
        if self._has_ticket:
            self._adapter.opened(self, reached=False)
        self._flush()

    def datagram(self, datagram: bytes) -> None:
        if self._closed:
            return
        connection = self.link.connection
        connection.receive_datagram(datagram, self._peer, self._clock())
        self.link.take()

        # The event loop delivers datagrams one at a time, and acknowledging each would cost more than processing it. A
        # lone datagram is acknowledged by aioquic's 1 ms timer.
        self._unacked_datagrams += 1
        if self._unacked_datagrams >= ANSWER_AFTER or not connection.confirmed or connection.queued_bytes():
            self._flush_soon()
        elif self._unacked_datagrams == 1:
            self._schedule_timer()

    def refused(self, reason: str) -> None:
        """Handle an ICMP error.

        Such an error can be forged, so it closes the connection only if the server has not responded yet.
        """
        if not self.link.connection.begun:
            self._end(reason)
        else:
            self._adapter.told()  # without addresses, this reports that the port is unreachable

    # --- called by the adapter --------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Queue framed data, to be sent together in the next event loop iteration."""
        if self._closed or self._closing:
            return

        link = self.link
        if not self._out_of_band_flags:
            link.write(data)
        elif not self._has_sent_preface:
            self._has_sent_preface = True
            link.write(data)
        else:
            self._write_frames(data)
        self._flush_soon()

        if not self._is_paused and link.connection.queued_bytes() > QUEUE_BYTES_MAX:
            self._is_paused = True
            self._adapter.writable(False)

    def close(self) -> None:
        """Close once all data has been acknowledged."""
        if not self._closing and not self._closed:
            self._closing = True
            self.link.finish()
            self._flush_soon()

    def abort(self) -> None:
        self._end("closed")

    # --- relay.wire.quic_link.Sink ----------------------------------------------------------------------------------

    def received(self, data: bytes) -> None:
        """Handle data from the session's stream."""
        self._adapter.received(data)
        if self._buffered and self._adapter.ready:
            buffered = self._buffered
            self._buffered = []
            for message in buffered:
                self._adapter.apart(message)

    def apart(self, message: Message) -> None:
        """Handle an out-of-band message, buffering it if it arrived before the welcome."""
        if self._buffered or not self._adapter.ready:
            if len(self._buffered) < HELD_MAX:
                self._buffered.append(message)
            else:
                self.link.dropped += 1
            return
        self._adapter.apart(message)

    def confirmed(self, resumed: bool, early: bool) -> None:
        """Handle the completed handshake, which has authenticated the server."""
        self.resumed = resumed
        self.early = early
        if self._out_of_band_flags and not self.link.connection.datagram_bytes_max:
            self._end("the server accepts no QUIC datagrams; add ?form=json to the address, which needs none")
        elif self._has_ticket:
            self._adapter.reached()
        else:
            self._adapter.opened(self)

    def ended(self, reason: str, clean: bool) -> None:
        self._end(reason)

    def named(self, connection_id: bytes, yes: bool) -> None:
        """Do nothing when a connection ID is added or retired, because the socket has only one connection."""

    # --- internals --------------------------------------------------------------------------------------------------

    def _write_frames(self, data: bytes) -> None:
        """Write length-prefixed frames to the stream. Frames marked as out of band are sent separately instead."""
        link = self.link
        out_of_band = self._out_of_band_flags
        unwritten_start = 0
        frame_end = 0
        end = len(data)
        while frame_end < end:
            frame_start = frame_end
            header_start = frame_start + LENGTH_BYTES
            frame_end = header_start + int.from_bytes(data[frame_start:header_start])
            flags = int.from_bytes(data[header_start + FLAGS_AT : header_start + FLAGS_AT + 2])
            # Fast path: few frames have these flags, so the rest are not decoded.
            if flags & out_of_band:
                message = decode_frame(data[header_start:frame_end])
                if is_loose(message, out_of_band):
                    link.write(data[unwritten_start:frame_start])
                    link.send_apart(data[frame_start:frame_end], outgoing_latest_key(message))
                    unwritten_start = frame_end

        if unwritten_start < end:
            link.write(data[unwritten_start:])

    def _flush_soon(self) -> None:
        if self._flush_task is None and not self._closed:
            # Flush after the other pending reads and writes, so that they can share a datagram.
            self._flush_task = self._runtime.call_at(self._runtime.now(), self._flush)

    def _flush(self) -> None:
        self._flush_task = None
        if self._closed:
            return

        connection = self.link.connection
        self._unacked_datagrams = 0
        connection.acknowledge_now()
        self._transmit()
        self.link.take()
        if self._closed or (not self._is_paused and not self._closing):
            self._schedule_timer()
            return

        queued = connection.queued_bytes()
        if self._closing and not queued:
            self._end("closed")
            return
        if self._is_paused and queued * 2 <= QUEUE_BYTES_MAX:
            self._is_paused = False
            self._adapter.writable(True)
        self._schedule_timer()

    def _transmit(self) -> None:
        datagrams = self.link.connection.datagrams_to_send(self._clock())
        if datagrams:
            self._send([datagram for datagram, _ in datagrams])

    def _schedule_timer(self) -> None:
        wake_at = self.link.connection.get_timer()
        if wake_at is None or self._closed:
            return
        if self._timer is not None:
            if self._timer_at <= wake_at:
                return  # The earlier timer will reschedule.
            self._timer.cancel()

        self._timer_at = wake_at
        wait_s = max(TIMER_S_MIN, wake_at - self._clock())
        self._timer = self._runtime.call_at(self._runtime.now() + wait_s, self._handle_timer)

    def _handle_timer(self) -> None:
        self._timer = None
        if not self._closed:
            self.link.connection.handle_timer(self._clock())
            self._flush_soon()

    def _end(self, reason: str) -> None:
        if self._closed:
            return
        self._closed = True
        if self.link.connection.started:
            self.link.close()
            self._transmit()
        for task in (self._timer, self._flush_task):
            if task is not None:
                task.cancel()
        self._timer = self._flush_task = None
        self._close_socket()
        # Deferred, so that the adapter is not re-entered.
        self._runtime.call_at(self._runtime.now(), lambda: self._adapter.lost(reason))
