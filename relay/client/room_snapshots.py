"""Buffers a game room's state snapshots and estimates the room's clock. The format is in ``relay.wire.rooms``."""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from relay.wire.rooms import UNCONFIRMED_MAX, State, StateUpdate, apply_delta

KEPT: Final = 2 * UNCONFIRMED_MAX
"""The number of snapshots to keep. It covers every snapshot that the room may use as the base of a delta."""
DRIFT: Final = 0.01
"""How strongly a delayed update corrects the estimate of the room's clock.

The estimate is based on the update with the lowest network delay. When an update takes longer than that to arrive, the
estimate is adjusted by this fraction of the difference.
"""


class RoomSnapshot(NamedTuple):
    """The room's state at one tick. Do not modify it."""

    tick: int
    time: float
    state: State


class SnapshotBuffer:
    """The recent snapshots of one room.

    Attributes:
        recent: The snapshots, oldest first.
        input: The sequence number of the last input that the room has processed.
    """

    def __init__(self) -> None:
        self.recent: deque[RoomSnapshot] = deque(maxlen=KEPT)
        self.input = 0
        self._lag = float("inf")

    @property
    def newest(self) -> RoomSnapshot:
        """The latest snapshot. Raises ``IndexError`` until the first has arrived."""
        return self.recent[-1]

    def apply(self, update: StateUpdate, now: float) -> bool:
        """Apply a state update. Return False if it is outdated or its base snapshot is missing."""
        snapshots = self.recent
        if snapshots and update.tick <= snapshots[-1].tick:
            return False

        state = update.state
        if update.base:
            base = next((snapshot for snapshot in reversed(snapshots) if snapshot.tick == update.base), None)
            if base is None:
                return False
            state = apply_delta(base.state, state, update.gone)
        snapshots.append(RoomSnapshot(update.tick, update.time, state))
        self.input = update.input

        lag = now - update.time
        if lag < self._lag:
            self._lag = lag
        else:
            self._lag += (lag - self._lag) * DRIFT
        return True

    def time(self, now: float) -> float:
        """Estimate the time on the room's clock.

        The result is the timestamp that an update would have if it arrived at the local time ``now``.
        """
        return now - self._lag

    def around(self, time: float) -> tuple[State, State, float]:
        """Return the states before and after ``time``, and the interpolation factor between them, from 0 to 1."""
        after = self.newest
        for before in reversed(self.recent):
            if before.time <= time:
                span = after.time - before.time
                factor = (time - before.time) / span if span > 0 else 0.0
                return before.state, after.state, factor
            after = before
        return after.state, after.state, 0.0
