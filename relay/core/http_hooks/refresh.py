"""Asks an HTTP hook to extend the sessions whose credentials are about to expire."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import attrs
from twisted.internet.defer import Deferred

from relay.core.http_hooks.hook import HookClient
from relay.errors import RelayError

if TYPE_CHECKING:
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session

RETRY_S: Final = 3.0
RENEWAL_S_MIN: Final = 5.0
"""Keeps a client that logs in just before its token expires from having the hook asked in a busy loop."""
APPLICATION_SOURCES: Final = ("http:", "jwt:")
"""The credentials that the application has issued. It cannot extend others, such as API tickets."""


class SessionRefresher:
    """Extends sessions through the refresh hook. A session that is not extended expires as usual."""

    def __init__(self, hook: HookClient, sessions: SessionManager) -> None:
        self._hook = hook
        self._sessions = sessions

    def refresh(self, session: Session) -> None:
        """Start asking the hook about ``session``."""
        if session.identity.source.startswith(APPLICATION_SOURCES):
            self._start_attempt(session, session.identity.expires_at)

    def _start_attempt(self, session: Session, expires_at: float | None) -> None:
        if _may_extend(session, expires_at):
            Deferred.fromCoroutine(self._attempt(session, expires_at))

    async def _attempt(self, session: Session, expires_at: float | None) -> None:
        hub = session.hub
        try:
            response = await self._hook.request(session)
            self._sessions.rights.revalidate(session.identity)  # a token whose key was replaced must still expire
        except RelayError as error:
            if error.temporary:
                hub.wheel.call_later(RETRY_S, partial(self._start_attempt, session, expires_at))
            return
        if not _may_extend(session, expires_at):
            return

        if response.meta is not None:
            session.identity = attrs.evolve(session.identity, meta=response.meta)
        lifetime_s = response.expires_in_s
        # In Centrifugo's formats, an approval without a time is the documented way to end a session's expiry.
        if lifetime_s is None and self._hook.settings.format == "relay":
            lifetime_s = _previous_lifetime_s(session)
        self._sessions.tokens.extend(session, lifetime_s)


def _previous_lifetime_s(session: Session) -> float:
    """Return the time for which the session was last extended, or else the time that its login gave it.

    A token's whole lifetime is not used, because an old token would then postpone the next check by its age.
    """
    identity = session.identity
    if identity.extended_for_s is not None:
        return identity.extended_for_s
    assert identity.expires_at is not None  # The hook is asked only about sessions that expire.
    valid_since = identity.authenticated_at or session.started_at
    return max(identity.expires_at - valid_since, RENEWAL_S_MIN)


def _may_extend(session: Session, expires_at: float | None) -> bool:
    """Return whether the session is open, and nothing else has decided about its expiry in the meantime."""
    if session.identity.needs_new_credential:
        return False
    return not session.ended and session.identity.expires_at == expires_at
