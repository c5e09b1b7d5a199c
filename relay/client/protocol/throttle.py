"""Applies a listener's ``max_rate`` in the client, when the server sends more events for other listeners."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from relay.client.protocol.deadlines import Deadlines
from relay.util.bounded_table import BoundedTable
from relay.wire import kinds
from relay.wire.message import Message

BURST_S: Final = 0.1
"""As on the server, this many seconds' worth of events may come at once."""
DELAYED_MAX: Final = 1000


class Throttle:
    """Drops the events over a rate. With ``latest``, it delays the newest of each channel and conflation key instead.

    Args:
        deliver: Receives a delayed event when its turn has come.
    """

    def __init__(self, rate: float, latest: bool, deadlines: Deadlines, deliver: Callable[[Message], None]) -> None:
        self._interval_s = 1 / rate
        self._latest = latest
        self._deadlines = deadlines
        self._deliver = deliver
        self._next_at = float("-inf")
        self._delayed: BoundedTable[tuple[str, str], Message] = BoundedTable(DELAYED_MAX)

    @property
    def has_delayed_events(self) -> bool:
        """Whether a newer event must pass through the throttle too, so that it does not overtake them."""
        return bool(self._delayed)

    def accepts(self, event: Message, now: float) -> bool:
        """Return whether to deliver ``event`` now."""
        if not self._delayed and now >= self._next_at - BURST_S:
            self._take_turn(now)
            return True
        if not self._latest:
            return False

        if not self._delayed:
            self._deadlines.add(self._next_at, self._deliver_oldest)
        self._delayed[event.name, event.get(kinds.CONFLATION_KEY, "")] = event
        return False

    def _take_turn(self, now: float) -> None:
        self._next_at = max(self._next_at, now) + self._interval_s

    def _deliver_oldest(self, now: float) -> None:
        self._take_turn(now)
        self._deliver(self._delayed.pop(next(iter(self._delayed))))
        if self._delayed:
            self._deadlines.add(self._next_at, self._deliver_oldest)
