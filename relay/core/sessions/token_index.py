"""The proofs of identity that sessions were let in with: which sessions a token has, and when a proof runs out."""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

from relay.core.sessions.token_expiry import TokenExpiry

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session


class TokenIndex:
    """One per node: ``watch`` a session once its identity is known, ``unwatch`` it when it ends or takes another."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._expiry = TokenExpiry(hub)
        self._tokens: dict[tuple[str, str], dict[Session, None]] = {}

    def of_token(self, realm: str, token_id: str) -> list[Session]:
        """The sessions that came with a token."""
        return list(self._tokens.get((realm, token_id), ()))

    def watch(self, session: Session) -> None:
        """A session has a new identity."""
        identity = session.identity
        if identity.token_id:
            self._tokens.setdefault((identity.realm, identity.token_id), {})[session] = None
        self._expiry.watch(session)

    def unwatch(self, session: Session) -> None:
        """Its identity changes, or it has ended."""
        self._expiry.unwatch(session)
        key = (session.identity.realm, session.identity.token_id)
        sessions = self._tokens.get(key)
        if sessions is not None:
            sessions.pop(session, None)
            if not sessions:
                del self._tokens[key]

    def expire(self, session: Session, within_s: float) -> None:
        """Want a new proof within that time, or sooner when the one it has runs out."""
        before, until = session.identity.expires_at, self._hub.clock_watch.now() + within_s
        if before is None or until < before:
            self._expiry.unwatch(session)
            session.identity = attrs.evolve(session.identity, expires_at=until, expires_in=True)
            self._expiry.watch(session)
