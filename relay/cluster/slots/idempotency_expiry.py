"""When idempotency keys end: the leader of a group says up to which entry of the log they stand for nothing any more.

    looks ─▶ (time, entry) … ─▶ one is older than the window, or there are too many keys ─▶ ``ForgetKeys(entry)``

So nodes whose clocks differ agree. Every node measures, from its start: keys from before last up to twice as long.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from relay.cluster.slots.interfaces import ReplicaStore
from relay.interfaces import IRaftGroup
from relay.interfaces.slot_commands import ForgetKeys

NOTES_MIN: Final = 8
NOTES_MAX: Final = 10_000
"""Of one window. Keys end note by note."""
YOUNG_S: Final = 15.0
"""Between two notes. Younger keys stay however many there are: a node asks again for a put for 10 s, by its key."""


class IdempotencyExpiry:
    """Of one group. ``window_s``: how long keys last; ``keys_max``: how many there are, about."""

    def __init__(self, group: IRaftGroup, view: ReplicaStore, window_s: float, keys_max: int) -> None:
        self._group = group
        self._view = view
        self._window_s = window_s
        self._keys_max = keys_max
        self._step_s = min(max(YOUNG_S, window_s / NOTES_MAX), window_s / NOTES_MIN)
        self._notes: deque[tuple[float, int]] = deque()

    def look(self, now_s: float) -> ForgetKeys | None:
        """Once a second; what is to be proposed."""
        notes = self._notes
        if not self._view.keys:
            notes.clear()
            return None
        if not notes or now_s - notes[-1][0] >= self._step_s:
            notes.append((now_s, self._group.applied))
        index = 0
        if self._view.keys > self._keys_max and notes[0][0] <= now_s - YOUNG_S:
            index = notes.popleft()[1]
        while notes and notes[0][0] <= now_s - self._window_s:
            index = notes.popleft()[1]
        return ForgetKeys(index) if index and self._group.leading else None
