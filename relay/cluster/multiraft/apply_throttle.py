"""Entries for a machine that writes them to the disk, at the pace at which it does.

    core ── MsgStorageApply ─▶ ``take`` ─▶ applied ─▶ the core hands out the next
                                 │ too much waits for the disk
                                 ▼
                               kept: at most what the core hands out without an answer; the rest stays in the log
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from relay.cluster.raft.types import Message
from relay.interfaces import IFileBackedStateMachine


class ApplyThrottle:
    """One group's. ``apply(message)`` does what it says and answers the core; ``mark()`` has ``go_on`` called soon."""

    __slots__ = ("_apply", "_machine", "_mark", "waiting")

    def __init__(
        self, machine: IFileBackedStateMachine, apply: Callable[[Message], object], mark: Callable[[], object]
    ) -> None:
        self._machine = machine
        self._apply = apply
        self._mark = mark
        self.waiting: deque[Message] = deque()

    def take(self, message: Message) -> None:
        """The next entries: now, or when the machine has room."""
        self.waiting.append(message)
        self.go_on()

    def go_on(self) -> None:
        """Apply what the machine takes."""
        while self.waiting and self._machine.takes(self._mark):
            self._apply(self.waiting.popleft())

    def finish(self) -> None:
        """Apply all that waits: what follows replaces the state."""
        while self.waiting:
            self._apply(self.waiting.popleft())
