"""Asks a role's authorizer or rules about what a session holds, once the session has another user or role.

Permissions are rechecked by ``relay.core.sessions.rights``, which never waits. An authorizer is a procedure, so this is
a separate step that may. Rules are answered at once, and then the coroutines here finish without suspending.

Rules can also change under a session, by a reload or a restart, or when it moves to another node. Its identity
therefore has a digest of the rules that it was last held to.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import attrs

from relay import errors
from relay.core.authorization import AccessRequest, subscription_request
from relay.core.channel_access import Reason, grant_of
from relay.core.queues.registry import INBOX

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.router import Router
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session


class _Right(NamedTuple):
    """A subscription, registration or consumer: the request that created it, and a function that ends it."""

    request: AccessRequest
    prefix: str
    end: Callable[[errors.Denied], None]


class RoleChanges:
    """Ends the rights that a session's new user or role is not approved for. There is one per node."""

    def __init__(self, hub: Hub, router: Router, sessions: SessionManager) -> None:
        self._hub = hub
        self._router = router
        self._sessions = sessions

    def needs_approval(self, before: Identity, after: Identity) -> bool:
        """Return whether what was approved for ``before`` has to be approved again for ``after``."""
        return self._hub.authorizer is not None and _principal_of(before) != _principal_of(after)

    async def approve_after(self, session: Session, before: Identity) -> None:
        """Judge the rights of a session whose identity was ``before``. An authorizer that fails approves nothing."""
        identity = session.identity
        if not self.needs_approval(before, identity):
            return
        assert self._hub.authorizer is not None
        for right in list(self._rights_of(session)):
            if session.ended or _principal_of(session.identity) != _principal_of(identity):
                return  # A later change has started its own check.
            try:
                await self._hub.authorizer.approve(session, right.request, right.prefix)
            except errors.RelayError as error:
                right.end(errors.Denied(str(error)))

    async def approve_before(self, session: Session, identity: Identity) -> None:
        """Judge the rights of a session that a login with ``identity`` is about to continue.

        Raises:
            RelayError: If the authorizer fails. The client can try again, and so does not lose what is stored for it.
        """
        assert self._hub.authorizer is not None
        for right in list(self._rights_of(session)):
            try:
                await self._hub.authorizer.approve(session, right.request, right.prefix, identity)
            except errors.Denied as error:
                if session.ended or session.migration is not None:
                    return  # The login looks for the device's session again.
                right.end(error)

    def record_rules(self, session: Session) -> None:
        """Note that the current rules of the session's role allow everything that it holds."""
        digest = "" if self._hub.authorizer is None else self._hub.authorizer.rules_digest(session)
        if digest != session.identity.rules_digest:
            session.identity = attrs.evolve(session.identity, rules_digest=digest)
            if session.persistent is not None:
                session.persistent.mark_core_changed()

    def apply_changed_rules(self, session: Session) -> None:
        """End the rights that the rules of the session's role refuse, if those have changed since ``record_rules``."""
        previous_digest = session.identity.rules_digest
        self.record_rules(session)
        # Stored by relay 0.8: no digest, and no mark on the subscriptions that a plugin made, so all of them stay.
        if previous_digest in (None, session.identity.rules_digest) or self._hub.authorizer is None:
            return
        for right in list(self._rights_of(session, exempt=(Reason.SERVER, Reason.MEMBERSHIP))):
            refusal = self._hub.authorizer.refusal_by_rules(session, right.request, right.prefix)
            if refusal is not None and not session.ended:
                right.end(refusal)

    def _rights_of(self, session: Session, exempt: tuple[Reason, ...] = (Reason.SERVER,)) -> Iterator[_Right]:
        rights = self._sessions.rights
        configured = self._sessions.server_subscriptions(session)
        for name in self._router.channels.names_of(session):
            grant = grant_of(session, name)
            if name in configured or (grant is not None and grant.reason in exempt):
                continue
            subscription = session.subscriptions.get(name)
            for prefix in ("",) if subscription is None else subscription.prefixes:
                end = partial(rights.end_subscription, session, name, prefix)
                yield _Right(subscription_request(name), prefix, end)

        for key, registration in session.registrations.items():
            request = AccessRequest("register", "procedure", registration.procedure.name)
            yield _Right(request, registration.procedure.prefix, partial(rights.end_registration, session, key))

        for name in self._router.queues.sessions.sessions.get(session, ()):
            if name != INBOX:
                yield _Right(AccessRequest("consume", "queue", name), "", partial(rights.end_consumer, session, name))


def _principal_of(identity: Identity) -> tuple[str, str]:
    return identity.acting_user, identity.known_as
