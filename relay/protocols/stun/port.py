"""Listeners with ``transport: stun`` on UDP: they tell clients their outside address, and carry TURN if it is on.

Binding requests leave nothing behind. A listener with ``transport: udp`` answers them beside its connections. Four of
these ports, two addresses by two ports, are one server after RFC 5780: each may answer for the others.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IListeningPort, IProtocolFactory, IStreamServerEndpoint
from zope.interface import implementer

from relay.dialects.majula.address_echo import reflected
from relay.dialects.registry import SIGNALING
from relay.nat.ice.binding import AMPLIFICATION_MAX, AlternateAddresses, answer_at
from relay.nat.ice.stun import Place, is_stun, plain
from relay.protocols.datagram.port import DatagramPort
from relay.protocols.datagram.sockets import Address, Batch
from relay.protocols.detection import ProtocolDetectorFactory
from relay.util.addresses import is_loopback

if TYPE_CHECKING:
    from relay.nat.ice.turn.allocation import Allocation

BINDING_REQUEST: Final = b"\x00\x01"
ANYWHERE: Final = ("0.0.0.0", "::")


class StunPort(DatagramPort):
    """``relay.nat.ice.turn.allocation.ClientTransport``. ``ignored``: datagrams that were for nobody."""

    def __init__(self, factory: ProtocolDetectorFactory, reactor: Any) -> None:
        super().__init__(factory, reactor)
        self.ignored = 0
        self.allocations: dict[Any, Allocation] = {}
        self.padded = False

    def receive(self, batch: Batch) -> None:
        """All datagrams of one wake-up."""
        allocations, entrance = self.allocations, self.factory.entrance
        runs: dict[Allocation, list[bytes]] = {}
        for datagram, place in batch:
            # Fast path: a channel's data.
            if len(datagram) >= 4 and 0x40 <= datagram[0] < 0x80 and (allocation := allocations.get(place)) is not None:
                runs.setdefault(allocation, []).append(datagram)
            elif datagram.startswith(b"{") and SIGNALING in entrance.listener.protocols:
                self._reflect(datagram, place)
            elif not is_stun(datagram) or not (place in allocations or self._admits(place)):
                self.ignored += 1
            elif datagram.startswith(BINDING_REQUEST):
                self._answer(datagram, place)
            elif (turn := entrance.turn()) is not None:
                turn.receive(self, datagram, place)
            else:
                self.ignored += 1
        for allocation, run in runs.items():
            allocation.channel_data(run)

    def claims(self, datagram: bytes, place: Address) -> bool:
        """STUN has its cookie; a channel's data begins as QUIC's does, and comes from who has an allocation."""
        return is_stun(datagram) or (0x40 <= datagram[0] < 0x80 and place in self.allocations)

    def send(self, datagrams: Sequence[bytes], place: Address) -> None:
        """Send, or drop."""
        if self._socket is not None:
            self._socket.send(datagrams, place)

    def released(self) -> None:
        """An allocation has ended."""
        if self.closing and not self.allocations:
            self.soon(self._close)

    def _admits(self, place: Address) -> bool:
        entrance = self.factory.entrance
        return not self.closing and not entrance.gate.admit(plain(place)[0], entrance.name)

    def _answer(self, datagram: bytes, place: Address) -> None:
        ports = {each.place: each for each in self.factory.entrance.doors.ports("stun") if isinstance(each, StunPort)}
        told = answer_at(datagram, place[:2], _corners(self.place, ports) if len(ports) >= 4 else None)
        if told is None:
            self.ignored += 1
        else:
            (self if told.origin is None else ports[told.origin]).send([told.datagram], (*told.to, *place[2:]))

    def _reflect(self, datagram: bytes, place: Address) -> None:
        """Majula's question. Its whole answer is too large for a source that may be forged: one without a connection
        gets what fits."""
        host, port = plain(place)
        known = is_loopback(host) or self.factory.entrance.addresses.of(host)
        said = reflected(datagram, host, port, None if known else AMPLIFICATION_MAX * len(datagram))
        if said is None or not self._admits(place):
            self.ignored += 1
        else:
            self.send([said], place)

    def _busy(self) -> bool:
        return bool(self.allocations)

    def _stop_timers(self) -> None:
        """There are none."""


def _corners(own: Place, ports: dict[Place, StunPort]) -> AlternateAddresses | None:
    """With the port that differs from ``own`` in address and number, if the two that differ in one are there, too."""
    for host, port in ports:
        if host != own[0] and port != own[1] and (":" in host) == (":" in own[0]):
            if (host, own[1]) in ports and (own[0], port) in ports and {host, own[0]}.isdisjoint(ANYWHERE):
                return AlternateAddresses(own, (host, port))
    return None


@implementer(IStreamServerEndpoint)
class StunEndpoint:
    """Listens as an endpoint for streams does. Listening raises ``ConfigError`` or ``OSError``."""

    def __init__(self, reactor: Any, address: str, reuse_port: bool) -> None:
        self._reactor = reactor
        self._address = address
        self._reuse_port = reuse_port

    def listen(self, factory: IProtocolFactory) -> Deferred[IListeningPort]:
        """A port that is listened on."""
        assert isinstance(factory, ProtocolDetectorFactory)
        return StunPort(factory, self._reactor).listen_at(self._address, self._reuse_port, None)
