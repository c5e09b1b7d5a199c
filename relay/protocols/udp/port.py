"""The port for relay's own protocol over UDP, which ``docs/reference/transport-protocols.md`` specifies.

::

    hello ─ no cookie ──▶ retry                            no state is stored
          └ cookie ─────▶ accept ─▶ (secure: finish) ─▶ a connection
    packet ─▶ looked up by connection ID, whatever its source address ─▶ its transport
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet import error
from twisted.python.failure import Failure

from relay.config.udp import Udp
from relay.errors import RemoteProtocolError
from relay.nat.ice.binding import answer_binding_request
from relay.nat.ice.stun import is_stun
from relay.protocols.datagram.port import ConnectionPort
from relay.protocols.datagram.sockets import Address, Batch
from relay.protocols.datagram.timers import GRAIN_S
from relay.protocols.datagram.transport import AMPLIFICATION_MAX, DONE
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.udp.handshake import UdpAcceptor
from relay.protocols.udp.transport import UdpTransport, is_newer
from relay.util.reactor_interface import IReactor
from relay.wire import udp_packets as packets
from relay.wire.udp_link import TOKEN_BYTES, is_lost

HELLO: Final = bytes((packets.HELLO, packets.VERSION))
NO_RESPONSE: Final = Failure(error.ConnectionLost("the client does not answer"))


class UdpPort(ConnectionPort[UdpTransport]):
    """Routes datagrams to the connections of one UDP listener.

    Attributes:
        ignored: The number of datagrams that were invalid or belonged to no connection.
        dropped: The number of outgoing frames that were dropped. A frame is dropped if it is too large, or if it is
            sent unreliably while the send buffer is full.
    """

    def __init__(
        self,
        factory: ProtocolDetectorFactory,
        settings: Udp,
        reactor: IReactor,
        clock: Callable[[], float],
        random_bytes: Callable[[int], bytes],
    ) -> None:
        super().__init__(factory, reactor, clock, GRAIN_S)
        self.connections: dict[bytes, UdpTransport] = {}
        self.ignored = 0
        self.dropped = 0
        self.queue_bytes_max = settings.queue_bytes_max
        self._settings = settings
        self._random_bytes = random_bytes
        self._acceptor = UdpAcceptor(self, settings, random_bytes)

    # --- in -----------------------------------------------------------------------------------------------------------

    def receive(self, batch: Batch) -> None:
        now = self.now_s()
        connections = self.connections
        for datagram, address in batch:
            if datagram and datagram[0] == packets.PACKET:
                transport = connections.get(datagram[1 : packets.HEAD_BYTES])
                if transport is not None:
                    self._handle_packet(transport, datagram, address, now)
                elif len(datagram) < packets.HEAD_BYTES or not self.forward_to_worker(datagram[1], datagram, address):
                    self.ignored += 1
                    self.send_unknown_connection(datagram, address)
            elif is_stun(datagram):
                # A STUN response starts like a hello, so STUN must be checked first.
                self._answer_stun(datagram, address)
            elif not datagram or not self._acceptor.receive(datagram, address, now):
                self.ignored += 1

    def claims(self, datagram: bytes, address: Address) -> bool:
        if datagram[0] in (packets.PACKET, packets.FINISH):
            return datagram[1 : packets.HEAD_BYTES] in self.connections
        return is_stun(datagram) or (datagram.startswith(HELLO) and len(datagram) >= packets.HELLO_BYTES_MIN)

    def _answer_stun(self, datagram: bytes, address: Address) -> None:
        listener_context = self.factory.listener_context
        reply = None
        if listener_context.networks.admits(address[0]):
            reply = answer_binding_request(datagram, address[:2], listener_context.prove_address)
        if reply is None:
            self.ignored += 1
        else:
            self.send([reply], address)

    def _handle_packet(self, transport: UdpTransport, datagram: bytes, address: Address, now: float) -> None:
        content = None if transport.protocol is None else transport.open(datagram)
        if content is None:
            self.ignored += 1
            return

        if address != transport.peer_address:
            if not is_newer(transport.link, content):
                self.ignored += 1
                return
            self._migrate_connection(transport, address, now)
        if transport.needs_validation:
            transport.budget += len(datagram) * AMPLIFICATION_MAX
            if now - transport.challenged_at > transport.link.round_trip.rto_s:
                # The challenge or its response was lost.
                transport.challenged_at = now
                transport.link.challenge(transport.token)

        try:
            transport.deliver(content, now)
        except RemoteProtocolError:
            # Without the secure channel, anyone on the path can forge this, so it must not close the connection.
            self.ignored += 1
            return

        link = transport.link
        if transport.needs_validation and link.proved and link.proved == transport.token:
            transport.needs_validation = False
        if link.ended:
            transport.lost(DONE)
        else:
            self.schedule_flush(transport)

    def _migrate_connection(self, transport: UdpTransport, address: Address, now: float) -> None:
        self.migration_count += 1
        transport.peer_address = address
        transport.needs_validation = True
        transport.budget = 0
        transport.token = self._random_bytes(TOKEN_BYTES)
        transport.challenged_at = now
        transport.link.challenge(transport.token)

    def send_unknown_connection(self, datagram: bytes, address: Address) -> None:
        """Notify the sender that its connection does not exist. The reply is shorter than ``datagram``."""
        if len(datagram) > packets.HEAD_BYTES:
            self.send([bytes((packets.GONE,)) + datagram[1 : packets.HEAD_BYTES]], address)

    # --- out ----------------------------------------------------------------------------------------------------------

    def _flush_connection(self, transport: UdpTransport) -> None:
        now = self.now_s()
        link = transport.link
        if self.connections.get(transport.connection) is not transport:
            return
        if link.ended:
            transport.lost(DONE)
            return

        datagrams = transport.datagrams(now)
        if datagrams:
            if transport.needs_validation:
                datagrams = transport.within_budget(datagrams)
            self.send(datagrams, transport.peer_address)
        transport.check_drained()

        timer = link.next_timer()
        if timer is not None:
            self._deadlines.add(transport, max(timer, now))

    def _handle_deadline(self, transport: UdpTransport) -> None:
        now = self.now_s()
        transport.link.timer(now)
        # Everything in flight has a timer, so this is the only place that must check for a dead peer.
        if is_lost(transport.link, now, self._settings.give_up_s):
            transport.lost(NO_RESPONSE)
        else:
            self._flush_connection(transport)

    def remove(self, transport: UdpTransport) -> bool:
        """Remove a connection and notify the client. Return False if it was already removed."""
        if self.connections.pop(transport.connection, None) is None:
            return False
        self._acceptor.remove(transport)
        self.send(transport.end(), transport.peer_address)
        if self.closing and not self.connections:
            self._close()
        return True

    def _has_connections(self) -> bool:
        return bool(self.connections)
