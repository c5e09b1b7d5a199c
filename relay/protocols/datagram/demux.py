"""Listeners of different transports on one UDP address: whose each datagram is. The first row that fits decides:

======  ===============================================================================================================
stun    STUN's cookie at bytes 4 to 8; or 0x40 to 0x7F first, from a client with an allocation (RFC 9443)
udp     a hello, or a packet with the id of one of its connections; STUN where there is no listener for it
quic    a long header of version 1 or 2, or a packet with the id of one of its connections
kcp     all else: encrypted, its datagrams begin with anything
======  ===============================================================================================================

Without KCP the rest goes by its first byte, so that clients of connections that are gone are told so. Each port has a
descriptor of its own for the one socket, and closes it when it is done; whichever reads, sorts for all.
"""

from __future__ import annotations

import socket
from typing import Final, Protocol

from relay.protocols.datagram.sockets import Address, Batch, bound_socket, datagram_address

ORDER: Final = ("stun", "udp", "quic", "kcp")
QUIC_BITS: Final = 0xC0


class DemuxedPort(Protocol):
    """A port, as its door sees it."""

    def receive(self, batch: Batch) -> None:
        """Datagrams have come."""

    def claims(self, datagram: bytes, place: Address) -> bool:
        """Whether a datagram, which is not empty, is its own beyond reasonable doubt."""


class DatagramDemux:
    """One address. ``members``: by transport, in ``ORDER``, each with its socket."""

    def __init__(self) -> None:
        self.members: dict[str, tuple[DemuxedPort, socket.socket]] = {}

    def receive(self, batch: Batch) -> None:
        """Sort, and hand on."""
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
    """Those of a node."""

    def __init__(self) -> None:
        self._doors: dict[Address, DatagramDemux] = {}

    def join(
        self, port: DemuxedPort, transport: str, address: str, reuse_port: bool, given: socket.socket | None
    ) -> tuple[socket.socket, DatagramDemux]:
        """A socket for ``port``: ``given``, that of another transport at ``address``, or a new one. Raises
        ``ConfigError`` or ``OSError``."""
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
        """It is about to close its socket."""
        for name in [name for name, (each, _) in door.members.items() if each is port]:
            del door.members[name]
        self._doors = {place: each for place, each in self._doors.items() if each.members}

    def ports(self, transport: str) -> list[DemuxedPort]:
        """All of that transport."""
        return [door.members[transport][0] for door in self._doors.values() if transport in door.members]

    def numbers(self) -> set[int]:
        """The numbers of all ports."""
        return {place[1] for place in self._doors}
