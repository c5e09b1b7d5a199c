"""Tracks the frames that a client must acknowledge, and limits how many are in flight.

A *session frame* is a message to the client that the core counts, so that it can be replayed when the client resumes
its session. A frame's *position* is its number in that count, starting from 1. Its *packet number* is the 16-bit ID
with which the client acknowledges it.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from itertools import takewhile
from typing import Final, Self

import msgspec
from mypy_extensions import mypyc_attr

NUMBERS_MAX: Final = 0xFFFF
WAITING_MAX: Final = 1000
WAITING_BYTES_MAX: Final = 16_777_216
IN_FLIGHT_BYTES_MAX: Final = 4_194_304
ENTRY_BYTES: Final = 128
"""The amount that each queued frame adds to ``backlog_bytes`` on top of its size, so that small frames count too."""


WINDOW: Final = "window"
_decode_state: Final = msgspec.msgpack.Decoder(tuple[int, int, list[tuple[int, int]]]).decode


@mypyc_attr(allow_interpreted_subclasses=True)
class InflightWindow[T]:
    """Assigns packet numbers to frames that need an acknowledgement, and queues them while the window is full.

    Call either ``number`` or ``record_unnumbered`` for each session frame, in order. At most ``under_way_max`` frames
    are in flight at a time (MQTT's Receive Maximum). Sending also stops once their total size reaches
    ``in_flight_bytes_max``. After an acknowledgement, ``release_queued`` yields the frames to send next.

    When the session resumes, the core replays its frames, starting with the oldest unacknowledged one. Frames that were
    in flight keep their numbers, and frames that needed no acknowledgement are not sent again.

    This class implements ``relay.dialects.base.PersistentSessionState``.
    """

    __slots__ = (
        "_backlog_allowance",
        "_counted_bytes",
        "_in_flight",
        "_in_flight_bytes",
        "_last_number",
        "_paced_frames",
        "_position",
        "_positions",
        "_seen",
        "_unacked_numbers",
        "_waiting",
        "backlog_bytes",
        "has_overflowed",
        "in_flight_bytes_max",
        "in_flight_max",
        "waiting_bytes_max",
        "waiting_max",
    )

    def __init__(
        self,
        under_way_max: int = NUMBERS_MAX,
        waiting_max: int = WAITING_MAX,
        waiting_bytes_max: int = WAITING_BYTES_MAX,
    ) -> None:
        self.in_flight_max = under_way_max
        self.waiting_max = waiting_max
        self.waiting_bytes_max = waiting_bytes_max
        self.in_flight_bytes_max = IN_FLIGHT_BYTES_MAX
        self.backlog_bytes = 0
        """The size of all queued frames, including ``ENTRY_BYTES`` for each."""
        self._counted_bytes = 0
        """The size of the queued frames that count against ``waiting_bytes_max``."""
        self._paced_frames = 0
        """The number of queued frames that were passed to ``number`` with ``paced`` set."""
        self._backlog_allowance = 0
        self._last_number = 0
        self._unacked_numbers: dict[int, int] = {}
        """Maps the position of each unacknowledged frame, in order, to its packet number (0 until it has one)."""
        self._positions: dict[int, int] = {}
        self._waiting: deque[tuple[int, T, int, int, bool]] = deque()
        """The queued frames, as tuples of (position, frame, size, amount added to ``_counted_bytes``, paced)."""
        self._in_flight: dict[int, int] = {}
        """The size of each frame that is in flight on this connection, by position."""
        self._in_flight_bytes = 0
        self._position = 0
        self._seen = 0
        self.has_overflowed = False
        """Whether the queue has overflowed.

        If so, the connection must close, because no frame is accepted until the session is resumed.
        """

    @property
    def unacknowledged(self) -> int:
        """The number of unacknowledged frames, including the queued ones."""
        return len(self._unacked_numbers)

    @property
    def received(self) -> int:
        """The number of session frames before the first unacknowledged one.

        When the client resumes its session, the replay starts with that unacknowledged frame.
        """
        return next(iter(self._unacked_numbers)) - 1 if self._unacked_numbers else self._seen

    @property
    def seen(self) -> int:
        """The number of session frames that the window has been given."""
        return self._seen

    def waiting(self) -> Iterator[T]:
        """Iterate over the queued frames."""
        return (frame for _, frame, *_ in self._waiting)

    def is_in_flight(self, number: int) -> bool:
        """Return whether ``number`` belongs to an unacknowledged frame."""
        return number in self._positions

    def find_number(self, position: int) -> int | None:
        """Return the packet number of a session frame, 0 if it has not been sent yet, or None if it is finished."""
        return 0 if position > self._seen else self._unacked_numbers.get(position)

    @property
    def is_next_a_replay(self) -> bool:
        """Whether the next frame is a replay of one that is still unacknowledged."""
        return self._position + 1 in self._unacked_numbers

    def is_next_new_frame(self, position: int) -> bool:
        """Return whether the window has been given all frames before ``position``, and will accept that one."""
        return self._position == self._seen == position - 1 and not self.has_overflowed

    def expect(self, frames: int) -> None:
        """Allow a backlog of ``frames`` frames to be queued in addition to the usual limits."""
        self._backlog_allowance = frames

    def skip(self, position: int) -> None:
        """Give up on the session frames up to ``position``, and count them as received."""
        self._seen = max(self._seen, position)
        skipped_positions = list(takewhile(lambda unacked: unacked <= position, self._unacked_numbers))
        for skipped in skipped_positions:
            number = self._unacked_numbers.pop(skipped)
            self._positions.pop(number, None)
            self._in_flight_bytes -= self._in_flight.pop(skipped, 0)

    def hand_over(self) -> Mapping[str, bytes]:
        """Serialize the state for migration to another node."""
        return self.dump()

    def dump(self) -> Mapping[str, bytes]:
        """Serialize the state for storage."""
        return {WINDOW: msgspec.msgpack.encode((self._last_number, self._seen, list(self._unacked_numbers.items())))}

    def dump_without_queue(self, keep_until: int) -> Mapping[str, bytes]:
        """Like ``dump``, but stop before the first frame after the position ``keep_until`` that has never been sent.

        The result's size then does not depend on the backlog. The restored window takes the remaining frames for new
        ones, so none of them may be a stored frame that was passed to ``record_unnumbered``.
        """
        seen = self._seen
        unacked = []
        for position, number in self._unacked_numbers.items():
            if not number and position > keep_until:
                seen = position - 1
                break
            unacked.append((position, number))
        return {WINDOW: msgspec.msgpack.encode((self._last_number, seen, unacked))}

    def restored(self, parts: Mapping[str, bytes]) -> Self:
        """Load the state that ``dump`` returned, and return self."""
        self._last_number, self._seen, unacked = _decode_state(parts[WINDOW])
        self._unacked_numbers = dict(unacked)
        self._positions = {number: position for position, number in unacked if number}
        return self

    def resumed(self) -> None:
        """Prepare for the core to replay the session frames, starting with the oldest unacknowledged one."""
        self._position = self.received
        self._waiting.clear()
        self._counted_bytes = self._paced_frames = self._in_flight_bytes = self.backlog_bytes = 0
        self._in_flight.clear()
        self.has_overflowed = False

    def record_unnumbered(self) -> bool:
        """Record a frame that needs no acknowledgement. Return whether to write it.

        The result is False if the frame was already sent, or if the queue has overflowed (``has_overflowed``).
        """
        if self.has_overflowed:
            return False
        self._position += 1
        if self._position <= self._seen:
            return False
        self._seen = self._position
        return True

    def assign_number(self, frame: T, size: int = 0, paced: bool = False) -> tuple[int, bool]:
        """Record a frame that needs an acknowledgement.

        Args:
            size: The frame's size in bytes.
            paced: Whether the frame's sender pauses while ``backlog_bytes`` is high. Such a frame does not count
                towards the queue's limits.

        Returns:
            The packet number, and whether the frame was sent before. The number is 0 if the frame must not be written
            now. That is the case if the frame was queued, if the client already has it, or if the queue has overflowed
            (``has_overflowed``).
        """
        if self.has_overflowed:
            return 0, False

        position = self._position = self._position + 1
        if position > self._seen:
            self._seen = position
            self._unacked_numbers[position] = 0
        elif position not in self._unacked_numbers:
            return 0, True

        # Fast path: the window has space, and no frame is queued.
        if (
            len(self._in_flight) < self.in_flight_max
            and self._in_flight_bytes < self.in_flight_bytes_max
            and not self._waiting
        ):
            return self._put_in_flight(position, size)

        is_backlog = len(self._waiting) < self._backlog_allowance
        paced = paced and not is_backlog
        counted_bytes = 0 if is_backlog or paced else size
        self._waiting.append((position, frame, size, counted_bytes, paced))
        self.backlog_bytes += size + ENTRY_BYTES
        self._counted_bytes += counted_bytes
        self._paced_frames += paced

        frames_max = self.waiting_max + self._backlog_allowance + self._paced_frames
        self.has_overflowed = len(self._waiting) > frames_max or self._counted_bytes > self.waiting_bytes_max
        return 0, False

    def acknowledge(self, number: int) -> bool:
        """Record an acknowledgement. Return False if no unacknowledged frame has that number."""
        position = self._positions.pop(number, None)
        if position is None:
            return False
        del self._unacked_numbers[position]
        self._in_flight_bytes -= self._in_flight.pop(position, 0)
        return True

    def release_queued(self) -> Iterator[tuple[int, bool, T]]:
        """Yield ``(number, sent_before, frame)`` for each queued frame that may be written now."""
        while (
            self._waiting
            and len(self._in_flight) < self.in_flight_max
            and self._in_flight_bytes < self.in_flight_bytes_max
        ):
            position, frame, size, counted_bytes, paced = self._waiting.popleft()
            self.backlog_bytes -= size + ENTRY_BYTES
            self._counted_bytes -= counted_bytes
            self._paced_frames -= paced
            if self._backlog_allowance > 0:
                self._backlog_allowance -= 1
            if position in self._unacked_numbers:
                yield *self._put_in_flight(position, size), frame

    def _put_in_flight(self, position: int, size: int) -> tuple[int, bool]:
        self._in_flight[position] = size
        self._in_flight_bytes += size
        number = self._unacked_numbers[position]
        if number:
            return number, True

        number = self._last_number % NUMBERS_MAX + 1
        while number in self._positions:
            number = number % NUMBERS_MAX + 1
        self._last_number = self._unacked_numbers[position] = number
        self._positions[number] = position
        return number, False
