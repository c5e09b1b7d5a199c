"""One conversation over two ways that come and go: frames are numbered above them, kept until the other side has them,
and handed on once and in order, whichever way they took. Source: ``docs/nat.md``, "Frames of a call".

::

    send ─▶ waiting ─▶ under way ─▶ confirmed            take ─▶ early ─▶ deliver ─▶ reported
                  ◀── again ──┘

A frame counts as received when it is delivered. So a receiver that pauses confirms nothing, and the sender's window
fills: that is all the back-pressure there is.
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
"""Under way in one direction; browsers count on the same number."""

Line = tuple[int, int, bytes]
"""The frame's number, how many of the other side's have arrived, and the frame; 0 and nothing for a mere report."""


class FrameEncoding(Protocol):
    """How frames and lines are written. Reading raises ``RemoteProtocolError``."""

    def encode(self, message: Message) -> bytes:
        """One frame."""

    def decode(self, frame: bytes) -> Message:
        """The opposite."""

    def join(self, lines: Sequence[Line]) -> bytes:
        """Several lines as one piece."""

    def split(self, data: bytes) -> list[Line]:
        """The opposite."""


class TextEncoding:
    """``FrameEncoding`` for browsers: ``NUMBER RECEIVED JSON``, joined by line feeds."""

    _LINE: Final = re.compile(rb"(\d{1,15}) (\d{1,15})(?: (.*))?", re.DOTALL)

    def encode(self, message: Message) -> bytes:
        """One frame, without a line feed in it."""
        return text.encode_line(message)[:-1]

    def decode(self, frame: bytes) -> Message:
        """The opposite."""
        return text.decode_json(frame)

    def join(self, lines: Sequence[Line]) -> bytes:
        """Several lines as one piece."""
        return b"\n".join(b"%d %d %b" % line if line[0] else b"0 %d" % line[1] for line in lines)

    def split(self, data: bytes) -> list[Line]:
        """The opposite."""
        found = [self._LINE.fullmatch(line) for line in data.split(b"\n")]
        if None in found:
            raise RemoteProtocolError("a line of the conversation is damaged")
        return [(int(each[1]), int(each[2]), each[3] or b"") for each in found if each]


class BinaryEncoding:
    """``FrameEncoding`` between clients in Python: ``length u32 · number u64 · received u64 · binary frame``."""

    HEAD: Final = struct.Struct(">IQQ")

    def encode(self, message: Message) -> bytes:
        """One frame."""
        return binary.encode_frame(message)

    def decode(self, frame: bytes) -> Message:
        """The opposite."""
        return binary.decode_frame(frame)

    def join(self, lines: Sequence[Line]) -> bytes:
        """Several lines as one piece."""
        pack = self.HEAD.pack
        return b"".join([part for number, got, frame in lines for part in (pack(len(frame), number, got), frame)])

    def split(self, data: bytes) -> list[Line]:
        """The opposite."""
        lines, used, _ = self.whole(data)
        if used < len(data):
            raise RemoteProtocolError("a line of the conversation is cut off")
        return lines

    def whole(self, data: bytes) -> tuple[list[Line], int, int]:
        """The whole lines at the beginning of a stream, their size, and the least size of the next."""
        lines: list[Line] = []
        at, size = 0, self.HEAD.size
        while len(data) - at >= size:
            length, number, received = self.HEAD.unpack_from(data, at)
            if at + size + length > len(data):
                return lines, at, size + length
            lines.append((number, received, data[at + size : at + size + length]))
            at += size + length
        return lines, at, size


class SequencedChannel:
    """``write(line)`` sends by the way that is there now, ``deliver(frame)`` takes what arrives. ``window_bytes``: so
    much is under way at most, or one frame. ``early_bytes_max``: so much is held for a gap or a pause.

    ``sent``, ``confirmed``, ``received``: frames so far. ``kept_bytes``: of those that are not confirmed.
    """

    def __init__(
        self, write: Callable[[Line], object], deliver: Callable[[bytes], object], window_bytes: int,
        early_bytes_max: int,
    ) -> None:  # fmt: skip
        self.sent = 0
        self.confirmed = 0
        self.received = 0
        self.kept_bytes = 0
        self.paused = False
        self._write = write
        self._deliver = deliver
        self._window_bytes = window_bytes
        self._early_bytes_max = early_bytes_max
        self._waiting: deque[bytes] = deque()
        self._under_way: deque[bytes] = deque()
        self._under_way_bytes = 0
        self._early: dict[int, bytes] = {}
        self._early_bytes = 0
        self._reported = 0
        self._delivering = False

    @property
    def roomy(self) -> bool:
        """Whether nothing waits for the window."""
        return not self._waiting

    def send(self, frame: bytes) -> int:
        """Send it, now or when there is room; its number."""
        self.sent += 1
        self.kept_bytes += len(frame)
        self._waiting.append(frame)
        self._fill()
        return self.sent

    def take(self, line: Line) -> None:
        """A line has come. Raises ``RemoteProtocolError`` for what the other side cannot have sent."""
        number, received, frame = line
        if received > self.sent or number > self.received + FRAMES_MAX or (number and not frame):
            raise RemoteProtocolError("a line of the conversation has impossible numbers")
        if received > self.confirmed:
            self._confirm(received)
        if number > self.received:
            if number not in self._early:
                self._early[number] = frame
                self._early_bytes += len(frame)
                if self._early_bytes > self._early_bytes_max:
                    raise RemoteProtocolError(f"the other side has sent more than {self._early_bytes_max} bytes ahead")
            self.hand_on()
        elif number:
            self._reported = -1  # it comes again: the report may have been lost

    def hand_on(self) -> None:
        """Deliver what is next, unless ``paused``."""
        if self._delivering:
            return
        self._delivering = True
        try:
            while not self.paused and (frame := self._early.pop(self.received + 1, None)) is not None:
                self.received += 1
                self._early_bytes -= len(frame)
                self._deliver(frame)
        finally:
            self._delivering = False

    def report(self) -> None:
        """Tell the other side what has arrived, unless it knows."""
        if self._reported != self.received:
            self._reported = self.received
            self._write((0, self.received, b""))

    def again(self, window_bytes: int) -> None:
        """Another way is used from now on, with that window: what may have been lost on the last one goes again."""
        self._window_bytes = window_bytes
        self._waiting.extendleft(reversed(self._under_way))
        self._under_way.clear()
        self._under_way_bytes = 0
        self._reported = -1
        self._fill()
        self.report()

    def _confirm(self, received: int) -> None:
        for _ in range(received - self.confirmed):
            if self._under_way:
                size = len(self._under_way.popleft())
                self._under_way_bytes -= size
            else:
                size = len(self._waiting.popleft())  # it had arrived by the last way
            self.kept_bytes -= size
        self.confirmed = received
        self._fill()

    def _fill(self) -> None:
        waiting, under_way = self._waiting, self._under_way
        while waiting and len(under_way) < FRAMES_MAX:
            if under_way and self._under_way_bytes + len(waiting[0]) > self._window_bytes:
                return
            frame = waiting.popleft()
            under_way.append(frame)
            self._under_way_bytes += len(frame)
            self._reported = self.received
            self._write((self.confirmed + len(under_way), self.received, frame))
