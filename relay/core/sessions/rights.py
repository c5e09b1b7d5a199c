"""Ends a session's subscriptions, registrations and consumers when its credential no longer allows them.

A request is authorized once, when it arrives. A subscription, registration, consumer or watch then stays in effect,
even though the session's permissions can change. Every event that can change the permissions therefore triggers two
steps:

    login, bind, refresh ─┐
    resume, migration     ├─▶ review the credential ─▶ recheck everything that the session holds
    restart               │   (revoked? removed from the configuration? other permissions?)
    revocation, reload   ─┘

A subscription continues as long as the reason for which it was admitted holds (``relay.core.channel_access``).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final

import attrs

from relay import errors
from relay.core.auth.grant import AllTokensRevoked, KeyReplaced, pattern_lists
from relay.core.auth.wamp_logins import check_wamp_login
from relay.core.authorization import allows_everything, session_may, subscription_request
from relay.core.channel_access import (
    NO_PERMISSIONS,
    Reason,
    SubscriptionGrant,
    check_subscription,
    grant_of,
    login_allows,
    may_receive_buffered,
    may_watch_members,
    needs_approval,
    needs_deny_filter,
)
from relay.core.channels.event_filters import install_filter
from relay.core.hub import error_message
from relay.core.queues.registry import INBOX
from relay.core.rpc.pending_calls import HandlerCall
from relay.core.rpc.system_access import check_provider
from relay.core.sessions.pending_joins import revoke_pending_joins
from relay.core.sessions.stored.grant_records import GrantRecord, restore_grant
from relay.core.sessions.undelivered import discard_events
from relay.dialects.base import PersistentSessionState
from relay.wire import kinds, names

if TYPE_CHECKING:
    from relay.core.channels.channels import Channels
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.router import Router
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer

Review = Callable[["Identity"], "Identity"]
"""Returns an identity with its current permissions, or raises ``Unauthenticated`` if it is no longer valid."""

BATCH_SIZE: Final = 200
"""The number of sessions to review after a reload before yielding to the reactor."""


class SessionRights:
    """Reviews credentials and rechecks the rights that depend on them. There is one per node.

    Attributes:
        reviewers: The function that reviews each kind of credential. The key is the part of ``Identity.source`` before
            the colon. The function under the key "" handles all other kinds.
        admitters: Each returns an identity as if it had logged in on another connection, or raises ``Unauthenticated``.
        check_not_removed: Takes a subscription token, a user and a channel. Raises ``Denied`` if the user has been
            removed from the channel since the token was issued.
        settle_approvals: Asks the hooks, if there are any, about the pending subscriptions of a returning client.
    """

    def __init__(self, hub: Hub, router: Router, sessions: SessionManager) -> None:
        self._hub = hub
        self._router = router
        self._sessions = sessions
        self._unreviewed: list[Session] = []
        self.reviewers: dict[str, Review] = {"": lambda identity: identity}
        self.admitters: list[Callable[[Identity, IPeer], Identity]] = []
        self.check_not_removed: Callable[[Identity, str, str], None] = lambda token, user, channel: None
        self.settle_approvals: Callable[[Channels, Session, Identity, IPeer], Awaitable[None]] | None = None

    # --- credentials ----------------------------------------------------------------------------------------------

    def revalidate(self, identity: Identity) -> Identity:
        """Return ``identity`` with the permissions that its credential currently grants.

        Raises ``Unauthenticated`` if the credential is no longer valid.
        """
        config = self._hub.config
        check_wamp_login(config, identity)
        review = self.reviewers.get(identity.source_kind) or self.reviewers[""]
        reviewed = review(identity)
        self._check_role_exists(reviewed)
        return reviewed

    def check_may_continue_on(self, identity: Identity, peer: IPeer) -> None:
        """Raise ``Unauthenticated`` unless a session with ``identity`` could have logged in on the connection ``peer``.

        A session that passes keeps its identity, and so the permissions and role of its first listener.
        """
        for admit in self.admitters:
            identity = admit(identity, peer)
        check_wamp_login(self._hub.config, identity)
        self._check_role_exists(identity)

    def _check_role_exists(self, identity: Identity) -> None:
        if self._hub.config.auth.lacks_role(identity.known_as, identity.realm):
            raise errors.Unauthenticated(
                f"the realm {identity.realm!r} has no role {identity.known_as!r}; add it to auth.procedures.roles"
            )

    def review(self, session: Session, is_restored: bool = False) -> bool:
        """Check the session's credentials and its role's rules again. Return False if the session was closed.

        Args:
            is_restored: Whether the session has just been read from the store.
        """
        is_open = self._review_credential(session, is_restored)
        if is_open and session.migration is None:
            self._sessions.role_changes.apply_changed_rules(session)
        return is_open

    def _review_credential(self, session: Session, is_restored: bool) -> bool:
        if session.is_in_process:  # It has no credential.
            self._recheck_subscriptions(session)
            return True
        try:
            identity = self.revalidate(session.identity)
        except errors.Unauthenticated as error:
            warning_s = self._hub.config.auth.expiry_warning_s
            may_refresh = session.peer is not None and warning_s > 0 and not isinstance(error, AllTokensRevoked)
            if isinstance(error, KeyReplaced) and (may_refresh or session.is_continued_by_login):
                # Treat it as an expiry, so that replacing a key neither disconnects the clients that can refresh, nor
                # deletes the messages that wait for a device.
                self._sessions.tokens.expire(session, warning_s)
                if not may_refresh:
                    self._sessions.close(session, kinds.EXPIRED, str(error))
                    self._sessions.wills.cancel_waiting(session)  # The key may have been withdrawn because it leaked.
                self._recheck_subscriptions(session)
                return not session.ended
            self.close(session, str(error))
            return False

        if session.migration is not None:
            return True  # it is reviewed again when it arrives or is resumed
        if (is_restored or identity is session.identity) and _awaits_permissions(session, identity):
            session.identity = attrs.evolve(session.identity, permissions=identity.permissions)
            return True
        if identity is session.identity:
            self._recheck_subscriptions(session)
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

    def restore_grants(self, session: Session, reasons: Mapping[str, GrantRecord] | None) -> None:
        """Complete the grants of a stored or migrated session, whose tokens are in place. Call ``review`` next."""
        channels = self._router.channels
        configured = self._sessions.server_subscriptions(session)
        for name in channels.names_of(session):
            grant = restore_grant(session, name, grant_of(session, name), reasons, is_configured=name in configured)
            channels.grants.set(session, name, grant)

    def check_keeps_subscriptions(self, session: Session, identity: Identity) -> None:
        """Raise ``Denied`` if a session that awaits permissions would lose subscriptions to a login without any.

        Devices reconnect within seconds of a start, long before anybody could correct the configuration.
        """
        if not _awaits_permissions(session, session.identity) or not _has_no_permissions(identity):
            return
        configured = self._sessions.server_subscriptions(session)
        for name in self._router.channels.names_of(session):
            grant = grant_of(session, name)
            needs_permission = grant is None or grant.reason in (Reason.HOOK, Reason.PENDING)
            if needs_permission and name not in configured and not login_allows(identity, name):
                raise errors.Denied(
                    "the login has no permissions, so its stored session would lose its subscriptions and messages; "
                    "give it `permissions`, or connect with a clean session"
                )

    def recheck(self, session: Session, before: Identity) -> None:
        """End the subscriptions, registrations, consumers and calls that the session's new identity does not allow."""
        self._recheck_subscriptions(session)
        if session.identity.permissions is before.permissions and session.identity.source == before.source:
            return

        self._update_deny_filters(session)
        self._recheck_registrations(session)
        self._recheck_consumers(session)
        self._recheck_calls(session)
        for recheck in self._hub.on_identity_changed:
            recheck(session, before)

    def end_subscription(self, session: Session, name: str, prefix: str, error: errors.Denied) -> None:
        """End one prefix of a subscription, and drop the events that a persistent session has buffered for it."""
        is_ended = self._router.channels.revoke(session, name, error, prefix)
        if is_ended and isinstance(session.protocol_state, PersistentSessionState):
            self._discard_events_of(session, [subscription_request(name).name])
            if session.persistent is not None:
                session.persistent.rewrite()  # Otherwise a restart would bring the events back.

    def end_automatic_subscription(self, session: Session, name: str) -> None:
        """End a subscription that the server made, unless the client has requested it too. Call ``recheck`` next."""
        subscription = session.subscriptions.get(name)
        if subscription is None or not subscription.is_requested:
            self._router.channels.leave(session, name)
        elif self._hub.authorizer is not None:
            # Until now, the subscription was exempt from changes to the role's rules.
            for prefix in subscription.prefixes:
                refusal = self._hub.authorizer.refusal_by_rules(session, subscription_request(name), prefix)
                if refusal is not None:
                    self.end_subscription(session, name, prefix, refusal)

    def end_registration(self, session: Session, key: str, error: errors.Denied) -> None:
        """End a registration, if the session still has it, and notify the client."""
        registration = session.registrations.get(key)
        if registration is not None:
            procedure = registration.procedure
            self._router.procedures.remove_provider(session, key)
            notify_revoked(session, kinds.UNREGISTER, procedure.name, error, procedure.prefix)

    def end_consumer(self, session: Session, name: str, error: errors.Denied) -> None:
        """End a session's consumer of a queue, if it still has one, and notify the client."""
        consumers = self._router.queues.sessions
        if name in consumers.sessions.get(session, ()):
            consumers.remove_consumer(session, name, "its consumer lost the permission")
            notify_revoked(session, kinds.UNCONSUME, name, error)

    def removed_memberships(self, session: Session) -> list[str]:
        """Return the subscriptions of a restored session whose memberships no longer exist.

        A node that does not store memberships forgets them when it restarts, which is not a removal.
        """
        if not session.grants or not self._stores_memberships(session.realm.name):
            return []
        current = self._sessions.server_subscriptions(session)
        return [
            name for name, grant in session.grants.items() if grant.reason is Reason.MEMBERSHIP and name not in current
        ]

    def _stores_memberships(self, realm: str) -> bool:
        return self._sessions.persistence.replicated is not None or realm in self._sessions.memberships.directory_realms

    def end_removed_memberships(self, session: Session) -> None:
        """End the subscriptions in ``removed_memberships``, and drop the events that they have buffered.

        This waits for the client's login, because a node that restores a session may not have its memberships yet.
        """
        removed = self.removed_memberships(session)
        if not removed:
            return
        if (session.realm.name, session.user) in self._sessions.memberships.unread_users:
            raise errors.Unavailable("the session's channels cannot be read from the user directory; try again")
        for name in removed:
            self._router.channels.leave(session, name)
        self._discard_events_of(session, removed)

    def _discard_events_of(self, session: Session, ended: list[str]) -> None:
        """Drop the buffered events that only the ``ended`` subscriptions have matched."""
        remaining = [subscription_request(name).name for name in self._router.channels.names_of(session)]
        discard_events(session, lambda channel: _matches_any(ended, channel) and not _matches_any(remaining, channel))

    def discard_undelivered(self, session: Session) -> None:
        """Drop the buffered events of a persistent session that the client's new login is not allowed to read."""
        is_persistent = isinstance(session.protocol_state, PersistentSessionState)
        if is_persistent and not allows_everything(session.identity.permissions, "subscribe"):
            discard_events(session, lambda channel: not may_receive_buffered(session, channel))

    def _recheck_subscriptions(self, session: Session) -> None:
        if session.migration is not None:
            return  # Its grants and rooms may not have arrived. It is reviewed when they have.
        channels = self._router.channels
        configured = self._sessions.server_subscriptions(session)
        refusals: dict[str, errors.RelayError] = {}
        for name in channels.names_of(session):
            grant = grant_of(session, name)
            if name in configured and (grant is None or grant.token is None):
                continue
            if grant is not None and grant.expires_at is not None and grant.expires_at <= self._hub.unix_time():
                channels.grants.expire(session, name)  # A restored subscription must not last until its timer fires.
                continue
            try:
                self._recheck_subscription(session, name, grant)
            except (errors.Denied, errors.Expired) as error:
                refusals[name] = error.with_traceback(None)
        channels.revoke_all(session, refusals)

    def _recheck_subscription(self, session: Session, name: str, grant: SubscriptionGrant | None) -> None:
        """Bring a subscription's grant up to date, or raise the error with which the subscription ends."""
        current = grant
        if grant is not None and grant.token is not None:
            token = self.revalidate_subscription_token(session, name, grant.token)
            if token is not grant.token:
                current = SubscriptionGrant.of(token, name)
        elif grant is not None and grant.is_pending and not needs_approval(session, session.identity, name):
            current = None

        check_subscription(session, name, current)
        subscription = session.subscriptions.get(name)
        if subscription is not None and subscription.options.presence and not may_watch_members(session, name, current):
            raise _permission_lost_error("presence", name)
        if current is not grant:
            self._router.channels.grants.set(session, name, current)

    def revalidate_subscription_token(self, session: Session, name: str, token: Identity) -> Identity:
        """Like ``revalidate``, but raise the error with which the session's subscription or view of ``name`` ends."""
        self.check_not_removed(token, session.user, name)
        try:
            return self.revalidate(token)
        except errors.Unauthenticated as error:
            reason = errors.Expired if isinstance(error, KeyReplaced) else errors.Denied  # expiry prompts a renewal
            raise reason(f"the subscription token is no longer valid: {error}") from None

    def _update_deny_filters(self, session: Session) -> None:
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
                self.end_registration(session, key, error)

    def _recheck_consumers(self, session: Session) -> None:
        for name in list(self._router.queues.sessions.sessions.get(session, ())):
            if name != INBOX and not session_may(session, "consume", "queue", name):
                self.end_consumer(session, name, _permission_lost_error("consume", name))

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
    revoke_pending_joins(session, kind, name, prefix, reason)
    message = error_message(reason, 0, name)
    message.kind = kind
    if prefix:
        message.fields = {**(message.fields or {}), kinds.NAME_PREFIX: prefix}
    session.send(message)


def _awaits_permissions(session: Session, identity: Identity) -> bool:
    """Return whether a stored session keeps its subscriptions for now, although ``identity`` has no permission at all.

    A node that starts with a file that lacks ``permissions`` must not end them, because the device would not learn of
    that, and correcting the file would not bring them back. The device gets nothing until it logs in, which rechecks
    the subscriptions and the buffered events.
    """
    return session.peer is None and session.persistent is not None and _has_no_permissions(identity)


def _has_no_permissions(identity: Identity) -> bool:
    return not any(patterns for _, patterns in pattern_lists(identity.permissions.permit))


def _matches_any(patterns: list[str], channel: str) -> bool:
    return any(names.matches(pattern, channel) for pattern in patterns)


def _permission_lost_error(action: str, name: str) -> errors.Denied:
    return errors.Denied(f"the session no longer has the permission `{action}` for {name}")
