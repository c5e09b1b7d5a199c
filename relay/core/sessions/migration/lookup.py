"""Finds and fetches the session that a client wants to resume.

If the session is migrating between other nodes, the search is retried.

A search makes no new requests after ``FETCH_S`` seconds, because the client waits only so long for its welcome. On a
busy cluster that may not be enough. The client is then asked to reconnect, and its session is kept. It gets a new
session only if its attempts at this node keep failing for ``RETRY_WINDOW_S`` seconds, or if the old node is lost.
Attempts that fail only because too many sessions are arriving do not count. If the queue of waiting searches is too
long for one more to finish, the client is refused at once, and told when to try again.

A resume request (a hello) can go stale during the search: the client may give up and resume on another connection
before this node notices. A stale request must not take the session back, so a session is never taken from a connection
that sent a newer hello.

The *takeover request*, with which this node asks the old node for the session, can be delayed too. If the session has a
connected client, the old node therefore does not hand it over at once. It replies with a *challenge*, which contains
the current time. This node then repeats the request with that time, provided that its own client is still waiting. The
repeated request proves that this node's client was still waiting after the session's current connection was opened.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from twisted.logger import Logger

from relay import errors
from relay.core.internode.peers import Hosts
from relay.core.overload import OverloadAction
from relay.core.sessions.connection import AUTHENTICATING, Connection
from relay.core.sessions.migration import messages
from relay.core.sessions.migration.incoming import IncomingMigration
from relay.core.sessions.migration.outgoing import POLL_S
from relay.core.sessions.migration.pacing import TARGET_S
from relay.util.node_ids import NodeMask
from relay.wire import kinds
from relay.wire.internode import SESSION, TAKE, Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerEntry, TimerWheel

log = Logger()

FETCH_S: Final = 5.0
"""How long a connection waits for its session to be fetched."""
RETRY_WINDOW_S: Final = 10.0
"""For this many seconds after a client's first search has timed out, it is asked to reconnect and try again."""
QUEUE_S_MAX: Final = 3.0
"""The longest expected wait with which a search is queued. The rest of ``FETCH_S`` is for the migration."""
RETRY_WITHIN_S: Final = 2 * QUEUE_S_MAX
"""The retry time for a refused client. Some clients wait for a random part of it."""
SETTLE_S: Final = 0.25
"""For this many seconds after a session is resumed, other nodes may not take it over.

A takeover request may have been delayed between nodes, and the client may since have abandoned the connection that
caused the request. Such a request must not take the session from the client's new connection. Requests that arrive in
this period are therefore rejected with a temporary error. By the time a retry could succeed, the requesting node has
noticed whether its connection to the client is gone.
"""
POSTPONED: Final = "the session has not arrived from its node yet; reconnect"
TOO_BUSY: Final = "too many sessions are moving to this node; try again later"

Fetched = Callable[["Session | None"], object]


def is_confirmed(request: messages.TakeoverRequest, connection: Connection) -> bool:
    """Return whether a takeover request answers a challenge that was sent after ``connection`` was opened."""
    return request.challenged_s is not None and request.challenged_s >= connection.opened_s


class _Resume(NamedTuple):
    requested_s: float
    resumed_s: float
    expiry: TimerEntry


class RecentResumes:
    """Records when recently resumed sessions were requested and resumed, to detect stale resume attempts."""

    def __init__(self, wheel: TimerWheel) -> None:
        self._wheel = wheel
        self._resumes: dict[Session, _Resume] = {}
        self.held: dict[Connection | None, float] = {}
        """The arrival time of each connection that was kept waiting during start-up.

        The connection's hello is treated as having arrived at that time too.
        """

    def record_paused(self, connection: Connection, within_s: float) -> None:
        """Record the arrival time of a connection that is paused until the cluster has started.

        Its hello is later treated as having arrived at this time. The record is deleted after ``within_s`` seconds.
        """
        self.held[connection] = self._wheel.clock.seconds()
        self._wheel.call_later(within_s, lambda: self.held.pop(connection))

    def record_resume(self, session: Session, waited_s: float = 0.0) -> None:
        """Record that ``session`` was just resumed by a hello that is ``waited_s`` seconds old."""
        previous = self._resumes.get(session)
        if previous is not None:
            previous.expiry.cancel()

        now_s = self._wheel.clock.seconds()
        expiry = self._wheel.call_later(FETCH_S, lambda: self._resumes.pop(session))
        self._resumes[session] = _Resume(requested_s=now_s - waited_s, resumed_s=now_s, expiry=expiry)

    def is_overtaken(self, session: Session, waited_s: float) -> bool:
        """Return whether a newer hello has already resumed ``session``.

        ``waited_s`` is the age of the hello being checked. The result is False if the session has since been
        disconnected again.
        """
        resume = self._resumes.get(session)
        if resume is None or session.peer is None:
            return False
        return self._wheel.clock.seconds() - waited_s < resume.requested_s

    def was_just_resumed(self, session: Session) -> bool:
        """Return whether ``session`` is connected and was resumed less than ``SETTLE_S`` ago."""
        resume = self._resumes.get(session)
        if resume is None or session.peer is None:
            return False
        return self._wheel.clock.seconds() < resume.resumed_s + SETTLE_S


class _RetryWindow(NamedTuple):
    ends_s: float
    received: int | None
    """The number of frames that the client had received when the window started."""
    expiry: TimerEntry


class Postponements:
    """Limits the time for which a client is asked to reconnect because its session has not arrived.

    Time during which this node is busy does not count.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._windows: dict[str, _RetryWindow] = {}

    def allow(self, request: messages.TakeoverRequest) -> bool:
        """Record that the search for a session has timed out, and return whether its client may try again."""
        hub = self._hub
        name = request.name
        now_s = hub.clock.seconds() - hub.overload.busy_s
        window = self._windows.get(name)

        # A client that has received more frames has resumed its session on another node meanwhile.
        if window is None or window.received != request.received:
            self.forget(name)
            keep_s = RETRY_WINDOW_S + hub.config.timing.resume_window_s
            expiry = hub.wheel.call_later(keep_s, lambda: self.forget(name))
            window = _RetryWindow(ends_s=now_s + RETRY_WINDOW_S, received=request.received, expiry=expiry)
            self._windows[name] = window
        return now_s < window.ends_s

    def forget(self, name: str) -> None:
        """Forget the earlier timeouts of a session."""
        if name in self._windows:
            self._windows.pop(name).expiry.cancel()


class SessionLookup:
    """One search for the session that a client wants to resume.

    ``done`` is called with the session, or with None if it was not found. It is not called if the connection's
    handshake ends first.
    """

    def __init__(
        self,
        migrations: MigrationManager,
        request: messages.TakeoverRequest,
        done: Fetched,
        connection: Connection | None,
    ) -> None:
        self._migrations = migrations
        self._request = request
        self._done = done
        self._connection = connection
        self._started_s = migrations.hub.clock.seconds()
        self._hello_s = migrations.resumes.held.get(connection, self._started_s)
        self._requested_s = 0.0
        """When the latest migration started."""
        self._node = self._excluded_mask = 0
        self._obstacle = "another migration is in progress"
        """The reason why the session has not arrived yet."""
        self._challenges: dict[int, float] = {}
        """The time in the latest challenge from each node."""
        self._hosts = Hosts(known=0, possible=0)
        """What the shared table of names has last said about the session."""

    @property
    def needs_table(self) -> bool:
        """Whether the session has to be looked up in a shared table before ``locate`` can find it."""
        peers = self._migrations.remote_nodes
        return not peers.knows_all_names and peers.has_peers and self._migrations.find_local(self._request) is None

    def _read_table(self, then: Callable[[], None]) -> None:
        def located(hosts: Hosts) -> None:
            self._hosts = hosts
            then()

        if self.needs_table:
            self._migrations.remote_nodes.locate("-", Target(SESSION, self._request.name)).addCallback(located)
        else:
            located(Hosts(known=0, possible=0))

    def locate(self) -> int:
        """Locate the session.

        Returns:
            A bitmask of nodes, in which the bit of the remote node that has the session is set. The result is 0 if no
            other node has the session, and -1 if the session is migrating to or from this node.
        """
        local = self._migrations.find_local(self._request)
        if local is not None:
            return -1 if local.migration is not None else 0
        listed_mask = self._hosts.known & self._migrations.others_mask() & ~self._excluded_mask
        if listed_mask:
            return listed_mask & -listed_mask  # the lowest set bit
        return self._migrations.remote_nodes.find_known("-", Target(SESSION, self._request.name), self._excluded_mask)

    def proceed(self) -> None:
        """Request the session, or wait until it can be requested."""
        self._read_table(self._request_session)

    def _request_session(self) -> None:
        migrations = self._migrations
        name = self._request.name
        needs_welcome = self._request.device is None or self._challenges
        if needs_welcome and self._connection is not None and self._connection.peer.hung_up():
            self._hold_session()
            self._reject_stale_hello()  # reading is paused, so the connection has not noticed
        if self._connection is not None and self._connection.state != AUTHENTICATING:
            return

        local = migrations.find_local(self._request)
        node_mask = self._node = self.locate()
        # If the table has failed, the session may be on any node.
        is_in_doubt = self._connection is not None and self._hosts.possible != self._hosts.known
        if local is not None and not node_mask:
            self._on_found(local)
        elif not node_mask and not is_in_doubt:
            self._not_found("no node has it")
        elif self._waited_s() >= FETCH_S:
            self._timed_out(node_mask)
        elif node_mask <= 0 or name in migrations.arriving:
            migrations.hub.wheel.call_later(POLL_S, self.proceed)
        elif migrations.at_capacity:
            self._join_queue()
        else:
            self._requested_s = migrations.hub.clock.seconds()
            request = msgspec.structs.replace(
                self._request,
                move=migrations.new_migration_name(),
                waited_s=self._age_s(),
                challenged_s=self._challenges.get(node_mask),
            )
            if self._connection is not None:
                migrations.backlog.add(node_mask)
            migrations.arriving[name] = IncomingMigration(migrations, node_mask, request, self._on_migrated)

    def _join_queue(self) -> None:
        """Wait until another migration may start, or refuse the client if that would take too long."""
        migrations = self._migrations
        if migrations.limit.expected_wait_s(len(migrations.queued_lookups)) > QUEUE_S_MAX:
            self._refuse_as_busy()
            return
        # Queue instead of polling: thousands of pollers would slow down the migrations that they wait for.
        migrations.queued_lookups[self] = migrations.hub.wheel.call_later(FETCH_S - self._waited_s(), self._leave_queue)

    def _refuse_as_busy(self) -> None:
        if self._connection is None:
            self._done(None)
            return
        self._migrations.hub.overload.record(OverloadAction.POSTPONED)
        self._hold_session()
        self._connection.refuse(errors.Unavailable(TOO_BUSY), retry_within_s=RETRY_WITHIN_S)

    def _hold_session(self) -> None:
        """Ask the old node to keep the session until its client has had time to try again."""
        if self._node > 0:
            hold_s = RETRY_WITHIN_S + self._migrations.hub.config.timing.resume_window_s
            self._notify_old_node(self._node, msgspec.structs.replace(self._request, hold_s=hold_s))

    def _notify_old_node(self, node_mask: NodeMask, request: messages.TakeoverRequest) -> None:
        message = Message(kinds.PULL, body=msgspec.json.encode(request))
        target = Target(TAKE, node=node_mask)
        self._migrations.remote_nodes.send_call(node_mask, "-", target, message, None, lambda reply: None)

    def _leave_queue(self) -> None:
        """Stop waiting, because another migration may now start or the wait has timed out."""
        self._migrations.queued_lookups.pop(self).cancel()
        self._request_session()

    def _timed_out(self, node_mask: NodeMask) -> None:
        """Ask the client to reconnect, or give up on its session."""
        if self._connection is None:
            self._done(None)
        elif self._migrations.is_overloaded:
            self._refuse_as_busy()
        elif self._migrations.postponements.allow(self._request):
            self._hold_session()
            self._connection.refuse(errors.Unavailable(POSTPONED))
        else:
            self._give_up(node_mask)

    def _give_up(self, node_mask: NodeMask) -> None:
        """Stop searching, and ask the old node to close the session.

        The client will start a new session, whose registrations could conflict with those of the old one.
        """
        log.warn(
            "session {id} did not move here in time, so its client gets a new one: {reason}",
            id=self._request.name,
            reason=self._obstacle,
        )

        if node_mask > 0:
            request = msgspec.structs.replace(self._request, waited_s=self._age_s(), given_up=True)
            self._notify_old_node(node_mask, request)
        self._done(None)

    def _not_found(self, reason: str) -> None:
        if self._connection is not None:
            log.info("session {id} cannot be resumed: {reason}", id=self._request.name, reason=reason)
        self._done(None)

    def _waited_s(self) -> float:
        return self._migrations.hub.clock.seconds() - self._started_s

    def _age_s(self) -> float:
        return self._migrations.hub.clock.seconds() - self._hello_s

    def _on_migrated(self, session: Session | None, error: errors.RelayError | None) -> None:
        migrations = self._migrations
        # While the node is backed up, the queue is in front of the TLS handshakes.
        is_saturated = bool(migrations.queued_lookups) or migrations.is_backed_up
        del migrations.arriving[self._request.name]
        if self._connection is not None:
            migrations.backlog.remove(self._node, has_arrived=session is not None)

        self._obstacle = str(error)
        duration_s = migrations.hub.clock.seconds() - self._requested_s
        if session is not None or duration_s > TARGET_S:  # A quick rejection says nothing about the load.
            migrations.limit.record(duration_s, is_saturated)
        while migrations.queued_lookups and not migrations.at_capacity:
            next(iter(migrations.queued_lookups))._leave_queue()

        if session is not None:
            migrations.migrated_in += 1
            log.info(
                "session {id} of {user!r} has moved here in {ms:.0f} ms",
                id=session.id,
                user=session.user,
                ms=self._waited_s() * 1000,
            )
            self._on_found(session)
        elif isinstance(error, errors.Gone):
            self._reject_stale_hello()
        elif isinstance(error, messages.Challenged):
            self._challenges[self._node] = error.time_s
            self._request_session()
        else:
            self._read_table(lambda: self._retry_if_possible(error))

    def _retry_if_possible(self, error: errors.RelayError | None) -> None:
        if (error is not None and error.temporary) or self.locate() not in (0, self._node):
            self._excluded_mask = 0
            self._migrations.hub.wheel.call_later(POLL_S, self.proceed)
        elif isinstance(error, errors.NotFound) and not self._excluded_mask:
            self._excluded_mask = self._node  # that node may have restarted while taking the session
            self.proceed()
        else:
            self._not_found(str(error))

    def _on_found(self, session: Session) -> None:
        self._migrations.postponements.forget(self._request.name)
        resumes = self._migrations.resumes
        connection = self._connection
        waited_s = self._age_s()
        hung_up = connection is not None and self._request.device is None and connection.peer.hung_up()
        if hung_up or resumes.is_overtaken(session, waited_s):
            self._reject_stale_hello()
            return

        self._done(session)
        if connection is not None and connection.session is session:
            resumes.record_resume(session, waited_s)

    def _reject_stale_hello(self) -> None:
        """Reject a stale hello. If the client is in fact still waiting on this connection, it reconnects."""
        if self._connection is None:
            self._done(None)
        elif self._connection.state == AUTHENTICATING:
            self._connection.refuse(errors.Unavailable(messages.OVERTAKEN))
