"""Decides whether a view of last values may open, and whether it may continue.

Hooks and authorizers are asked only about the request that opens a view. Everything that needs no waiting is checked
again before each reply. If their answer may no longer hold, the check raises ``Expired``, and the client opens the view
again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from relay import errors
from relay.core.channel_access import (
    SubscriptionGrant,
    authorize_read,
    check_subscription,
    is_admitted,
    needs_deny_filter,
    read_needs_approval,
)

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session

RevalidateToken = Callable[["Identity"], "Identity"]
"""Returns a subscription token with its present permissions, or raises ``Denied`` or ``Expired``."""


class ViewAccess:
    """The reason for which a session may view ``pattern``.

    Args:
        grant: A subscription token or a hook's approval, if the view was opened with one.
        revalidate: Required if ``grant`` has a token.

    Attributes:
        rights: The parts of the login that approvals and the selection of channels depend on.
    """

    def __init__(
        self, session: Session, pattern: str, grant: SubscriptionGrant | None, revalidate: RevalidateToken | None
    ) -> None:
        self._session = session
        self._pattern = pattern
        self._grant = grant
        self._revalidate = revalidate
        self._identity = session.identity
        self.rights = _rights_of(session.identity, pattern)

    def check(self) -> None:
        """Raise ``Denied`` if the view must end, or ``Expired`` if it must be opened again."""
        session = self._session
        if session.identity is not self._identity:
            if _rights_of(session.identity, self._pattern) != self.rights:
                raise errors.Expired("the session's rights have changed; open the view again")
            self._identity = session.identity

        if self._grant is not None:
            self._check_grant(self._grant)
        elif not is_admitted(session, self._pattern, None):
            # As for any read of last values, one of the session's subscriptions may allow it.
            authorize_read(session, "subscribe", self._pattern)
            if read_needs_approval(session, "subscribe", self._pattern):
                raise errors.Expired(f"{self._pattern} now needs the application's approval; open the view again")

    def _check_grant(self, grant: SubscriptionGrant) -> None:
        if grant.expires_at is not None and grant.expires_at <= self._session.hub.unix_time():
            subject = "application's approval" if grant.token is None else "subscription token"
            raise errors.Expired(f"the {subject} has expired")

        if grant.token is not None:
            assert self._revalidate is not None
            token = self._revalidate(grant.token)
            if token is not grant.token:
                grant = self._grant = SubscriptionGrant.of(token, self._pattern)
        check_subscription(self._session, self._pattern, grant)


def _rights_of(identity: Identity, pattern: str) -> object:
    permissions = identity.permissions
    # Joining a room must not restart every view. A lost room is noticed by the check of the permissions.
    rooms = permissions.rooms if needs_deny_filter(permissions, pattern) else ()
    principal = identity.user, identity.acting_user, identity.known_as, identity.rules_digest
    return permissions.permit, rooms, principal
