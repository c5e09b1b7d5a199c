"""Coordinates a node's session migrations, requested either by its clients or by other nodes."""

from __future__ import annotations

import hmac
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred

from relay import errors
from relay.core.internode.round_trips import SharedRequest, round_trip
from relay.core.sessions.custody import Custody
from relay.core.sessions.manager import can_resume
from relay.core.sessions.migration import messages
from relay.core.sessions.migration.barrier import AWAIT_ARRIVALS, AWAIT_DEPARTURES, MigrationBarrier
from relay.core.sessions.migration.fences import ANNOUNCE_OWNER, MigrationFences
from relay.core.sessions.migration.handover import IS_STOPPING, OFFER, ShutdownHandover
from relay.core.sessions.migration.incoming import ARRIVE_S, IncomingMigration
from relay.core.sessions.migration.locations import LocationAnnouncements
from relay.core.sessions.migration.lookup import (
    Fetched,
    Postponements,
    RecentResumes,
    SessionLookup,
    is_confirmed,
)
from relay.core.sessions.migration.markers import MARK, MARKED, Marker, MarkerRequest, UnstoredPublications
from relay.core.sessions.migration.outgoing import POLL_S, OutgoingMigration, Reply
from relay.core.sessions.migration.pacing import MigrationBacklog, MigrationLimit
from relay.core.sessions.migration.pattern_presence import PatternRepairs
from relay.core.sessions.resume_window import ResumeWindow
from relay.dialects.registry import SPECS_BY_NAME
from relay.util.node_ids import NodeId, NodeMask
from relay.wire import internode, kinds
from relay.wire.internode import Target
from relay.wire.message import Message
from relay.wire.names import is_pattern

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.internode.peers import Peers
    from relay.core.router import Router
    from relay.core.sessions.connection import Connection
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session
    from relay.util.timer_wheel import TimerEntry
    from relay.wire.internode import MessageOrigin

POLLS_PER_S_MAX: Final = 500
"""How often all migrations in progress together check their deadlines."""

CaughtUp = Callable[[bool], object]


class MigrationManager:
    """Starts and tracks incoming and outgoing session migrations. There is one per node.

    Attributes:
        source: Identifies the node whose message is currently being handled.
        prefix: The ID prefix of sessions started on this node.
        requests: Reaches the other nodes' managers. It is set by ``serve``.
    """

    requests: PeerRequests

    def __init__(self, hub: Hub, router: Router, sessions: SessionManager, source: MessageOrigin, prefix: str) -> None:
        self.hub = hub
        self.router = router
        self.sessions = sessions
        self.source = source
        self.prefix = prefix
        self.departed: dict[str, dict[str, OutgoingMigration]] = {}
        """The outgoing migrations that are still forwarding calls, by session ID and then by migration name."""
        self.dialects: dict[Session, str] = {}
        """The client protocol of each session that other nodes can request by its device name."""
        self.member_list_waiters: dict[tuple[str, str], list[Callable[[], object]]] = {}
        """Callbacks waiting for a channel's member list, by realm and channel (see ``presence``)."""
        self.has_only_siblings = False
        """Whether all peers are this node's other workers, which a lone node numbers as if they were nodes."""
        self.migrated_in = self.migrated_out = 0
        self.departures = MigrationBarrier()
        self.arrivals = MigrationBarrier()
        self.resumes = RecentResumes(hub.wheel)
        self.postponements = Postponements(hub)
        self._copies: dict[Session, tuple[int, float]] = {}
        """The other node and the end time of each local session's latest migration, whether or not it succeeded."""
        self.fences = MigrationFences(self)
        self.locations = LocationAnnouncements(self)
        self.pattern_repairs = PatternRepairs(self)
        self._numbers = count(1)
        self.arriving: dict[str, IncomingMigration] = {}
        self.backlog = MigrationBacklog(hub.clock.seconds)
        """Counts those migrations that a client has asked for. A stopping node has offered the others."""
        self.queued_lookups: OrderedDict[SessionLookup, TimerEntry] = OrderedDict()
        """The lookups that are waiting because too many migrations are in progress, each with its timeout."""
        self.limit = MigrationLimit(lambda: hub.config.limits.moving_sessions_max)
        self.confirm_delivery: SharedRequest[bool] = SharedRequest(hub.flusher.at_turn_end, self._confirm_delivery)
        """Reports whether all nodes have processed what this node has sent so far (see ``barrier``)."""
        self._handing_over: ShutdownHandover | None = None
        self.unstored = UnstoredPublications(source, hub.clock)
        self._catch_up: Callable[[CaughtUp], object] = self.unstored.when_delivered

    @property
    def remote_nodes(self) -> Peers:
        """The other nodes."""
        assert self.hub.remote_nodes is not None
        return self.hub.remote_nodes

    @property
    def at_capacity(self) -> bool:
        """Whether the limit on concurrent incoming migrations has been reached."""
        return len(self.arriving) >= self.limit.concurrent_max

    @property
    def is_backed_up(self) -> bool:
        """Whether so many clients are waiting for their sessions that listeners should slow down TLS handshakes.

        That starts at half of the limit, which leaves room for the clients whose handshakes have already begun.
        """
        return 2 * self.backlog.count_progressing() >= self.limit.concurrent_max

    @property
    def is_overloaded(self) -> bool:
        """Whether a migration may be late only because this node has too much to do."""
        return self.at_capacity or bool(self.queued_lookups) or self.hub.overload.is_delaying_input

    @property
    def poll_s(self) -> float:
        """The interval at which a migration checks for timeouts and lost nodes."""
        return max(POLL_S, (len(self.arrivals) + len(self.departures)) / POLLS_PER_S_MAX)

    def set_catch_up(self, catch_up: Callable[[CaughtUp], object]) -> None:
        """Set the function that waits for this node to catch up with the histories that all nodes share.

        The function is called as ``catch_up(done)``. It calls ``done(True)`` once this node has delivered every
        publication that any node had delivered at the time of the call. If that cannot be confirmed within a short
        time, it calls ``done(False)``.
        """
        self._catch_up = SharedRequest(self.hub.flusher.at_turn_end, catch_up)

    # --- requests from local clients --------------------------------------------------------------------------------

    def fetch(self, request: messages.TakeoverRequest, done: Fetched, connection: Connection | None = None) -> bool:
        """Migrate a session to this node for ``connection``.

        If it is already known that no other node has the session, return False and do not call ``done``.
        """
        lookup = SessionLookup(self, request, done, connection)
        if not (lookup.locate() or lookup.needs_table):
            return False
        lookup.proceed()
        return True

    def find_local(self, request: messages.TakeoverRequest) -> Session | None:
        """Return the requested session if it is on this node."""
        if request.device is None:
            return self.hub.sessions.get(request.session)
        realm, user, device = request.device
        local_realm = self.hub.realms.get(realm)
        return None if local_realm is None else local_realm.devices.get((user, device))

    def new_migration_name(self) -> str:
        """Return a unique name for a migration.

        The name keeps late messages of one migration from being mistaken for those of the session's next migration.
        """
        return f"{self.prefix}.{next(self._numbers)}"

    # --- requests from other nodes ----------------------------------------------------------------------------------

    def serve(self, requests: PeerRequests) -> None:
        """Start exchanging requests with the other nodes' managers."""
        self.requests = requests
        requests.register_with_sender(MARK, MarkerRequest, self._send_markers)
        requests.register_with_sender(MARKED, Marker, self._marker_received)
        requests.register_with_sender(ANNOUNCE_OWNER, tuple[str, int], self.fences.announcement_received)
        requests.register(AWAIT_DEPARTURES, None, lambda _: self.departures.when_finished())
        requests.register(AWAIT_ARRIVALS, None, lambda _: self.arrivals.when_finished())
        requests.register(OFFER, str, self._accept_offer)
        requests.register(IS_STOPPING, None, lambda _: self._handing_over is not None)

    def handle_request(self, node: NodeMask, message: Message, reply: Reply) -> Callable[[], None]:
        """Start migrating a session to ``node``, sending each step to ``reply``.

        Returns:
            A function that cancels the migration.

        Raises:
            RelayError: If the session cannot be migrated.
        """
        try:
            request = messages.read(message, messages.TakeoverRequest)
        except msgspec.DecodeError as error:
            raise errors.BadBody(f"a request to take over a session cannot be read: {error}") from None

        session = self.find_local(request)
        if session is None:
            moved = request.session in self.departed
            raise errors.NotFound("the session is not here", temporary=moved)

        was_offered = self._handing_over is not None and session.id in self._handing_over.offered
        is_trusted = request.device is not None or (was_offered and not request.secret)
        if not is_trusted and not hmac.compare_digest(session.secret_hash, request.secret):
            raise errors.Denied("the secret is wrong")
        if request.hold_s:
            if isinstance(session.resume_timer, ResumeWindow):
                session.resume_timer.hold(request.hold_s)
            raise errors.Unavailable("the session waits here for its client")
        connection = self.sessions.connections.get(session)
        self._check_not_stale(session, request, is_connected=connection is not None)
        if connection is not None and not is_confirmed(request, connection):
            reply(Message(kinds.REPLY, body=msgspec.json.encode(self.hub.clock.seconds()), seq=messages.CHALLENGE))
            return lambda: None

        if request.given_up:
            self.sessions.close(session, kinds.REPLACED, "it could not move; a new session replaces it")
            raise errors.NoReceiver("the session has ended", temporary=False)
        if session.custody is not Custody.HELD:
            raise errors.Unavailable("the session is already migrating")
        if self.resumes.was_just_resumed(session):
            raise errors.Unavailable("the session has just been resumed")
        if not self.can_migrate(session):
            raise errors.Unsupported("the session cannot move")
        if request.received is not None and not can_resume(session, request.received):
            if request.received <= session.sent:
                self.sessions.close(session, kinds.REPLACED, "it cannot be resumed; a new session replaces it")
            raise errors.NoReceiver("the session no longer has the frames that its client missed", temporary=False)

        migration = OutgoingMigration(self, session, node, request, reply)
        return migration.stop

    def _check_not_stale(self, session: Session, request: messages.TakeoverRequest, *, is_connected: bool) -> None:
        """Raise ``Gone`` if the client may have reconnected since it caused ``request``."""
        if self.resumes.is_overtaken(session, request.waited_s) or session.has_acked_beyond(request.received):
            raise errors.Gone(messages.OVERTAKEN)
        if is_connected and request.given_up:
            raise errors.Gone(messages.OVERTAKEN)  # the request may have been delayed, and is never repeated

    def can_migrate(self, session: Session) -> bool:
        """Return whether a session can migrate. It cannot if it consumes a queue that exists only on this node."""
        if self.hub.hooks.has_announced_end(session):
            return False
        queues = self.router.queues
        has_local_consumers = queues.proxy is None and queues.hosted.consumes(session)
        is_claimable = session.secret_hash if session.protocol_state is None else session in self.dialects
        return bool(is_claimable) and session.unacked is not None and not has_local_consumers

    def _send_markers(self, new_node: NodeId, request: MarkerRequest) -> None:
        old_node_mask = self.remote_nodes.find_known("-", Target(internode.SESSION, f"{request.old_prefix}-"))
        if old_node_mask:  # otherwise both nodes would keep the same messages once the link to the old one recovers
            both_mask = old_node_mask | self.remote_nodes.mask_of(new_node)
            self.notify(both_mask, MARKED, Marker(request.session, request.move))

    def _marker_received(self, sender: NodeId, marker: Marker) -> None:
        session = self.hub.sessions.get(marker.session)
        departed = self.departed.get(marker.session, {}).get(marker.move)
        moving = None if session is None else session.migration
        if departed is not None:
            moving = departed
        if isinstance(moving, OutgoingMigration | IncomingMigration) and moving.name == marker.move:
            moving.on_marker(self.remote_nodes.mask_of(sender), marker.linked_nodes)

    def _accept_offer(self, session_id: str) -> None:
        if self._handing_over is None:
            self.fetch(messages.TakeoverRequest(session_id), _noop)

    def hand_over(self, timeout_s: float, within_s: float = math.inf) -> Deferred[int]:
        """Hand the remaining sessions to other nodes at shutdown, after the clients have been disconnected.

        Returns:
            A Deferred that fires with the number of sessions left behind; see ``ShutdownHandover``.
        """
        self._handing_over = ShutdownHandover(self, timeout_s, within_s)
        return self._handing_over.done

    # --- bookkeeping ------------------------------------------------------------------------------------------------

    def catch_up(self, channels: Iterable[str], then: CaughtUp) -> None:
        """Call ``then`` once this node has caught up with its own histories, or the shared ones (see ``set_catch_up``).

        If none of ``channels`` can have a history, ``then`` is called immediately.
        """
        has_history = (
            is_pattern(name) or (name[0] != "$" and self.hub.channel_rule(name).history is not None)
            for name in channels
        )
        if any(has_history):
            # The publications that the node has received by then may still be in the fan-out queue.
            self._catch_up(lambda is_complete: self.hub.fan_out.run(partial(then, is_complete)))
        else:
            then(True)

    def _confirm_delivery(self, done: Callable[[bool], object]) -> None:
        are_all_linked = len(self.requests.peers()) == len(self.remote_nodes.describe_peers())
        answered = round_trip(self.requests, AWAIT_DEPARTURES)
        answered.addCallback(lambda have_all_answered: done(are_all_linked and have_all_answered))

    def notify(self, node_mask: NodeMask, method: str, content: object) -> None:
        """Notify the linked nodes in ``node_mask``, behind the messages that this node has sent them so far."""
        for node in self.requests.peers(node_mask):
            self.requests.notify(node, method, content)

    def others_mask(self) -> int:
        """Return a bitmask of the other nodes."""
        return self.remote_nodes.find_known("-", Target(internode.ALL))

    def lacks_nodes(self, marked_mask: NodeMask) -> bool:
        """Return whether a node that is unreachable, or has sent no marker, may have messages for a session."""
        reachability = self.hub.reachability
        is_unreachable = reachability is not None and reachability.count_unreachable() > 0
        return is_unreachable or bool(self.others_mask() & ~marked_mask)

    def has_successors(self) -> bool:
        """Return whether any other node can take over this node's sessions. This node's other workers do not count."""
        return bool(self.find_successors())

    def find_successors(self) -> list[internode.NodeInfo]:
        """Return the reachable processes of the other nodes."""
        if self.has_only_siblings:
            return []
        this_node = internode.node_of(self.remote_nodes.node_id)
        peers = self.remote_nodes.describe_peers()
        return [peer for peer in peers if peer.bit and internode.node_of(peer.node) != this_node]

    def congestion_check(self) -> Callable[[], bool]:
        """Return a function that reports whether outgoing migrations are backed up.

        They are backed up if both of these conditions hold:

        - The number of disconnected sessions has grown by at least ``moving_sessions_max`` since ``congestion_check``
          was called.

        - A migration is in progress. Otherwise the sessions are waiting for their clients, not for a migration.
        """

        def disconnected() -> int:
            return len(self.hub.sessions) - len(self.sessions.connections)

        limit = disconnected() + self.hub.config.limits.moving_sessions_max
        return lambda: bool(self.departures) and disconnected() >= limit

    def note_copy(self, session: Session, node: NodeMask) -> None:
        """Record that a migration has just ended, and that ``node`` may not have withdrawn its copy of the session."""
        self._copies[session] = node, self.hub.clock.seconds()

    def in_transit(self, session: Session) -> bool:
        """Return whether another node may still announce the registrations of ``session`` because of a migration.

        The other node's withdrawal is assumed to arrive within ``ARRIVE_S`` seconds of the end of the migration.
        """
        _, ended_s = self._copies.get(session, (0, -math.inf))
        return session.migration is not None or self.hub.clock.seconds() < ended_s + ARRIVE_S

    def linked(self, node: NodeMask) -> None:
        """Handle a new link to ``node``, which brings that node's announcements up to date."""
        self._copies = {session: copy for session, copy in self._copies.items() if copy[0] != node}
        self.fences.linked(node)

    def is_own_id(self, session: str) -> bool:
        """Return whether a session ID was issued by this node."""
        return session.rpartition("-")[0] == self.prefix

    def remove_departed(self, leaving: OutgoingMigration) -> None:
        """Forget an outgoing migration that has nothing left to forward."""
        by_name = self.departed.get(leaving.session.id, {})
        by_name.pop(leaving.name, None)
        if not by_name:
            self.departed.pop(leaving.session.id, None)
        self.migrated_out += 1

    def announce_persistent(self, session: Session, dialect: str) -> None:
        """Announce a session to the cluster, so that any node can look it up by device.

        This is for sessions that hold the state of a third-party protocol.
        """
        row = SPECS_BY_NAME.get(dialect)
        if session not in self.dialects and session.device and row is not None and row.restored is not None:
            self.dialects[session] = dialect
            self.remote_nodes.set_session_hosted(
                messages.device_session_name(session.realm.name, session.user, session.device), True
            )

    def on_session_removed(self, session: Session) -> None:
        """Clean up after a session that has ended or left this node."""
        self.fences.forget(session)
        self.locations.withdraw(session)
        self._copies.pop(session, None)
        if not self.is_own_id(session.id):
            self.remote_nodes.set_session_hosted(session.id, False)
        if self.dialects.pop(session, None) is not None:
            self.remote_nodes.set_session_hosted(
                messages.device_session_name(session.realm.name, session.user, session.device), False
            )

        moving = session.migration
        if isinstance(moving, IncomingMigration):
            moving.fail(errors.NoReceiver("the session has ended", temporary=False))
        elif isinstance(moving, OutgoingMigration) and not moving.departed:
            moving.ended()


def _noop(session: Session | None) -> None:
    """Do nothing. A session that was accepted from a stopping node simply waits here for its client."""
