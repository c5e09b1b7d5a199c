"""Preserves the order of a session's frames while some of them are being written to a store.

    write ──▶ write ──▶ …        writes to the same store are pipelined
       │
       ▼
    any other frame ──▶ waits, with all later frames ──(the writes finish)──▶ handled in order

Receivers see a session's messages in the order in which the session sent them. For example, a client may publish to a
durable channel and then send a push (a one-way direct message). The publication is not delivered until it has been
stored, so the push has to wait too.

Histories, queues and last values (retained messages) count as three separate stores. A write to one store waits until
the session's writes to the other stores have finished.

At most ``held_frames_max`` frames can wait. The connection is paused while any frame is waiting, or while
``history.under_way_max`` writes are in flight.

Frames that have waited for a store, a hook or a login are released together. If they use up the session's turn
(``relay.core.turns``), the rest wait here for the next one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay import errors
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

    FrameHandler = Callable[[Session, Message], None]

log: Final = Logger(__name__)

PAUSE_REASON: Final = "store"
HISTORY: Final = "history"
"""The store for durable publications."""
JOURNAL_AND_HISTORY: Final = "journal and history"
"""The session journal, and then the channel's history. A publication that needs only one write would overtake these."""
QUEUE: Final = "queue"
"""The store for queue messages."""
LAST_VALUES: Final = "last values"
"""The store for last values.

A write to this store delays later frames only if the publisher has asked for a confirmation.
"""
PLACEHOLDER: Final = Message(0)
"""A placeholder for backlog entries that are callbacks rather than frames."""


class SessionBacklog:
    """One session's in-flight writes and the frames waiting for them.

    Attributes:
        in_flight: The number of writes in flight.
        store_name: The store that those writes go to, or "" if they go to more than one store.
        waiting: The waiting frames, each with its handler.
        is_postponed: Whether the frames are waiting for the session's next turn.
    """

    __slots__ = ("in_flight", "is_postponed", "paused", "store_name", "waiting")

    def __init__(self) -> None:
        self.in_flight = 0
        self.waiting: deque[tuple[Message, FrameHandler]] = deque()
        self.paused = False
        self.is_postponed = False
        self.store_name = ""


class FrameSequencer:
    """Delays each session's frames until its earlier writes have finished. There is one per node.

    Args:
        store_for: Returns the store that a frame is written to, or "" if there is none.
        held: The sessions that are waiting for a hook. Call ``drain`` when the hook finishes.
    """

    def __init__(self, hub: Hub, store_for: Callable[[Session, Message], str], held: Container[Session]) -> None:
        self._hub = hub
        self._store_for = store_for
        self._suspended_sessions = held
        self.backlogs: dict[Session, SessionBacklog] = {}

    def begin_writes(self, session: Session, store_name: str, count: int = 1) -> None:
        """Record ``count`` new writes to the store ``store_name``.

        Call ``end_writes`` for them later, even if they fail.
        """
        if session.ended:
            return
        backlog = self.backlogs.get(session)
        if backlog is None:
            backlog = self.backlogs[session] = SessionBacklog()

        if not backlog.in_flight:
            backlog.store_name = store_name
        elif store_name != backlog.store_name:
            backlog.store_name = ""  # the writes go to several stores
        backlog.in_flight += count
        if backlog.in_flight >= self._hub.config.history.under_way_max:
            self._update_pause(session, backlog)

    def end_writes(self, session: Session, count: int = 1) -> None:
        """Record that ``count`` writes have finished and that their events and replies have been sent."""
        backlog = self.backlogs.get(session)
        if backlog is None:
            return  # the session has ended meanwhile
        backlog.in_flight -= count
        if not backlog.in_flight:
            self.drain(session)
        elif backlog.paused:
            self._update_pause(session, backlog)

    def must_wait(self, session: Session, message: Message) -> bool:
        """Return whether ``handle_in_order`` would delay ``message``."""
        backlog = self.backlogs.get(session)
        if backlog is None:
            return False
        return bool(backlog.waiting) or backlog.is_postponed or not self._can_start(backlog, session, message)

    def handle_in_order(self, session: Session, message: Message, handler: FrameHandler) -> None:
        """Call ``handler(session, message)`` once the frame no longer has to wait for earlier ones.

        ``handler`` must handle its own errors.
        """
        if not self.must_wait(session, message):
            handler(session, message)
            return

        backlog = self.backlogs[session]
        frames_max = self._hub.config.limits.held_frames_max
        if backlog.is_postponed and len(backlog.waiting) >= frames_max:
            self._handle_next(session, backlog)  # Taking turns must not cost a frame.
        if len(backlog.waiting) >= frames_max:
            self._hub.refuse_frame(
                session,
                message,
                errors.RateExceeded("too many frames are waiting for a store (limits.held_frames_max)"),
            )
            return

        self._hub.metrics.held += 1
        backlog.waiting.append((message, handler))
        self._update_pause(session, backlog)

    def handle_first(self, session: Session, message: Message, handler: FrameHandler) -> None:
        """Like ``handle_in_order``, but put the frame at the front of the backlog if it has to wait.

        Use this for a frame that a hook has rewritten. That frame arrived before all the frames in the backlog, so it
        must be handled first.
        """
        backlog = self.backlogs.get(session)
        if backlog is None or self._can_start(backlog, session, message):
            handler(session, message)
        else:
            backlog.waiting.appendleft((message, handler))
            self._update_pause(session, backlog)

    def call_after_backlog(self, session: Session, function: Callable[[], None]) -> None:
        """Call ``function`` after the waiting frames have been handled, or immediately if there are none."""
        backlog = self.backlogs.get(session)
        if backlog is None or not backlog.waiting:
            function()
        else:
            backlog.waiting.append((PLACEHOLDER, lambda session, message: function()))

    def drain(self, session: Session) -> None:
        """Handle waiting frames in order until one of them has to wait again."""
        backlog = self.backlogs.get(session)
        if backlog is None:
            return

        waiting = backlog.waiting
        while waiting and not backlog.is_postponed and self._handle_next(session, backlog):
            if waiting:
                self.end_turn_if_over(session)

        if not waiting and not backlog.in_flight and not backlog.is_postponed:
            self.backlogs.pop(session, None)
        self._update_pause(session, backlog)

    def _handle_next(self, session: Session, backlog: SessionBacklog) -> bool:
        """Handle the first waiting frame. Return False if it must wait for a store or a hook."""
        message, handler = backlog.waiting[0]
        if session in self._suspended_sessions or session.ended or not self._can_start(backlog, session, message):
            return False
        backlog.waiting.popleft()
        try:
            handler(session, message)
        except Exception:  # noqa: BLE001 - a bug in one handler must not block the frames after it
            log.failure("routing {kind} of {session!r}", kind=kinds.KINDS.get(message.kind), session=session)
            self._hub.send_error(session, message, errors.InternalError())
        return True

    def end_turn_if_over(self, session: Session) -> None:
        """Make the session's further frames wait for its next turn, if the time of this one is up."""
        if not self._hub.turns.is_over(session) or session.ended:
            return
        backlog = self.backlogs.setdefault(session, SessionBacklog())
        if not backlog.is_postponed:
            backlog.is_postponed = True
            self._hub.turns.wait(partial(self._take_turn, session, backlog))

    def is_postponed(self, session: Session) -> bool:
        """Return whether the session's frames are waiting for its next turn."""
        backlog = self.backlogs.get(session)
        return backlog is not None and backlog.is_postponed

    def _take_turn(self, session: Session, backlog: SessionBacklog) -> bool:
        backlog.is_postponed = False
        self.drain(session)
        return backlog.is_postponed

    def on_session_attached(self, session: Session) -> None:
        """Pause the session's new connection if its previous one was paused."""
        backlog = self.backlogs.get(session)
        if backlog is not None and backlog.paused and session.peer is not None:
            session.peer.pause(PAUSE_REASON)

    def discard_session(self, session: Session) -> None:
        """Discard the waiting frames of a session that has ended."""
        self.backlogs.pop(session, None)

    def _can_start(self, backlog: SessionBacklog, session: Session, message: Message) -> bool:
        """Return whether a frame can be handled now.

        A frame can be handled if no write is in flight, or if the frame goes to the same store as the writes in flight.
        """
        if not backlog.in_flight:
            return True
        return backlog.store_name != "" and self._store_for(session, message) == backlog.store_name

    def _update_pause(self, session: Session, backlog: SessionBacklog) -> None:
        """Pause or resume reading from the session's connection.

        A paused connection is resumed when no frames are waiting and the number of writes in flight has fallen to half
        of ``history.under_way_max``.
        """
        limit = self._hub.config.history.under_way_max
        in_flight = backlog.in_flight
        is_still_draining = backlog.paused and in_flight * 2 > limit
        should_pause = bool(backlog.waiting) or in_flight >= limit or is_still_draining
        if should_pause == backlog.paused:
            return

        backlog.paused = should_pause
        if session.peer is None:
            return
        if should_pause:
            session.peer.pause(PAUSE_REASON)
        else:
            session.peer.resume(PAUSE_REASON)
