"""Spreads the writes of a large broadcast over reactor iterations, and makes busy publishers wait for them.

Queuing a frame in a buffer is much cheaper than encrypting and sending it. Without the wait, a publisher would fill
thousands of buffers faster than they can be flushed.

An overloaded node also postpones the output of its busier connections. Their frames then leave in fewer writes, which
saves time for input and logins.
"""

from __future__ import annotations

import heapq
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from relay.util.scheduler import SLICE_S, Job, Scheduler

if TYPE_CHECKING:
    from relay.core.sessions.send_buffer import SendBuffer

FLUSHES_AT_ONCE_MAX: Final = 1024
"""The number of buffers that are flushed at the end of a reactor iteration. Any others go to the backlog."""
FLUSHES_AT_ONCE_OVERLOADED: Final = 32
"""The same on an overloaded node."""
OVERLOADED_DELAY_S: Final = 0.2
"""The node counts as overloaded while input has been waiting for this long."""
OVERLOADED_SLICE_S: Final = 0.002
"""The time that an overloaded node spends on postponed buffers in each iteration."""
TRACKED_BUFFERS_MAX: Final = 100_000
"""The totals of output are reset when there are more than this many, because closed connections keep theirs."""
FLUSHES_PER_STEP: Final = 16
QUIETEST_FLUSHES: Final = 8
REVIEWED_PER_STEP: Final = 512
"""The search for the quietest buffers examines this many per step on average, which costs as much as a few writes."""
HALF_FULL_BYTES: Final = 32_768
"""Half of the size at which a buffer flushes itself."""

Turn = Callable[[], bool]
"""Handles some of a connection's input, and returns whether that used up the turn."""


class FlushBacklog:
    """Alternates between flushing postponed buffers and giving waiting connections a turn.

    Args:
        scheduler: A scheduler that runs no other jobs.
        input_delay_s: Returns how long the oldest unhandled input has been waiting.

    Attributes:
        size: The number of postponed buffers that have not been flushed.
    """

    def __init__(self, scheduler: Scheduler, input_delay_s: Callable[[], float] = lambda: 0.0) -> None:
        self._input_delay_s = input_delay_s
        self._output_bytes: dict[SendBuffer, int] = {}
        self._scheduler = scheduler
        self.size = 0
        self._buffers: OrderedDict[SendBuffer, None] = OrderedDict()
        self._round_buffers: OrderedDict[SendBuffer, None] = OrderedDict()
        self._steps_until_review = 0
        self._turns: deque[Turn] = deque()
        self._is_running = False

    @property
    def is_behind(self) -> bool:
        """Whether busy publishers must wait. Output that is postponed only to save writes does not hold them up."""
        return self.size > (FLUSHES_AT_ONCE_MAX if self._is_overloaded() else 0)

    @property
    def is_filling_up(self) -> bool:
        """Whether postponed buffers will soon flush themselves, judging by the last one of the current round."""
        buffers = self._round_buffers or self._buffers
        return self.is_behind and next(reversed(buffers)).queued_bytes > HALF_FULL_BYTES

    def _is_overloaded(self) -> bool:
        return self._input_delay_s() > OVERLOADED_DELAY_S

    def postpone_excess(self, buffers: list[SendBuffer]) -> list[SendBuffer]:
        """Return the buffers to flush now, and flush the others later.

        Those that are the least likely to be part of a broadcast go first.
        """
        if self._is_overloaded():
            count = FLUSHES_AT_ONCE_OVERLOADED
            buffers = sorted(buffers, key=self._total_output)
            for buffer in buffers[:count]:
                self._output_bytes[buffer] = self._total_output(buffer)
        elif len(buffers) > FLUSHES_AT_ONCE_MAX:
            count = FLUSHES_AT_ONCE_MAX
            buffers = _sort_broadcasts_last(buffers)
        else:
            return buffers

        self._buffers.update(dict.fromkeys(buffers[count:]))
        self._update_size()
        self._start()
        return buffers[:count]

    def count_output(self, buffer: SendBuffer) -> None:
        """During an overload, add a buffer's queued bytes to its total. Call this before flushing it."""
        if self._output_bytes:
            self._output_bytes[buffer] = self._total_output(buffer)

    def _update_size(self) -> None:
        self.size = len(self._buffers) + len(self._round_buffers)

    def _total_output(self, buffer: SendBuffer) -> int:
        """Return the bytes that a buffer has sent in the current overload, plus those that it has queued."""
        return self._output_bytes.get(buffer, 0) + buffer.queued_bytes

    def _flush(self, buffer: SendBuffer) -> None:
        self._buffers.pop(buffer, None)
        self._round_buffers.pop(buffer, None)
        self._update_size()
        self.count_output(buffer)
        buffer.flush()

    def _review_if_due(self) -> None:
        """Flush the postponed buffers that have had the least output, ahead of their turn.

        At the start of an overload, a quiet client can look like the others. A round takes many iterations.
        """
        self._steps_until_review -= 1
        if self._steps_until_review > 0 or not self._is_overloaded():
            return
        self._steps_until_review = self.size // REVIEWED_PER_STEP
        postponed = chain(self._round_buffers, self._buffers)
        for buffer in heapq.nsmallest(QUIETEST_FLUSHES, postponed, key=self._total_output):
            self._flush(buffer)

    def wait_for_turn(self, turn: Turn) -> None:
        """Call ``turn`` after the output that has been postponed so far, and after the turns that are waiting."""
        self._turns.append(turn)
        self._start()

    def _start(self) -> None:
        if not self._is_running and (self._buffers or self._turns):
            self._is_running = True
            self._scheduler.run_later(self._run_round())

    def _run_round(self) -> Job:
        turn_count = len(self._turns)
        buffers = self._round_buffers = self._buffers
        self._buffers = OrderedDict()
        try:
            while buffers:
                self._review_if_due()
                for buffer in list(islice(buffers, FLUSHES_PER_STEP)):
                    self._flush(buffer)
                self._scheduler.slice_s = OVERLOADED_SLICE_S if self._is_overloaded() else SLICE_S
                yield

            for _ in range(turn_count):
                turn = self._turns.popleft()
                if turn():
                    break  # Its output must be sent before anybody adds more.
                yield
        finally:
            self._buffers.update(buffers)  # Some are left only if a flush has raised an exception.
            buffers.clear()
            self._update_size()
            self._is_running = False
            if not self._buffers or len(self._output_bytes) > TRACKED_BUFFERS_MAX:
                self._output_bytes.clear()
                self._scheduler.slice_s = SLICE_S
            self._start()


def _sort_broadcasts_last(buffers: list[SendBuffer]) -> list[SendBuffer]:
    """Sort buffers by the total output of all that have their size, as the receivers of a broadcast do."""
    counts = Counter(buffer.queued_bytes for buffer in buffers)
    return sorted(buffers, key=lambda buffer: buffer.queued_bytes * counts[buffer.queued_bytes])
