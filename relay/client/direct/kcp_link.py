"""Lines over a path that was punched: KCP for order and repair, each datagram a record of the secure channel.

::

    datagram = 0xD3 · record (``relay.wire.secure_records``)         in the record:  "?"  does the path stand?
                                                                                     "!"  it does
                                                                                     "."  this side has closed
                                                                                     else segments of KCP

Without I/O; ``now`` is in milliseconds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from relay.client.direct.sequencing import BinaryEncoding, Line
from relay.errors import RemoteProtocolError
from relay.wire.kcp.machine import Kcp
from relay.wire.kcp.options import PROFILES
from relay.wire.secure import AES_256_GCM
from relay.wire.secure_records import OVERHEAD_BYTES, DatagramOpener, DatagramSealer

MARK: Final = b"\xd3"
"""No STUN message begins so."""
DATAGRAM_BYTES: Final = 1232
"""Fits every path of IPv6, and tunnels over IPv4."""
ASK: Final = b"?"
YES: Final = b"!"
END: Final = b"."


class SecureKcpLink:
    """``held_bytes_max``: of a line that is not whole yet, and of what the other side has not acknowledged.

    ``answered``: the other side has shown that it hears this one; who looks sets it back. ``ended``: it has closed.
    """

    def __init__(self, sending: bytes, receiving: bytes, send: Callable[[bytes], object], held_bytes_max: int) -> None:
        self.answered = False
        self.ended = False
        self._sealer = DatagramSealer(AES_256_GCM, sending)
        self._opener = DatagramOpener(AES_256_GCM, receiving)
        self._send = send
        self._held_bytes_max = held_bytes_max
        self._kcp = Kcp(0, PROFILES["bulk"], DATAGRAM_BYTES - len(MARK) - OVERHEAD_BYTES)
        self._form = BinaryEncoding()
        self._lines: list[Line] = []
        self._pieces: list[bytes] = []
        self._lacking = 0

    def write(self, line: Line) -> None:
        """Send it with the next ``flush``."""
        self._lines.append(line)

    def say(self, payload: bytes) -> None:
        """Send one datagram."""
        self._send(MARK + self._sealer.seal(payload))

    def flush(self, now: int) -> int | None:
        """Send what is due; when to do so again. Raises ``RemoteProtocolError`` when the other side takes nothing."""
        kcp = self._kcp
        if self._lines:
            kcp.send(self._form.join(self._lines))
            self._lines = []
        for payload in kcp.flush(now):
            self.say(payload)
        if kcp.dead or kcp.queued_bytes > self._held_bytes_max:
            raise RemoteProtocolError("the other side acknowledges nothing")
        return kcp.next_timer()

    def open(self, datagram: bytes) -> bytes | None:
        """What is in it; None when it is not of the other side, or was here before."""
        return self._opener.open(datagram[1:])

    def take(self, payload: bytes, now: int) -> list[Line]:
        """The lines that what was opened completes. Raises ``RemoteProtocolError``."""
        if len(payload) == 1:
            if payload == ASK:
                self.say(YES)
            self.answered |= payload == YES
            self.ended |= payload == END
            return []
        kcp = self._kcp
        acknowledged = kcp.una
        kcp.input(payload, now)
        self.answered |= kcp.una > acknowledged
        while (data := kcp.receive()) is not None:
            self._pieces.append(data)
            self._lacking -= len(data)
        if self._lacking > 0 or not self._pieces:
            return []
        data = b"".join(self._pieces)
        lines, used, wanted = self._form.whole(data)
        if wanted > self._held_bytes_max:
            raise RemoteProtocolError(f"a line of {wanted} bytes")
        self._pieces = [data[used:]]
        self._lacking = wanted - (len(data) - used)
        return lines
