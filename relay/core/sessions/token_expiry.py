"""The end of a session's proof: the client is asked for a new one before, and without it the session is closed."""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

from relay.wire import kinds
from relay.wire.handshake import write

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session


class TokenExpiry:
    """One per node: ``watch`` a session once its identity is known, ``unwatch`` it when it ends or takes another."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        hub.clock_watch.tell.append(self._clock_set)

    def watch(self, session: Session, left_s_min: float = 0.0) -> None:
        """Ask for a new proof ``expiry_warning_s`` before the end, and close at the end; ``left_s_min``: not before."""
        expires_at = session.identity.expires_at
        if expires_at is None:
            return
        left_s = max(expires_at - self._hub.clock_watch.now(), left_s_min)
        warning_s = self._hub.config.auth.expiry_warning_s
        if left_s > warning_s:
            session.expiry = self._hub.wheel.after(left_s - warning_s, lambda: self._warn(session, warning_s))
        else:
            self._warn(session, left_s)

    def unwatch(self, session: Session) -> None:
        """Forget it."""
        if session.expiry is not None:
            session.expiry.cancel()
            session.expiry = None

    def _warn(self, session: Session, left_s: float) -> None:
        session.send(write(kinds.REFRESH, {"expires_in_ms": int(left_s * 1000)}))
        session.expiry = self._hub.wheel.after(left_s, lambda: self._over(session))

    def _over(self, session: Session) -> None:
        session.close(kinds.EXPIRED, "the credentials have expired")

    def _clock_set(self, by_s: float) -> None:
        """An end at a time of day is one of the new clock, after the usual warning; a length of time stays as long,
        that of the session, too."""
        for session in list(self._hub.sessions.values()):
            session.started_at += by_s
            identity = session.identity
            if identity.expires_at is None:
                continue
            if identity.expires_in:
                session.identity = attrs.evolve(identity, expires_at=identity.expires_at + by_s)
            else:
                self.unwatch(session)
                self.watch(session, self._hub.config.auth.expiry_warning_s)
