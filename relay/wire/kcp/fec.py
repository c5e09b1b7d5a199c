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


def is_fec(payload: bytes) -> bool:
    """Return whether ``payload`` is an FEC packet rather than plain KCP."""
    return len(payload) >= FEC_BYTES and payload[5] == 0 and DATA <= payload[4] <= OUT_OF_BAND


class FecEncoder:
    """Adds an FEC header to each payload, and emits m parity packets after every k payloads."""

    __slots__ = ("_at", "_code", "_limit", "_next", "_shards")

    def __init__(self, data: int, parity: int) -> None:
        self._code = ReedSolomon(data, parity)
        self._limit = NUMBER_MAX // (data + parity) * (data + parity)
        self._next = 0
        self._shards: list[bytes] = []
        self._at = 0

    def packets(self, payload: bytes, now: int) -> list[bytes]:
        """Return the packets to send for ``payload``."""
        code, shards = self._code, self._shards
        number = self._next
        packet = _HEADER.pack(number, DATA, len(payload) + 2) + payload
        if shards and now - self._at > GAP_MS_MAX:
            shards[0] = b""  # An empty first shard means that this group gets no parity.
        self._at = now
        shards.append(packet[6:])
        number += 1
        out = [packet]
        if len(shards) == code.data:
            if shards[0]:
                for index, parity in enumerate(code.encode(shards)):
                    out.append(_HEADER.pack(number + index, PARITY, 0)[:6] + parity)
            number += code.parity
            self._shards = []
        self._next = number if number < self._limit else 0
        return out


class FecDecoder:
    """Extracts payloads from FEC packets, and recovers lost ones once enough of their group has arrived.

    ``data`` and ``parity`` are 0 until they are known. ``recovered`` counts the recovered packets.
    """

    __slots__ = ("_code", "_done", "_groups", "_held", "_pulses", "data", "parity", "recovered")

    def __init__(self, data: int = 0, parity: int = 0) -> None:
        self.data = data
        self.parity = parity
        self.recovered = 0
        self._code = ReedSolomon(data, parity) if data else None
        self._groups: dict[int, dict[int, bytes]] = {}
        self._done: dict[int, None] = {}
        self._held = 0
        self._pulses: dict[int, int] | None = {}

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
            if not 2 <= size <= len(packet) - 6:
                raise RemoteProtocolError("a packet of error correction with a wrong size")
            payload = packet[FEC_BYTES : size + 6]
        elif kind != PARITY:
            raise RemoteProtocolError(f"the unknown type {kind} of a packet of error correction")
        if not self._fits(number, kind):
            self._pulses = {} if self._pulses is None else self._pulses
        if self._pulses is not None:
            self._learn(number, kind)
        code = self._code
        if code is None or not self._fits(number, kind):
            return payload, []
        return payload, self._collect(code, number, packet)

    def _fits(self, number: int, kind: int) -> bool:
        """Return whether this packet number and type are consistent with the current k and m."""
        if self._code is None:
            return False
        return (number % self._code.shards < self._code.data) == (kind == DATA)

    def _collect(self, code: ReedSolomon, number: int, packet: bytes) -> list[bytes]:
        group, index = divmod(number, code.shards)
        if group in self._done:
            return []
        groups = self._groups
        shards = groups.get(group)
        if shards is None:
            shards = groups[group] = {}
        if index not in shards:
            shards[index] = packet[6:]
            self._held += 1
        if len(shards) < code.data:
            while self._held > SHARDS_HELD_MAX:
                # Evict the oldest group. KCP will retransmit its missing packets.
                self._held -= len(groups.pop(next(iter(groups))))
            return []
        self._held -= len(groups.pop(group))
        self._done[group] = None
        if len(self._done) > DONE_MAX:
            del self._done[next(iter(self._done))]
        missing = [each for each in range(code.data) if each not in shards]
        if not missing:
            return []
        out = []
        for shard in code.recover(shards, missing):
            size = int.from_bytes(shard[:2], "little")
            if 2 <= size <= len(shard):
                out.append(shard[2:size])
                self.recovered += 1
        return out

    def _learn(self, number: int, kind: int) -> None:
        """Infer k and m, the numbers of data and parity packets per group, from the packets seen so far.

        This needs one complete group, together with the parity packet before it and the data packet after it. A sender
        may omit a group's parity packets, so that the data packets of two groups follow each other directly. They are
        not mistaken for one large group, because the omitted packets leave a gap in the packet numbers.
        """
        pulses = self._pulses
        assert pulses is not None
        pulses[number] = kind
        if len(pulses) > PULSES_MAX:
            del pulses[next(iter(pulses))]
        if kind != PARITY and pulses.get(number - 1) != PARITY:
            return
        # A boundary: walk back from the parity before it.
        last = number if kind == PARITY else number - 1
        if pulses.get(last + 1) != DATA:
            return
        at = last
        while pulses.get(at) == PARITY:
            at -= 1
        parity = last - at
        first = at
        while pulses.get(at) == DATA:
            at -= 1
        data = first - at
        shards = data + parity
        start = at + 1
        if not data or (start and pulses.get(at) != PARITY) or start % shards or shards > SHARDS_MAX:
            return
        self._pulses = None
        if (data, parity) != (self.data, self.parity):
            self.data, self.parity = data, parity
            self._code = ReedSolomon(data, parity)
            self._groups = {}
            self._done = {}
            self._held = 0
