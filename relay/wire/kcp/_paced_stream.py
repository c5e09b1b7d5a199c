"""A byte stream in KCP's format, for the direct path between two clients.

It interoperates with ``Kcp`` in stream mode. That class follows the reference implementation's options and
retransmission rules, which cannot fill a long or lossy path; this one sends with ``PacedSender``. Received data is
delivered at once, so the receive window never closes. Times are in milliseconds.
"""

from __future__ import annotations

from typing import Final

from relay.errors import RemoteProtocolError
from relay.wire.kcp._paced_sender import PacedSender
from relay.wire.kcp.segment import ACK, HEADER, HEADER_BYTES, MASK, PUSH, TELL, expand_sequence_number

CONVERSATION: Final = 0
NO_FRAGMENTS: Final = 0
WINDOW_SEGMENTS: Final = 4096


class PacedStream:
    """One end of the stream. Write to ``sender``, and call ``flush`` after that, after ``receive`` and on its timer."""

    def __init__(self, mtu: int) -> None:
        self.sender = PacedSender(mtu - HEADER_BYTES)
        self._mtu = mtu
        self._expected = 0
        self._out_of_order: dict[int, bytes] = {}
        self._pending_acks: list[tuple[int, int]] = []

    def receive(self, payload: bytes, now: int) -> list[bytes]:
        """Process a datagram's payload, and return the data that is now in order. Raises ``RemoteProtocolError``."""
        sender = self.sender
        chunks: list[bytes] = []
        acked_numbers = []
        first_missing = 0
        echoed_timestamp = 0
        offset = 0
        while offset < len(payload):
            start = offset + HEADER_BYTES
            if start > len(payload):
                raise RemoteProtocolError("a datagram ends inside a segment's header")
            conversation, command, _, window, timestamp, number, una, size = HEADER.unpack_from(payload, offset)
            offset = start + size
            if conversation != CONVERSATION or not PUSH <= command <= TELL or offset > len(payload):
                raise RemoteProtocolError("a datagram contains a malformed segment")

            sender.peer_window = window
            first_missing = expand_sequence_number(una, sender.next_number)
            if command == PUSH:
                number = expand_sequence_number(number, self._expected)
                self._receive_segment(number, timestamp, payload[start:offset], chunks)
            elif command == ACK:
                acked_numbers.append(expand_sequence_number(number, sender.next_number))
                echoed_timestamp = timestamp

        if acked_numbers:
            sender.timestamp_echoed(acked_numbers[-1], echoed_timestamp, now)
        sender.acknowledge(first_missing, acked_numbers, now)
        return chunks

    def flush(self, now: int) -> list[bytes]:
        """Return the payloads to send now, each of which fits in one datagram."""
        segments = self._take_acks()
        segments += [self._encode(PUSH, number, now, data) for number, data in self.sender.take_due_segments(now)]

        payloads: list[bytes] = []
        for segment in segments:
            if payloads and len(payloads[-1]) + len(segment) <= self._mtu:
                payloads[-1] += segment
            else:
                payloads.append(segment)
        return payloads

    def _receive_segment(self, number: int, timestamp: int, data: bytes, chunks: list[bytes]) -> None:
        """Store a segment, and append the data that is now in order to ``chunks``."""
        if number >= self._expected + WINDOW_SEGMENTS:
            return
        if len(self._pending_acks) < WINDOW_SEGMENTS:
            self._pending_acks.append((number, timestamp))

        if number >= self._expected:
            self._out_of_order[number] = data
        while self._expected in self._out_of_order:
            chunks.append(self._out_of_order.pop(self._expected))
            self._expected += 1

    def _take_acks(self) -> list[bytes]:
        """Encode the acks that the cumulative ack does not cover, and the last one for its timestamp."""
        if not self._pending_acks:
            return []
        *earlier, last = self._pending_acks
        self._pending_acks = []
        uncovered = [(number, timestamp) for number, timestamp in earlier if number >= self._expected]
        return [self._encode(ACK, number, timestamp) for number, timestamp in (*uncovered, last)]

    def _encode(self, command: int, number: int, timestamp: int, data: bytes = b"") -> bytes:
        una = self._expected & MASK
        header = HEADER.pack(
            CONVERSATION, command, NO_FRAGMENTS, WINDOW_SEGMENTS, timestamp & MASK, number & MASK, una, len(data)
        )
        return header + data
