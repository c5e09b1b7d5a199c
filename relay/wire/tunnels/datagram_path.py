"""Datagrams of a tunnel beside its carrier: over UDP, sealed, so that none waits behind a lost one.

The client sends to the tunnel's public port, which it can reach if visitors can; the node tells it from them by the
mark. A datagram is cut into pieces that every path carries, and is lost if one of them is. ::

    mark 8 bytes · sealed as in the secure channel( flow u32 · number u32 · index u8 · count u8 · piece )

Flow 0 is a probe: the client sends one byte, 1 if it has heard the node lately, and the node sends it back. Until that
works both ways, and when it stops, datagrams go through the carrier.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from relay.wire.secure import KEY_BYTES, SUITES
from relay.wire.secure_records import DatagramOpener, DatagramSealer

MARK_BYTES: Final = 8
SECRET_BYTES: Final = MARK_BYTES + 2 * KEY_BYTES
DATAGRAM_BYTES_MAX: Final = 65_507
PIECE_BYTES: Final = 1190
"""With mark, seal and head 1232 bytes: what IPv6 carries everywhere."""
PARTIAL_MAX: Final = 32
"""Datagrams of which pieces are missing; the oldest is given up for a further one."""
PROBE: Final = 0
PROBE_S: Final = 2.0
SILENCE_S: Final = 5.0
"""How often the client probes, and after how long without a probe or its answer the shortcut is not used."""

_HEAD: Final = Struct("!IIBB")
_SUITE: Final = min(SUITES)
_PIECES_MAX: Final = -(-DATAGRAM_BYTES_MAX // PIECE_BYTES)


class DatagramPath:
    """One end. ``secret``: ``SECRET_BYTES`` that both have, used for no other shortcut."""

    def __init__(self, secret: bytes, at_node: bool) -> None:
        self.mark = secret[:MARK_BYTES]
        keys = secret[MARK_BYTES : MARK_BYTES + KEY_BYTES], secret[MARK_BYTES + KEY_BYTES :]
        self._sealer = DatagramSealer(_SUITE, keys[at_node])
        self._opener = DatagramOpener(_SUITE, keys[not at_node])
        self._number = 0
        self._partial: dict[int, dict[int, bytes]] = {}

    def pack(self, flow: int, data: bytes) -> list[bytes]:
        """What to send for one datagram."""
        self._number = number = (self._number + 1) % 2**32
        starts = range(0, len(data) or 1, PIECE_BYTES)
        return [
            self.mark + self._sealer.seal(_HEAD.pack(flow, number, index, len(starts)) + data[at : at + PIECE_BYTES])
            for index, at in enumerate(starts)
        ]

    def unpack(self, packet: bytes) -> tuple[int, bytes] | None:
        """The flow and the datagram that ``packet`` completes. None also for what is forged or comes again."""
        plain = self._opener.open(packet[MARK_BYTES:])
        if plain is None or not _HEAD.size <= len(plain) <= _HEAD.size + PIECE_BYTES:
            return None
        flow, number, index, count = _HEAD.unpack_from(plain)
        if not index < count <= _PIECES_MAX:
            return None
        if count == 1:
            return flow, plain[_HEAD.size :]
        pieces = self._partial.setdefault(number, {})
        pieces[index] = plain[_HEAD.size :]
        if len(pieces) >= count:
            del self._partial[number]
            return flow, b"".join([pieces[each] for each in sorted(pieces)])
        if len(self._partial) > PARTIAL_MAX:
            del self._partial[next(iter(self._partial))]
        return None
