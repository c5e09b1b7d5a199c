"""Expires idempotency keys consistently on all replicas of a Raft group.

An idempotency key identifies a write, so that a retry of the write can be recognized. Keys must be remembered for a
configured time, called the *window*.

Each node periodically records a checkpoint, which consists of the time and the index of the last applied log entry.
When a checkpoint becomes older than the window, or there are too many keys, the leader proposes ``ForgetKeys(index)``.
That command deletes the keys that were stored up to that index. Because it names an index rather than a time, all nodes
delete the same keys even if their clocks differ.

Checkpoints are kept only in memory. Keys that were stored before a restart can therefore last for up to twice the
window.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from relay.cluster.slots.interfaces import ReplicaStore
from relay.interfaces import IRaftGroup
from relay.interfaces.slot_commands import ForgetKeys

CHECKPOINTS_MIN: Final = 8
"""The minimum number of checkpoints per window. Keys expire in steps, one checkpoint at a time."""
CHECKPOINTS_MAX: Final = 10_000
"""The maximum number of checkpoints per window."""
CHECKPOINT_INTERVAL_S: Final = 15.0
"""The usual interval between checkpoints.

It is also the age that a key must reach before it can be deleted to get back below ``keys_max`` keys. A node may retry
an enqueue for 10 seconds, and the key must still exist then.
"""


class _Checkpoint(NamedTuple):
    at_s: float
    applied_index: int


class IdempotencyExpiry:
    """Decides when one group's keys expire: after ``window_s``, or when there are more than about ``keys_max``."""

    def __init__(self, group: IRaftGroup, store: ReplicaStore, window_s: float, keys_max: int) -> None:
        self._group = group
        self._store = store
        self._keys_max = keys_max
        self._checkpoints: deque[_Checkpoint] = deque()
        self.set_window(window_s)

    def set_window(self, window_s: float) -> None:
        """Change the lifetime of all keys, including the existing ones."""
        self._window_s = window_s
        interval_s = max(CHECKPOINT_INTERVAL_S, window_s / CHECKPOINTS_MAX)
        self._checkpoint_interval_s = min(interval_s, window_s / CHECKPOINTS_MIN)

    def poll(self, now_s: float) -> ForgetKeys | None:
        """Return the expiry command to propose, if one is due. Call this once a second."""
        checkpoints = self._checkpoints
        if not self._store.key_count:
            checkpoints.clear()
            return None
        if not checkpoints or now_s - checkpoints[-1].at_s >= self._checkpoint_interval_s:
            checkpoints.append(_Checkpoint(now_s, self._group.applied))

        index = 0
        if self._store.key_count > self._keys_max and checkpoints[0].at_s <= now_s - CHECKPOINT_INTERVAL_S:
            index = checkpoints.popleft().applied_index
        while checkpoints and checkpoints[0].at_s <= now_s - self._window_s:
            index = checkpoints.popleft().applied_index
        return ForgetKeys(index) if index and self._group.leading else None
