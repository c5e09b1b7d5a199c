"""Tells subscribers that they may have missed live messages, a few at a time.

A client answers a notice by reading its state again, or by reconnecting. One fault concerns all subscribers of a node,
so their notices are spread over time. ``Session.report_gap`` says what a notice is in each protocol.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING, Final

from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

STEP_S: Final = 0.1
SESSIONS_PER_STEP: Final = 100
STEPS_MAX: Final = 300
"""If the sessions are too many for this number of steps, each step takes more of them."""


class GapNotices:
    """The notices that one process has yet to send. A session that is added again meanwhile gets only one.

    Attributes:
        is_catching_up: Whether all subscribers will be added once this process has caught up with the others.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.is_catching_up = False
        self._pending: dict[Session, str] = {}
        """The sessions to tell. One that has a text is closed with it, whatever its protocol."""
        self._sessions_per_step = SESSIONS_PER_STEP
        self._is_scheduled = False

    def add(self, sessions: Iterable[Session]) -> None:
        """Send a notice to each of ``sessions``, but never in the middle of the caller's delivery or migration."""
        for session in sessions:
            self._pending.setdefault(session, "")
        self._schedule()

    def add_closing(self, session: Session, text: str) -> None:
        """Close a session as ``unavailable`` in its turn, because one of its subscriptions cannot continue."""
        self._pending[session] = text
        self._schedule()

    def _schedule(self) -> None:
        self._sessions_per_step = max(self._sessions_per_step, len(self._pending) // STEPS_MAX)
        if self._pending and not self._is_scheduled:
            self._is_scheduled = True
            self._hub.clock.callLater(0, self._send_some)

    def is_owed(self, session: Session) -> bool:
        """Return whether a notice is still to come, so that a session that migrates must take it along."""
        return self.is_catching_up or session in self._pending

    def _send_some(self) -> None:
        if not self._pending:
            self._is_scheduled = False
            self._sessions_per_step = SESSIONS_PER_STEP
            return

        self._hub.wheel.call_later(STEP_S, self._send_some)
        for session in list(islice(self._pending, self._sessions_per_step)):
            text = self._pending.pop(session)
            if session.ended:
                continue
            if session.migration is not None:
                self._pending[session] = text  # Its frames are being renumbered, and the migration may still fail.
            elif text:
                session.close(kinds.UNAVAILABLE, text)
            else:
                session.report_gap()
