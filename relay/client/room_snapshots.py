"""Buffers a game room's state snapshots and estimates the room's clock. The format is in ``relay.wire.rooms``."""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from relay.wire.rooms import UNCONFIRMED_MAX, State, StateUpdate, changed

KEPT: Final = 2 * UNCONFIRMED_MAX
"""The number of snapshots kept, which covers every base that the room may use for a delta."""
DRIFT: Final = 0.01
"""The clock estimate follows the fastest update. Each slower one corrects it by this fraction of its extra delay."""


class RoomSnapshot(NamedTuple):
    """The room's state at one tick. Do not modify it."""

    tick: int
    time: float
    state: State


class SnapshotBuffer:
    """The recent snapshots of one room.

    Attributes:
        stills: The snapshots, oldest first.
        input: The sequence number of the last input that the room has processed.
    """

    def __init__(self) -> None:
        self.stills: deque[RoomSnapshot] = deque(maxlen=KEPT)
        self.input = 0
        self._behind = float("inf")

    def add(self, picture: StateUpdate, now: float) -> bool:
        """Apply a state update. Return False if it is outdated or its base snapshot is missing."""
        stills, state = self.stills, picture.state
        if stills and picture.tick <= stills[-1].tick:
            return False
        if picture.base:
            base = next((each for each in reversed(stills) if each.tick == picture.base), None)
            if base is None:
                return False
            state = changed(base.state, state, picture.gone)
        stills.append(RoomSnapshot(picture.tick, picture.time, state))
        self.input = picture.input
        behind = now - picture.time
        self._behind = behind if behind < self._behind else self._behind + (behind - self._behind) * DRIFT
        return True

    def time(self, now: float) -> float:
        """Estimate the room time of an update that would arrive at ``now``."""
        return now - self._behind

    def around(self, time: float) -> tuple[State, State, float]:
        """Return the states before and after ``time``, and the interpolation factor between them, from 0 to 1."""
        after = self.stills[-1]
        for before in reversed(self.stills):
            if before.time <= time:
                span = after.time - before.time
                return before.state, after.state, (time - before.time) / span if span > 0 else 0.0
            after = before
        return after.state, after.state, 0.0
