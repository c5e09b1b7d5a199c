"""Limits the WAMP meta API to what a client could also learn through presence."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay.core.auth.dynamic import authorizer_for
from relay.core.authorization import is_explicitly_allowed, session_may
from relay.core.channel_access import may_see_members
from relay.core.realm import Channel, Procedure

if TYPE_CHECKING:
    from relay.core.permissions import Action
    from relay.core.sessions.session import Session


class Viewer:
    """A session that calls the meta procedure ``name``, or subscribes to the meta topic ``name``."""

    def __init__(self, session: Session, action: Action, name: str) -> None:
        self.session = session
        self.realm = session.realm
        self._is_monitor = is_explicitly_allowed(session.identity.permissions, action, name.removeprefix("$"), "wamp.")
        authorizer = authorizer_for(session.hub.config.auth, session.identity.known_as, session.identity.realm)
        self._has_authorizer = authorizer is not None

    def sees_members(self, target: Channel | Procedure) -> bool:
        """Return whether it may know who subscribes to a channel, or provides a procedure."""
        if isinstance(target, Procedure):
            return True
        # The authorizer has approved only the meta procedure or topic, and the session's own subscriptions.
        if self._has_authorizer and not self._is_monitor and target.name not in self.session.subscriptions:
            return False
        return may_see_members(self.session, target.name, is_monitor=self._is_monitor)

    def sees_target(self, target: Channel | Procedure) -> bool:
        """Return whether it may know that a channel or procedure is in use."""
        return target.name in self.session.subscriptions or self.sees_members(target)

    def sees_session(self, other: Session) -> bool:
        """Return whether it may know that ``other`` is online."""
        if other is self.session or self._is_monitor:
            return True
        return session_may(self.session, "presence", "user", other.user or other.id)

    def sees_as_member(self, other: Session) -> bool:
        """Return whether ``other`` is in a member list that it may read."""
        return any(self.sees_members(subscription.channel) for subscription in other.subscriptions.values())
