"""Backpressure for state machines that write their entries to disk.

The Raft core (the consensus algorithm in ``relay.cluster.raft``) delivers committed entries in MsgStorageApply
messages. If the state machine has too many disk writes pending, these messages are queued. The queue is bounded,
because the core stops delivering entries while too many are unapplied.

    core ── MsgStorageApply ─▶ ``submit`` ─▶ applied ─▶ the core releases the next entries
                                 │ too many writes are pending
                                 ▼
                               queued, up to the core's limit on unapplied entries; the rest stays in the log
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from relay.cluster.raft.types import Message
from relay.interfaces import IFileReplicaMachine


class ApplyThrottle:
    """Delays one Raft group's committed entries until its state machine can accept them.

    Args:
        apply: Applies a MsgStorageApply and responds to the core.
        wake: Schedules a call to ``proceed``.
    """

    __slots__ = ("_apply", "_machine", "_wake", "waiting")

    def __init__(
        self, machine: IFileReplicaMachine, apply: Callable[[Message], object], wake: Callable[[], object]
    ) -> None:
        self._machine = machine
        self._apply = apply
        self._wake = wake
        self.waiting: deque[Message] = deque()

    def submit(self, message: Message) -> None:
        """Apply a batch of entries now, or queue it until the state machine has capacity."""
        self.waiting.append(message)
        self.proceed()

    def proceed(self) -> None:
        """Apply as many queued batches as the state machine accepts."""
        while self.waiting and self._machine.takes(self._wake):
            self._apply(self.waiting.popleft())

    def apply_all(self) -> None:
        """Apply all queued batches regardless of capacity, before a snapshot replaces the state."""
        while self.waiting:
            self._apply(self.waiting.popleft())
