"""The states of a room as a client has them, and the room's time. Source: ``relay.wire.rooms``."""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from relay.wire.rooms import UNCONFIRMED_MAX, State, StateUpdate, changed

KEPT: Final = 2 * UNCONFIRMED_MAX
"""More than a room may build on."""
DRIFT: Final = 0.01
"""The room's time is judged by the picture that came fastest; by so much of its delay each later one corrects that."""


class RoomSnapshot(NamedTuple):
    """The state at one tick; not to be changed."""

    tick: int
    time: float
    state: State


class SnapshotBuffer:
    """``stills``: the oldest first. ``input``: the last input that the room has taken."""

    def __init__(self) -> None:
        self.stills: deque[RoomSnapshot] = deque(maxlen=KEPT)
        self.input = 0
        self._behind = float("inf")

    def add(self, picture: StateUpdate, now: float) -> bool:
        """Whether it is news; one that is old, or builds on what is not here, is not."""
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
        """The room's time of a picture that would arrive at ``now``."""
        return now - self._behind

    def around(self, time: float) -> tuple[State, State, float]:
        """The states before and after ``time``, and how far it is from one to the other, from 0 to 1."""
        after = self.stills[-1]
        for before in reversed(self.stills):
            if before.time <= time:
                span = after.time - before.time
                return before.state, after.state, (time - before.time) / span if span > 0 else 0.0
            after = before
        return after.state, after.state, 0.0
