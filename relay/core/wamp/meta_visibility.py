"""Limits the WAMP meta API to what a client could also learn through presence."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay.core.auth.dynamic import authorizer_for
from relay.core.authorization import is_explicitly_allowed, session_may
from relay.core.channel_access import may_see_members
from relay.dialects.wamp.uris import wamp_id_of

if TYPE_CHECKING:
    from relay.core.permissions import Action
    from relay.core.sessions.session import Session
    from relay.core.wamp.meta_directory import SessionDescription
    from relay.core.wamp.meta_objects import Kind


class Viewer:
    """A session that calls the meta procedure ``name``, or subscribes to the meta topic ``name``.

    Its methods take names instead of objects, so that the same rules apply to what is in other processes.
    """

    def __init__(self, session: Session, action: Action, name: str) -> None:
        self.session = session
        self._own_id = wamp_id_of(session.id)
        self._is_monitor = is_explicitly_allowed(session.identity.permissions, action, name.removeprefix("$"), "wamp.")
        authorizer = authorizer_for(session.hub.config.auth, session.identity.known_as, session.identity.realm)
        self._has_authorizer = authorizer is not None

    def sees_members(self, kind: Kind, name: str) -> bool:
        """Return whether it may know who subscribes to a channel, or provides a procedure."""
        if kind == "registration":
            return True
        # The authorizer has approved only the meta procedure or topic, and the session's own subscriptions.
        if self._has_authorizer and not self._is_monitor and name not in self.session.subscriptions:
            return False
        return may_see_members(self.session, name, is_monitor=self._is_monitor)

    def sees_target(self, kind: Kind, name: str) -> bool:
        """Return whether it may know that a channel or procedure is in use."""
        return name in self.session.subscriptions or self.sees_members(kind, name)

    def sees_session(self, id_: int, name: str) -> bool:
        """Return whether it may know that a session is online. ``name`` is its user, or else its ID in relay."""
        if self._is_monitor or id_ == self._own_id:
            return True
        return session_may(self.session, "presence", "user", name)

    def sees_details(self, session: SessionDescription) -> bool:
        """Return whether it may know that a session is online, or finds it in a member list that it may read."""
        if self.sees_session(session.id, session.name):
            return True
        return any(self.sees_members("subscription", channel) for channel in session.channels)

    def sees_connection(self, id_: int) -> bool:
        """Return whether it may learn what presence does not show: a session's address, and the claims in its HELLO."""
        return self._is_monitor or id_ == self._own_id
