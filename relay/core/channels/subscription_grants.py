"""Subscription tokens, which let a session subscribe to a channel that its own permissions do not allow.

A token authorizes one subscription, through either its ``channel`` claim or its permissions. While the subscription
lasts, the token also allows history and presence requests for the channel. It allows publishing too, if the token's own
permissions include that.

When the token expires or is revoked, the server sends ``unsubscribe`` with the reason. Subscribing again with a new
token before then renews the subscription without missing events.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import attrs

from relay import errors
from relay.config.auth import Permit
from relay.core.authorization import has_subscribe_hook, is_allowed, require
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.wire import names

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerCall


@attrs.frozen
class SubscriptionGrant:
    """The identity in a subscription token, and the permissions that it gives for one subscription."""

    token: Identity
    permissions: Permissions

    @classmethod
    def of(cls, token: Identity, name: str) -> SubscriptionGrant:
        """Build the grant for a subscription to ``name``. The caller has checked that the token is for this channel."""
        if not token.channel:
            return cls(token, token.permissions)
        # The issuer's default permissions are meant for logins, so only the token's own can allow publishing.
        may_publish = token.own_permissions and is_allowed(token.permissions, "publish", "channel", name)
        permit = Permit(subscribe=(name,), presence=(name,), publish=(name,) if may_publish else ())
        return cls(token, Permissions(permit, token.user))

    @classmethod
    def until(cls, login: Identity, expires_at: float) -> SubscriptionGrant:
        """Build a grant that adds nothing to the permissions of ``login``, but ends the subscription at a Unix time."""
        return cls(attrs.evolve(login, expires_at=expires_at), login.permissions)

    def lifetime(self, now: float) -> dict[str, object]:
        """Return the fields to add to the subscribe reply, which tell the client when to renew the token."""
        expires_at = self.token.expires_at
        return {} if expires_at is None else {"expires_in_ms": max(0, int((expires_at - now) * 1000))}


def grant_for(session: Session, token: Identity, name: str) -> SubscriptionGrant:
    """Check that ``token`` lets ``session`` subscribe to ``name``, and return the grant.

    The ``channel`` claim is the name itself (``chat.1``) or its Centrifuge spelling (``chat:1``), never a pattern.

    Raises:
        Denied: If the token is for another realm, user or channel.
    """
    if token.realm != session.realm.name:
        raise errors.Denied(f"the subscription token is for another realm, {token.realm}")
    if token.user not in ("", session.user):
        raise errors.Denied(f"the subscription token is for another user, {token.user}")
    if session.user and not token.user and token.source.startswith("jwt:"):
        raise errors.Denied("the subscription token is for a guest, but this session has a user")
    if token.channel:
        if names.is_pattern(name) or name not in (token.channel, names.to_name(token.channel, ":")):
            raise errors.Denied(f"the subscription token is for the channel {token.channel}, not for {name}")
    elif has_subscribe_hook(session, name):
        raise errors.Denied(f"{name} needs approval (http_hooks); use a token with a `channel` claim, or no token")
    elif not name.startswith("$"):
        try:
            require(token.permissions, "subscribe", "channel", name)
        except errors.Denied as error:
            raise errors.Denied(f"the subscription token has no `channel` claim, and {error}") from None
    return SubscriptionGrant.of(token, name)


class SubscriptionGrants:
    """Maintains ``Session.grants``.

    When a grant expires, ``revoke`` is called with the session, the channel and an error.
    """

    def __init__(self, hub: Hub, revoke: Callable[[Session, str, errors.RelayError], object]) -> None:
        self._hub = hub
        self._revoke = revoke
        self._timers: dict[tuple[Session, str], TimerCall] = {}
        self._by_token: dict[tuple[str, str], dict[tuple[Session, str], Identity]] = {}

    def __len__(self) -> int:
        return len(self._timers)

    def of_token(self, realm: str, token_id: str) -> dict[tuple[Session, str], Identity]:
        """Return the subscriptions that were made with a token.

        Each is identified by its session and channel name, and comes with the identity in its token.
        """
        return dict(self._by_token.get((realm, token_id), ()))

    def set(self, session: Session, name: str, grant: SubscriptionGrant | None) -> None:
        """Record a subscription's grant. ``grant`` is None if it uses the session's own permissions."""
        self.forget(session, name)
        if grant is None or name not in session.subscriptions:
            return
        if session.grants is None:
            session.grants = {}
        session.grants[name] = grant

        token = grant.token
        if token.token_id:
            self._by_token.setdefault((token.realm, token.token_id), {})[session, name] = token
        if token.expires_at is not None:
            remaining_s = max(0.0, token.expires_at - self._hub.clock_watch.now())
            self._timers[session, name] = self._hub.wheel.call_later(remaining_s, lambda: self._expire(session, name))

    def forget(self, session: Session, name: str) -> None:
        """Remove a subscription's grant, if it has one."""
        grant = None if session.grants is None else session.grants.pop(name, None)
        if grant is None:
            return
        if not session.grants:
            session.grants = None

        timer = self._timers.pop((session, name), None)
        if timer is not None:
            timer.cancel()

        key = grant.token.realm, grant.token.token_id
        if key in self._by_token:
            del self._by_token[key][session, name]
            if not self._by_token[key]:
                del self._by_token[key]

    def _expire(self, session: Session, name: str) -> None:
        del self._timers[session, name]
        self._revoke(session, name, errors.Expired("the subscription token has expired"))
