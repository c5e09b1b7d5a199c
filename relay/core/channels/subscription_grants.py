"""Subscription tokens, which authorize a single subscription and can expire before the session does.

A client subscribes with a token for its own user, and the token's permissions apply to that subscription. When the
token expires, the server sends ``unsubscribe`` with the error ``expired``. Subscribing again with a new token before
then renews the subscription without missing events.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import attrs

from relay import errors
from relay.config.auth import Permit as Allowed
from relay.core.permissions import Permissions

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerCall


@attrs.frozen
class SubscriptionGrant:
    """The permissions for one subscription. ``expires_at`` is in Unix seconds, or None if they do not expire."""

    permissions: Permissions
    expires_at: float | None = None


def permit_of(session: Session, proof: Identity, name: str = "") -> SubscriptionGrant:
    """Build a grant from a subscription token's identity. If ``name`` is given, it covers exactly that channel.

    Raises:
        Denied: If the token is for another user or realm.
    """
    if proof.realm != session.realm.name or proof.user not in ("", session.user):
        raise errors.Denied("the token is for another user or realm")
    if name:
        known = session.identity.permissions.permit
        return SubscriptionGrant(
            Permissions(Allowed(subscribe=(name,), presence=known.presence), session.user), proof.expires_at
        )
    return SubscriptionGrant(proof.permissions, proof.expires_at)


class SubscriptionGrants:
    """Ends subscriptions when their grants expire, by calling ``revoke`` with the session, channel and error."""

    def __init__(self, hub: Hub, revoke: Callable[[Session, str, errors.RelayError], object]) -> None:
        self._hub = hub
        self._revoke = revoke
        self._expiries: dict[tuple[Session, str], tuple[TimerCall, float]] = {}

    def __len__(self) -> int:
        return len(self._expiries)

    def set(self, session: Session, name: str, permit: SubscriptionGrant | None) -> None:
        """Schedule a subscription's expiry. ``permit`` is None if it uses the session's own permissions."""
        self.forget(session, name)
        if permit is None or permit.expires_at is None or name not in session.subscriptions:
            return
        left_s = max(0.0, permit.expires_at - self._hub.clock_watch.now())
        call = self._hub.wheel.after(left_s, lambda: self._expire(session, name))
        self._expiries[session, name] = call, permit.expires_at

    def end(self, session: Session, name: str) -> float | None:
        """Return a subscription's expiry in Unix seconds, or None if it has none."""
        found = self._expiries.get((session, name))
        return None if found is None else found[1]

    def forget(self, session: Session, name: str) -> None:
        """Cancel a subscription's expiry timer."""
        if self._expiries:
            found = self._expiries.pop((session, name), None)
            if found is not None:
                found[0].cancel()

    def _expire(self, session: Session, name: str) -> None:
        del self._expiries[session, name]
        self._revoke(session, name, errors.Expired("the permission for this channel has expired"))
