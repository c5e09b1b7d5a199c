"""The bytes of a carrier, the connection that has all streams of a client. Numbers are big-endian.

::

    client:  D2 'RLT' · ticket 32 bytes · received u64          node:  01 · received u64, or 00 and the end
    then both:  kind u8 · stream u32 · value u32 · payload

==  ========  =========  ==================  =======================================================================
1   OPEN      stream     length              a new stream; the payload is an ``StreamOpenInfo`` in MessagePack
2   DATA      stream     length
3   RESET     stream     length              it ends at once; the payload says why
4   DATAGRAM  flow       length              the tunnel's number u32, then the datagram
5   BYE       0          length              the carrier ends for good; the payload says why
6   END       stream     0                   the sender writes no more
7   CLOSE     stream     0                   the sender writes and reads no more
8   CREDIT    stream     bytes               so many more may be sent
9   RECEIVED  high u32   low u32             how many bytes of frames have arrived, over all connections
10  PING      0          0
11  PONG      0          0
==  ========  =========  ==================  =======================================================================
"""

from __future__ import annotations

from struct import Struct
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from relay.wire.tunnels.messages import Port

PREFACE: Final = b"\xd2RLT"
TICKET_BYTES: Final = 32
HELLO: Final = Struct(f"!4s{TICKET_BYTES}sQ")
WELCOME: Final = Struct("!?Q")
HEAD: Final = Struct("!BII")
NUMBER: Final = Struct("!I")

OPEN, DATA, RESET, DATAGRAM, BYE, END, CLOSE, CREDIT, RECEIVED, PING, PONG = range(1, 12)

PAYLOAD_BYTES_MAX: Final = 65_536
"""Also what one stream sends before it is the next one's turn."""
WHY_BYTES_MAX: Final = 512
WINDOW_BYTES: Final = 262_144
"""With which every stream begins, in each direction."""

Host = Annotated[str, Meta(max_length=64)]


class StreamOpenInfo(msgspec.Struct, frozen=True, array_like=True):
    """For which tunnel a stream is, who has connected, and to where; '' and 0 where that is not known."""

    number: int
    host: Host = ""
    port: Port = 0
    to_host: Host = ""
    to_port: Port = 0


write_opening: Final = msgspec.msgpack.Encoder().encode
read_opening: Final = msgspec.msgpack.Decoder(StreamOpenInfo).decode


# Former names, kept for compatibility.
Opening = StreamOpenInfo
