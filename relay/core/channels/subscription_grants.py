"""Checks subscription tokens, and keeps the grants that record why subscriptions were admitted.

A token authorizes one subscription, through either its ``channel`` claim or its permissions. While the subscription
lasts, the token also allows history and presence requests for the channel. It allows publishing too, if the token's own
permissions include that.

When the token expires or is revoked, the server sends ``unsubscribe`` with the reason. Subscribing again with a new
token before then renews the subscription without missing events.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from relay import errors
from relay.core.authorization import require, subscription_request
from relay.core.channel_access import Reason, SubscriptionGrant, grant_of, guard_of, is_admitted
from relay.core.identity import Identity
from relay.dialects.base import PersistentSessionState
from relay.wire import names
from relay.wire._client_claim import names_another_session

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerCall


def grant_for(session: Session, token: Identity, name: str) -> SubscriptionGrant:
    """Check that ``token`` lets ``session`` subscribe to ``name``, and return the grant.

    ``token.channel`` is one name in relay's spelling, never a pattern.

    Raises:
        Denied: If the token is for another realm, user, session or channel.
    """
    if token.realm != session.realm.name:
        raise errors.Denied(f"the subscription token is for another realm, {token.realm}")
    if token.user not in ("", session.user):
        raise errors.Denied(f"the subscription token is for another user, {token.user}")
    if session.user and not token.user and token.source.startswith("jwt:"):
        raise errors.Denied("the subscription token is for a guest, but this session has a user")
    if names_another_session(token.client_claim, session.id):
        raise errors.Denied("the subscription token is for another session (its `client` claim); fetch a new token")
    if token.channel:
        if names.is_pattern(name) or name != token.channel:
            text = f"the subscription token is for the channel {token.channel}, not for {name}"
            if name == names.to_name(token.channel, ":"):
                text += "; if its issuer separates segments with colons, set channel_spelling of auth.jwt"
            raise errors.Denied(text)
    elif guard := guard_of(session, name):
        raise errors.Denied(f"{name} needs approval ({guard}); use a token with a `channel` claim, or no token")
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
        if grant is None or not (name in session.subscriptions or name.startswith(names.GROUP_PREFIX)):
            return
        if session.grants is None:
            session.grants = {}
        session.grants[name] = grant
        if session.persistent is not None:
            session.persistent.mark_core_changed()

        token = grant.token
        if token is not None and token.token_id:
            self._by_token.setdefault((token.realm, token.token_id), {})[session, name] = token
        if grant.expires_at is not None:
            remaining_s = max(0.0, grant.expires_at - self._hub.clock_watch.now())
            self._timers[session, name] = self._hub.wheel.call_later(remaining_s, lambda: self.expire(session, name))

    def set_by_server(self, session: Session, name: str) -> None:
        """Record that a plugin made a subscription, unless the login or a token admits it anyway."""
        self._lift_limits(session, name)
        grant = grant_of(session, name)
        has_token = grant is not None and grant.token is not None
        authorizer = self._hub.authorizer
        refusal = None if authorizer is None else authorizer.refusal_by_rules(session, subscription_request(name))
        if not has_token and (refusal is not None or not is_admitted(session, name, None)):
            self.set(session, name, SubscriptionGrant(Reason.SERVER, session.user))

    def set_until(self, session: Session, name: str, expires_at: float) -> None:
        """Record that the session's login has subscribed it until the Unix time ``expires_at``."""
        self.set(session, name, SubscriptionGrant(Reason.SERVER, session.user, expires_at, ends_with_user=True))

    def move_limit(self, session: Session, name: str, expires_at: float | None) -> None:
        """Change the end of a subscription that ``set_until`` has limited. With None, it no longer ends."""
        grant = grant_of(session, name)
        if grant is None or not grant.ends_with_user:
            return
        if expires_at is None:
            self.forget(session, name)
        else:
            self.set_until(session, name, expires_at)

    def set_by_membership(self, session: Session, name: str) -> None:
        """Record that a membership made a subscription, unless a token admits it."""
        self._lift_limits(session, name)
        grant = grant_of(session, name)
        if grant is not None and grant.token is not None:
            return
        # A stored session can miss the membership's removal, so it needs the record even if its login suffices.
        if isinstance(session.protocol_state, PersistentSessionState) or not is_admitted(session, name, None):
            self.set(session, name, SubscriptionGrant(Reason.MEMBERSHIP, session.user))

    def _lift_limits(self, session: Session, name: str) -> None:
        """Keep an operator's limited subscription from ending the unlimited one that replaces it."""
        grant = grant_of(session, name)
        if grant is not None and grant.ends_with_user:
            self.forget(session, name)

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

        if grant.token is None:
            return
        key = grant.token.realm, grant.token.token_id
        if key in self._by_token:
            del self._by_token[key][session, name]
            if not self._by_token[key]:
                del self._by_token[key]

    def expire(self, session: Session, name: str) -> None:
        """End a subscription whose grant has reached its end time."""
        grant = grant_of(session, name)
        subject = "application's approval" if grant is None or grant.token is None else "subscription token"
        # Forget it first: even if it is pending, an approval covered the events that were buffered until now.
        self.forget(session, name)
        self._revoke(session, name, errors.Expired(f"the {subject} has expired"))
