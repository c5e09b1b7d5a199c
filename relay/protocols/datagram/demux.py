"""Demultiplexes datagrams when several transports share one UDP address. The first matching row wins:

======  ===============================================================================================================
stun    STUN's cookie at bytes 4 to 8, or a first byte of 0x40 to 0x7F from a client with an allocation (RFC 9443)
udp     a hello, a packet with a known connection ID, or STUN if there is no STUN listener
quic    a long header of version 1 or 2, or a packet with a known connection ID
kcp     everything else, because its encrypted datagrams can start with any bytes
======  ===============================================================================================================

Without KCP, unmatched datagrams are routed by their first byte, so that clients of closed connections can be notified.
Each port has its own descriptor for the shared socket and closes it independently. Whichever port reads a batch
dispatches it for all of them.
"""

from __future__ import annotations

import socket
from typing import Final, Protocol

from relay.protocols.datagram.sockets import Address, Batch, bound_socket, datagram_address

ORDER: Final = ("stun", "udp", "quic", "kcp")
QUIC_BITS: Final = 0xC0


class DemuxedPort(Protocol):
    """The interface that the demultiplexer needs from a port."""

    def receive(self, batch: Batch) -> None:
        """Handle a batch of datagrams."""

    def claims(self, datagram: bytes, place: Address) -> bool:
        """Return whether a non-empty datagram almost certainly belongs to this port."""


class DatagramDemux:
    """Dispatches the datagrams of one address. ``members`` maps each transport to its port and socket, in ``ORDER``."""

    def __init__(self) -> None:
        self.members: dict[str, tuple[DemuxedPort, socket.socket]] = {}

    def receive(self, batch: Batch) -> None:
        """Split a batch between the ports that claim its datagrams."""
        members = [port for port, _ in self.members.values()]
        if len(members) == 1:
            members[0].receive(batch)
            return
        batches: dict[DemuxedPort, Batch] = {}
        for datagram, place in batch:
            if datagram:
                port = next((each for each in members if each.claims(datagram, place)), None) or self._rest(datagram)
                batches.setdefault(port, []).append((datagram, place))
        for port, own in batches.items():
            port.receive(own)

    def _rest(self, datagram: bytes) -> DemuxedPort:
        members = self.members
        found = members.get("kcp") or members.get("quic" if datagram[0] & QUIC_BITS else "udp")
        return (found or next(iter(members.values())))[0]


class DatagramDemuxRegistry:
    """Tracks the demultiplexer of each UDP address on which the node listens."""

    def __init__(self) -> None:
        self._doors: dict[Address, DatagramDemux] = {}

    def join(
        self, port: DemuxedPort, transport: str, address: str, reuse_port: bool, given: socket.socket | None
    ) -> tuple[socket.socket, DatagramDemux]:
        """Add ``port`` to the demultiplexer for ``address``. Return the port's socket and the demultiplexer.

        The port uses the socket ``given`` if there is one. Otherwise it duplicates the socket of another transport on
        that address, or binds a new one. Binding may raise ``ConfigError`` or ``OSError``.
        """
        door = self._doors.get(datagram_address(address))
        if given is None and door is not None and transport not in door.members:
            made = next(iter(door.members.values()))[1].dup()
        else:
            made, door = given or bound_socket(address, reuse_port), DatagramDemux()
            self._doors[datagram_address(address)[0], made.getsockname()[1]] = door
        members = {**door.members, transport: (port, made)}
        door.members.clear()
        door.members.update({name: members[name] for name in ORDER if name in members})
        return made, door

    def leave(self, port: DemuxedPort, door: DatagramDemux) -> None:
        """Remove a port that is about to close its socket."""
        for name in [name for name, (each, _) in door.members.items() if each is port]:
            del door.members[name]
        self._doors = {place: each for place, each in self._doors.items() if each.members}

    def ports(self, transport: str) -> list[DemuxedPort]:
        """Return all ports of one transport."""
        return [door.members[transport][0] for door in self._doors.values() if transport in door.members]

    def numbers(self) -> set[int]:
        """Return the UDP port numbers in use."""
        return {place[1] for place in self._doors}
