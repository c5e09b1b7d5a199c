"""Spreads the deliveries that other nodes and the stores cause over reactor iterations.

A client that causes too many deliveries is paused (``relay.protocols.connection_turn``). A link or a store cannot be,
because it also carries heartbeats, so its work waits in a queue instead. All sources share one queue, which keeps their
work in the order of its arrival. Raft's messages never enter it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sized
from typing import TYPE_CHECKING, Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from relay.core.sessions.flush_backlog import FLUSHES_AT_ONCE_MAX, FlushBacklog

if TYPE_CHECKING:
    from relay.core.metrics import Metrics

log = Logger()

DELIVERIES_PER_SLICE: Final = 50_000
"""After this many deliveries, further work waits for a later reactor iteration."""
WAITING_BYTES_MAX: Final = 1 << 20
"""Work beyond this is done in the next iteration, however long that takes. Nothing is dropped."""
ENTRY_BYTES: Final = 200
"""The memory of a queue entry, without its message."""
RECORD_BYTES: Final = 200
"""The assumed size of a small publication from another node."""
FLUSH_WAIT_S_MAX: Final = 0.5
"""The longest wait for the send buffers, which other publishers may keep filling."""
RESERVATION_S_MAX: Final = 0.5
"""The longest time for which a reserved turn holds up the work behind it."""


class ReservedTurn:
    """A place in a ``FanOutQueue`` for work that is not ready yet. Later work waits for as long as it is open."""

    def __init__(self, clock: IReactorTime, on_closed: Callable[[], None]) -> None:
        self._on_closed = on_closed
        self._functions: list[Callable[[], object]] = []
        self._has_passed = False
        self._timeout = clock.callLater(RESERVATION_S_MAX, on_closed)

    @property
    def is_open(self) -> bool:
        """Whether the queue has to wait for this turn."""
        return self._timeout.active()

    def run(self, function: Callable[[], object]) -> None:
        """Call ``function`` in this turn, or now if the queue has moved on."""
        if self._has_passed:
            with log.failuresHandled("delivering postponed messages failed"):
                function()
        else:
            self._functions.append(function)

    def close(self) -> None:
        """Let the queue move on."""
        if self.is_open:
            self._timeout.cancel()
            self._on_closed()

    def __call__(self) -> None:
        """Take the turn. The queue does so even while it is open, if it is full or has to finish."""
        self.close()
        self._has_passed = True
        for function in self._functions:
            self.run(function)
        self._functions.clear()


class FanOutQueue:
    """Runs functions that deliver messages, in order, and at once unless there have just been many deliveries."""

    def __init__(self, clock: IReactorTime, metrics: Metrics, sessions: Sized, flushes: FlushBacklog | None) -> None:
        self._clock = clock
        self._metrics = metrics
        self._sessions = sessions
        self._flushes = flushes
        self._waiting: deque[tuple[Callable[[], object], int]] = deque()
        self._waiting_bytes = 0
        self._slice_deliveries = 0
        self._latest_deliveries = 0  # Those of the function that ran last.
        self._next_slice: IDelayedCall | None = None
        self._is_calling = False
        self._is_stopped = False

    def portion_bytes(self) -> int:
        """Return how much input from another node would fill a slice if every message went to every session."""
        return RECORD_BYTES * DELIVERIES_PER_SLICE // (len(self._sessions) or 1)

    def run(self, function: Callable[[], object], size: int = 0) -> object:
        """Call ``function``, which holds ``size`` bytes, after all earlier ones.

        Returns:
            Its result, or None if it has to wait. In that case, any exception that it raises is logged.
        """
        has_time = self._slice_deliveries < DELIVERIES_PER_SLICE or self._is_stopped
        if has_time and not self._waiting:
            return self._call(function)

        self._waiting.append((function, size))
        self._waiting_bytes += ENTRY_BYTES + size
        self._schedule_slice()
        return None

    def reserve(self) -> ReservedTurn:
        """Reserve the next turn. The caller must close it."""
        turn = ReservedTurn(self._clock, self._schedule_slice)
        self._waiting.append((turn, 0))
        self._waiting_bytes += ENTRY_BYTES
        if self._is_stopped:
            self.finish()
        self._schedule_slice()
        return turn

    def finish(self) -> None:
        """Run all waiting functions now, unless this is called from one of them."""
        while self._waiting and not self._is_calling:
            self._call_oldest()

    def stop(self) -> None:
        """Finish the waiting functions, and run any later ones at once."""
        self._is_stopped = True
        self.finish()
        if self._next_slice is not None:
            self._next_slice.cancel()
            self._next_slice = None

    def flush_waits(self, deliveries: int) -> Iterator[bool]:
        """Yield True for each reactor iteration that a source should skip after causing ``deliveries`` at once.

        Otherwise, all buffers of a large channel would fill up with the same message, and be written in one iteration.
        """
        if self._flushes is None or deliveries <= FLUSHES_AT_ONCE_MAX:
            return
        deadline = self._clock.seconds() + FLUSH_WAIT_S_MAX
        while self._flushes.is_filling_up and self._clock.seconds() < deadline:
            yield True

    def _has_ready_work(self) -> bool:
        if not self._waiting:
            return False
        oldest, _ = self._waiting[0]
        is_reserved = isinstance(oldest, ReservedTurn) and oldest.is_open
        return not is_reserved or self._is_overfull()

    def _schedule_slice(self) -> None:
        if self._next_slice is None and self._has_ready_work():
            self._next_slice = self._clock.callLater(0, self._run_slice, self.flush_waits(self._latest_deliveries))

    def _run_slice(self, flush_waits: Iterator[bool]) -> None:
        if not self._is_overfull() and next(flush_waits, False):
            self._next_slice = self._clock.callLater(0, self._run_slice, flush_waits)
            return

        self._next_slice = None
        self._slice_deliveries = 0
        while self._has_ready_work() and (self._slice_deliveries < DELIVERIES_PER_SLICE or self._is_overfull()):
            self._call_oldest()
        self._schedule_slice()

    def _is_overfull(self) -> bool:
        return self._waiting_bytes > WAITING_BYTES_MAX

    def _call_oldest(self) -> None:
        function, size = self._waiting.popleft()
        self._waiting_bytes -= ENTRY_BYTES + size
        with log.failuresHandled("delivering postponed messages failed"):
            self._call(function)

    def _call(self, function: Callable[[], object]) -> object:
        # Calls can be nested, for example if another node's message is stored in an in-memory history.
        was_calling = self._is_calling
        earlier_deliveries = self._slice_deliveries
        total_before = self._metrics.delivered
        self._is_calling = True
        try:
            return function()
        finally:
            self._is_calling = was_calling
            self._latest_deliveries = self._metrics.delivered - total_before
            self._slice_deliveries = earlier_deliveries + self._latest_deliveries
