"""Ends a session's subscriptions, registrations and consumers when its credential no longer allows them.

A request is authorized once, when it arrives. A subscription, registration, consumer or watch then stays in effect,
even though the session's permissions can change. Every event that can change the permissions therefore triggers two
steps:

    login, bind, refresh ─┐
    resume, migration     ├─▶ review the credential ─▶ recheck everything that the session holds
    restart               │   (revoked? removed from the configuration? other permissions?)
    revocation, reload   ─┘

A subscription ends if the previous identity allowed it and the new one does not. Subscriptions that the server made for
the session are not affected, because they never depended on its permissions.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final

import attrs

from relay import errors
from relay.config.auth import Permit
from relay.core.auth.grant import KeyReplaced
from relay.core.authorization import (
    allows_everything,
    has_subscribe_hook,
    is_allowed,
    is_excluded,
    is_granted_by_login,
    may_subscribe_filtered,
    may_watch_members,
    needs_deny_filter,
    session_may,
    subscription_request,
)
from relay.core.channels.event_filters import install_filter
from relay.core.channels.subscription_grants import SubscriptionGrant
from relay.core.hub import error_message
from relay.core.permissions import Permissions
from relay.core.queues.registry import INBOX
from relay.core.rpc.pending_calls import HandlerCall
from relay.core.rpc.system_access import check_provider
from relay.core.sessions.persistence import FILLER
from relay.core.sessions.session import buffered_bytes
from relay.dialects.base import PersistentSessionState
from relay.wire import kinds
from relay.wire.names import matches

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.router import Router
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session

Review = Callable[["Identity"], "Identity"]
"""Returns an identity with its current permissions, or raises ``Unauthenticated`` if it is no longer valid."""

BATCH_SIZE: Final = 200
"""The number of sessions to review after a reload before yielding to the reactor."""
NO_PERMISSIONS: Final = Permissions(Permit())


class SessionRights:
    """Reviews credentials and rechecks the rights that depend on them. There is one per node.

    Attributes:
        reviewers: The function that reviews each kind of credential. The key is the part of ``Identity.source`` before
            the colon. The function under the key "" handles all other kinds.
    """

    def __init__(self, hub: Hub, router: Router, sessions: SessionManager) -> None:
        self._hub = hub
        self._router = router
        self._sessions = sessions
        self._unreviewed: list[Session] = []
        self._rules = hub.config.channels
        self.reviewers: dict[str, Review] = {"": lambda identity: identity}

    # --- credentials ----------------------------------------------------------------------------------------------

    def revalidate(self, identity: Identity) -> Identity:
        """Return ``identity`` with the permissions that its credential currently grants.

        Raises ``Unauthenticated`` if the credential is no longer valid.
        """
        kind = identity.source.partition(":")[0]
        review = self.reviewers.get(kind) or self.reviewers[""]
        return review(identity)

    def review(self, session: Session) -> bool:
        """Check the session's credentials again and update its permissions. Return False if the session was closed."""
        try:
            identity = self.revalidate(session.identity)
        except errors.Unauthenticated as error:
            warning_s = self._hub.config.auth.expiry_warning_s
            if isinstance(error, KeyReplaced) and session.peer is not None and warning_s:
                # Treat it as an expiry, so that replacing a key does not disconnect the clients that can refresh.
                self._sessions.tokens.expire(session, warning_s)
                self._recheck_grants(session)
                return True
            self.close(session, str(error))
            return False

        if session.migration is not None:
            return True  # it is reviewed again when it arrives or is resumed
        if identity is session.identity:
            self._recheck_grants(session)
            return True

        try:
            self._sessions.replace_identity(session, identity)
        except errors.LimitExceeded as error:  # the configuration gives it more subscriptions than it may have
            self._sessions.close(session, kinds.LIMIT, str(error))
        return not session.ended

    def review_all(self) -> None:
        """Schedule a review of every session.

        It starts in the next reactor iteration, by which time a configuration reload has either completed or been
        rolled back.
        """
        if not self._unreviewed:
            self._hub.clock.callLater(0, self._review_batch)
        self._unreviewed = list(self._hub.sessions.values())

    def _review_batch(self) -> None:
        self._recheck_rules()
        batch = self._unreviewed[-BATCH_SIZE:]
        del self._unreviewed[-BATCH_SIZE:]
        if self._unreviewed:
            self._hub.clock.callLater(0, self._review_batch)
        for session in batch:
            if not session.ended:
                self.review(session)

    def close(self, session: Session, text: str) -> None:
        """Close a session whose credential is no longer valid.

        Its permissions are removed first, so that its last will is not published.
        """
        if session.migration is None:
            session.identity = attrs.evolve(session.identity, permissions=NO_PERMISSIONS)
            for name in list(session.grants or ()):
                self._router.channels.grants.forget(session, name)
        self._sessions.close(session, kinds.REVOKED, text)

    # --- rights ---------------------------------------------------------------------------------------------------

    def recheck(self, session: Session, before: Identity, server_side: Collection[str]) -> None:
        """End the subscriptions, registrations, consumers and calls that the session's new identity does not allow.

        Args:
            before: The session's previous identity.
            server_side: The channels that the server subscribes the new identity to.
        """
        self._recheck_grants(session)
        self._recheck_approvals(session, before, server_side)
        if session.identity.permissions is before.permissions and session.identity.method == before.method:
            return

        self._recheck_subscriptions(session, before, server_side)
        self._recheck_registrations(session)
        self._recheck_consumers(session)
        self._recheck_calls(session)
        for recheck in self._hub.on_identity_changed:
            recheck(session, before)

    def discard_undelivered(self, session: Session) -> None:
        """Drop the buffered events of a persistent session that the client's new login is not allowed to read.

        Messages that are already in flight are kept, because the client may have partly acknowledged them.
        """
        permissions = session.identity.permissions
        session.load_spilled()
        buffered = session.unacked
        state = session.protocol_state
        if not buffered or not isinstance(state, PersistentSessionState) or allows_everything(permissions, "subscribe"):
            return

        for number in range(session.sent - len(buffered) + 1, session.sent + 1):
            message = buffered.popleft()
            if number > state.seen and message.kind == kinds.EVENT and not _may_read(session, message.name):
                session.unacked_bytes += buffered_bytes(FILLER) - buffered_bytes(message)
                message = FILLER
            buffered.append(message)

    def _recheck_rules(self) -> None:
        """End the subscriptions that a channel rule no longer grants after a configuration reload.

        This affects users who were removed from the rule's ``subscribe_for``. A subscription stays if the session is
        allowed to have it for another reason.
        """
        previous_rules = self._rules
        self._rules = self._hub.config.channels
        if previous_rules is self._rules:
            return

        previously_granted = {(rule.pattern, user) for rule in previous_rules for user in rule.subscribe_for}
        for name, user in previously_granted:
            sessions = [session for realm in self._hub.realms.values() for session in realm.users.get(user, ())]
            for session in sessions:
                if name in self._sessions.server_subscriptions(session) or name in (session.grants or ()):
                    continue
                action = _missing_action(session, session.identity.permissions, name)
                if action:
                    self._router.channels.revoke(session, name, _permission_lost_error(action, name))

    def _recheck_grants(self, session: Session) -> None:
        """Check the session's subscription tokens again. Each token can be revoked independently of the login."""
        channels = self._router.channels
        for name, grant in list((session.grants or {}).items()):
            try:
                token = self.revalidate(grant.token)
            except errors.Unauthenticated as error:
                reason = errors.Expired if isinstance(error, KeyReplaced) else errors.Denied  # expiry prompts a renewal
                channels.revoke(session, name, reason(f"the subscription token is no longer valid: {error}"))
                continue

            renewed = grant if token is grant.token else SubscriptionGrant.of(token, name)
            if token.user not in ("", session.user):
                channels.revoke(session, name, errors.Denied("the subscription token is for the previous user"))
                continue

            action = _missing_action(session, renewed.permissions, name)
            if action:
                channels.revoke(session, name, _permission_lost_error(action, name))
            elif renewed is not grant:
                channels.grants.set(session, name, renewed)

    def _recheck_approvals(self, session: Session, before: Identity, server_side: Collection[str]) -> None:
        """End the subscriptions that the application approved only for the previous user or credential."""
        has_new_user = session.user != before.user
        if not has_new_user and not before.granted_channels:
            return

        channels = self._router.channels
        for name in (*session.subscriptions, *channels.shared_subscriptions.names_of(session)):
            if name in server_side or name in (session.grants or ()) or is_granted_by_login(session, name):
                continue
            was_granted = name in before.granted_channels
            if has_subscribe_hook(session, name):
                is_lost = has_new_user or was_granted
            else:
                is_lost = was_granted and not session_may(session, "subscribe", "channel", name)
            if is_lost:
                channels.revoke(session, name, _permission_lost_error("subscribe", name))

    def _recheck_subscriptions(self, session: Session, before: Identity, server_side: Collection[str]) -> None:
        channels = self._router.channels
        for name in (*session.subscriptions, *channels.shared_subscriptions.names_of(session)):
            if name in server_side or name in (session.grants or ()):
                continue
            action = _missing_action(session, session.identity.permissions, name)
            if action and _allows_subscription(before.permissions, name, is_login=True):
                channels.revoke(session, name, _permission_lost_error(action, name))

        for name, subscription in session.subscriptions.items():
            if needs_deny_filter(session.identity.permissions, name):
                if subscription.selector is not None:
                    subscription.selector.flush()  # These events were accepted with the previous permissions.
                install_filter(self._hub, session, subscription)

    def _recheck_registrations(self, session: Session) -> None:
        for key, registration in list(session.registrations.items()):
            name = registration.procedure.name
            prefix = registration.procedure.prefix
            try:
                if not session_may(session, "register", "procedure", name):
                    raise _permission_lost_error("register", name)
                check_provider(self._hub.config.auth.procedures, session, name, prefix)
            except errors.Denied as error:
                self._router.procedures.remove_provider(session, key)
                notify_revoked(session, kinds.UNREGISTER, name, error, prefix)

    def _recheck_consumers(self, session: Session) -> None:
        consumers = self._router.queues.sessions
        for name in list(consumers.sessions.get(session, ())):
            if name != INBOX and not session_may(session, "consume", "queue", name):
                consumers.remove_consumer(session, name, "its consumer lost the permission")
                notify_revoked(session, kinds.UNCONSUME, name, _permission_lost_error("consume", name))

    def _recheck_calls(self, session: Session) -> None:
        """Recheck the session's open calls to the node's own procedures.

        Some of these calls, such as watches and traces, stream indefinitely.
        """
        for call in list(session.outgoing_calls.values()):
            if not isinstance(call, HandlerCall) or not call.name.startswith("$"):
                continue
            namespace = call.name.partition(".")[0]
            try:
                self._hub.system_procedure_guards[namespace](session, call.name)
            except errors.RelayError as error:
                call.abort(error)


def notify_revoked(session: Session, kind: int, name: str, reason: errors.RelayError, prefix: str = "") -> None:
    """Tell a client that the server ended one of its subscriptions, registrations or consumers.

    ``kind`` is the frame kind with which the client would have ended it, such as ``unsubscribe``.
    """
    message = error_message(reason, 0, name)
    message.kind = kind
    if prefix:
        message.fields = {**(message.fields or {}), kinds.BEYOND: prefix}
    session.send(message)


def _permission_lost_error(action: str, name: str) -> errors.Denied:
    return errors.Denied(f"the session no longer has the permission `{action}` for {name}")


def _allows_subscription(permissions: Permissions, name: str, *, is_login: bool) -> bool:
    """Return whether the permissions of a login or of a subscription token allow a subscription to ``name``."""
    if is_login and may_subscribe_filtered(permissions, name):
        return True
    return is_allowed(permissions, *subscription_request(name))


def _missing_action(session: Session, permissions: Permissions, name: str) -> str:
    """Return the action that ``permissions`` lack for a subscription to ``name``, or "" if they allow it."""
    is_login = permissions is session.identity.permissions
    if not _allows_subscription(permissions, name, is_login=is_login) and not is_granted_by_login(session, name):
        return subscription_request(name).action

    subscription = session.subscriptions.get(name)
    watches_presence = subscription is not None and subscription.options.presence
    if watches_presence and not may_watch_members(session, permissions, name):
        return "presence"
    return ""


def _may_read(session: Session, channel: str) -> bool:
    if is_excluded(session, channel):
        return False
    allowed = session_may(session, "subscribe", "channel", channel)
    return allowed or any(matches(pattern, channel) for pattern in session.subscriptions)
