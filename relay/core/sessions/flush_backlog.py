"""Spreads the writes of a large broadcast over reactor iterations, and makes busy publishers wait for them.

Queuing a frame in an outbox is much cheaper than encrypting and sending it. Without the wait, a publisher would fill
thousands of outboxes faster than they can be flushed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from relay.util.scheduler import Job, Scheduler

if TYPE_CHECKING:
    from relay.core.sessions.outbox import Outbox

FLUSHES_AT_ONCE_MAX: Final = 1024
"""The number of outboxes that are flushed at the end of a reactor iteration. Any others go to the backlog."""
FLUSHES_AT_ONCE_IN_STORM: Final = 64
"""The same while handshakes are waiting. Postponed frames are sent in fewer writes, which leaves time for logins."""
FLUSHES_PER_STEP: Final = 16

Turn = Callable[[], bool]
"""Handles some of a connection's input, and returns whether that used up the turn."""


class FlushBacklog:
    """Alternates between flushing postponed outboxes and giving waiting connections a turn.

    Attributes:
        size: The number of postponed outboxes that have not been flushed.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self.size = 0
        self._outboxes: list[Outbox] = []
        self._turns: deque[Turn] = deque()
        self._is_running = False

    def postpone_excess(self, outboxes: list[Outbox], count: int) -> list[Outbox]:
        """Return ``count`` outboxes to flush now, and flush the others later.

        Those with the least output go first, because they are the least likely to be part of the broadcast.
        """
        outboxes = sorted(outboxes, key=attrgetter("queued_bytes"))
        excess = outboxes[count:]
        self._outboxes += excess
        self.size += len(excess)
        self._start()
        return outboxes[:count]

    def wait_for_turn(self, turn: Turn) -> None:
        """Call ``turn`` after the output that has been postponed so far, and after the turns that are waiting."""
        self._turns.append(turn)
        self._start()

    def _start(self) -> None:
        if not self._is_running and (self._outboxes or self._turns):
            self._is_running = True
            self._scheduler.run_later(self._run_round())

    def _run_round(self) -> Job:
        turn_count = len(self._turns)
        outboxes = deque(self._outboxes)
        self._outboxes = []
        try:
            while outboxes:
                for _ in range(min(FLUSHES_PER_STEP, len(outboxes))):
                    self.size -= 1
                    outboxes.popleft().flush()
                yield

            for _ in range(turn_count):
                turn = self._turns.popleft()
                if turn():
                    break  # Its output must be sent before anybody adds more.
                yield
        finally:
            self._outboxes += outboxes  # Some are left only if a flush has raised an exception.
            self._is_running = False
            self._start()
