"""Forward error correction (FEC) in kcp-go's format: groups of k data packets followed by m parity packets.

::

    offset 0   seqid  u32   packet number, counting parity packets too; wraps at a multiple of k + m
           4   type   u16   0xf1 data, 0xf2 parity, 0xf3 out of band (seqid 0xffffffff; relay ignores these)
           6   size   u16   payload size + 2; in a parity packet, the parity data starts here
           8   payload

A packet's group and index are divmod(seqid, k + m). The part of a packet from offset 6 onwards is called a *shard*.
Parity is computed over the shards with a Reed-Solomon code, after padding the shorter ones with zeros. Any k shards of
a group are enough to recover the others.

A KCP payload without FEC has its command (81-84) at offset 4 and a fragment number at offset 5. No command equals an
FEC type, so the u16 at offset 4 distinguishes the two formats. Source: xtaci/kcp-go ``fec.go``.

The decoder infers k and m from the incoming packets, regardless of this side's own settings.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from relay.errors import RemoteProtocolError
from relay.wire.kcp.options import SHARDS_MAX
from relay.wire.kcp.reed_solomon import ReedSolomon
from relay.wire.kcp.segment import DATAGRAM_BYTES_MAX

DATA: Final = 0xF1
PARITY: Final = 0xF2
OUT_OF_BAND: Final = 0xF3
FEC_BYTES: Final = 8
NUMBER_MAX: Final = 0xFFFF_FFFF

GAP_MS_MAX: Final = 500
"""A group gets no parity packets if more than this many milliseconds pass between two of its data packets.

The parity would arrive too late to help.
"""
SHARDS_HELD_MAX: Final = 256
"""The maximum number of packets buffered for incomplete groups.

They take at most 400 KB. That is enough for one group of the largest size, or 19 groups of 10 data and 3 parity
packets.
"""
DONE_MAX: Final = 32
"""The number of completed groups to remember, so that their remaining packets can be ignored."""
PULSES_MAX: Final = 768
"""The number of recent packets whose type (data or parity) is remembered in order to infer k and m.

It is three times the size of the largest group.
"""

_HEADER: Final = Struct("<IHH")
_SHARD_OFFSET: Final = 6
_SIZE_BYTES: Final = 2
"""The length of the size field, with which a data shard starts."""


def is_fec(payload: bytes) -> bool:
    """Return whether ``payload`` is an FEC packet rather than plain KCP."""
    return len(payload) >= FEC_BYTES and payload[5] == 0 and DATA <= payload[4] <= OUT_OF_BAND


class FecEncoder:
    """Adds an FEC header to each payload, and emits m parity packets after every k payloads."""

    __slots__ = ("_code", "_last_packet_at", "_next_number", "_number_limit", "_shards")

    def __init__(self, data: int, parity: int) -> None:
        self._code = ReedSolomon(data, parity)
        self._number_limit = NUMBER_MAX // (data + parity) * (data + parity)
        self._next_number = 0
        self._shards: list[bytes] = []
        self._last_packet_at = 0

    def packets(self, payload: bytes, now: int) -> list[bytes]:
        """Return the packets to send for ``payload``."""
        code = self._code
        shards = self._shards
        number = self._next_number
        packet = _HEADER.pack(number, DATA, len(payload) + _SIZE_BYTES) + payload
        if shards and now - self._last_packet_at > GAP_MS_MAX:
            shards[0] = b""  # An empty first shard means that this group gets no parity.
        self._last_packet_at = now
        shards.append(packet[_SHARD_OFFSET:])
        number += 1

        packets = [packet]
        if len(shards) == code.data:
            if shards[0]:
                for index, parity in enumerate(code.encode(shards)):
                    header = _HEADER.pack(number + index, PARITY, 0)[:_SHARD_OFFSET]
                    packets.append(header + parity)
            number += code.parity
            self._shards = []
        self._next_number = number if number < self._number_limit else 0
        return packets


class FecDecoder:
    """Extracts payloads from FEC packets, and recovers lost ones once enough of their group has arrived.

    ``data`` and ``parity`` are 0 until they are known. ``recovered`` counts the recovered packets.
    """

    __slots__ = (
        "_buffered_shards",
        "_code",
        "_completed_groups",
        "_groups",
        "_packet_kinds",
        "data",
        "parity",
        "recovered",
    )

    def __init__(self, data: int = 0, parity: int = 0) -> None:
        self.data = data
        self.parity = parity
        self.recovered = 0
        self._code = ReedSolomon(data, parity) if data else None
        self._groups: dict[int, dict[int, bytes]] = {}
        self._completed_groups: dict[int, None] = {}
        self._buffered_shards = 0
        self._packet_kinds: dict[int, int] | None = {}

    def receive(self, packet: bytes) -> tuple[bytes, list[bytes]]:
        """Return the packet's own payload (empty for parity) and any payloads that it helped recover.

        Raises ``RemoteProtocolError`` for an invalid packet.
        """
        if len(packet) < FEC_BYTES or len(packet) > DATAGRAM_BYTES_MAX:
            raise RemoteProtocolError("a packet of error correction of a wrong length")
        number, kind, size = _HEADER.unpack_from(packet)
        if kind == OUT_OF_BAND:
            return b"", []

        payload = b""
        if kind == DATA:
            if not _SIZE_BYTES <= size <= len(packet) - _SHARD_OFFSET:
                raise RemoteProtocolError("a packet of error correction with a wrong size")
            payload = packet[FEC_BYTES : _SHARD_OFFSET + size]
        elif kind != PARITY:
            raise RemoteProtocolError(f"the unknown type {kind} of a packet of error correction")

        if self._packet_kinds is None and not self._matches_layout(number, kind):
            self._packet_kinds = {}  # The sender has changed its layout.
        if self._packet_kinds is not None:
            self._infer_layout(number, kind)
        code = self._code
        if code is None or not self._matches_layout(number, kind):
            return payload, []
        return payload, self._add_shard(code, number, packet)

    def _matches_layout(self, number: int, kind: int) -> bool:
        """Return whether this packet number and type are consistent with the current k and m."""
        if self._code is None:
            return False
        return (number % self._code.shards < self._code.data) == (kind == DATA)

    def _add_shard(self, code: ReedSolomon, number: int, packet: bytes) -> list[bytes]:
        group, index = divmod(number, code.shards)
        if group in self._completed_groups:
            return []

        groups = self._groups
        shards = groups.get(group)
        if shards is None:
            shards = groups[group] = {}
        if index not in shards:
            shards[index] = packet[_SHARD_OFFSET:]
            self._buffered_shards += 1
        if len(shards) < code.data:
            while self._buffered_shards > SHARDS_HELD_MAX:
                # Evict the oldest group. KCP will retransmit its missing packets.
                self._buffered_shards -= len(groups.pop(next(iter(groups))))
            return []

        self._buffered_shards -= len(groups.pop(group))
        self._completed_groups[group] = None
        if len(self._completed_groups) > DONE_MAX:
            del self._completed_groups[next(iter(self._completed_groups))]

        missing = [position for position in range(code.data) if position not in shards]
        if not missing:
            return []
        payloads = []
        for shard in code.recover(shards, missing):
            size = int.from_bytes(shard[:_SIZE_BYTES], "little")
            if _SIZE_BYTES <= size <= len(shard):
                payloads.append(shard[_SIZE_BYTES:size])
                self.recovered += 1
        return payloads

    def _infer_layout(self, number: int, kind: int) -> None:
        """Infer k and m, the numbers of data and parity packets per group, from the packets seen so far.

        This needs one complete group, together with the parity packet before it and the data packet after it. A sender
        may omit a group's parity packets, so that the data packets of two groups follow each other directly. They are
        not mistaken for one large group, because the omitted packets leave a gap in the packet numbers.
        """
        packet_kinds = self._packet_kinds
        assert packet_kinds is not None
        packet_kinds[number] = kind
        if len(packet_kinds) > PULSES_MAX:
            del packet_kinds[next(iter(packet_kinds))]

        if kind != PARITY and packet_kinds.get(number - 1) != PARITY:
            return
        # A boundary: walk back from the parity before it.
        last_parity = number if kind == PARITY else number - 1
        if packet_kinds.get(last_parity + 1) != DATA:
            return

        cursor = last_parity
        while packet_kinds.get(cursor) == PARITY:
            cursor -= 1
        parity = last_parity - cursor
        last_data = cursor
        while packet_kinds.get(cursor) == DATA:
            cursor -= 1
        data = last_data - cursor

        shards = data + parity
        start = cursor + 1
        follows_parity = start == 0 or packet_kinds.get(cursor) == PARITY
        if not data or not follows_parity or start % shards or shards > SHARDS_MAX:
            return

        self._packet_kinds = None
        if (data, parity) != (self.data, self.parity):
            self.data = data
            self.parity = parity
            self._code = ReedSolomon(data, parity)
            self._groups = {}
            self._completed_groups = {}
            self._buffered_shards = 0
