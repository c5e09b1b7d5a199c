"""Delays the acknowledgement of a non-persistent session's will until it is stored, or copied to worker 0.

Such a session needs no store, so it is never refused. It is acknowledged all the same if the write fails or takes
longer than ``WAIT_S_MAX``, and the write is then retried in the background.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

WAIT_S_MAX: Final = 1.0


class WillConfirmations:
    """Holds the acknowledgements that wait for a write of wills. Those of one session keep their order.

    Attributes:
        is_enabled: Whether all wills are copied to another process. If not, only those of ``local_wills`` wait.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.is_enabled = False
        self._waiting: dict[Session, deque[tuple[int, Callable[[], object]]]] = {}
        self._unsubmitted: list[Session] = []
        self._next_write = 0

    def __contains__(self, session: Session) -> bool:
        return session in self._waiting

    def add(self, session: Session, confirm: Callable[[], object]) -> None:
        """Call ``confirm`` after the next write, which the caller must have scheduled."""
        self._waiting.setdefault(session, deque()).append((self._next_write, confirm))
        self._unsubmitted.append(session)

    def begin_write(self) -> Callable[[], None] | None:
        """Return the function to call when this write has finished, or None if nothing waits for it."""
        sessions = self._unsubmitted
        if not sessions:
            return None
        self._unsubmitted = []
        write = self._next_write
        self._next_write += 1

        def release_all() -> None:
            for session in sessions:
                self.release(session, write)

        timer = self._hub.wheel.call_later(WAIT_S_MAX, release_all)

        def finish() -> None:
            timer.cancel()
            release_all()

        return finish

    def release(self, session: Session, last_write: float = math.inf) -> None:
        """Send a session's acknowledgements, up to those that wait for ``last_write``."""
        while session in self._waiting:
            waiting = self._waiting[session]
            write, confirm = waiting[0]
            if write > last_write:
                return
            waiting.popleft()
            if not waiting:
                del self._waiting[session]
            confirm()
