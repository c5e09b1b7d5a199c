"""Accepts QUIC connections, with version negotiation and address validation.

    datagram ─┬─ unsupported version ────────────▶ Version Negotiation     no state is stored
              ├─ address must be validated ──────▶ Retry                   no state is stored
              ├─ cannot be decrypted ────────────▶ counted as load         no state is stored
              └─▶ an unvalidated connection, subject to the handshake timeout

The ``retry`` setting decides whether a client must validate its address before a connection is created. Its value is
``always``, ``never`` or ``load``. With ``load``, validation is required only while too many handshakes are in progress
or too many recent datagrams could not be decrypted.

A Retry token is valid for 30 seconds, and only from the address that it was issued to (RFC 9000 section 8.1).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aioquic.buffer import Buffer
from aioquic.quic.configuration import SMALLEST_MAX_DATAGRAM_SIZE, QuicConfiguration
from aioquic.quic.packet import (
    QuicHeader,
    QuicPacketType,
    QuicProtocolVersion,
    encode_quic_retry,
    encode_quic_version_negotiation,
    pull_quic_header,
)
from aioquic.quic.retry import QuicRetryTokenHandler

from relay.config.quic import Quic
from relay.protocols.datagram.sockets import Address, address_of
from relay.protocols.detection import ProtocolDetector
from relay.protocols.quic.transport import QuicTransport
from relay.wire.quic_connection import CONNECTION_ID_BYTES, BoundedConnection

if TYPE_CHECKING:
    from relay.protocols.quic.port import QuicPort

CONNECTION_ID_BYTES_MIN: Final = 8
"""The minimum length of the connection ID that a client chooses for its first datagram (RFC 9000 section 7.2)."""
VERSIONS: Final = [int(QuicProtocolVersion.VERSION_1), int(QuicProtocolVersion.VERSION_2)]
LONG_HEADER: Final = 0x80
INVALID_COUNT_PERIOD_S: Final = 1.0
"""The interval at which the count of invalid Initial packets is reset.

With ``retry: load``, that count helps to decide whether the port is under load.
"""


class QuicAcceptor:
    """Handles the first datagram of each new connection on a port.

    ``configuration`` returns the aioquic settings for a new connection.
    """

    def __init__(
        self,
        port: QuicPort,
        settings: Quic,
        configuration: Callable[[], QuicConfiguration],
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._port = port
        self._settings = settings
        self._configuration = configuration
        self._random_bytes = random_bytes
        self._retry_tokens = QuicRetryTokenHandler()
        self._invalid_initials = 0
        self._counting_since = 0.0

    def begin(self, datagram: bytes, address: Address, now: float) -> QuicTransport | None:
        """Create and return a connection for a client's first datagram.

        Return None if the datagram was ignored, or was answered with a Retry or Version Negotiation packet.
        """
        if len(datagram) < SMALLEST_MAX_DATAGRAM_SIZE or not datagram[0] & LONG_HEADER:
            return None
        try:
            header = pull_quic_header(Buffer(data=datagram), host_cid_length=CONNECTION_ID_BYTES)
        except ValueError:
            return None

        if header.version not in VERSIONS:
            if header.version and header.packet_type is not QuicPacketType.VERSION_NEGOTIATION:
                ids = header.destination_cid, header.source_cid
                self._port.send([encode_quic_version_negotiation(*ids, supported_versions=VERSIONS)], address)
            return None
        if header.packet_type is not QuicPacketType.INITIAL or len(header.destination_cid) < CONNECTION_ID_BYTES_MIN:
            return None
        if self._port.handshake_count >= self._settings.opening_max:
            return None

        # Check the token even without load, because a client that was sent a Retry needs its original ID.
        original_cid = self._validate_retry_token(header, address, now)
        if original_cid is None and self._requires_retry(now):
            # An expired token, or one from another server, is treated as absent (RFC 9000 section 8.1.3).
            self._send_retry(header, address, now)
            return None
        return self._accept(header, original_cid, datagram, address, now)

    def _requires_retry(self, now: float) -> bool:
        settings = self._settings
        if settings.retry != "load":
            return settings.retry == "always"
        # Failing to decrypt a datagram costs twenty times as much as sending a Retry.
        if now - self._counting_since > INVALID_COUNT_PERIOD_S:
            self._invalid_initials = 0
            self._counting_since = now
        return self._port.handshake_count + self._invalid_initials >= settings.retry_from

    def _validate_retry_token(self, header: QuicHeader, address: Address, now: float) -> bytes | None:
        """Return the original connection ID from a Retry token, or None if the token is missing or invalid."""
        if not header.token:
            return None
        try:
            return self._retry_tokens.validate_token(
                address=address, destination_cid=header.destination_cid, token=header.token, now=now
            )
        except ValueError:
            return None

    def _send_retry(self, header: QuicHeader, address: Address, now: float) -> None:
        retry_cid = self._random_bytes(CONNECTION_ID_BYTES)
        token = self._retry_tokens.create_token(
            address=address,
            original_destination_connection_id=header.destination_cid,
            retry_source_connection_id=retry_cid,
            now=now,
        )

        assert header.version is not None
        retry = encode_quic_retry(
            version=header.version,
            source_cid=retry_cid,
            destination_cid=header.source_cid,
            original_destination_cid=header.destination_cid,
            retry_token=token,
        )
        self._port.retries += 1
        self._port.send([retry], address)

    def _accept(
        self, header: QuicHeader, original_cid: bytes | None, datagram: bytes, peer_address: Address, now: float
    ) -> QuicTransport | None:
        settings = self._settings
        port = self._port
        configuration = self._configuration()
        # Disable resumption with client certificates, because a resuming client does not present one.
        resumable = settings.tickets_max > 0 and not configuration.verify_mode
        connection = BoundedConnection(
            configuration,
            settings.streams_max,
            settings.stream_bytes_max,
            original_destination_connection_id=original_cid or header.destination_cid,
            retry_source_connection_id=header.destination_cid if original_cid else None,
            session_ticket_fetcher=port.tickets.pop if resumable else None,
            session_ticket_handler=port.tickets.add if resumable else None,
            named=port.with_worker_number,
        )

        address = address_of(peer_address)
        transport = QuicTransport(port, connection, address)
        if not port.deliver(transport, datagram, peer_address, now) or not connection.begun:
            self._invalid_initials += 1
            return None

        protocol = port.factory.buildProtocol(address)
        if protocol is None:
            return None
        if isinstance(protocol, ProtocolDetector):
            protocol.pending.secure = True

        port.transports.add(transport)
        port.handshake_count += 1
        port.set_connection_id(transport, header.destination_cid, active=True)
        port.set_connection_id(transport, connection.host_cid, active=True)
        transport.protocol = protocol
        protocol.makeConnection(transport)  # type: ignore[arg-type]  # implements enough of ITransport
        return transport
