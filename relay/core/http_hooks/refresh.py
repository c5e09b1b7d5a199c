"""Asks an HTTP hook to extend the sessions whose credentials are about to expire."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

import attrs
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.core.http_hooks.hook import HookClient
from relay.errors import RelayError

if TYPE_CHECKING:
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session

log = Logger(namespace="relay.core.auth.callout")

RETRY_S: Final = 3.0
APPLICATION_SOURCES: Final = ("http:", "jwt:")
"""The credentials that the application has issued. It cannot extend others, such as API tickets."""


class SessionRefresher:
    """Extends sessions through the refresh hook. A session that is not extended expires as usual."""

    def __init__(self, hook: HookClient, sessions: SessionManager) -> None:
        self._hook = hook
        self._sessions = sessions
        self._has_warned_of_lifetime = False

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
        if response.expires_in_s is None:
            self._warn_of_missing_lifetime()
        self._sessions.tokens.extend(session, response.expires_in_s)

    def _warn_of_missing_lifetime(self) -> None:
        # In Centrifugo's formats, this is the documented way to end a session's expiry.
        if self._has_warned_of_lifetime or self._hook.settings.format != "relay":
            return
        self._has_warned_of_lifetime = True
        log.warn(
            "http_hooks: the refresh hook has approved a session without expires_in_s, so that session never expires, "
            "and the hook is not asked about it again; return expires_in_s, or answer 403 to let a session expire"
        )


def _may_extend(session: Session, expires_at: float | None) -> bool:
    """Return whether the session is open, and nothing else has decided about its expiry in the meantime."""
    if session.identity.needs_new_credential:
        return False
    return not session.ended and session.identity.expires_at == expires_at
