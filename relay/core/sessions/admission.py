"""Admission control: decides whether to accept a connection, and tracks all open connections.

It also handles requests that carry a new token, and disconnects all clients when the node stops.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from relay import errors
from relay.core.auth.grant import TokenCheck
from relay.core.auth.verification import Identify, Purpose, Verdict, verify
from relay.core.authorization import authorize
from relay.core.channel_access import SubscriptionGrant
from relay.core.channels.subscription_grants import grant_for
from relay.core.sessions.base_peer import BasePeer
from relay.core.sessions.call_drain import STOPPING, CallDrain
from relay.core.sessions.connection import AUTHENTICATING, AWAITING_HELLO, CLOSED, OPEN, Connection, LossyConnection
from relay.core.sessions.drain import Drain, GradualDisconnect
from relay.core.sessions.login_claim import NO_CLAIM, LoginClaim
from relay.core.sessions.manager import SessionManager
from relay.interfaces import IAdmission, IConnection, IPeer
from relay.util.addresses import AddressCounter, NetworkFilter
from relay.util.coroutines import start_coroutine
from relay.util.log_throttle import LogThrottle, suppressed_suffix
from relay.wire import kinds
from relay.wire.handshake import BindOptions, RefreshOptions, SubscribeOptions, read, write
from relay.wire.message import Message
from relay.wire.pinned_errors import is_logout

if TYPE_CHECKING:
    from relay.config import Listener
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.router import Router
    from relay.core.sessions.session import Session

log = Logger()

TOKEN_PURPOSES: Final = {
    kinds.REFRESH: Purpose.REFRESH,
    kinds.BIND: Purpose.BIND,
    kinds.SUBSCRIBE: Purpose.SUBSCRIPTION,
    kinds.LAST_VALUES: Purpose.SUBSCRIPTION,
}

GOODBYES_PER_S: Final = 500
"""The number of clients that a stopping node disconnects per second, unless ``timing.drain_s`` is set.

The limit prevents all the clients from reconnecting to the other nodes at once.
"""
GOODBYES_S_MAX: Final = 3.0
"""The default time limit for disconnecting all clients. It fits in a container's 10-second shutdown grace period."""
POLL_S: Final = 0.02


@implementer(IAdmission)
class ConnectionAdmission:
    """Admits and counts connections, and disconnects them when the node stops. There is one per node.

    Args:
        identify: Authenticates a hello; see ``relay.core.auth``.
    """

    def __init__(self, hub: Hub, router: Router, sessions: SessionManager, identify: Identify) -> None:
        self.hub = hub
        self.metrics = hub.metrics
        self.router = router
        self.sessions = sessions
        self.identify = identify
        self.connections: dict[Connection, None] = {}
        self.addresses = AddressCounter()
        self.on_rejected: Callable[[str, str, int], None] | None = None
        """Called with the address, listener and close reason of each rejected connection."""
        self.on_closed: Callable[[IPeer, Session | None, int, str, LoginClaim], None] | None = None
        """Called with the peer, session, close reason, text and claim of each connection that the server closes."""
        self._networks: dict[str, NetworkFilter] = {}
        self._is_stopping = False
        self.draining = Drain(self)
        self._log_throttle = LogThrottle(hub.clock)
        router.handlers[kinds.BIND] = self._bind
        router.handlers[kinds.REFRESH] = self._refresh
        router.subscribe_with_token = self._authenticate_token

    # --- IAdmission -----------------------------------------------------------------------------------------------

    def admit(self, address: str, listener: str) -> int:
        """Return 0 to accept a connection from ``address``, or the close reason with which to reject it."""
        limits = self.hub.config.limits
        if self._is_stopping:
            return self._record_rejection(kinds.UNAVAILABLE, address, listener)
        if len(self.connections) + self.addresses.in_other_workers >= limits.connections_max:
            return self._record_rejection(kinds.LIMIT, address, listener)
        networks = self._networks.get(listener)
        if networks is not None and not networks.admits(address):
            return self._record_rejection(kinds.UNAUTHORIZED, address, listener)
        if self.addresses.count_for(address) >= limits.connections_per_address_max:
            return self._record_rejection(kinds.LIMIT, address, listener)
        return 0

    def connected(self, peer: BasePeer) -> IConnection:
        """Create the connection for a new peer and start its handshake timeout."""
        connection_class = Connection if peer.loose is None else LossyConnection
        connection = connection_class(self, peer)
        self.connections[connection] = None
        self.metrics.accepted[peer.listener] += 1
        self.hub.wheel.add(connection, self.hub.config.timing.handshake_timeout_s)

        if self._is_stopping:
            # It was admitted before shutdown began and was still in protocol detection.
            self.hub.clock.callLater(0, connection.close, kinds.DRAIN, STOPPING)
        elif self.hub.remote_nodes is not None and not self.hub.remote_nodes.startup.is_finished:
            connection.is_awaiting_admission = True
            peer.pause("meeting")
            if self.hub.migrations is not None:
                self.hub.migrations.resumes.record_paused(connection, self.hub.config.timing.handshake_timeout_s)
            self.hub.remote_nodes.startup.when_finished(partial(self._cluster_ready, connection))
        elif self.hub.hooks.accept is not None:
            self._run_accept_hook(connection, self.hub.hooks.accept)
        return connection

    def _cluster_ready(self, connection: Connection) -> None:
        """Continue with a connection that arrived before this node had synchronized with the cluster."""
        if connection.state == CLOSED:
            return
        connection.peer.resume("meeting")
        if self.hub.hooks.accept is None:
            connection.process_early_frames()
        else:
            self._run_accept_hook(connection, self.hub.hooks.accept)

    def _run_accept_hook(self, connection: Connection, accept: Callable[[IPeer], Awaitable[None] | None]) -> None:
        """Run the ``accept`` hook, which can reject the peer by raising an exception.

        Reading from the connection is paused until the hook finishes.
        """
        try:
            result = accept(connection.peer)
        except errors.RelayError as error:
            connection.refuse(error)
            return
        if result is None:
            connection.process_early_frames()
            return

        connection.is_awaiting_admission = True
        connection.peer.pause("accept")

        async def wait() -> None:
            await result
            connection.peer.resume("accept")
            connection.process_early_frames()

        def refuse(failure: Failure) -> None:
            connection.refuse(failure.value)

        start_coroutine(wait()).addErrback(refuse)

    # --- for connections ------------------------------------------------------------------------------------------

    def remove(self, connection: Connection) -> None:
        """Remove a connection whose transport has closed."""
        self.connections.pop(connection, None)
        self.draining.exempt.discard(connection)

    def handshake_failed(self, peer: IPeer, error: errors.RelayError, claim: LoginClaim = NO_CLAIM) -> None:
        """Count a failed handshake and log it, at most once a second for each kind of error."""
        self.metrics.refused[error.label] += 1
        suppressed = self._log_throttle.check(error.label)
        if suppressed is not None:
            log.warn(
                "refused a session from {address} on {listener}: {error}{claim}{others}",
                claim=claim.log_suffix(),
                address=peer.address or "local",
                listener=peer.listener,
                error=str(error),
                others=suppressed_suffix(suppressed),
            )

    def log_early_close(self, peer: IPeer, text: str) -> None:
        """Log a connection that closed before it had a session."""
        log.debug(
            "connection from {address} on {listener} ends before its session: {text}",
            address=peer.address or "local",
            listener=peer.listener,
            text=text,
        )

    def _record_rejection(self, reason: int, address: str, listener: str) -> int:
        self.metrics.refused[kinds.CLOSE_REASONS[reason][0]] += 1
        if self.on_rejected is not None:
            self.on_rejected(address, listener, reason)
        return reason

    # --- the listeners --------------------------------------------------------------------------------------------

    def set_listeners(self, listeners: tuple[Listener, ...]) -> None:
        """Load each listener's allowed and denied networks."""
        self._networks = {
            listener.label: NetworkFilter(listener.allow, listener.deny)
            for listener in listeners
            if listener.allow or listener.deny
        }

    def apply_rate_limits(self) -> None:
        """Apply the current rate limits to open connections."""
        for connection in self.connections:
            connection.apply_rate_limits()

    # --- identity of an open session ------------------------------------------------------------------------------

    def _bind(self, session: Session, message: Message) -> None:
        """Handle a bind request, which changes or clears the session's user.

        The request identifies the new user with a token or, if the session has permission, by name.
        """
        _check_identity_may_change(session)
        options = read(message, BindOptions)
        if options.token:
            self._authenticate_token(session, message, options.token)
            return
        before = session.identity
        if options.user:
            authorize(session, "bind", "user", options.user)
            self.sessions.bind(session, options.user)
        else:
            self.sessions.drop_user(session)
        self._finish_identity_change(session, before, message)

    def _refresh(self, session: Session, message: Message) -> None:
        """Handle a refresh request, which carries a new token for the same user."""
        _check_identity_may_change(session)
        options = read(message, RefreshOptions)
        if not options.token:
            raise errors.BadBody("refresh needs a token")
        self._authenticate_token(session, message, options.token)

    def _authenticate_token(self, session: Session, message: Message, token: str) -> None:
        if session.peer is None:
            raise errors.Unavailable("the session has no connection")

        hello = TokenCheck(realm=session.realm.name, token=token, device=session.device)
        purpose = TOKEN_PURPOSES[message.kind]
        with self._postponed_during_logout(session, purpose):
            result = verify(self.identify, hello, session.peer, purpose)
            if isinstance(result, Verdict):
                self._apply_token(session, message, result)
                return

        async def wait() -> None:
            with self._postponed_during_logout(session, purpose):
                verdict = await result
                if not session.ended:
                    self._apply_token(session, message, verdict)

        self.router.suspend_until_handled(session, message, start_coroutine(wait()))

    @contextmanager
    def _postponed_during_logout(self, session: Session, purpose: Purpose) -> Iterator[None]:
        """Make the refusal of a subscription token temporary if a logout is about to close the session too.

        A logout refuses tokens at once, but closes sessions only after it has been stored. Clients replace such a token
        in their next session, and would take a refusal in this one as final.
        """
        try:
            yield
        except errors.Unauthenticated as error:
            if purpose is Purpose.SUBSCRIPTION and is_logout(error) and self._is_logged_out(session):
                raise errors.Unavailable("a logout is ending this session; subscribe again in the next one") from None
            raise

    def _is_logged_out(self, session: Session) -> bool:
        try:
            self.sessions.rights.revalidate(session.identity)
        except errors.Unauthenticated as error:
            return is_logout(error)
        return False

    def _apply_token(self, session: Session, message: Message, verdict: Verdict) -> None:
        identity = verdict.identity_for(TOKEN_PURPOSES[message.kind])
        if message.kind == kinds.SUBSCRIBE:
            options = msgspec.structs.replace(read(message, SubscribeOptions), token="")
            grant = self._grant_for(session, identity, message.name)
            prefix = "" if message.get(kinds.HAS_TOKEN) is True else message.get(kinds.NAME_PREFIX, "")
            self.router.channels.subscribe(session, message.name, options, message.seq, grant, prefix, message.fields)
            return
        if message.kind == kinds.LAST_VALUES:
            grant = self._grant_for(session, identity, message.name)
            revalidate = partial(self.sessions.rights.revalidate_subscription_token, session, message.name)
            self.router.channels.views.open(session, message, grant, revalidate)
            return

        if message.kind == kinds.REFRESH and identity.user != session.user:
            raise errors.Denied("the token is for another user: refresh keeps the user, bind changes it")
        before = session.identity
        self.sessions.rebind(session, identity)
        self._finish_identity_change(session, before, message)

    def _grant_for(self, session: Session, token: Identity, name: str) -> SubscriptionGrant:
        """Return the grant with which a subscription token admits the session to ``name``. Raises ``RelayError``."""
        rights = self.sessions.rights
        grant = grant_for(session, rights.revalidate(token), name)
        rights.check_not_removed(token, session.user, name)
        return grant

    def _finish_identity_change(self, session: Session, before: Identity, message: Message) -> None:
        async def finish() -> None:
            await self.sessions.role_changes.approve_after(session, before)
            if not session.ended:
                self._reply_with_identity(session, message)

        start_coroutine(finish())

    def _reply_with_identity(self, session: Session, message: Message) -> None:
        if not message.seq:
            return
        expires_at = session.identity.expires_at
        expires_in_ms = None if expires_at is None else max(0, int((expires_at - self.hub.unix_time()) * 1000))
        reply = write(kinds.REPLY, {"user": session.user, "expires_in_ms": expires_in_ms}, message.seq)
        if self.hub.remote_nodes is None:
            session.send(reply)
        else:
            self.hub.remote_nodes.when_announced(lambda: session.send(reply))

    # --- shutdown -------------------------------------------------------------------------------------------------

    def active_connections(self) -> list[Connection]:
        """Return the connections that have a session or are being authenticated."""
        return [connection for connection in self.connections if connection.state in (AUTHENTICATING, OPEN)]

    def has_logins(self) -> bool:
        """Return whether any connection is still without its session."""
        return any(connection.state in (AWAITING_HELLO, AUTHENTICATING) for connection in self.connections)

    def disconnect(self, connection: Connection, text: str, to: str = "", after_s: float = 0.0) -> None:
        """Disconnect a client and ask it to reconnect within ``after_s`` seconds, preferably to the address ``to``."""
        if connection.session is not None:
            self.router.queues.sessions.dismissed(connection.session)
        connection.close(kinds.DRAIN, text, int(after_s * 1000), to)

    def drain(self, calls: CallDrain | None = None) -> Deferred[None]:
        """Stop admitting connections and close the open ones gradually, each when its running calls are answered.

        The result fires when all connections have closed except those that are kept for jobs, or at the timeout.
        """
        clock = self.hub.clock
        self._is_stopping = True
        self.draining.cancel()
        calls = calls or CallDrain(self)
        calls.await_running_calls()
        done: Deferred[None] = Deferred()
        last_goodbye_s = clock.seconds() + self._disconnect_all(calls)

        def poll() -> None:
            nonlocal last_goodbye_s
            now_s = clock.seconds()
            if calls.is_holding:
                last_goodbye_s = max(last_goodbye_s, now_s)
                calls.close_released()
            has_closed_all = all(map(calls.keeps, self.connections))
            if has_closed_all or now_s >= last_goodbye_s + self.hub.config.timing.close_timeout_s:
                done.callback(None)
            else:
                clock.callLater(POLL_S, poll)

        poll()
        return done

    def _disconnect_all(self, calls: CallDrain) -> float:
        """Give the clients their turns to be disconnected, and return the maximum time until the last turn.

        If the sessions can migrate to other nodes, the clients are asked to reconnect immediately. In that case they
        are disconnected only as fast as the other nodes can take over their sessions. Otherwise a client could time out
        while waiting for its session to arrive.
        """
        clock = self.hub.clock
        timing = self.hub.config.timing
        migrations = self.hub.migrations
        if migrations is not None and not (timing.handover_s and migrations.has_successors()):
            migrations = None

        if timing.drain_s is not None:
            duration_s = longest_s = timing.drain_s
        else:
            migration_s = 0.0 if migrations is None else timing.handover_max_s - timing.handover_s
            longest_s = max(GOODBYES_S_MAX, migration_s)
            duration_s = min(len(self.connections) / GOODBYES_PER_S, longest_s)

        # The last clients too must get their turn, and time to migrate, before the deadline of the stop.
        available_s = max(calls.within_s / 2, calls.within_s - timing.handover_s, 0.0)
        duration_s = min(duration_s, available_s)
        longest_s = min(longest_s, available_s)

        def disconnect(connection: Connection, remaining_s: float) -> None:
            after_s = remaining_s if migrations is None else 0.0
            calls.close_when_answered(connection, partial(self.disconnect, connection, STOPPING, after_s=after_s))

        # Providers go last, so that the calls which other clients make before their turn still find them.
        connections = sorted(self.connections, key=_is_provider)
        disconnects = GradualDisconnect(clock, connections, duration_s, disconnect)
        if migrations is None:
            return duration_s
        disconnects.pause_while(migrations.congestion_check(), longest_s - duration_s)
        return longest_s


def _is_provider(connection: Connection) -> bool:
    return connection.session is not None and bool(connection.session.registrations)


def _check_identity_may_change(session: Session) -> None:
    """Refuse a credential for an in-process session, in which a revocation would not take effect."""
    if session.is_in_process:
        raise errors.Unsupported("an in-process client keeps its identity; open another with node.connect(user=…)")
