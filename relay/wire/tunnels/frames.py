"""The wire format of a carrier, the connection that multiplexes a client's tunnel streams. Integers are big-endian.

::

    client's handshake   the byte D2, 'RLT', a ticket (32 bytes), bytes received so far (u64)
    node's response      to accept: the byte 01, bytes received so far (u64)
                         to reject: the byte 00, and the connection is closed
    each later frame     kind (u8), stream (u32), value (u32), payload

        kind      stream     value      meaning
    1   OPEN      stream     length     opens a stream; the payload is a ``StreamOpenInfo`` in MessagePack
    2   DATA      stream     length
    3   RESET     stream     length     aborts the stream; the payload is the reason
    4   DATAGRAM  flow       length     the tunnel number u32, then the datagram
    5   BYE       0          length     closes the carrier permanently; the payload is the reason
    6   END       stream     0          the sender has finished writing
    7   CLOSE     stream     0          the sender has finished writing and reading
    8   CREDIT    stream     bytes      allows this many more bytes to be sent
    9   RECEIVED  high u32   low u32    the total frame bytes received, over all connections
    10  PING      0          0
    11  PONG      0          0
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
"""The maximum payload size of a frame. A stream sends at most this much before the next stream gets a turn."""
WHY_BYTES_MAX: Final = 512
WINDOW_BYTES: Final = 262_144
"""The initial flow control window of a stream, in each direction."""

Host = Annotated[str, Meta(max_length=64)]


class StreamOpenInfo(msgspec.Struct, frozen=True, array_like=True):
    """A new stream's tunnel number, source address and destination address.

    An unknown address has the host '' and the port 0.
    """

    number: int
    host: Host = ""
    port: Port = 0
    to_host: Host = ""
    to_port: Port = 0


write_opening: Final = msgspec.msgpack.Encoder().encode
read_opening: Final = msgspec.msgpack.Decoder(StreamOpenInfo).decode
