"""Expires idempotency keys consistently on all replicas of a Raft group.

Each node periodically records a checkpoint of the time and its applied index. When a checkpoint is older than the
window, or there are too many keys, the leader proposes ``ForgetKeys(index)``. Expiring by index makes nodes agree even
if their clocks differ. Checkpoints are not persisted, so keys from before a restart can last up to twice as long.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from relay.cluster.slots.interfaces import ReplicaStore
from relay.interfaces import IRaftGroup
from relay.interfaces.slot_commands import ForgetKeys

NOTES_MIN: Final = 8
NOTES_MAX: Final = 10_000
"""The limits on checkpoints per window. Keys expire one checkpoint at a time."""
YOUNG_S: Final = 15.0
"""The usual interval between checkpoints.

Keys younger than this are retained even if there are more than ``keys_max``, because a node may retry an enqueue for 10
seconds.
"""


class IdempotencyExpiry:
    """Decides when one group's keys expire: after ``window_s``, or when there are more than about ``keys_max``."""

    def __init__(self, group: IRaftGroup, view: ReplicaStore, window_s: float, keys_max: int) -> None:
        self._group = group
        self._view = view
        self._window_s = window_s
        self._keys_max = keys_max
        self._step_s = min(max(YOUNG_S, window_s / NOTES_MAX), window_s / NOTES_MIN)
        self._notes: deque[tuple[float, int]] = deque()

    def look(self, now_s: float) -> ForgetKeys | None:
        """Return the expiry command to propose, if one is due. Call this once a second."""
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
