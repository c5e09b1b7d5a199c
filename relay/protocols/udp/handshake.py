"""The server side of the handshake for relay's own protocol over UDP.

hello ─ no valid cookie ─▶ retry                      no state is stored
      ├ duplicate ───────▶ the same accept again
      └ valid cookie ────▶ accept ─┬─▶ a peer
                                   └─ secure channel: finish ─▶ a peer

The client starts with a hello. The server answers with a retry packet that contains a cookie, and the client repeats
its hello with that cookie. This proves that the client receives datagrams at its source address. The server then sends
an accept packet.

If the client asked for the secure channel (relay's alternative to TLS), it must also send a finish packet, which
completes the key exchange.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from typing import TYPE_CHECKING

from relay.config.udp import Udp
from relay.dialects.relay_v1 import DatagramFrames
from relay.errors import RemoteProtocolError
from relay.protocols.datagram.sockets import Address, address_of
from relay.protocols.listener_context import PendingConnection, host_of
from relay.protocols.peer import Peer
from relay.protocols.stream import StreamProtocol
from relay.protocols.udp.transport import UdpTransport
from relay.wire import kinds
from relay.wire import udp_packets as packets
from relay.wire.secure import ServerHandshake
from relay.wire.secure_records import OVERHEAD_BYTES
from relay.wire.udp_link import UdpLink

if TYPE_CHECKING:
    from relay.protocols.udp.port import UdpPort


class UdpAcceptor:
    """Handles the handshakes of one port.

    ``in_handshake`` is the number of secure connections whose handshake is still in progress.
    """

    def __init__(self, port: UdpPort, settings: Udp, random_bytes: Callable[[int], bytes]) -> None:
        self.in_handshake = 0
        self._port = port
        self._settings = settings
        self._random_bytes = random_bytes
        self._cookies = packets.Cookies(random_bytes(32))
        self._transports_by_hello: dict[tuple[Address, bytes], UdpTransport] = {}

    def __len__(self) -> int:
        return len(self._transports_by_hello)

    def receive(self, datagram: bytes, address: Address, now: float) -> bool:
        """Handle a handshake datagram. Return False if it was ignored."""
        if datagram[0] == packets.HELLO:
            return self._handle_hello(datagram, address, now)
        return datagram[0] == packets.FINISH and self._handle_finish(datagram, address, now)

    def remove(self, transport: UdpTransport) -> None:
        """Remove a closed connection."""
        del self._transports_by_hello[transport.hello_key]
        if transport.handshake is not None:
            self.in_handshake -= 1
            self._port.factory.listener_context.remove_connection(host_of(transport.address))
            if transport.pending_connection is not None:
                transport.pending_connection.cancel_handshake_timeout()

    def _handle_hello(self, datagram: bytes, address: Address, now: float) -> bool:
        try:
            hello = packets.decode_hello(datagram)
        except RemoteProtocolError:
            return False

        send = self._port.send
        existing = self._transports_by_hello.get((address, hello.nonce))
        if existing is not None:
            send([existing.accept_packet], address)
            return True

        client_address = repr(address[:2]).encode()
        if not self._cookies.good(hello.cookie, client_address, hello.nonce, now):
            send([packets.encode_retry(hello.nonce, self._cookies.make(client_address, hello.nonce, now))], address)
            return True
        return self._accept(hello, address)

    def _accept(self, hello: packets.Hello, peer_address: Address) -> bool:
        port = self._port
        listener_context = port.factory.listener_context
        lacks_encryption = listener_context.identity and not hello.secure and not listener_context.allows_unencrypted
        if port.closing or lacks_encryption:
            return False

        address = address_of(peer_address)
        host = host_of(address)
        if not port.factory.admits(host):  # check first, because the handshake's signatures are expensive
            listener_context.refused += 1
            return True

        handshake = None
        secure_reply = b""
        if hello.secure:
            if not listener_context.identity or self.in_handshake >= self._settings.opening_max:
                return False
            handshake = ServerHandshake(listener_context.identity, self._random_bytes(32))
            try:
                secure_reply = handshake.receive(hello.secure)
            except RemoteProtocolError:
                return False

        listener_context.add_connection(host)
        overhead = packets.HEAD_BYTES + (OVERHEAD_BYTES if hello.secure else 0)
        link = UdpLink(self._settings.mtu_bytes - overhead, self._settings.window_max)
        connection_id = port.with_worker_number(self._random_bytes(packets.CONNECTION_BYTES))
        hello_key = (peer_address, hello.nonce)
        transport = UdpTransport(port, connection_id, link, address, peer_address, hello_key)
        transport.accept_packet = packets.encode_accept(packets.Accept(hello.nonce, connection_id, secure_reply))
        port.connections[connection_id] = self._transports_by_hello[hello_key] = transport

        pending_connection = PendingConnection(listener_context, address, host)
        if handshake is None:
            _connect_to_core(transport, pending_connection)
        else:
            transport.handshake = handshake
            transport.pending_connection = pending_connection
            self.in_handshake += 1
            pending_connection.start_handshake_timeout(transport)
        port.send([transport.accept_packet], peer_address)
        return True

    def _handle_finish(self, datagram: bytes, address: Address, now: float) -> bool:
        port = self._port
        transport = port.connections.get(datagram[1 : packets.HEAD_BYTES])
        if transport is None:
            port.send_unknown_connection(datagram, address)
            return False
        if address != transport.peer_address:
            return False

        handshake = transport.handshake
        pending_connection = transport.pending_connection
        if handshake is not None and pending_connection is not None:
            try:
                keys = handshake.finish(datagram[packets.HEAD_BYTES :])
            except RemoteProtocolError:
                return False
            self.in_handshake -= 1
            transport.secure(keys, now)
            transport.pending_connection = None
            pending_connection.cancel_handshake_timeout()
            pending_connection.secure = pending_connection.uses_secure_channel = True
            pending_connection.key = b64encode(keys.peer).decode()
            _connect_to_core(transport, pending_connection)

        # Acknowledge a repeated finish too, because it means that our acknowledgement was lost.
        transport.link.acknowledge_now(now)
        port.schedule_flush(transport)
        return True


def _connect_to_core(transport: UdpTransport, pending_connection: PendingConnection) -> None:
    dialect = DatagramFrames()
    peer = Peer(pending_connection, transport, "udp", dialect)
    peer.loose = transport.send_unreliably
    peer.apart = kinds.UNRELIABLE
    peer.fits = transport.link.frame_bytes_max
    transport.protocol = stream = StreamProtocol(pending_connection.listener_context, peer, dialect)
    stream.enable_turns(is_divisible=False)
    stream.makeConnection(transport)
