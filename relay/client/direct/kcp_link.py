"""A reliable, encrypted link between two clients, over a UDP path that was opened by hole punching.

KCP provides ordering and retransmission, and each datagram is a record of the secure channel::

    datagram = 0xD3 · record (``relay.wire.secure_records``)         payload:  "?"  keepalive probe
                                                                               "!"  probe response
                                                                               "."  the sender has closed
                                                                               anything else: KCP segments

This module does no I/O. ``now`` is in milliseconds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from relay.client.direct.sequencing import BinaryEncoding, Line
from relay.errors import RemoteProtocolError
from relay.wire.kcp._paced_stream import PacedStream
from relay.wire.secure import AES_256_GCM
from relay.wire.secure_records import OVERHEAD_BYTES, DatagramOpener, DatagramSealer, RekeySchedule

MARK: Final = b"\xd3"
"""The first byte of each datagram. No STUN message starts with it."""
DATAGRAM_BYTES: Final = 1232
"""The maximum datagram size. It fits the minimum IPv6 MTU, and IPv4 paths through tunnels."""
ASK: Final = b"?"
YES: Final = b"!"
END: Final = b"."


class SecureKcpLink:
    """Sends and receives a conversation's records over encrypted KCP.

    Args:
        held_bytes_max: The maximum size of a partially received record. The same limit applies to outgoing data that
            has not been acknowledged.

    Attributes:
        answered: Set when the other side responds. The keepalive check resets it.
        ended: Whether the other side has closed the link.
    """

    def __init__(self, sending: bytes, receiving: bytes, send: Callable[[bytes], object], held_bytes_max: int) -> None:
        self.answered = False
        self.ended = False
        self._sealer = DatagramSealer(AES_256_GCM, sending)
        self._opener = DatagramOpener(AES_256_GCM, receiving)
        self._rekey_schedule = RekeySchedule()
        self.send = send
        self._buffered_bytes_max = held_bytes_max
        self._stream = PacedStream(DATAGRAM_BYTES - len(MARK) - OVERHEAD_BYTES)
        self._encoding = BinaryEncoding()
        self._unsent_records: list[Line] = []
        self._received_chunks: list[bytes] = []
        self._missing_bytes = 0

    def write(self, line: Line) -> None:
        """Buffer a record until the next ``flush``."""
        self._unsent_records.append(line)

    def say(self, payload: bytes) -> None:
        """Encrypt ``payload`` and send it as one datagram."""
        self.send(MARK + self._sealer.seal(payload))

    def flush(self, now: int) -> int | None:
        """Send pending data and return when to flush next. Raises ``RemoteProtocolError`` if the peer is stalled."""
        sender = self._stream.sender
        if self._unsent_records:
            sender.write(self._encoding.join(self._unsent_records))
            self._unsent_records = []
        for payload in self._stream.flush(now):
            self.say(payload)
        if sender.is_dead or sender.queued_bytes > self._buffered_bytes_max:
            raise RemoteProtocolError("the other client has stopped acknowledging data")
        return sender.next_timer()

    def open(self, datagram: bytes) -> bytes | None:
        """Decrypt a datagram. Return None if it is forged or replayed."""
        return self._opener.open(datagram[1:])

    def take(self, payload: bytes, now: int) -> list[Line]:
        """Process a decrypted payload and return the records that it completes. Raises ``RemoteProtocolError``."""
        # Keepalives arrive here, so an idle link changes its key too.
        if self._rekey_schedule.advance(now / 1000):
            self._sealer.rekey()

        if len(payload) == 1:
            if payload == ASK:
                self.say(YES)
            self.answered |= payload == YES
            self.ended |= payload == END
            return []

        unacknowledged_bytes = self._stream.sender.queued_bytes
        for data in self._stream.receive(payload, now):
            self._received_chunks.append(data)
            self._missing_bytes -= len(data)
        self.answered |= self._stream.sender.queued_bytes < unacknowledged_bytes
        if self._missing_bytes > 0 or not self._received_chunks:
            return []

        data = b"".join(self._received_chunks)
        records, used_bytes, needed_bytes = self._encoding.whole(data)
        if needed_bytes > self._buffered_bytes_max:
            raise RemoteProtocolError(f"a record of {needed_bytes} bytes is too large")
        self._received_chunks = [data[used_bytes:]]
        self._missing_bytes = needed_bytes - (len(data) - used_bytes)
        return records
