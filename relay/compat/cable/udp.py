"""Serves the Cable messaging protocol over UDP, with one packet per datagram.

Nothing is acknowledged or retransmitted. A CONNECT packet creates a connection for its source address, and that
connection is then served like a TCP connection. Clients are identified by their address, because anyone could forge the
client ID in a packet. Cable has no way to verify that the source address is genuine.
"""

from __future__ import annotations

from socket import socket
from typing import Final

from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import IListeningPort, IProtocol, IProtocolFactory, IStreamServerEndpoint
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.compat.cable.protocol import packets
from relay.protocols.datagram.port import DatagramPort
from relay.protocols.datagram.sockets import Address, Batch, DatagramSocket, address_of, bound_socket
from relay.protocols.detection import ProtocolDetectorFactory
from relay.util.reactor_interface import IReactor

DATAGRAM_BYTES_MAX: Final = 1024
"""The size of the read buffer in Cable's client. The client disconnects if it receives a larger packet."""


class PacketTransport:
    """The ``StreamTransport`` of one client. Datagrams that arrive while it is paused are dropped."""

    nodelay = True
    drops_while_paused = True

    def __init__(self, port: CablePort, address: Address, protocol: IProtocol) -> None:
        self.protocol = protocol
        self.paused = False
        self._port = port
        self._peer_address = address
        self._is_open = True
        self._unsent = b""

    def write(self, data: bytes) -> None:
        """Append ``data`` to the output, and send each complete packet as a datagram. Oversized packets are dropped."""
        data = self._unsent + data
        offset = 0
        datagrams = []
        while offset < len(data):
            size = packets.packet_size(data, offset)
            if not 0 < size <= len(data) - offset:
                break
            if size <= DATAGRAM_BYTES_MAX:
                datagrams.append(data[offset : offset + size])
            else:
                self._port.factory.listener_context.warn(
                    "cable datagram",
                    f"cable: a packet of {size} bytes is dropped, because UDP clients accept at most "
                    f"{DATAGRAM_BYTES_MAX}; send less, or use TCP",
                )
            offset += size

        self._unsent = data[offset:]
        if self._is_open and datagrams:
            self._port.send(datagrams, self._peer_address)

    def loseConnection(self) -> None:
        """Remove the client and report the connection as lost."""
        if self._is_open:
            self._is_open = False
            self._port.remove(self._peer_address)
            self._port.call_soon(lambda: self.protocol.connectionLost(Failure(ConnectionDone())))

    abortConnection = loseConnection

    def pauseProducing(self) -> None:
        """Start dropping incoming packets."""
        self.paused = True

    def resumeProducing(self) -> None:
        """Resume delivering incoming packets."""
        self.paused = False

    def registerProducer(self, producer: object, streaming: bool) -> None:
        """Do nothing, because there is no send buffer to fill."""

    def unregisterProducer(self) -> None:
        """Do nothing, because producers are never registered."""

    def setTcpNoDelay(self, enabled: bool) -> None:
        """Do nothing, because datagrams are never delayed."""


class CablePort(DatagramPort):
    """The UDP port for Cable clients. ``ignored`` counts datagrams that were invalid or could not be delivered."""

    def __init__(self, factory: ProtocolDetectorFactory, reactor: IReactor) -> None:
        super().__init__(factory, reactor)
        self.ignored = 0
        self._clients: dict[Address, PacketTransport] = {}

    def receive(self, batch: Batch) -> None:
        """Dispatch a batch of datagrams to their connections."""
        for datagram, address in batch:
            client = None
            if datagram and packets.packet_size(datagram, 0) == len(datagram):
                if datagram[0] >> 4 == packets.CONNECT:
                    client = self._accept_client(address)
                else:
                    client = self._clients.get(address)
            if client is None or client.paused:
                self.ignored += 1
            else:
                client.protocol.dataReceived(datagram)

    def send(self, datagrams: list[bytes], address: Address) -> None:
        """Send datagrams to a client's address."""
        assert self._socket is not None
        self._socket.send(datagrams, address)

    def remove(self, address: Address) -> None:
        """Remove a closed connection. If the port is stopping and this was its last connection, close the socket."""
        del self._clients[address]
        if self.closing and not self._clients:
            self._close()

    def _accept_client(self, address: Address) -> PacketTransport | None:
        """Create a connection for an address, replacing any existing one."""
        protocol = None if self.closing else self.factory.buildProtocol(address_of(address))
        if protocol is None:
            return None
        if address in self._clients:
            self._clients[address].loseConnection()
        client = self._clients[address] = PacketTransport(self, address, protocol)
        protocol.makeConnection(client)  # type: ignore[arg-type]  # implements enough of ITransport
        return client

    def _has_connections(self) -> bool:
        return bool(self._clients)

    def _stop_timers(self) -> None:
        """Do nothing. The port has no timers, because the core detects idle clients."""


@implementer(IStreamServerEndpoint)
class CableEndpoint:
    """A server endpoint that starts a ``CablePort``.

    If ``inherited`` is a bound socket, the port uses it instead of binding a new one.
    """

    def __init__(self, reactor: IReactor, address: str, reuse_port: bool, inherited: socket | None = None) -> None:
        self._reactor = reactor
        self._address = address
        self._reuse_port = reuse_port
        self._inherited = inherited

    def listen(self, factory: IProtocolFactory) -> Deferred[IListeningPort]:
        """Start listening. May raise ``ConfigError`` or ``OSError``."""
        assert isinstance(factory, ProtocolDetectorFactory)
        port = CablePort(factory, self._reactor)
        sock = self._inherited or bound_socket(self._address, self._reuse_port)
        port.open(DatagramSocket(sock, self._reactor, port.receive))
        port.startListening()
        return succeed(port)
