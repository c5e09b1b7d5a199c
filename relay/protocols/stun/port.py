"""The UDP port for ``transport: stun``. It tells clients their public address, and serves TURN if it is enabled.

Binding requests are stateless, and ``transport: udp`` listeners answer them too. NAT behaviour discovery (RFC 5780)
needs four STUN ports, one for each combination of two addresses and two port numbers. A client can then ask for the
response to be sent from a different one of the four.
"""

from __future__ import annotations

from collections.abc import Sequence
from socket import socket
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IListeningPort, IProtocolFactory, IStreamServerEndpoint
from zope.interface import implementer

from relay.compat.majula.protocol.address_echo import build_address_response
from relay.dialects.registry import SIGNALING
from relay.nat.ice.binding import AMPLIFICATION_MAX, AlternateAddresses, build_binding_response
from relay.nat.ice.stun import HostPort, is_stun, normalize_address
from relay.protocols.datagram.port import DatagramPort
from relay.protocols.datagram.reply_source import WILDCARD_HOSTS, source_of, with_source
from relay.protocols.datagram.sockets import Address, Batch
from relay.protocols.detection import ProtocolDetectorFactory
from relay.util.addresses import is_loopback
from relay.util.reactor_interface import IReactor

if TYPE_CHECKING:
    from relay.nat.ice.turn.allocation import Allocation

BINDING_REQUEST: Final = b"\x00\x01"


class StunPort(DatagramPort):
    """Implements ``relay.nat.ice.turn.allocation.ClientTransport``. ``ignored`` counts unhandled datagrams."""

    def __init__(self, factory: ProtocolDetectorFactory, reactor: IReactor) -> None:
        super().__init__(factory, reactor)
        self.ignored = 0
        self.allocations: dict[Any, Allocation] = {}
        self.padded = False

    def receive(self, batch: Batch) -> None:
        """Handle a batch of STUN messages and TURN channel data."""
        allocations = self.allocations
        listener_context = self.factory.listener_context
        channel_data: dict[Allocation, list[bytes]] = {}
        for datagram, address in batch:
            # Fast path: TURN channel data.
            is_channel_data = len(datagram) >= 4 and 0x40 <= datagram[0] < 0x80
            allocation = allocations.get(address) if is_channel_data else None
            if allocation is not None:
                channel_data.setdefault(allocation, []).append(datagram)
            elif datagram.startswith(b"{") and SIGNALING in listener_context.listener.protocols:
                self._answer_address_query(datagram, address)
            elif not is_stun(datagram) or not (address in allocations or self._admits(address)):
                self.ignored += 1
            elif datagram.startswith(BINDING_REQUEST):
                self._answer_binding_request(datagram, address)
            elif (turn := listener_context.turn()) is not None:
                turn.receive(self, datagram, address)
            else:
                self.ignored += 1

        for allocation, datagrams in channel_data.items():
            allocation.forward_channel_data(datagrams)

    def claims(self, datagram: bytes, address: Address) -> bool:
        """Return whether a datagram is a STUN message or TURN channel data.

        This is used when the UDP socket is shared with other transports, such as QUIC.

        STUN messages are recognized by their magic cookie. Channel data resembles QUIC, so it is claimed only if the
        sender has a TURN allocation.
        """
        return is_stun(datagram) or (0x40 <= datagram[0] < 0x80 and address in self.allocations)

    def send(self, datagrams: Sequence[bytes], address: Address) -> None:
        """Send datagrams, or drop them if the socket is closed."""
        if self._socket is not None:
            self._socket.send(datagrams, address)

    def released(self) -> None:
        """Close the port if it is stopping and its last TURN allocation has been released."""
        if self.closing and not self.allocations:
            self.call_soon(self._close)

    def _admits(self, address: Address) -> bool:
        listener_context = self.factory.listener_context
        return not self.closing and not listener_context.gate.admit(
            normalize_address(address)[0], listener_context.name
        )

    def _answer_binding_request(self, datagram: bytes, address: Address) -> None:
        ports = {
            port.local_address: port
            for port in self.factory.listener_context.demuxes.ports("stun")
            if isinstance(port, StunPort)
        }
        alternates = _alternate_addresses(self.local_address, ports) if len(ports) >= 4 else None
        reply = build_binding_response(datagram, address[:2], alternates, self.factory.listener_context.prove_address)
        if reply is None:
            self.ignored += 1
        else:
            sender = self if reply.origin is None else ports[reply.origin]
            destination = with_source((*reply.to, *address[2:]), source_of(address))
            sender.send([reply.datagram], destination)

    def _answer_address_query(self, datagram: bytes, address: Address) -> None:
        """Answer an address query from a client of the Majula protocol.

        The source address may be forged in order to direct large responses at a victim. The size of the response is
        therefore limited, unless the address is a loopback address or already has a connection to this node.
        """
        host, port = normalize_address(address)
        is_verified = is_loopback(host) or self.factory.listener_context.addresses.count_for(host)
        reply = build_address_response(datagram, host, port, None if is_verified else AMPLIFICATION_MAX * len(datagram))
        if reply is None or not self._admits(address):
            self.ignored += 1
        else:
            self.send([reply], address)

    def _has_connections(self) -> bool:
        return bool(self.allocations)

    def _stop_timers(self) -> None:
        """Do nothing, because the port has no timers."""


def _alternate_addresses(own: HostPort, ports: dict[HostPort, StunPort]) -> AlternateAddresses | None:
    """Return the RFC 5780 alternate address for ``own``.

    This needs four STUN sockets, one for each combination of two IP addresses and two port numbers. Return None if any
    of the four is missing.
    """
    own_host, own_port = own
    for host, port in ports:
        is_same_family = (":" in host) == (":" in own_host)
        if host == own_host or port == own_port or not is_same_family:
            continue
        has_all_four = (host, own_port) in ports and (own_host, port) in ports
        if has_all_four and {host, own_host}.isdisjoint(WILDCARD_HOSTS):
            return AlternateAddresses(own, (host, port))
    return None


@implementer(IStreamServerEndpoint)
class StunEndpoint:
    """A server endpoint that starts a ``StunPort``, on the socket ``inherited`` if there is one."""

    def __init__(self, reactor: IReactor, address: str, reuse_port: bool, inherited: socket | None = None) -> None:
        self._inherited = inherited
        self._reactor = reactor
        self._address = address
        self._reuse_port = reuse_port

    def listen(self, factory: IProtocolFactory) -> Deferred[IListeningPort]:
        """Start listening. May raise ``ConfigError`` or ``OSError``."""
        assert isinstance(factory, ProtocolDetectorFactory)
        return StunPort(factory, self._reactor).listen_at(self._address, self._reuse_port, self._inherited)
