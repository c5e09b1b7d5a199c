"""Cable over UDP: a packet in each datagram, nothing acknowledged, nothing sent again.

    CONNECT from an address ─▶ its connection, which is served as a stream is ─▶ each packet written is a datagram

A client is known by its address, not by the id in its packets, which anybody could write. Its address is not proved:
the protocol has no way to.
"""

from __future__ import annotations

from typing import Any, Final

from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import IListeningPort, IProtocol, IProtocolFactory, IStreamServerEndpoint
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.dialects.cable import packets
from relay.protocols.datagram.port import DatagramPort
from relay.protocols.datagram.sockets import Address, Batch, DatagramSocket, address_of, bound_socket
from relay.protocols.detection import ProtocolDetectorFactory

DATAGRAM_BYTES_MAX: Final = 65_507


class PacketTransport:
    """One client's; a ``StreamTransport``. What comes while it is paused is lost, as datagrams may be."""

    nodelay = True

    def __init__(self, port: CablePort, place: Address, protocol: IProtocol) -> None:
        self.protocol = protocol
        self.paused = False
        self._port = port
        self._place = place
        self._open = True
        self._unsent = b""

    def write(self, data: bytes) -> None:
        """Send the packets that ``data`` completes; one that fits into no datagram is lost."""
        data, at, whole = self._unsent + data, 0, []
        while at < len(data) and 0 < (size := packets.size_of(data, at)) <= len(data) - at:
            if size <= DATAGRAM_BYTES_MAX:
                whole.append(data[at : at + size])
            at += size
        self._unsent = data[at:]
        if self._open and whole:
            self._port.send(whole, self._place)

    def loseConnection(self) -> None:
        """Forget the client."""
        if self._open:
            self._open = False
            self._port.forget(self._place)
            self._port.soon(lambda: self.protocol.connectionLost(Failure(ConnectionDone())))

    abortConnection = loseConnection

    def pauseProducing(self) -> None:
        """Take no packets."""
        self.paused = True

    def resumeProducing(self) -> None:
        """Take them again."""
        self.paused = False

    def registerProducer(self, producer: object, streaming: bool) -> None:
        """Nobody is ever paused: there is no buffer."""

    def unregisterProducer(self) -> None:
        """Likewise."""

    def setTcpNoDelay(self, enabled: bool) -> None:
        """Nothing is ever delayed."""


class CablePort(DatagramPort):
    """``ignored``: datagrams that were no packet, or nobody's."""

    def __init__(self, factory: ProtocolDetectorFactory, reactor: Any) -> None:
        super().__init__(factory, reactor)
        self.ignored = 0
        self._clients: dict[Address, PacketTransport] = {}

    def receive(self, batch: Batch) -> None:
        """All datagrams of one wake-up."""
        for datagram, place in batch:
            client = None
            if datagram and packets.size_of(datagram, 0) == len(datagram):
                client = self._begin(place) if datagram[0] >> 4 == packets.CONNECT else self._clients.get(place)
            if client is None or client.paused:
                self.ignored += 1
            else:
                client.protocol.dataReceived(datagram)

    def send(self, datagrams: list[bytes], place: Address) -> None:
        """To a client."""
        assert self._socket is not None
        self._socket.send(datagrams, place)

    def forget(self, place: Address) -> None:
        """That client's connection is over."""
        del self._clients[place]
        if self.closing and not self._clients:
            self._close()

    def _begin(self, place: Address) -> PacketTransport | None:
        """A new connection, in the place of the one that this address had."""
        protocol = None if self.closing else self.factory.buildProtocol(address_of(place))
        if protocol is None:
            return None
        if place in self._clients:
            self._clients[place].loseConnection()
        client = self._clients[place] = PacketTransport(self, place, protocol)
        protocol.makeConnection(client)  # type: ignore[arg-type]  # it has what is used of ITransport
        return client

    def _busy(self) -> bool:
        return bool(self._clients)

    def _stop_timers(self) -> None:
        """There are none: the core notices who falls silent."""


@implementer(IStreamServerEndpoint)
class CableEndpoint:
    """Listens as an endpoint for streams does; ``opened`` gives the socket."""

    def __init__(self, reactor: Any, address: str, reuse_port: bool, given: Any = None) -> None:
        # Any: IReactorFDSet; a bound socket that is there already
        self._reactor = reactor
        self._address = address
        self._reuse_port = reuse_port
        self._given = given

    def listen(self, factory: IProtocolFactory) -> Deferred[IListeningPort]:
        """A port that is listened on. Raises ``ConfigError`` or ``OSError``."""
        assert isinstance(factory, ProtocolDetectorFactory)
        port = CablePort(factory, self._reactor)
        made = self._given or bound_socket(self._address, self._reuse_port)
        port.open(DatagramSocket(made, self._reactor, port.receive))
        port.startListening()
        return succeed(port)
