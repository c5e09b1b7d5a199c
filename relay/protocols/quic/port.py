"""The port for QUIC. See RFC 9000, RFC 9221 and ``docs/reference/transport-protocols.md``.

::

    datagram ─▶ looked up by connection ID, whatever its source address ─▶ its connection
             └▶ Initial ─┬─ address must be validated ──────▶ Retry       no state is stored
                         ├─ invalid ────────────────────────▶ ignored     no state is stored
                         └─▶ an unvalidated connection, which is sent at most three times the bytes received

The port needs a precise clock, and must not use the time that the event loop caches. QUIC paces its packets at
intervals of tens of microseconds. With a coarse clock, the pacer keeps rescheduling itself without sending anything.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from aioquic.quic.configuration import QuicConfiguration
from twisted.logger import Logger

from relay.config.quic import Quic
from relay.protocols.datagram.port import SWEEP_S, ConnectionPort
from relay.protocols.datagram.sockets import Address, Batch
from relay.protocols.datagram.transport import ABORTED, AMPLIFICATION_MAX
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.quic.handshake import LONG_HEADER, QuicAcceptor
from relay.protocols.quic.tickets import Tickets
from relay.protocols.quic.transport import QuicTransport
from relay.util.reactor_interface import IReactor
from relay.wire.quic_connection import CONNECTION_ID_BYTES, PACER_GRAIN_S, release

log = Logger()

VERSIONS: Final = (b"\x00\x00\x00\x01", b"\x6b\x33\x43\xcf")
"""QUIC versions 1 and 2, as encoded in a long header."""


class QuicPort(ConnectionPort[QuicTransport]):
    """Routes datagrams to the connections of one QUIC listener.

    Args:
        configuration: Returns the aioquic configuration for a new connection.

    Attributes:
        ignored: The number of datagrams that belonged to no connection.
        retries: The number of Retry packets sent.
        resumed: The number of resumed connections.
        early: The number of resumed connections that sent 0-RTT data.
        dropped: The number of out-of-band messages (those sent outside the main stream) that were dropped because the
            receiver did not keep up.
    """

    sweeps = True

    def __init__(
        self,
        factory: ProtocolDetectorFactory,
        settings: Quic,
        configuration: Callable[[], QuicConfiguration],
        reactor: IReactor,
        clock: Callable[[], float],
        random_bytes: Callable[[int], bytes],
    ) -> None:
        super().__init__(factory, reactor, clock)
        self.connections: dict[bytes, QuicTransport] = {}
        """Maps each connection ID to its transport. One transport can have several IDs."""
        self.transports: set[QuicTransport] = set()
        self.handshake_count = 0
        self.ignored = self.retries = self.resumed = self.early = self.dropped = 0
        self.queue_bytes_max = settings.queue_bytes_max
        # erpc's clients send nothing while they are idle, and expect the server to keep the connection alive.
        self._sends_keepalives = "teleport" in factory.listener_context.listener.protocols
        self.tickets = Tickets(settings.tickets_max)
        self._acceptor = QuicAcceptor(self, settings, configuration, random_bytes)

    # --- in ---------------------------------------------------------------------------------------------------------

    def receive(self, batch: Batch) -> None:
        """Handle a batch of datagrams. The whole batch is processed before any response is sent."""
        now = self.now_s()
        connections = self.connections
        touched: dict[QuicTransport, None] = {}
        for datagram, address in batch:
            if not datagram:
                continue
            if datagram[0] & LONG_HEADER:
                # Next come the version (4 bytes), the length of the ID, and the ID (RFC 8999, section 5.1).
                transport = connections.get(datagram[6 : 6 + datagram[5]]) if len(datagram) > 6 else None
            else:
                transport = connections.get(datagram[1 : 1 + CONNECTION_ID_BYTES])

            if transport is None:
                has_short_header = not datagram[0] & LONG_HEADER and len(datagram) > 1
                if has_short_header and self.forward_to_worker(datagram[1], datagram, address):
                    continue
                transport = None if self.closing else self._acceptor.begin(datagram, address, now)
                if transport is None:
                    self.ignored += 1
                    continue
            elif not self.deliver(transport, datagram, address, now):
                continue
            touched[transport] = None

        for transport in touched:
            transport.link.connection.acknowledge_now()
            self._process_events(transport)
            self.schedule_flush(transport)

    def claims(self, datagram: bytes, address: Address) -> bool:
        if datagram[0] & LONG_HEADER:
            return datagram[1:5] in VERSIONS
        return datagram[1 : 1 + CONNECTION_ID_BYTES] in self.connections

    def deliver(self, transport: QuicTransport, datagram: bytes, address: Address, now: float) -> bool:
        """Pass a datagram to a connection. If aioquic raises an exception, close the connection and return False."""
        connection = transport.link.connection
        if transport.is_in_handshake:
            transport.budget += len(datagram) * AMPLIFICATION_MAX

        previous_address = connection.get_peer_address()
        try:
            connection.receive_datagram(datagram, address, now)
        except Exception:  # noqa: BLE001 - Input that makes aioquic fail must close only that connection.
            log.failure("unexpected error while handling a datagram")
            transport.lost(ABORTED)
            return False
        if address != previous_address and previous_address is not None and connection.get_peer_address() == address:
            self.migration_count += 1
        return True

    def _process_events(self, transport: QuicTransport) -> None:
        try:
            transport.link.take()
        except Exception:  # noqa: BLE001 - A bug in one connection must not affect the others.
            log.failure("unexpected error in a QUIC connection")
            transport.lost(ABORTED)

    # --- for transports ---------------------------------------------------------------------------------------------

    def set_connection_id(self, transport: QuicTransport, connection_id: bytes, active: bool) -> None:
        """Register a connection ID for ``transport``, or retire it if ``active`` is false."""
        if transport not in self.transports:
            return
        if active:
            self.connections[connection_id] = transport
            transport.ids.add(connection_id)
        elif self.connections.get(connection_id) is transport:
            del self.connections[connection_id]
            transport.ids.discard(connection_id)

    def confirmed(self, transport: QuicTransport, resumed: bool, early: bool) -> None:
        """Record that a connection's handshake is complete."""
        if transport in self.transports:
            self.handshake_count -= 1
        self.resumed += resumed
        self.early += early

    def remove(self, transport: QuicTransport) -> bool:
        """Remove a connection and tell the client that it is closed. Return False if it had already been removed."""
        if transport not in self.transports:
            return False

        connection = transport.link.connection
        # A client with an unvalidated address gets only what aioquic sends by itself, and nothing after a timeout.
        if not transport.is_in_handshake:
            transport.link.close()
        if connection.over:
            self._send_due(transport, self.now_s())

        self.handshake_count -= transport.is_in_handshake
        self.transports.remove(transport)
        for connection_id in transport.ids:
            if self.connections.get(connection_id) is transport:
                del self.connections[connection_id]
        transport.ids.clear()

        connection.paused = True
        self.call_soon(lambda: release(connection))
        if self.closing and not self.transports:
            self.call_soon(self._close)
        return True

    # --- out --------------------------------------------------------------------------------------------------------

    def _flush_connection(self, transport: QuicTransport) -> None:
        if transport not in self.transports:
            return
        now = self.now_s()
        self._send_due(transport, now)
        self._process_events(transport)
        transport.check_drained()

        if transport in self.transports:
            timer = transport.link.connection.get_timer()
            if timer is not None and timer - now < SWEEP_S:
                # A timer that is already overdue must not make the reactor spin.
                self._deadlines.add(transport, max(timer, now + PACER_GRAIN_S))

    def _send_due(self, transport: QuicTransport, now: float) -> None:
        outgoing = transport.link.connection.datagrams_to_send(now)
        if not outgoing:
            return

        address = outgoing[0][1]
        datagrams = [datagram for datagram, destination in outgoing if destination == address]
        if transport.is_in_handshake and not transport.link.connection.proven:
            # aioquic applies the same limit. We enforce it too, rather than depend on that.
            datagrams = transport.within_budget(datagrams)
        self.send(datagrams, address)

        # Datagrams for another address are path probes, which are rare and come singly.
        for datagram, destination in outgoing:
            if destination != address:
                self.send([datagram], destination)

    # --- time -------------------------------------------------------------------------------------------------------

    def _handle_deadline(self, transport: QuicTransport) -> None:
        if transport in self.transports:
            transport.link.connection.handle_timer(self.now_s())
            self._flush_connection(transport)

    def _sweep(self) -> None:
        """Set timers for the connections whose deadlines fall before the next periodic sweep.

        An idle connection's deadlines are all later than that, so it needs no timer.
        """
        now = self.now_s()
        for transport in list(self.transports):
            if self._sends_keepalives and not transport.is_in_handshake:
                transport.link.connection.send_ping(0)
                self.schedule_flush(transport)
            timer = transport.link.connection.get_timer()
            if timer is not None and timer - now < SWEEP_S:
                self._deadlines.add(transport, max(timer, now))

    def _has_connections(self) -> bool:
        return bool(self.transports)
