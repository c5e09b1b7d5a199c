"""The steps from a client's hello to its open session, in order.

    1. resume         a session that the hello names, from this node or another; if that succeeds, the login is done
    2. authenticate
    3. fetch          the device's earlier session from another node
    4. approve        that session's stored subscriptions: ask hooks and authorizers, and catch up on memberships
    5. announce       the user to the other nodes, claim the device and its absent members, and count sessions
    6. start          the session, after a last check for revocations

Steps 1 to 5 may wait. Meanwhile the client may leave or reconnect elsewhere, and the node may start to drain, so each
wait is followed by new checks. The steps are callbacks rather than one coroutine: most logins never wait, and step 6
must run inside the callback of step 5, while the announcement is still held.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import attrs
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay import errors
from relay.core.auth.reserved_ids import with_reserved_id
from relay.core.auth.verification import Purpose, Verdict, verify
from relay.core.auth.wamp_logins import check_wamp_login, record_wamp_login
from relay.core.channel_access import pending_approvals
from relay.core.identity import Identity
from relay.core.internode.peers import Hosts, Peers
from relay.core.sessions import stale_hellos
from relay.core.sessions.manager import hash_secret
from relay.core.sessions.migration.messages import TakeoverRequest, device_session_name
from relay.core.sessions.session import Session
from relay.util.coroutines import start_coroutine
from relay.wire.handshake import Hello, Login, Resume
from relay.wire.internode import SESSION, Target

if TYPE_CHECKING:
    from relay.core.sessions.admission import ConnectionAdmission
    from relay.core.sessions.connection import Connection


log = Logger()


class PendingLogin:
    """One login in progress. It ends by opening or refusing its connection, unless that closes first."""

    def __init__(self, admission: ConnectionAdmission, connection: Connection, hello: Hello) -> None:
        self._admission = admission
        self._hub = admission.hub
        self._sessions = admission.sessions
        self._connection = connection
        self._peer = connection.peer
        self._hello = hello
        self._wants_to_continue = isinstance(hello, Login) and hello.go_on
        self._has_current_memberships = False
        self._approved_for_role: Session | None = None

    # --- 1. resume ------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Resume the requested session, or else authenticate the client."""
        resume = self._hello.resume
        if resume is None:
            self._authenticate()
        elif stale_hellos.is_stale_resume(self._hub, self._peer, resume):
            self._connection.refuse(errors.Unavailable(stale_hellos.STALE))
        elif (session := self._sessions.find_resumable(resume, self._peer)) is None:
            self._fetch_session(resume)
        elif self._resume(session) and self._hub.migrations is not None:
            # An older hello that arrives later at another node must not take the session away again.
            self._hub.migrations.resumes.record_resume(session)

    def _fetch_session(self, resume: Resume) -> None:
        def fetched(result: Session | None) -> None:
            if not self._end_wait():
                return  # The session stays here for the client's next connection.
            # Its credential may have been revoked while it migrated, which ``find_resumable`` checks.
            session = None if result is None else self._sessions.find_resumable(resume, self._peer)
            if session is None:
                self._authenticate()
            else:
                self._resume(session)

        migrations = self._hub.migrations
        request = TakeoverRequest(resume.session, hash_secret(resume.secret), resume.received)
        if (
            migrations is not None
            and self._peer.machine is None
            and migrations.fetch(request, fetched, self._connection)
        ):
            self._peer.pause("cluster")
        else:
            self._authenticate()

    def _resume(self, session: Session) -> bool:
        """Attach the connection to ``session``. Return False if the client was refused or has to wait."""
        if self._admission.draining.reject_false_operator(self._connection, session.identity):
            return False
        if pending_approvals(session, session.identity):
            # The session may end or migrate while the hooks decide, so the login then starts again.
            self._ask_hooks(session, session.identity, self.start)
            return False
        self._sessions.resume(session, self._connection, self._hello)
        self._connection.finish_handshake(self._hello)
        return True

    # --- 2. authenticate ------------------------------------------------------------------------------------------

    def _authenticate(self) -> None:
        self._hello = with_reserved_id(self._hello, self._hub.config.auth, self._sessions.new_session_id)
        try:
            result = verify(self._admission.identify, self._hello, self._peer, Purpose.LOGIN)
            if isinstance(result, Verdict):
                self._accept(result)
            else:
                self._connection.authentication = self._wait("auth", result, self._accept)
        except errors.RelayError as error:
            self._connection.refuse(error)

    def _accept(self, verdict: Verdict) -> None:
        self._connection.authentication = None
        self._identity = record_wamp_login(verdict.identity_for(Purpose.LOGIN), self._hello, self._peer)
        machine = self._peer.machine
        if machine is not None and machine.login_id:
            self._identity = attrs.evolve(self._identity, login_id=machine.login_id)
        # Step 6 checks this again, but by then step 5 may have ended the device's session on another node.
        check_wamp_login(self._hub.config, self._identity)
        self._device = self._identity.device or self._hello.device
        self._device_key = self._identity.realm, self._identity.user, self._device
        if not self._check_may_proceed():
            return
        peers = self._hub.remote_nodes
        if peers is None:
            self._approve_subscriptions()
        elif self._wants_to_continue and not peers.knows_all_names and self._peer.hung_up():
            self._look_up_device(peers)
        else:
            self._fetch_device_session()

    # --- 3. fetch -------------------------------------------------------------------------------------------------

    def _look_up_device(self, peers: Peers) -> None:
        """Refuse an abandoned hello that would take the session away from the client's newer connection."""

        def located(hosts: Hosts) -> None:
            error = errors.Unavailable(stale_hellos.STALE) if hosts.possible else None
            if self._end_wait() and self._check_may_proceed(error):
                self._fetch_device_session()

        self._peer.pause("cluster")
        peers.locate("-", Target(SESSION, device_session_name(*self._device_key))).addCallback(located)

    def _fetch_device_session(self) -> None:
        """Fetch the earlier session of a client whose protocol, such as MQTT, identifies it by device."""

        def fetched(result: Session | errors.RelayError | None) -> None:
            error = result if isinstance(result, errors.RelayError) else None
            if self._end_wait() and self._check_may_proceed(error):
                self._approve_subscriptions()

        is_fetching = False
        replicated = self._sessions.persistence.replicated
        if self._hub.migrations is not None and self._device:
            if replicated is not None:
                is_fetching = replicated.fetch_device_session(self._device_key, self._wants_to_continue, fetched)
            elif self._wants_to_continue:
                request = TakeoverRequest(device=self._device_key)
                is_fetching = self._hub.migrations.fetch(request, fetched, self._connection)
        if is_fetching:
            self._peer.pause("cluster")
        else:
            self._approve_subscriptions()

    # --- 4. approve -----------------------------------------------------------------------------------------------

    def _approve_subscriptions(self) -> None:
        def approved() -> None:
            if self._check_may_proceed():
                self._approve_subscriptions()  # The device may have another session by now.

        continued = (
            self._sessions.find_continued(self._identity, self._peer, self._hello) if self._wants_to_continue else None
        )
        has_unique_device = isinstance(self._hello, Login) and self._hello.device  # It is unique even without a user.
        if continued is not None and pending_approvals(continued, self._identity):
            self._ask_hooks(continued, self._identity, approved)
        elif continued is not None and self._lacks_role_approval(continued):
            self._approved_for_role = continued
            approval = self._sessions.role_changes.approve_before(continued, self._identity)
            self._wait("approval", approval, lambda _: approved())
        elif continued is not None and self._may_lack_memberships(continued):
            assert self._hub.shared_tables is not None
            self._has_current_memberships = True
            self._wait("approval", self._hub.shared_tables.synchronize(), lambda _: approved())
        elif self._hub.remote_nodes is not None and (self._identity.user or has_unique_device):
            self._announce(self._hub.remote_nodes)
        else:
            self._start_session(remote_sessions=0)

    def _lacks_role_approval(self, session: Session) -> bool:
        """Return whether the login has another role than ``session``, whose rights have not been judged for it yet."""
        if session is self._approved_for_role:
            return False
        return self._sessions.role_changes.needs_approval(session.identity, self._identity)

    def _may_lack_memberships(self, session: Session) -> bool:
        """Return whether a membership may look removed only because this node lags behind the others."""
        if self._has_current_memberships or self._hub.shared_tables is None:
            return False
        return bool(self._sessions.rights.removed_memberships(session))

    def _ask_hooks(self, session: Session, identity: Identity, then: Callable[[], None]) -> None:
        settle = self._sessions.rights.settle_approvals
        assert settle is not None
        self._wait("approval", settle(self._admission.router.channels, session, identity, self._peer), lambda _: then())

    # --- 5. announce ----------------------------------------------------------------------------------------------

    def _announce(self, peers: Peers) -> None:
        """Make the user reachable from every node, which must be the case by the time the client gets its welcome."""
        realm, user, device = self._device_key
        replicated = self._sessions.persistence.replicated if self._wants_to_continue else None
        held_session = replicated is not None and replicated.holds(self._device_key)
        is_stored = held_session and replicated is not None and replicated.has_stored(self._device_key)

        def announce(done: Callable[[errors.RelayError | None], None]) -> None:
            if self._connection.is_closed:
                done(errors.ConnectionClosed("the client left while its sessions were counted"))
                return
            refuses_duplicates = self._hub.config.auth.duplicate_device == "refuse"
            # A client that has hung up may have connected elsewhere since, and must not replace that session.
            must_not_replace = refuses_duplicates or bool(device and self._peer.hung_up())
            # A stored session already has its device. A claim would delete it if another node has just adopted it.
            claimed_device = "" if is_stored and not refuses_duplicates else device
            peers.announce_login(realm, user, claimed_device, must_not_replace, done, self._hello.instance)

        def announced(error: errors.RelayError | None, remote_sessions: int = 0) -> None:
            if error is None and held_session and replicated is not None and not replicated.holds(self._device_key):
                # A new session would replace the stored one, which another node may be continuing.
                error = errors.Unavailable("the device's session left this node during the login; reconnect")
            if self._end_wait() and self._check_may_proceed(error):
                self._start_session(remote_sessions)

        def count_and_announce() -> None:
            if user and self._hub.session_counts is not None:
                self._hub.session_counts.count(realm, user, device, announce, announced)
            else:
                announce(announced)

        self._peer.pause("cluster")
        self._admission.router.presence.handover.fetch(realm, user, device, count_and_announce)

    # --- 6. start -------------------------------------------------------------------------------------------------

    def _start_session(self, remote_sessions: int) -> None:
        """Open the session. ``remote_sessions`` counts the user's sessions elsewhere, and earlier pending logins."""
        try:
            if self._wants_to_continue:
                continued = self._sessions.find_continued(self._identity, self._peer, self._hello)
                if continued is not None and self._lacks_role_approval(continued):
                    raise errors.Unavailable("the device's session changed during the login; reconnect")
            self._sessions.begin(self._identity, self._connection, self._hello, remote_sessions)
        except errors.RelayError as error:
            self._connection.refuse(error)
            return
        self._connection.finish_handshake(self._hello)

    # --- waiting --------------------------------------------------------------------------------------------------

    def _wait[T](self, reason: str, pending: Awaitable[T], then: Callable[[T], None]) -> Deferred[None]:
        """Stop reading until ``pending`` has a result for ``then``. If either of them fails, refuse the client."""

        async def wait() -> None:
            result = await pending
            if self._end_wait(reason):
                then(result)

        def failed(failure: Failure) -> None:
            if not self._connection.is_closed:  # Closing it cancels the authentication.
                if not isinstance(failure.value, errors.RelayError):
                    log.failure("authentication failed", failure=failure)
                self._connection.refuse(failure.value)

        self._peer.pause(reason)
        return start_coroutine(wait()).addErrback(failed)

    def _end_wait(self, reason: str = "cluster") -> bool:
        """Resume reading, or return False if the connection has closed during the wait."""
        if not self._connection.is_closed:
            self._peer.resume(reason)
        return not self._connection.is_closed  # Resuming may deliver input that closes it.

    def _check_may_proceed(self, error: errors.RelayError | None = None) -> bool:
        """Refuse the client and return False if the node is draining, the hello is stale, or there is an ``error``."""
        if self._admission.draining.reject_false_operator(self._connection, self._identity):
            return False
        if stale_hellos.is_stale_device_hello(self._hub, self._peer, self._identity, self._hello):
            error = errors.Unavailable(stale_hellos.STALE)
        if error is not None:
            self._connection.refuse(error)
        return error is None
