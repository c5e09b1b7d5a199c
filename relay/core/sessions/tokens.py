"""Tracks the credentials of sessions: which sessions use a token, and when their credentials expire."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import attrs

from relay.wire import kinds
from relay.wire.handshake import write

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session


class TokenIndex:
    """Finds sessions by token, and closes sessions whose credentials expire. There is one per node.

    A client is asked to refresh its credentials ``auth.expiry_warning_s`` before they expire. However, it is not asked
    until it has used up half of the lifetime that the credentials had left when it presented them. Without that wait, a
    client with short-lived tokens would refresh them in a busy loop.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._by_token: dict[tuple[str, str], dict[Session, None]] = {}
        self._by_original_user: dict[tuple[str, str], dict[Session, None]] = {}
        """The sessions that ``bind`` has assigned to a different user.

        The key is the realm and the user that the session originally logged in as.
        """
        self.on_expiring: Callable[[Session], None] | None = None
        """Called when a session is asked to refresh its credentials."""
        hub.clock_watch.listeners.append(self._on_clock_jump)

    def of_token(self, realm: str, token_id: str) -> list[Session]:
        """Return the sessions that authenticated with a token."""
        return list(self._by_token.get((realm, token_id), ()))

    def of_user(self, realm: str, user: str) -> list[Session]:
        """Return the sessions that are bound to a user or that authenticated as that user.

        In-process sessions are left out, because they have no credential to revoke.
        """
        local_realm = self._hub.realms.get(realm)
        bound = () if local_realm is None else local_realm.users.get(user, ())
        sessions = [*bound, *self._by_original_user.get((realm, user), ())]
        return [session for session in sessions if not session.is_in_process]

    def watch(self, session: Session) -> None:
        """Start tracking a session. Call this whenever it gets a new identity."""
        identity = session.identity
        for token_id in (identity.token_id, identity.login_id):
            if token_id:
                self._by_token.setdefault((identity.realm, token_id), {})[session] = None
        if identity.owner != identity.user:
            self._by_original_user.setdefault((identity.realm, identity.owner), {})[session] = None
        self._start_timer(session, paced=True)

    def unwatch(self, session: Session) -> None:
        """Stop tracking a session. Call this before its identity changes, and when it ends."""
        self._cancel_timer(session)
        identity = session.identity
        for index, name in (
            (self._by_token, identity.token_id),
            (self._by_token, identity.login_id),
            (self._by_original_user, identity.owner),
        ):
            sessions = index.get((identity.realm, name))
            if sessions is not None:
                sessions.pop(session, None)
                if not sessions:
                    del index[identity.realm, name]

    def expire(self, session: Session, within_s: float) -> None:
        """Require new credentials within ``within_s`` seconds, unless the current ones expire sooner."""
        session.identity = attrs.evolve(session.identity, needs_new_credential=True)
        old_expiry = session.identity.expires_at
        new_expiry = self._hub.clock_watch.now() + within_s
        if old_expiry is None or new_expiry < old_expiry:
            self._cancel_timer(session)
            session.identity = attrs.evolve(session.identity, expires_at=new_expiry, expires_in=True)
            self._start_timer(session)
        if session.persistent is not None:
            session.persistent.mark_core_changed()

    def report_if_expiring(self, session: Session) -> None:
        """Call ``on_expiring`` if the session's credentials are about to expire."""
        expires_at = session.identity.expires_at
        if self.on_expiring is None or expires_at is None:
            return
        if expires_at - self._hub.clock_watch.now() <= self._hub.config.auth.expiry_warning_s:
            self.on_expiring(session)

    def extend(self, session: Session, lifetime_s: float | None) -> None:
        """Let a session's credentials expire in ``lifetime_s`` seconds, or never if that is None."""
        self._cancel_timer(session)
        expires_at = None if lifetime_s is None else self._hub.clock_watch.now() + lifetime_s
        session.identity = attrs.evolve(
            session.identity, expires_at=expires_at, expires_in=True, extended_for_s=lifetime_s
        )
        self._start_timer(session, paced=True)
        if session.persistent is not None:
            session.persistent.mark_core_changed()

    def _start_timer(self, session: Session, remaining_s_min: float = 0.0, paced: bool = False) -> None:
        """Schedule the refresh request and the expiry, leaving the client at least ``remaining_s_min`` seconds.

        If ``paced`` is true, the refresh request is not sent until at least half of the remaining time has passed.
        """
        expires_at = session.identity.expires_at
        if expires_at is None:
            return

        remaining_s = max(expires_at - self._hub.clock_watch.now(), remaining_s_min)
        warning_s = self._hub.config.auth.expiry_warning_s
        if paced:
            warning_s = min(warning_s, remaining_s / 2)

        deadline = self._hub.wheel.clock.seconds() + remaining_s
        if remaining_s > warning_s:
            session.expiry_timer = self._hub.wheel.call_later(
                remaining_s - warning_s, lambda: self._request_refresh(session, warning_s, deadline)
            )
        else:
            self._request_refresh(session, remaining_s, deadline)

    def _cancel_timer(self, session: Session) -> None:
        if session.expiry_timer is not None:
            session.expiry_timer.cancel()
            session.expiry_timer = None

    def _request_refresh(self, session: Session, remaining_s: float, deadline: float) -> None:
        """Ask the client for new credentials, and schedule the session's expiry.

        The session expires at ``deadline``, even if this method was called late.
        """
        wheel = self._hub.wheel
        session.expiry_timer = wheel.call_later(
            max(0.0, deadline - wheel.clock.seconds()), lambda: self._close_expired(session)
        )
        if remaining_s <= 0 and session.peer is None:
            return  # A stored session can be restored many times after its credentials have expired.

        request = write(kinds.REFRESH, {"expires_in_ms": int(remaining_s * 1000)})
        if session.identity.needs_new_credential:
            request.fields = {kinds.NEEDS_CREDENTIAL: True}
        session.send(request)
        if self.on_expiring is not None:
            self.on_expiring(session)

    def _close_expired(self, session: Session) -> None:
        session.close(kinds.EXPIRED, "the credentials have expired")

    def _on_clock_jump(self, by_s: float) -> None:
        """Adjust to a jump of the wall clock by ``by_s`` seconds.

        A credential with an absolute expiry time expires when the new clock reaches that time, but the client still
        gets the usual time to refresh it. The jump does not affect relative expiry times or the age of a session.
        """
        for session in list(self._hub.sessions.values()):
            session.started_at += by_s
            identity = session.identity
            if identity.expires_at is None:
                continue
            if identity.expires_in:
                session.identity = attrs.evolve(identity, expires_at=identity.expires_at + by_s)
            else:
                self._cancel_timer(session)
                self._start_timer(session, self._hub.config.auth.expiry_warning_s)
