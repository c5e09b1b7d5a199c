"""Exactly-once, in-order delivery of a conversation's frames over paths that can fail at any time.

Frames are numbered independently of the path and buffered until they are acknowledged. See "Frames of a call" in
``docs/reference/service-protocols.md``::

    send ─▶ waiting ─▶ in flight ─▶ acknowledged         receive ─▶ reorder buffer ─▶ deliver ─▶ acknowledge
                  ◀─ path change ─┘

Each frame travels in a *record*, which also carries the frame's number and an acknowledgement.

A frame is acknowledged only when it is delivered to the application. If the receiver is paused, the sender's window
therefore fills up and the sender stops. There is no other backpressure mechanism.
"""

from __future__ import annotations

import re
import struct
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from relay.errors import RemoteProtocolError
from relay.wire import binary, text
from relay.wire.message import Message

FRAMES_MAX: Final = 4096
"""The maximum number of frames in flight in one direction. The browser client assumes the same value."""

Line = tuple[int, int, bytes]
"""A record, as the tuple ``(number, received, frame)``.

``number`` is the sequence number of ``frame``. ``received`` is the acknowledgement: the number of frames that the
record's sender has received so far.

A record that is only an acknowledgement has the sequence number 0 and an empty frame.
"""


class FrameEncoding(Protocol):
    """Serializes frames and records. The decoding methods raise ``RemoteProtocolError``."""

    def encode(self, message: Message) -> bytes:
        """Encode a message as a frame."""

    def decode(self, frame: bytes) -> Message:
        """Decode a frame."""

    def join(self, lines: Sequence[Line]) -> bytes:
        """Encode a batch of records."""

    def split(self, data: bytes) -> list[Line]:
        """Decode a batch of records."""


class TextEncoding:
    """The ``FrameEncoding`` for browsers: ``NUMBER RECEIVED JSON`` records separated by line feeds."""

    _RECORD: Final = re.compile(rb"(\d{1,15}) (\d{1,15})(?: (.*))?", re.DOTALL)

    def encode(self, message: Message) -> bytes:
        """Encode a message as JSON that contains no line feed."""
        return text.encode_line(message)[:-1]

    def decode(self, frame: bytes) -> Message:
        return text.decode_json(frame)

    def join(self, lines: Sequence[Line]) -> bytes:
        encoded = []
        for record in lines:
            number, received, _ = record
            encoded.append(b"%d %d %b" % record if number else b"0 %d" % received)
        return b"\n".join(encoded)

    def split(self, data: bytes) -> list[Line]:
        records = []
        for line in data.split(b"\n"):
            match = self._RECORD.fullmatch(line)
            if match is None:
                raise RemoteProtocolError("malformed conversation record")
            number, received, frame = match.groups(b"")
            records.append((int(number), int(received), frame))
        return records


class BinaryEncoding:
    """The ``FrameEncoding`` between Python clients: ``length u32 · number u64 · received u64 · binary frame``."""

    HEAD: Final = struct.Struct(">IQQ")

    def encode(self, message: Message) -> bytes:
        return binary.encode_frame(message)

    def decode(self, frame: bytes) -> Message:
        return binary.decode_frame(frame)

    def join(self, lines: Sequence[Line]) -> bytes:
        pack = self.HEAD.pack
        parts = []
        for number, received, frame in lines:
            parts.append(pack(len(frame), number, received))
            parts.append(frame)
        return b"".join(parts)

    def split(self, data: bytes) -> list[Line]:
        records, used_bytes, _ = self.whole(data)
        if used_bytes < len(data):
            raise RemoteProtocolError("truncated conversation record")
        return records

    def whole(self, data: bytes) -> tuple[list[Line], int, int]:
        """Split the complete records off the start of ``data``.

        Returns:
            The records, their total size in bytes, and the minimum size of the incomplete record that follows them.
        """
        records: list[Line] = []
        offset = 0
        header_bytes = self.HEAD.size
        while len(data) - offset >= header_bytes:
            length, number, received = self.HEAD.unpack_from(data, offset)
            start = offset + header_bytes
            end = start + length
            if end > len(data):
                return records, offset, header_bytes + length
            records.append((number, received, data[start:end]))
            offset = end
        return records, offset, header_bytes


class SequencedChannel:
    """Numbers, acknowledges, reorders and retransmits a conversation's frames. It does no I/O.

    Args:
        write: Sends a record on the current path.
        deliver: Receives each incoming frame, in order.
        window_bytes: The limit on bytes in flight. A single larger frame is allowed.
        early_bytes_max: The limit on received bytes that are buffered because an earlier frame is missing or delivery
            is paused.

    Attributes:
        sent: The number of frames passed to ``send``.
        confirmed: The number of those that the other side has acknowledged.
        received: The number of frames delivered.
        kept_bytes: The total size of the unacknowledged frames.
    """

    def __init__(
        self,
        write: Callable[[Line], object],
        deliver: Callable[[bytes], object],
        window_bytes: int,
        early_bytes_max: int,
    ) -> None:
        self.sent = 0
        self.confirmed = 0
        self.received = 0
        self.kept_bytes = 0
        self.paused = False
        self.write = write
        self.deliver = deliver
        self._window_bytes = window_bytes
        self._reorder_bytes_max = early_bytes_max
        self._waiting: deque[bytes] = deque()
        self._in_flight: deque[bytes] = deque()
        self._in_flight_bytes = 0
        self._reorder_buffer: dict[int, bytes] = {}
        self._reorder_bytes = 0
        self._last_ack_sent = 0
        self._is_delivering = False

    @property
    def has_room(self) -> bool:
        """True unless frames are waiting for space in the send window."""
        return not self._waiting

    def send(self, frame: bytes) -> int:
        """Send a frame as soon as the window allows, and return its sequence number."""
        self.sent += 1
        self.kept_bytes += len(frame)
        self._waiting.append(frame)
        self._fill_window()
        return self.sent

    def take(self, line: Line) -> None:
        """Process an incoming record. Raises ``RemoteProtocolError`` if its numbers are impossible."""
        number, received, frame = line
        if received > self.sent or number > self.received + FRAMES_MAX or (number and not frame):
            raise RemoteProtocolError("invalid sequence numbers in a conversation record")

        if received > self.confirmed:
            self._handle_ack(received)

        if number > self.received:
            if number not in self._reorder_buffer:
                self._reorder_buffer[number] = frame
                self._reorder_bytes += len(frame)
                if self._reorder_bytes > self._reorder_bytes_max:
                    raise RemoteProtocolError(
                        f"the other side has sent more than {self._reorder_bytes_max} bytes ahead"
                    )
            self.hand_on()
        elif number:
            self._last_ack_sent = -1  # A duplicate suggests that our acknowledgement was lost.

    def hand_on(self) -> None:
        """Deliver the frames that are next in sequence, unless paused."""
        if self._is_delivering:
            return
        self._is_delivering = True
        try:
            while not self.paused:
                frame = self._reorder_buffer.pop(self.received + 1, None)
                if frame is None:
                    break
                self.received += 1
                self._reorder_bytes -= len(frame)
                self.deliver(frame)
        finally:
            self._is_delivering = False

    def report(self) -> None:
        """Send an acknowledgement if there is anything new to acknowledge."""
        if self._last_ack_sent != self.received:
            self._last_ack_sent = self.received
            self.write((0, self.received, b""))

    def again(self, window_bytes: int) -> None:
        """Switch to a new path's window size and retransmit every unacknowledged frame."""
        self._window_bytes = window_bytes
        self._waiting.extendleft(reversed(self._in_flight))
        self._in_flight.clear()
        self._in_flight_bytes = 0
        self._last_ack_sent = -1
        self._fill_window()
        self.report()

    def _handle_ack(self, received: int) -> None:
        for _ in range(received - self.confirmed):
            if self._in_flight:
                size = len(self._in_flight.popleft())
                self._in_flight_bytes -= size
            else:
                size = len(self._waiting.popleft())  # It had arrived on the previous path.
            self.kept_bytes -= size
        self.confirmed = received
        self._fill_window()

    def _fill_window(self) -> None:
        waiting = self._waiting
        in_flight = self._in_flight
        while waiting and len(in_flight) < FRAMES_MAX:
            if in_flight and self._in_flight_bytes + len(waiting[0]) > self._window_bytes:
                return
            frame = waiting.popleft()
            in_flight.append(frame)
            self._in_flight_bytes += len(frame)
            self._last_ack_sent = self.received
            self.write((self.confirmed + len(in_flight), self.received, frame))
