"""Permissions for one subscription that end before their session.

subscribe {token} ─▶ who the token speaks for is the session's user ─▶ Permit ─▶ member
the token's end   ─▶ ◀ unsubscribe, with the error ``expired``
before it         ─▶ subscribe {token}: the next one, and nothing is missed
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
    """``expires_at``: Unix seconds; None: it holds as long as the session."""

    permissions: Permissions
    expires_at: float | None = None


def permit_of(session: Session, proof: Identity, name: str = "") -> SubscriptionGrant:
    """What ``proof`` allows ``session``; with ``name``, that channel alone, whatever else it says. Raises ``Denied``
    when it is somebody else's."""
    if proof.realm != session.realm.name or proof.user not in ("", session.user):
        raise errors.Denied("the token is for another user or realm")
    if name:
        known = session.identity.permissions.permit
        return SubscriptionGrant(
            Permissions(Allowed(subscribe=(name,), presence=known.presence), session.user), proof.expires_at
        )
    return SubscriptionGrant(proof.permissions, proof.expires_at)


class SubscriptionGrants:
    """Those that end. ``revoke``: ends a subscription, for a reason."""

    def __init__(self, hub: Hub, revoke: Callable[[Session, str, errors.RelayError], object]) -> None:
        self._hub = hub
        self._revoke = revoke
        self._ends: dict[tuple[Session, str], tuple[TimerCall, float]] = {}

    def __len__(self) -> int:
        return len(self._ends)

    def set(self, session: Session, name: str, permit: SubscriptionGrant | None) -> None:
        """``session`` has subscribed to ``name``, by ``permit`` or by its own permissions."""
        self.forget(session, name)
        if permit is None or permit.expires_at is None or name not in session.subscriptions:
            return
        left_s = max(0.0, permit.expires_at - self._hub.clock_watch.now())
        call = self._hub.wheel.after(left_s, lambda: self._over(session, name))
        self._ends[session, name] = call, permit.expires_at

    def end(self, session: Session, name: str) -> float | None:
        """When the subscription ends, as Unix time; None: with its session."""
        found = self._ends.get((session, name))
        return None if found is None else found[1]

    def forget(self, session: Session, name: str) -> None:
        """The subscription is over, or allowed by something else."""
        if self._ends:
            found = self._ends.pop((session, name), None)
            if found is not None:
                found[0].cancel()

    def _over(self, session: Session, name: str) -> None:
        del self._ends[session, name]
        self._revoke(session, name, errors.Expired("the permission for this channel has expired"))
