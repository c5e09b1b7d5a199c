"""Tells a client which user a plugin has assigned to its session.

A client keeps its unsent messages when it loses its session, and must not send them under another user's name. So it
has to know the user of both sessions. The welcome does not suffice, because a plugin can change the user afterwards.

With the feature ``bind``, each such change is reported in a ``bind`` frame. With ``await_bind``, the client also learns
when the ``session_started`` hooks have ended, and holds its messages until then. That wait is limited here and not in
the client, which could not tell a slow hook from a stalled connection.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred, DeferredList

from relay.wire import kinds
from relay.wire.handshake import AWAIT_BIND_FEATURE, BIND_FEATURE, BindNotice, Hello, write

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerEntry

HOOK_WAIT_S: Final = 3.0
"""How long a client waits for the ``session_started`` hooks. Some run for as long as their session."""


def awaits_bind(hub: Hub, hello: Hello) -> bool:
    """Return whether the client wants to hear the result of the ``session_started`` hooks, and there are any."""
    return AWAIT_BIND_FEATURE in hello.features and hub.hooks.session_started is not None


class BindNotices:
    """Sends the ``bind`` frames of one node."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._hook_timeouts: dict[Session, TimerEntry] = {}

    def on_started(self, session: Session, hello: Hello, running_hooks: Sequence[Deferred[Any]]) -> None:
        """Report a new session's user now, and again when ``running_hooks`` have ended."""
        if not awaits_bind(self._hub, hello):
            return
        _send(session, final=not running_hooks)
        if running_hooks:
            timeout = self._hub.wheel.call_later(HOOK_WAIT_S, lambda: self._end_wait(session, unsure=True))
            self._hook_timeouts[session] = timeout
            DeferredList(running_hooks).addCallback(lambda _: self._end_wait(session, unsure=False))

    def on_resumed(self, session: Session, hello: Hello) -> None:
        """Report the user of a resumed session. If it has migrated, its previous node may have left that undone."""
        may_have_missed_notice = not session.wants_bind_notices and session.identity.subject is not None
        session.wants_bind_notices = BIND_FEATURE in hello.features
        if awaits_bind(self._hub, hello):
            _send(session, final=session not in self._hook_timeouts)
        elif may_have_missed_notice:
            self.on_bound(session)

    def on_bound(self, session: Session) -> None:
        """Report that a plugin has set the session's user."""
        if session.wants_bind_notices:
            _send(session)

    def _end_wait(self, session: Session, unsure: bool) -> None:
        timeout = self._hook_timeouts.pop(session, None)
        if timeout is not None:
            timeout.cancel()
            _send(session, final=True, unsure=unsure)


def _send(session: Session, final: bool = False, unsure: bool = False) -> None:
    session.send(write(kinds.BIND, BindNotice(session.user, final, unsure)))
