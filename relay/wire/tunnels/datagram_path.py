"""A direct, encrypted UDP path for a tunnel's datagrams, which avoids head-of-line blocking on the TCP connection.

The tunnel client sends to the tunnel's public port, the same port that external clients use. Its packets start with an
8-byte marker, by which the node distinguishes them from the packets of external clients. Each datagram is split into
pieces small enough for any network path. If one piece is lost, the whole datagram is lost.

A packet consists of the marker and one encrypted record of the secure channel. The record contains::

    flow    u32   the flow that the datagram belongs to
    number  u32   the datagram's sequence number
    index   u8    the position of this piece in the datagram
    count   u8    the number of pieces in the datagram
    piece         the data

A *flow* is the traffic of one external client. Flow 0 is reserved for probes, which test the path: the tunnel client
sends one byte, and the node echoes it. The byte is 1 if the tunnel client has recently received a packet from the node.
The path is used only while probes succeed in both directions. At other times, datagrams travel over the tunnel's
multiplexed connection.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from relay.wire.secure import KEY_BYTES, SUITES
from relay.wire.secure_records import DatagramOpener, DatagramSealer, RekeySchedule

MARK_BYTES: Final = 8
SECRET_BYTES: Final = MARK_BYTES + 2 * KEY_BYTES
DATAGRAM_BYTES_MAX: Final = 65_507
PIECE_BYTES: Final = 1190
"""The size of a piece.

With the marker, the header and the encryption overhead, a packet has 1232 bytes, which fits every IPv6 path.
"""
PARTIAL_MAX: Final = 32
"""The number of incomplete datagrams to buffer. The oldest is dropped first."""
PROBE: Final = 0
PROBE_S: Final = 2.0
SILENCE_S: Final = 5.0
"""The direct path is abandoned after this long without a probe or a reply to one."""

_HEADER: Final = Struct("!IIBB")
_SUITE: Final = min(SUITES)
_PIECES_MAX: Final = -(-DATAGRAM_BYTES_MAX // PIECE_BYTES)


class DatagramPath:
    """One end of a direct UDP path.

    ``secret`` must be ``SECRET_BYTES`` long. Both ends use the same secret, and no other path may use it.
    """

    def __init__(self, secret: bytes, at_node: bool) -> None:
        self.mark = secret[:MARK_BYTES]
        client_key = secret[MARK_BYTES : MARK_BYTES + KEY_BYTES]
        node_key = secret[MARK_BYTES + KEY_BYTES :]
        self._sealer = DatagramSealer(_SUITE, node_key if at_node else client_key)
        self._opener = DatagramOpener(_SUITE, client_key if at_node else node_key)
        self._rekey_schedule = RekeySchedule()
        self._number = 0
        self._incomplete: dict[int, dict[int, bytes]] = {}

    def rekey_if_due(self, now_s: float) -> None:
        """Change the sending key if it is an hour old.

        Call this only when a probe shows that the other end receives packets. An end that missed two changes during
        an outage could never decrypt again.
        """
        if self._rekey_schedule.advance(now_s):
            self._sealer.rekey()

    def pack(self, flow: int, data: bytes) -> list[bytes]:
        """Split and encrypt a datagram, and return the packets to send."""
        self._number = number = (self._number + 1) % 2**32
        starts = range(0, len(data) or 1, PIECE_BYTES)
        packets = []
        for index, start in enumerate(starts):
            header = _HEADER.pack(flow, number, index, len(starts))
            packets.append(self.mark + self._sealer.seal(header + data[start : start + PIECE_BYTES]))
        return packets

    def unpack(self, packet: bytes) -> tuple[int, bytes] | None:
        """Process a packet, and return the flow and the datagram that it completes.

        Return None if pieces are still missing, or if the packet is forged or replayed.
        """
        plain = self._opener.open(packet[MARK_BYTES:])
        if plain is None or not _HEADER.size <= len(plain) <= _HEADER.size + PIECE_BYTES:
            return None
        flow, number, index, count = _HEADER.unpack_from(plain)
        if not index < count <= _PIECES_MAX:
            return None
        if count == 1:
            return flow, plain[_HEADER.size :]

        pieces = self._incomplete.setdefault(number, {})
        pieces[index] = plain[_HEADER.size :]
        if len(pieces) >= count:
            del self._incomplete[number]
            return flow, b"".join([pieces[position] for position in sorted(pieces)])
        if len(self._incomplete) > PARTIAL_MAX:
            del self._incomplete[next(iter(self._incomplete))]
        return None
