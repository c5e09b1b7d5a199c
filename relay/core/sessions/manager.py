"""The session lifecycle: starting, binding, detaching, resuming and ending sessions.

    begin ─▶ attached ─lost─▶ detached ─resume─▶ attached
                │                 │ resume window expired, or buffer overflowed
                └────── end ◀─────┘        (end: goodbye, kicked, replaced, expired, revoked)

Until it ends, a session is indexed by ID in ``Hub.sessions``, by user and device in its realm, and by token ID in
``SessionManager.tokens``.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections import deque
from collections.abc import Callable
from functools import partial
from types import MethodType
from typing import TYPE_CHECKING, Final

import attrs
import msgspec
from twisted.logger import Logger

from relay import errors
from relay.core.auth.grant import check_user
from relay.core.auth.reserved_ids import reserved_id_of
from relay.core.authorization import is_allowed
from relay.core.channel_access import pending_approvals
from relay.core.channels.memberships import Memberships
from relay.core.lifecycle_events import LifecycleEvent
from relay.core.permissions import OWN_NAME
from relay.core.presence.grace import away_s_for
from relay.core.realm import Realm
from relay.core.realm_limits import check_session_count, count_clients, describe_stored_sessions
from relay.core.sessions.bind_notices import BindNotices
from relay.core.sessions.login_subscriptions import join_keeping_options, subscribe_with_options, take_requests
from relay.core.sessions.resume_window import ResumeWindow
from relay.core.sessions.rights import SessionRights
from relay.core.sessions.role_change import RoleChanges
from relay.core.sessions.session import NO_RESUME_BUFFER, Session, buffered_bytes, skip_frame
from relay.core.sessions.stored.persistence import SessionPersistence
from relay.core.sessions.tokens import TokenIndex
from relay.core.sessions.welcome import build_welcome, filters_of
from relay.core.sessions.wills.keeper import Wills
from relay.core.sessions.wills.local import LocalWills
from relay.util.header_filter import forwarded_headers_of
from relay.util.young_objects import young_objects
from relay.wire import kinds
from relay.wire.handshake import BIND_FEATURE, STOP_NOTICE_FEATURE, Hello, Login, Resume, SubscribeOptions, write

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.router import Router
    from relay.core.sessions.connection import Connection
    from relay.dialects.base import SessionState
    from relay.interfaces import IPeer
    from relay.util.timer_wheel import TimerEntry
    from relay.wire.message import Message

log = Logger()

SECRET_BYTES: Final = 16


class SessionManager:
    """Starts, resumes, binds and ends sessions. There is one per node.

    Args:
        node: The node name sent in the welcome.
        prefix: The prefix of all session IDs, which identifies the node and changes when it restarts.
    """

    def __init__(self, hub: Hub, router: Router, node: str, prefix: str, random_bytes: Callable[[int], bytes]) -> None:
        self._hub = hub
        self._skip_frame = partial(skip_frame, hub)
        self._router = router
        self._node = node
        self._prefix = prefix
        self._random_bytes = random_bytes
        self._count = 0
        self.tokens = TokenIndex(hub)
        self.rights = SessionRights(hub, router, self)
        self.role_changes = RoleChanges(hub, router, self)
        self.bind_notices = BindNotices(hub)
        self.memberships = Memberships(hub, router.channels)
        self.detached_count = 0
        self.connections = hub.connections
        self.wills = Wills(
            hub, router, lambda session: self.persistence.will_changed(session), lambda: self.persistence.replicated
        )
        self.persistence = SessionPersistence(hub, self, router, self.wills)
        self.local_wills = LocalWills(hub, self)

    # --- begin ----------------------------------------------------------------------------------------------------

    def begin(self, identity: Identity, connection: Connection, hello: Hello, remote_sessions: int = 0) -> Session:
        """Start a session, or continue the device's existing one, and send the welcome. Raises ``RelayError``."""
        hub = self._hub
        # A reload, revocation or logout may have arrived during any of the login's waits. Nothing waits after this.
        if not connection.is_in_process:
            identity = self.rights.revalidate(identity)
        device = identity.device or hello.device
        if device:
            check_user(device, "device")
        budget_owner = None if connection.is_in_process else hub.budgets.owner_of(identity, connection.peer.address)
        self.wills.check(identity, connection.peer, budget_owner)

        realm = get_or_create_realm(hub, identity.realm)
        existing = _continued_session(realm, identity, device, connection.peer, hello)
        if existing is not None:
            if pending_approvals(existing, identity):  # The session arrived on this node during the login.
                raise errors.Unavailable("the session's subscriptions need the application's approval; reconnect")
            self.persistence.check_room(connection.peer, existing)
            self.rights.check_keeps_subscriptions(existing, identity)
            self.replace_identity(existing, identity)
            self.rights.end_removed_memberships(existing)
            self.rights.discard_undelivered(existing)
            self.resume(existing, connection, hello)
            return existing

        try:
            if not connection.is_in_process:
                replaced = realm.devices.get((identity.user, device))
                self.persistence.check_room(connection.peer, replaced)
                if replaced is None:
                    check_session_count(hub, realm)
                else:
                    self.note_successor(replaced, hello.instance)
                # A guest's device replaces a session only in the protocols whose client IDs are unique.
                frees_budget = replaced is not None and replaced.budget_owner == budget_owner
                if not frees_budget or not (identity.user or isinstance(hello, Login)):
                    hub.budgets.check_session_count(budget_owner, remote_sessions)
                self._enforce_session_limits(realm, identity.user, device, isinstance(hello, Login), remote_sessions)
        except errors.RelayError:
            _drop_realm_if_empty(hub, realm)
            raise

        # If the replaced session was the realm's only one, the realm was removed with it.
        realm = hub.realms.setdefault(identity.realm, realm)
        session = self._create_session(identity, realm, device, reserved_id_of(hello))
        session.began_s = hub.clock.seconds()
        session.is_in_process = connection.is_in_process
        session.is_offline = _is_observer(session)
        timing = hub.config.timing
        secret = ""
        if "resume" in hello.features and timing.resume_window_s > 0:
            secret = base64.urlsafe_b64encode(self._random_bytes(SECRET_BYTES)).decode().rstrip("=")
            session.secret_hash = hash_secret(secret)
            session.unacked = NO_RESUME_BUFFER
        session.filters = filters_of(hello)
        session.has_unique_device = isinstance(hello, Login)
        session.wants_bind_notices = BIND_FEATURE in hello.features
        session.wants_stop_notice = STOP_NOTICE_FEATURE in hello.features
        self.role_changes.record_rules(session)

        hub.sessions[session.id] = session
        _emit_event(hub, "session_started", session)
        if realm.add_session(session):
            self._router.presence.users.user_connected(realm, session.user)
        hub.metrics.sessions_started += 1

        self._attach(session, connection)
        subscriptions = self.server_subscriptions(session)
        session.send_control(
            write(kinds.WELCOME, build_welcome(hub, self._node, session, hello, secret, tuple(subscriptions)))
        )
        self.tokens.watch(session)

        try:
            self._join_server_subscriptions(session, subscriptions, take_requests(connection))
        except errors.RelayError as error:
            self.close(session, kinds.LIMIT, str(error))
            self.end(session, str(error))
            raise

        peer = connection.peer
        if hello.resume is not None and peer.machine is None:
            session.report_gap()  # The session that the client has asked for is gone, with all that it had buffered.
        log.info(
            "session {id} of {user!r} in {realm} begins: {method} over {transport} ({dialect}) from {address}",
            id=session.id,
            user=identity.user,
            realm=realm.name,
            method=identity.method,
            transport=peer.transport,
            dialect=peer.dialect,
            address=peer.address or "local",
        )
        if hub.realm_observer is not None:
            hub.realm_observer.session(session, True)
        if hub.hooks.session_started is not None:
            running_hooks = hub.hooks.session_started(session)
            self.bind_notices.on_started(session, hello, running_hooks)
        return session

    def find_continued(self, identity: Identity, peer: IPeer, hello: Hello) -> Session | None:
        """Return the existing session that ``begin`` would continue, or None."""
        realm = self._hub.realms.get(identity.realm)
        if realm is None:
            return None
        return _continued_session(realm, identity, identity.device or hello.device, peer, hello)

    def new_session_id(self) -> str:
        """Return an ID that no other session has or will have."""
        self._count += 1
        return f"{self._prefix}-{self._count:x}"

    def _create_session(self, identity: Identity, realm: Realm, device: str, reserved_id: str = "") -> Session:
        session_id = reserved_id or self.new_session_id()
        return Session(self._hub, session_id, identity, realm, device, started_at=self._hub.unix_time(), end=self.close)

    def _enforce_session_limits(
        self, realm: Realm, user: str, device: str, has_unique_device: bool = False, remote_sessions: int = 0
    ) -> None:
        """Enforce the duplicate-device policy and the limit on sessions per user."""
        if not user and not has_unique_device:
            return

        sessions_max = self._hub.config.limits.sessions_per_user_max
        session_count = count_clients(realm.users.get(user, ()), sessions_max - remote_sessions) + remote_sessions
        same_device = realm.devices.get((user, device)) if device else None
        if same_device is not None:
            if self._hub.config.auth.duplicate_device == "refuse" and same_device.peer is not None:
                raise errors.Conflict(f"device {device} of {user} is connected already")
            with self.wills.displacing(same_device):
                self.close(same_device, kinds.REPLACED, "the same device connected again")
        elif user and session_count >= sessions_max:
            stored = describe_stored_sessions(realm.users.get(user, ()), remote_sessions)
            raise errors.LimitExceeded(
                f"user {user} has {session_count} sessions, the limit (limits.sessions_per_user_max){stored}"
            )

    def server_subscriptions(self, session: Session) -> dict[str, str]:
        """Return the channels that the server subscribes a session to, and the session's role in each.

        The channels have three sources: the ``subscriptions`` in the session's identity, the channel rules that list
        the user in ``subscribe_for``, and the user's channel memberships.
        """
        subscriptions = dict.fromkeys(session.identity.subscriptions, "")
        for name, expires_at in (session.identity.subscription_expiries or {}).items():
            if expires_at <= self._hub.unix_time():
                subscriptions.pop(name, None)
        return subscriptions | self._subscriptions_of_user(session)

    def _subscriptions_of_user(self, session: Session) -> dict[str, str]:
        """Return those of the ``server_subscriptions`` that do not depend on the session's credential."""
        subscriptions = {}
        for rule in self._hub.config.channels:
            if session.user and session.user in rule.subscribe_for:
                subscriptions[rule.pattern] = ""
        subscriptions.update(self.memberships.of(session))
        return subscriptions

    def _join_server_subscriptions(
        self,
        session: Session,
        roles: dict[str, str],
        requests: dict[str, Message] | None = None,
        *,
        is_same_user: bool = False,
    ) -> None:
        channels = self._router.channels
        expiries = session.identity.subscription_expiries or {}
        for name, role in roles.items():
            is_limited = name in expiries and name not in self._subscriptions_of_user(session)
            is_new = name not in session.subscriptions
            if requests and name in requests:
                subscribe_with_options(channels, session, requests[name], role)
            elif not is_new and name in (session.identity.subscription_details or ()):
                join_keeping_options(channels, session, name, role)
            elif not is_new and is_same_user and "" in session.subscriptions[name].prefixes:
                # Another user must not inherit the ``info``, and a subscription to a prefix must still be widened.
                join_keeping_options(channels, session, name, role)
            else:
                channels.join(session, name, SubscribeOptions(role=role))
            if is_limited and is_new:
                channels.grants.set_until(session, name, expiries[name])
            # A node that restores the session may not know its memberships yet.
            if name in self.memberships.of(session):
                channels.grants.set_by_membership(session, name)

    # --- detach and resume ----------------------------------------------------------------------------------------

    def _attach(self, session: Session, connection: Connection) -> None:
        connection.attach(session)
        session.peer = connection.peer
        session.instance = connection.instance
        self._router.channels.shared_subscriptions.on_peer_changed(session)
        self._hub.budgets.assign(session)
        self._hub.budgets.limit_frames(session)
        session.http_headers = forwarded_headers_of(connection.peer)
        session.is_reconnect_expected = False
        self.connections[session] = connection
        peer = connection.peer
        self._hub.has_out_of_band |= bool(peer.apart)
        # A bound method takes 190 bytes less per connection than a partial.
        peer.watch(connection.on_overflow, MethodType(self._skip_frame, peer))

        if peer.machine is not None:
            peer.machine.identity = session.identity
            session.protocol_state = peer.machine.recall(session.protocol_state)
            if session.protocol_state is None:
                session.unacked = None
            elif session.unacked is None:
                session.unacked = deque()

        if self._hub.migrations is not None and session.protocol_state is not None:
            self._hub.migrations.announce_persistent(session, peer.dialect)
        self.persistence.attached(session)
        self.persistence.track_wills(session)

        if session in self._router.suspended:
            peer.pause("hook")
        self._router.sequencer.on_session_attached(session)

    def find_resumable(self, resume: Resume, peer: IPeer) -> Session | None:
        """Return the session that the resume request ``resume`` may resume, or None.

        If the secret is right but frames that the client needs have been dropped, the session is closed. If it stayed
        open, its registrations and subscriptions would conflict with those of the client's new session.
        """
        session = self._hub.sessions.get(resume.session)
        if session is None or not session.secret_hash or session.migration is not None:
            return None
        if not hmac.compare_digest(session.secret_hash, hash_secret(resume.secret)):
            return None

        received = resume.received
        if peer.machine is not None:
            if session.protocol_state is None or not peer.machine.knows(session.protocol_state):
                return None
            received = session.protocol_state.received
        elif session.protocol_state is not None:
            return None  # the session uses another protocol's acknowledgements

        if not self.rights.review(session):
            return None
        try:
            self.rights.check_may_continue_on(session.identity, peer)
        except errors.Unauthenticated as error:
            # The session stays as it is, so its client can still resume it on a listener that accepts it.
            log.info(
                "session {id} cannot be resumed on {listener}: {error}",
                id=session.id,
                listener=peer.listener,
                error=str(error),
            )
            return None
        may_have_lost_frames = getattr(session.protocol_state, "may_have_lost_frames", False)  # It is optional.
        if can_resume(session, received) and not may_have_lost_frames:
            return session
        if received <= session.sent:
            self.close(session, kinds.REPLACED, "it cannot be resumed; a new session replaces it")
        return None

    def resume(self, session: Session, connection: Connection, hello: Hello) -> None:
        """Resume ``session`` on a new connection: send the welcome, then the frames that the client missed."""
        self.note_successor(session, hello.instance)
        with self.wills.displacing(session):
            self.release_connection(session)
        self.wills.cancel_waiting(session)
        if session.is_offline and not _is_observer(session):
            self._router.presence.unhide(session)

        if hello.resume is not None and session.protocol_state is None:
            session.acknowledge(hello.resume.received)
        session.release_acknowledged()
        session.filters = filters_of(hello)
        previous_headers = session.http_headers
        self._attach(session, connection)
        self._hub.metrics.resumed += 1

        response = build_welcome(self._hub, self._node, session, hello, "", tuple(self.server_subscriptions(session)))
        session.received_bytes = 0
        session.send_control(write(kinds.WELCOME, msgspec.structs.replace(response, resumed=True)))
        session.resend()
        self.bind_notices.on_resumed(session, hello)
        session.wants_stop_notice = STOP_NOTICE_FEATURE in hello.features  # A migration does not carry it.
        if session.http_headers != previous_headers:
            # The refresh hook may have been asked without cookies, because they are neither stored nor migrated.
            self.tokens.report_if_expiring(session)

        self._router.queues.sessions.resumed(session)
        if self._hub.hooks.session_resumed is not None:
            self._hub.hooks.session_resumed(session)

    def note_successor(self, session: Session, instance: str) -> None:
        """Tell the session's connection, if it has one, which client is about to replace it."""
        connection = self.connections.get(session)
        if connection is not None:
            connection.note_successor(instance)

    def release_connection(self, session: Session) -> None:
        """Prepare a session for a new connection, by closing its old connection or cancelling its resume timer."""
        session.load_spilled()
        old_connection = self.connections.pop(session, None)
        if old_connection is not None:
            # The old connection is presumably dead but has not timed out yet.
            self.wills.on_connection_lost(session, old_connection.peer)
            self._router.procedures.on_connection_lost(session)
            old_connection.close_as_replaced()
        else:
            self.detached_count -= 1
        if session.resume_timer is not None:
            session.resume_timer.cancel()
            session.resume_timer = None

    def discard_will(self, session: Session) -> None:
        """Discard the will (last-will message) of a client that disconnected normally."""
        self.wills.discard(session)

    def on_abrupt_disconnect(self, session: Session) -> None:
        """Tell the queues that the session's connection closed without a goodbye frame.

        The client may have crashed. This is not called for a connection that timed out.
        """
        if not session.ended:
            self._router.queues.sessions.on_abrupt_disconnect(session)

    def detach(self, session: Session, peer: IPeer, text: str, awaited: bool = False) -> None:
        """Detach a session from its connection and start its resume window, or end it if it is not resumable.

        Args:
            awaited: Whether the client was asked to reconnect immediately. If so, calls to the session wait for the
                client to return instead of failing at once.
        """
        hub = self._hub
        self.wills.on_connection_lost(session, peer)
        self._router.procedures.on_connection_lost(session)
        self._router.channels.shared_subscriptions.on_connection_lost(session, peer)
        self.connections.pop(session, None)
        session.peer = None
        self._router.channels.shared_subscriptions.on_peer_changed(session)
        unsent = peer.unsent()
        session.possibly_sent = session.sent - unsent

        window_s = hub.config.timing.resume_window_s
        if peer.machine is not None and peer.machine.window_s is not None:
            window_s = peer.machine.window_s
        if session.unacked is None or window_s <= 0:
            self._router.procedures.provider_disconnected(session, unsent)
            self.end(session, text)
            return
        if self.detached_count >= hub.config.limits.detached_sessions_max:
            self.end(session, f"{text}; too many sessions are waiting to be resumed")
            return

        self.detached_count += 1
        self._router.queues.sessions.away(session)
        window = ResumeWindow(hub, window_s, lambda: self.end(session, f"{text}; not resumed", window_s))
        session.resume_timer = window
        self.persistence.detached(session, window_s)
        session.is_reconnect_expected = awaited
        if not awaited:
            self._router.procedures.provider_disconnected(session, unsent)
        if hub.hooks.session_lost is not None:
            hub.hooks.session_lost(session, text)

        if not (awaited or session.incoming_calls):
            return
        grace_s = self.grace_s(session)
        if grace_s <= 0:
            self.grace_expired(session, window)
        else:
            hub.wheel.call_later(grace_s, lambda: self.grace_expired(session, window))

    def restore(
        self,
        identity: Identity,
        device: str,
        protocol_state: SessionState | None,
        sent: int,
        unacked: deque[Message],
        remaining_s: float,
    ) -> Session:
        """Recreate a session that was stored before a restart, or by a node that has failed.

        The session ends unless its client reconnects within ``remaining_s`` seconds.
        """
        hub = self._hub
        realm = get_or_create_realm(hub, identity.realm)
        session = self._create_session(identity, realm, device)
        session.has_unique_device = True
        session.is_offline = True
        session.protocol_state = protocol_state
        session.sent = sent
        session.unacked = unacked
        session.possibly_sent = sent
        session.unacked_bytes = sum(map(buffered_bytes, unacked))

        hub.sessions[session.id] = session
        _emit_event(hub, "session_started", session)  # It has a new ID. The former ID gets its own ``session_ended``.
        hub.budgets.assign(session)
        realm.add_session(session)
        self.detached_count += 1
        session.resume_timer = ResumeWindow(hub, remaining_s, partial(self._expire_restored, session, remaining_s))
        return session

    def _expire_restored(self, session: Session, window_s: float) -> None:
        window = session.resume_timer

        def end_unless_resumed(_: object) -> None:
            if session.resume_timer is window:
                self.end(session, "its client did not reconnect", window_s)

        ended = self.wills.discard_outdated(session).addCallback(end_unless_resumed)
        ended.addErrback(lambda failure: log.failure("ending a restored session failed", failure))

    def grace_s(self, session: Session) -> float:
        """Return how long callers wait for a disconnected provider."""
        config = self._hub.config
        return max(config.limits.provider_grace_s, config.timing.handover_s if session.is_reconnect_expected else 0.0)

    def grace_expired(self, session: Session, window: TimerEntry) -> None:
        """Fail the session's pending calls now that the grace period has ended.

        This does nothing if the session has reconnected since the period started.
        """
        if session.resume_timer is window:
            session.is_reconnect_expected = False
            self._router.procedures.fail_calls_to(session)

    # --- end ------------------------------------------------------------------------------------------------------

    def close(self, session: Session, reason: int, text: str = "") -> None:
        """Close a session permanently, for example because it was kicked, replaced, expired or revoked.

        If the client has to log in again anyway, the expiry of its credentials closes only the connection.
        """
        if session.is_in_process and reason == kinds.KICKED:
            return  # Its client would not reconnect, and the application would stay broken until a restart.
        if session.migration is not None and session.migration.intercept_close(reason, text):
            return
        connection = self.connections.get(session)
        if connection is not None:
            connection.close(reason, text)
        is_kept = reason == kinds.EXPIRED and session.is_continued_by_login
        if not session.ended and not is_kept:
            self.end(session, f"{kinds.CLOSE_REASONS[reason][0]}: {text}", away_s_for(reason))

    def end(self, session: Session, text: str, away_s: float = 0.0) -> None:
        """Remove a session from all tables and fail its pending calls. See ``Presence.left`` for ``away_s``."""
        if session.ended:
            return

        if session.peer is not None:
            self.wills.on_connection_lost(session, session.peer)
            self._router.channels.shared_subscriptions.on_connection_lost(session, session.peer)
        self.wills.on_session_ended(session)
        session.ended = True
        if session.peer is not None:
            session.possibly_sent = session.sent

        hub = self._hub
        if self.connections.pop(session, None) is None and session.resume_timer is not None:
            self.detached_count -= 1
        session.peer = None
        for timer in (session.resume_timer, session.expiry_timer):
            if timer is not None:
                timer.cancel()
        session.resume_timer = session.expiry_timer = None

        router = self._router
        for name in list(session.subscriptions):
            router.channels.leave(session, name, away_s)
        router.channels.shared_subscriptions.on_session_ended(session)
        router.channels.views.remove_all(session)
        for name in list(session.registrations):
            router.procedures.remove_provider(session, name)
        router.procedures.fail_calls_to(session)
        router.procedures.cancel_calls_from(session)
        router.queues.sessions.ended(session)
        router.suspended.pop(session, None)
        router.sequencer.discard_session(session)
        self.persistence.ended(session)
        session.unacked = None

        if session.realm.remove_session(session):
            router.presence.users.user_disconnected(session.realm, session.user)
        self.remove_from_indexes(session)

        _emit_event(hub, "session_ended", session, text)
        if hub.realm_observer is not None:
            hub.realm_observer.session(session, False)
        hub.metrics.sessions_ended += 1
        young_objects.count_close()
        log.info(
            "session {id} of {user!r} ends after {seconds:.1f} s: {text}",
            id=session.id,
            user=session.user,
            seconds=hub.unix_time() - session.started_at,
            text=text,
        )
        if hub.hooks.session_ended is not None:
            hub.hooks.session_ended(session, text)

    def remove_from_indexes(self, session: Session) -> None:
        """Remove a session that has already left its realm from the node's remaining indexes."""
        _drop_realm_if_empty(self._hub, session.realm)
        del self._hub.sessions[session.id]
        self._hub.budgets.release(session)
        self.tokens.unwatch(session)
        if self._hub.migrations is not None:
            self._hub.migrations.on_session_removed(session)

    # --- identity -------------------------------------------------------------------------------------------------

    def bind(self, session: Session, user: str, dropped_user: str = "") -> None:
        """Bind a session to ``user``, or unbind it if that is "". Its permission patterns stay the same."""
        if user:
            check_user(user)
        previous = session.identity
        permissions = previous.permissions.bound_to(user)
        self.replace_identity(
            session,
            attrs.evolve(
                previous,
                user=user,
                permissions=permissions,
                subject=previous.owner,
                dropped_user=dropped_user,
                is_helper=False,
            ),
        )

    def drop_user(self, session: Session) -> None:
        """Unbind a session at its client's request, which must not free it from the restrictions on its user."""
        if not session.user:
            return
        identity = session.identity
        user = identity.owner or session.user  # A guest has no owner, but a plugin may have logged it in.
        if not is_allowed(identity.permissions.bound_to(user), "bind", "user", user):
            raise errors.Denied(
                'the session cannot drop its user without the permission `bind: ["{user}"]`; to log out, close the '
                "session"
            )

        denied = identity.permissions.permit.deny
        if identity.owner and denied and any(OWN_NAME in pattern for pattern in (*denied.publish, *denied.subscribe)):
            raise errors.Denied("the session cannot drop its user, because `deny` in its permissions contains {user}")
        self.bind(session, "", dropped_user=identity.owner)

    def rebind(self, session: Session, identity: Identity) -> None:
        """Continue a session with a new credential.

        Raises ``Unauthenticated``, or any error that ``replace_identity`` raises.
        """
        self.replace_identity(session, self.rights.revalidate(identity))

    def replace_identity(self, session: Session, identity: Identity) -> None:
        """Give a session another identity in the same realm.

        Subscriptions, registrations and anything else that the new identity does not allow are ended.

        Raises:
            Denied, Conflict, LimitExceeded: If the session cannot become that identity.
        """
        if identity.realm != session.realm.name:
            raise errors.Denied(
                f"the token is for realm {identity.realm}; this session belongs to realm {session.realm.name}"
            )
        budgets = self._hub.budgets
        if identity.owner != session.identity.owner and session.peer is not None and not session.is_in_process:
            budgets.check_session_count(budgets.owner_of(identity, session.peer.address))
        changes_user = identity.user != session.user
        if changes_user:
            self._enforce_session_limits(session.realm, identity.user, session.device)
            self._router.queues.sessions.rebound(session)

        presence = self._router.presence
        old_members = presence.member_entries(session) if changes_user else []
        old_user = session.user
        old_sender = session.sender
        previous = session.identity
        old_channels = self.server_subscriptions(session)

        self.tokens.unwatch(session)
        went_offline = session.realm.remove_session(session)
        if session.identity.permissions.rooms:
            permissions = identity.permissions.in_rooms(session.identity.permissions.rooms)
            identity = attrs.evolve(identity, permissions=permissions)
        if identity.known_as == previous.known_as and identity.rules_digest != previous.rules_digest:
            identity = attrs.evolve(identity, rules_digest=previous.rules_digest)  # It describes the session's rights.
        session.bind(identity)
        budgets.assign(session)
        came_online = session.realm.add_session(session)
        self.tokens.watch(session)

        if changes_user:
            presence.announce_user_change(session, old_members, old_sender)
            if went_offline:
                presence.users.user_disconnected(session.realm, old_user)
            if came_online:
                presence.users.user_connected(session.realm, identity.user)

        new_channels = self.server_subscriptions(session)
        for name in new_channels.keys() & (previous.subscription_expiries or {}).keys():
            self._router.channels.grants.move_limit(session, name, (identity.subscription_expiries or {}).get(name))
        if changes_user or self.role_changes.needs_approval(previous, identity):
            # No authorizer is asked about these channels, so the new user or role must not inherit the requests.
            for name in (old_channels.keys() | new_channels.keys()) & session.subscriptions.keys():
                session.subscriptions[name].is_requested = False
        for name in old_channels.keys() - new_channels.keys():
            self.rights.end_automatic_subscription(session, name)
        if session.persistent is not None:
            session.persistent.mark_core_changed()
        self.wills.changed(session)
        self.rights.recheck(session, previous)
        self._join_server_subscriptions(session, new_channels, is_same_user=not changes_user)

    def revoke(self, realm: str, token_id: str) -> int:
        """Close all sessions that logged in with a token, and return their number."""
        sessions = self.tokens.of_token(realm, token_id)
        for session in sessions:
            self.rights.close(session, "the token was revoked")
        return len(sessions)

    def token_subscriptions(self, realm: str, token_id: str) -> dict[tuple[Session, str], Identity]:
        """Return the subscriptions that were made with a token. See ``SubscriptionGrants.of_token``."""
        return self._router.channels.grants.of_token(realm, token_id)

    def end_subscription(self, session: Session, name: str, reason: errors.RelayError) -> None:
        """End a subscription, if the session still has it, and notify the client."""
        self._router.channels.revoke(session, name, reason)


def _is_observer(session: Session) -> bool:
    """Return whether the node has opened a session to follow channels for an operator. Presence never lists it."""
    return session.is_in_process and session.identity.is_helper


def _emit_event(hub: Hub, event: str, session: Session, reason: str = "") -> None:
    if hub.on_lifecycle_event is not None:
        at_ms = int(hub.unix_time() * 1000)
        hub.on_lifecycle_event(
            LifecycleEvent(
                event,
                session.realm.name,
                at_ms,
                user=session.user,
                session=session.id,
                device=session.device,
                reason=reason,
            )
        )


def get_or_create_realm(hub: Hub, name: str) -> Realm:
    """Return the named realm, creating it if necessary."""
    realm = hub.realms.get(name)
    if realm is None:
        realm = hub.realms[name] = Realm(name, hub.directory)
    return realm


def _drop_realm_if_empty(hub: Hub, realm: Realm) -> None:
    if not realm.sessions and hub.realms.get(realm.name) is realm:
        del hub.realms[realm.name]


def _continued_session(realm: Realm, identity: Identity, device: str, peer: IPeer, hello: Hello) -> Session | None:
    """Return the existing session for a client that logs in over a third-party protocol, or None.

    The session is looked up by user and device.
    """
    if not isinstance(hello, Login) or not hello.go_on or peer.machine is None:
        return None
    existing = realm.devices.get((identity.user, device))
    if existing is None or existing.protocol_state is None or not peer.machine.knows(existing.protocol_state):
        return None
    if existing.persistent is not None and existing.persistent.is_incomplete:
        return None  # A new session is the only way to tell the client that it has missed messages.
    return existing if can_resume(existing, existing.protocol_state.received) else None


def can_resume(session: Session, received: int) -> bool:
    """Return whether the resume buffer holds every frame that the client missed.

    ``received`` is the number of frames that the client has received.
    """
    return session.unacked is not None and session.sent - len(session.unacked) <= received <= session.sent


def hash_secret(secret: str) -> bytes:
    """Hash a resume secret. Only the hash is stored."""
    return hashlib.sha256(secret.encode()).digest()
