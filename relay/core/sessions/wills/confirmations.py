"""Delays the acknowledgement of a non-persistent session's will until it is stored, or copied to worker 0.

Such a session needs no store, so it is acknowledged all the same if the write fails or takes longer than
``WAIT_S_MAX``, and the write is then retried in the background. With ``stored_sessions.require_replication``, a session
whose will cannot be replicated is closed instead.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from relay.errors import RelayError, Unavailable
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

WAIT_S_MAX: Final = 1.0
REQUIRED_WAIT_S_MAX: Final = 15.0
"""The wait for a write that is required. It outlasts an election, and a new node's wait for its links."""


class WillConfirmations:
    """Holds the acknowledgements that wait for a write of wills. Those of one session keep their order.

    Attributes:
        is_enabled: Whether all wills are copied to another process. If not, only those of ``local`` wait.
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

    def begin_write(self, is_required: bool = False) -> Callable[..., None] | None:
        """Return the function to call when this write has finished, or None if nothing waits for it.

        If the write ``is_required`` and has failed, pass the error to that function, which then closes the sessions.
        """
        sessions = self._unsubmitted
        if not sessions:
            return None
        self._unsubmitted = []
        write = self._next_write
        self._next_write += 1

        def finish(error: RelayError | None = None) -> None:
            timer.cancel()
            for session in sessions:
                if is_required and error is not None:
                    self._refuse(session, error)
                else:
                    self.release(session, write)

        wait_s = REQUIRED_WAIT_S_MAX if is_required else WAIT_S_MAX
        timer = self._hub.wheel.call_later(wait_s, lambda: finish(Unavailable("the store has not answered")))
        return finish

    def _refuse(self, session: Session, error: RelayError) -> None:
        if self._waiting.pop(session, None) is None or session.ended:
            return
        machine = None if session.peer is None else session.peer.machine
        output: Any = None if machine is None else machine.line
        if output is not None and output.gate is not None:
            output.gate.make_holds_permanent()
        session.close(kinds.UNAVAILABLE, f"the will cannot be stored: {error}")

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
