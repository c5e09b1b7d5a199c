"""The KCP segment format and its constants.

::

    offset 0   conv  u32   conversation ID, chosen by the client
           4   cmd   u8    81 PUSH, 82 ACK, 83 WASK (window probe), 84 WINS (window update)
           5   frg   u8    how many fragments of the message follow; 0 in stream mode
           6   wnd   u16   free receive window of the sender, in segments
           8   ts    u32   the sender's clock in ms; an ACK echoes the timestamp of the PUSH
          12   sn    u32   number of the segment
          16   una   u32   the segment number expected next; all earlier segments have arrived
          20   size  u32   bytes of data that follow

Integers are little-endian, and a datagram holds one or more segments. On the wire, sequence numbers wrap around at 32
bits. In memory they are unbounded, and ``expand_sequence_number`` converts them. Source: skywind3000/kcp ``ikcp.c`` and
xtaci/kcp-go ``kcp.go``.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

PUSH: Final = 81
ACK: Final = 82
ASK: Final = 83
TELL: Final = 84

HEADER: Final = Struct("<IBBHIIII")
HEADER_BYTES: Final = 24

MASK: Final = 0xFFFF_FFFF
HALF: Final = 0x8000_0000

DATAGRAM_BYTES_MAX: Final = 1500
"""The maximum KCP datagram size: the Ethernet MTU, as in kcp-go."""
MTU_DEFAULT: Final = 1400
"""KCP's usual datagram size, which also limits a message to ``FRAGMENTS_MAX`` such datagrams outside stream mode.

relay's listeners and clients use stream mode, which has no such limit, and their settings choose a smaller size.
"""
FRAGMENTS_MAX: Final = 255
WINDOW_MAX: Final = 65_535


def expand_sequence_number(wire: int, reference: int) -> int:
    """Expand the 32-bit sequence number ``wire`` to the full number nearest to ``reference``."""
    distance = (wire - reference) & MASK
    return reference + distance - (distance & HALF) * 2


class Segment:
    """A segment in flight. Times are in milliseconds.

    Attributes:
        fast: The number of later segments acknowledged since it was last sent.
        again: Whether it has been retransmitted.
        late: The number of times it has timed out.
    """

    __slots__ = ("again", "data", "fast", "frg", "late", "resend_at", "rto", "sn", "ts")

    def __init__(self, sn: int, frg: int, data: bytes) -> None:
        self.sn = sn
        self.frg = frg
        self.data = data
        self.ts = 0
        self.rto = 0
        self.resend_at = 0
        self.fast = 0
        self.again = False
        self.late = 0


def conv_of(payload: bytes, at: int = 0) -> int:
    """Return the conversation ID of the segment at offset ``at``. Four bytes must be available."""
    return int.from_bytes(payload[at : at + 4], "little")


def first_of(payload: bytes) -> tuple[int, int, int, int] | None:
    """Return (conv, cmd, sn, una) of a payload's first segment, or None if the payload is malformed.

    In a well-formed payload all lengths fit, all commands are known, and all segments have the same conversation ID.
    """
    size = len(payload)
    offset = 0
    first: tuple[int, int, int, int] | None = None
    while offset + HEADER_BYTES <= size:
        conv, cmd, _, _, _, sn, una, length = HEADER.unpack_from(payload, offset)
        if not PUSH <= cmd <= TELL:
            return None
        if first is None:
            first = conv, cmd, sn, una
        elif first[0] != conv:
            return None
        offset += HEADER_BYTES + length
    return first if offset == size else None
