"""Decides when a client has had its share of a reactor iteration.

Most reads hold one cheap frame, so nothing is done when a turn begins. The timer works like a sampling profiler
instead: once in each ``SAMPLE_INTERVAL_S``, it notes whose frames are being handled. A turn is over when its owner has
had ``SAMPLES_PER_TURN`` samples in one iteration, and another is due. A large frame can take longer than all those
samples, so a turn with large or postponed input is timed from its start.

Time comes from the node's clock, so on a simulated clock no turn ends, however slow the machine is.

A turn thus lasts 10 to 20 ms, on every reactor. The remaining frames keep their order, and are handled even if the
client disconnects meanwhile. Some work is never divided: one frame, one read from a link that many clients share,
storing one message for many replicated sessions, closing thousands of sockets that were reset together, and catching up
with a burst once more than 1 MiB of it is waiting or its link is lost.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.internet.base import ReactorBase

from relay.util.scheduler import SLICE_S

if TYPE_CHECKING:
    from twisted.internet.interfaces import IReactorTime

    from relay.core.sessions.flush_backlog import Turn
    from relay.core.sessions.send_buffer import Flusher

SAMPLES_PER_TURN: Final = 2
"""With only one, a single pause of the process or its collector could send a quiet client behind all the busy ones."""
SAMPLE_INTERVAL_S: Final = SLICE_S / SAMPLES_PER_TURN
LARGE_INPUT_BYTES: Final = 4096
"""The size of a read above which its turn is timed from the start."""


class TurnTimer:
    """Ends the turns of one node's clients. Without a backlog in ``flusher``, no turn can wait, and so none ends.

    Attributes:
        sample_at: ``is_over`` is false until ``seconds()`` has passed this. Hot loops test that first, to save a call.
    """

    __slots__ = ("_flusher", "_samples", "sample_at", "seconds")

    def __init__(self, clock: IReactorTime, flusher: Flusher) -> None:
        self._flusher = flusher
        self._samples: dict[object, int] = {}
        self.seconds: Callable[[], float] = time.monotonic if isinstance(clock, ReactorBase) else clock.seconds
        self.sample_at = math.inf if flusher.backlog is None else self.seconds() + SAMPLE_INTERVAL_S

    def is_over(self, owner: object) -> bool:
        """Return whether the turn of ``owner``, a connection or a session, is over. Call this between two frames."""
        now = self.seconds()
        if now <= self.sample_at:
            return False
        samples = self._samples.get(owner, 0)
        if samples == SAMPLES_PER_TURN:
            return True  # The sample stays due, so the next owner's turn is timed from its first frame.

        if not self._samples:
            self._flusher.at_turn_end(self._samples.clear)
        self._samples[owner] = samples + 1
        self.sample_at = now + SAMPLE_INTERVAL_S
        return False

    def begin(self, owner: object) -> None:
        """End the turn of ``owner`` within ``SLICE_S``. Call this before handling input that may take long."""
        if self._flusher.backlog is None or self._samples.get(owner) == SAMPLES_PER_TURN:
            return
        if not self._samples:
            self._flusher.at_turn_end(self._samples.clear)
        self._samples[owner] = SAMPLES_PER_TURN
        self.sample_at = self.seconds() + SLICE_S

    def extend(self, owner: object) -> None:
        """Give ``owner`` another turn in this iteration."""
        self._samples.pop(owner, None)

    def wait(self, turn: Turn) -> None:
        """Call ``turn`` in a later iteration, after the turns that are already waiting."""
        backlog = self._flusher.backlog
        assert backlog is not None
        # Queue up only after this iteration's flush, so that the next turn waits for the output of this one.
        self._flusher.at_turn_end(partial(backlog.wait_for_turn, turn))
