"""The port for KCP: routes datagrams to sessions and runs the sessions' timers.

::

    batch of datagrams ─▶ cipher ─▶ by address ─┬─▶ its session
                                                ├─▶ a session that migrated (authenticated ciphers only)
                                                └─▶ a new session, if the segment is PUSH 0 and the client is admitted

PUSH 0 is the first data segment of a KCP conversation. Nothing is stored for a datagram that cannot be decrypted, is
malformed or belongs to no session.

A source address can be spoofed, so a new peer must prove that it receives the port's datagrams, by echoing a timestamp
from one of them. Timestamps start at a random value, so that they cannot be guessed. Until the proof arrives, the port
sends at most three bytes to the peer for each byte received from the peer. At most ``unproven_max`` sessions may be
waiting for this proof.

Retransmissions are scheduled in a ``DeadlineHeap``, which uses no CPU time while it is empty. Idle sessions are checked
together every ``SWEEP_S`` seconds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet import error
from twisted.internet.interfaces import IAddress, IProtocol
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.config.kcp import Kcp
from relay.dialects.registry import MAJULA
from relay.protocols.datagram.port import SWEEP_S, ConnectionPort
from relay.protocols.datagram.sockets import Address, Batch, address_of
from relay.protocols.datagram.timers import GRAIN_S
from relay.protocols.datagram.transport import AMPLIFICATION_MAX
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.kcp.smux import SmuxSession
from relay.protocols.kcp.transport import KcpTransport
from relay.protocols.listener_context import host_of
from relay.util.reactor_interface import IReactor
from relay.wire.kcp import segment, smux
from relay.wire.kcp.ciphers import DatagramCipher
from relay.wire.kcp.fec import DATA, FEC_BYTES
from relay.wire.kcp.options import KcpOptions
from relay.wire.kcp.session import KcpSession, first_payload

log = Logger()

REPLACE_SILENCE_MS: Final = 5000
"""How long a session must be silent before a new KCP conversation from the same address may replace it.

Without this delay, anyone who can spoof a client's address could end that client's session. The delay does not apply if
the cipher authenticates datagrams.
"""
SMUX_VERSIONS: Final = (1, 2)

TIMED_OUT: Final = Failure(error.TimeoutError("nothing was received within the idle timeout"))
DEAD: Final = Failure(error.ConnectionLost("too many retransmissions"))
REPLACED: Final = Failure(error.ConnectionLost("the peer started a new session"))


class KcpPort(ConnectionPort[KcpTransport]):
    """Routes datagrams to the sessions of one KCP listener.

    Args:
        random_bytes: Returns the given number of random bytes, for nonces.

    Attributes:
        unmatched_datagrams: The number of datagrams that belonged to no session.
    """

    sweeps = True

    def __init__(
        self,
        factory: ProtocolDetectorFactory,
        settings: Kcp,
        options: KcpOptions,
        cipher: DatagramCipher,
        reactor: IReactor,
        clock: Callable[[], float],
        random_bytes: Callable[[int], bytes],
    ) -> None:
        super().__init__(factory, reactor, clock, GRAIN_S)
        self.sessions: dict[Address, KcpTransport] = {}
        self.unmatched_datagrams = 0
        self.high_bytes = options.send_window * options.mtu
        self.low_bytes = self.high_bytes // 2
        self._settings = settings
        self._options = options
        self._cipher = cipher
        self._random_bytes = random_bytes
        self._clock_origin_ms = int.from_bytes(random_bytes(4), "little")
        self._convs: dict[int, KcpTransport] = {}
        self._unvalidated_count = 0

    def now(self) -> int:
        """Return the KCP time in milliseconds, counted from a random origin."""
        return int(self.now_s() * 1000) + self._clock_origin_ms

    # --- in -------------------------------------------------------------------------------------------------------

    def receive(self, batch: Batch) -> None:
        now = self.now()
        decrypt = self._cipher.open
        sessions = self.sessions
        touched: dict[KcpTransport, None] = {}
        conv_of = segment.conv_of
        unmatched = 0
        for datagram, address in batch:
            payload = decrypt(datagram)
            if not payload:
                unmatched += 1
                continue

            transport = sessions.get(address)
            # Fast path: the datagram belongs to this address's conversation. Parity packets do not name one.
            if transport is None:
                is_other_conversation = True
            elif len(payload) < segment.HEADER_BYTES or payload[4] <= segment.TELL:
                is_other_conversation = conv_of(payload) != transport.session.kcp.conv
            else:
                is_other_conversation = payload[4] == DATA and conv_of(payload, FEC_BYTES) != transport.session.kcp.conv
            if transport is None or is_other_conversation:
                transport = self._find_or_create_session(payload, address, transport, now)
                if transport is None:
                    unmatched += 1
                    if self._cipher.authenticated:
                        self.forward_to_all_workers(datagram, address)
                    continue

            transport.last_received_at = now
            if transport.needs_validation:
                transport.budget += len(datagram) * AMPLIFICATION_MAX
            transport.session.input(payload, now)
            touched[transport] = None

        self.unmatched_datagrams += unmatched
        self.factory.listener_context.unknown += unmatched

        for transport in touched:
            transport.is_flush_scheduled = True
        for transport in touched:
            if transport.needs_validation and transport.session.kcp.proven:
                self._mark_validated(transport)
            transport.deliver()
        self._to_flush += touched
        if touched:
            # The deliveries above may have scheduled outbox flushes. Schedule this last, so that it sends their output.
            self._at_turn_end(self._flush)

    def _find_or_create_session(
        self, payload: bytes, address: Address, existing: KcpTransport | None, now: int
    ) -> KcpTransport | None:
        """Find or create the session for a payload, or return None.

        This is called when the payload's KCP conversation ID does not match a session at the sender's address.
        """
        segments = first_payload(payload)
        header = segment.first_of(segments)
        if header is None:
            return None

        conv, cmd, sn, _ = header
        authenticated = self._cipher.authenticated
        if authenticated:
            migrating = self._convs.get(conv)
            if migrating is not None and migrating is not existing:
                return self._migrate_session(migrating, header, address, existing)

        if cmd != segment.PUSH or sn != 0 or len(segments) == segment.HEADER_BYTES:
            return None
        if existing is not None:
            if not authenticated and now - existing.last_received_at < REPLACE_SILENCE_MS:
                return None
            existing.lost(REPLACED)
        return self._create_session(conv, segments[segment.HEADER_BYTES], address, now)

    def _migrate_session(
        self, migrating: KcpTransport, first: tuple[int, int, int, int], address: Address, existing: KcpTransport | None
    ) -> KcpTransport | None:
        """Move the session ``migrating`` to ``address``, and return the session.

        Return None if ``address`` already has a session (``existing``), or if ``first``, the header of the first
        segment in the datagram from that address, could be a replay.
        """
        if existing is not None or not migrating.session.kcp.fresh(*first[1:]):
            return None

        self.sessions.pop(migrating.peer_address, None)
        migrating.peer_address = address
        self.sessions[address] = migrating
        self.migration_count += 1
        if not migrating.needs_validation:
            migrating.needs_validation = True
            migrating.budget = 0
            self._unvalidated_count += 1
        migrating.session.kcp.proven = False
        return migrating

    def _create_session(self, conv: int, first_byte: int, peer_address: Address, now: int) -> KcpTransport | None:
        if self.closing or self._unvalidated_count >= self._settings.unproven_max or conv in self._convs:
            return None

        address = address_of(peer_address)
        # Majula and smux version 2 both start with the byte 2, so a listener cannot offer both.
        with_smux = self._settings.smux and MAJULA not in self.factory.listener_context.listener.protocols
        smux_version = first_byte if with_smux and first_byte in SMUX_VERSIONS else 0
        if smux_version:
            protocol = self._build_smux_session(smux_version, address)
        else:
            protocol = self.factory.buildProtocol(address)
        if protocol is None:
            return None

        session = KcpSession(conv, self._options, self._cipher, self._random_bytes)
        transport = KcpTransport(self, session, address, peer_address, now)
        self.sessions[peer_address] = transport
        if self._cipher.authenticated:
            self._convs[conv] = transport
        self._unvalidated_count += 1
        transport.protocol = protocol
        protocol.makeConnection(transport)  # type: ignore[arg-type]  # It implements the part of ITransport in use.
        return transport

    def _build_smux_session(self, version: int, address: IAddress) -> IProtocol | None:
        host = host_of(address)
        listener_context = self.factory.listener_context
        if not self.factory.admits(host):
            listener_context.refused += 1
            return None
        listener_context.add_connection(host)
        session = SmuxSession(version, address, self.factory.buildProtocol)
        session.on_end(lambda: listener_context.remove_connection(host))
        return session

    def _mark_validated(self, transport: KcpTransport) -> None:
        transport.needs_validation = False
        self._unvalidated_count -= 1

    # --- out ------------------------------------------------------------------------------------------------------

    def transmit(self, transport: KcpTransport) -> None:
        """Send a session's pending segments now, and set its retransmission deadline."""
        now = self.now()
        session = transport.session
        datagrams = session.flush(now, transport.budget if transport.needs_validation else None)
        if datagrams:
            if transport.needs_validation:
                datagrams = transport.within_budget(datagrams)
            if datagrams and self._socket is not None:
                self._socket.send(datagrams, transport.peer_address)

        if session.kcp.dead:
            self.call_soon(lambda: transport.lost(DEAD))
            return
        timer = session.kcp.next_timer()
        if timer is not None:
            self._deadlines.add(transport, (max(timer, now + 1) - self._clock_origin_ms) / 1000)

    def _flush_connection(self, transport: KcpTransport) -> None:
        if transport.protocol is None:
            return
        try:
            self.transmit(transport)
            transport.check_drained()
        except Exception:  # noqa: BLE001 - A bug in one session must not affect the others.
            log.failure("unexpected error in a KCP session")
            transport.abortConnection()

    _handle_deadline = _flush_connection  # Flushing a session also retransmits whatever is overdue.

    def _sweep(self) -> None:
        """Close sessions that have been silent for too long, and run the smux keepalives."""
        oldest = self.now() - int(self._settings.idle_timeout_s * 1000)
        for transport in list(self.sessions.values()):
            if transport.last_received_at < oldest:
                transport.lost(TIMED_OUT)
            elif type(transport.protocol) is SmuxSession:
                transport.protocol.keepalive(int(smux.KEEPALIVE_S / SWEEP_S), int(smux.SILENCE_S / SWEEP_S))

    def remove(self, transport: KcpTransport) -> None:
        """Remove a closed session."""
        if self.sessions.get(transport.peer_address) is transport:
            del self.sessions[transport.peer_address]
        conv = transport.session.kcp.conv
        if self._convs.get(conv) is transport:
            del self._convs[conv]
        if transport.needs_validation:
            self._mark_validated(transport)
        if self.closing and not self.sessions:
            self._close()

    def _has_connections(self) -> bool:
        return bool(self.sessions)
