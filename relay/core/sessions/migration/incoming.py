"""The receiving side of a session migration.

The new node requests the session, recreates its subscriptions and registrations, and starts buffering its messages.
Once the cluster knows about those subscriptions and registrations, the new node asks every node for a *marker*. A
marker is a notification that a node inserts into its stream of messages, and sends to both the old node and the new
node. The old node buffers the messages that precede the marker, and the new node buffers those that follow it.

Finally, the new node combines the old node's buffer with its own, and the session is ready to be resumed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import accumulate, compress
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from relay import errors
from relay.core.channel_access import SubscriptionGrant
from relay.core.internode.outbound import POSSIBLE_COPY, age_of, is_replicated, report_rival
from relay.core.journal.cursor import covered_by_journal
from relay.core.queues.migration import import_consumers
from relay.core.realm import procedure_key
from relay.core.rpc.pending_calls import RoutedCall, error_of
from relay.core.sessions.custody import CustodyEvent, change_custody
from relay.core.sessions.manager import get_or_create_realm
from relay.core.sessions.migration import messages, positions, presence
from relay.core.sessions.migration.locations import AFTER_ARRIVAL_S
from relay.core.sessions.migration.markers import MARK, MARKED, Marker, MarkerRequest, Markers
from relay.core.sessions.migration.pending_calls import LINGER_S, PreviousNode
from relay.core.sessions.migration.tables import (
    announce_failed_arrival,
    moving_interests,
    remove_departing,
    show_in_presence,
    start_resume_window,
)
from relay.core.sessions.session import Session, buffered_bytes
from relay.core.sessions.stored.grant_records import GrantRecord
from relay.dialects.registry import SPECS_BY_NAME
from relay.util.node_ids import NodeMask
from relay.wire import kinds
from relay.wire.handshake import RegisterOptions
from relay.wire.internode import TAKE, RivalSession, Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.router import Router
    from relay.core.sessions.migration.manager import CaughtUp, MigrationManager

log = Logger()

ARRIVE_S: Final = 5.0
"""How long the new node waits for the session's initial state."""
TRANSFER_S: Final = 15.0
"""How long it then waits for each further part.

This timeout is long because the old node may already have released the session, which would be lost if the migration
failed. A node that has died or gone silent is detected sooner, by its link.
"""
MARKER_RETRY_S: Final = 0.25
"""The delay before a request for markers is repeated. A slow node is usually just busy, and retries add to its load."""
SEQ_GAP: Final = 1 << 20
"""The amount by which the session's call sequence number is increased when the session arrives.

The old node may still be numbering calls to the session, and the gap keeps the two nodes from using the same number. It
is small enough that the sequence number wraps around only after many migrations.
"""

Done = Callable[[Session | None, errors.RelayError | None], object]


class IncomingMigration:
    """Migrates one session from another node to this one.

    Args:
        node: The old node, as a one-bit mask.
        done: Called once, with the session or an error.
    """

    def __init__(
        self, migrations: MigrationManager, node: NodeMask, request: messages.TakeoverRequest, done: Done
    ) -> None:
        self.name = request.move
        self._migrations = migrations
        self._ticket = migrations.arrivals.begin()
        self._marker_request: MarkerRequest | None = None
        self._requested_mask = 0
        self._requested_s = 0.0
        """The nodes most recently asked for markers, and when."""
        self._hub = migrations.hub
        self._old_node_mask = node
        self._done: Done | None = done
        self._session: Session | None = None
        self._markers = Markers(migrations.unstored)
        self._transferred: list[Message] = []
        self._final_state: messages.FinalState | None = None
        self._is_completing = self._cleared = False
        self._confirmed = False
        """Whether every node has confirmed receiving the messages that the session sent from its old node."""
        self._dialect = ""
        self._reasons: dict[str, GrantRecord] | None = None
        self._until_s = self._hub.clock.seconds() + ARRIVE_S
        self._soft_deadline_s = self._until_s - ARRIVE_S / 2
        self._exact = request.exact
        self._has_positions = False

        remote_nodes = self._remote_nodes = migrations.remote_nodes
        message = Message(kinds.PULL, body=msgspec.json.encode(request))
        stop = remote_nodes.send_call(node, "-", Target(TAKE, node=node), message, None, self._on_reply)
        self._origin = PreviousNode(migrations.router, remote_nodes, node, self.name, stop)
        self._poll()

    # --- MigrationBuffer --------------------------------------------------------------------------------------------

    def intercept_send(self, message: Message) -> bool:
        """Let the session buffer the message locally."""
        return False

    def intercept_delivery(self, message: Message) -> bool | None:
        """Discard a message if it comes from a node whose marker has not arrived.

        The old node buffers such messages.
        """
        source = self._migrations.source.node
        return False if source and not self._markers.is_after_marker(source) else None

    def intercept_close(self, reason: int, text: str) -> bool:
        """Let the session be closed locally."""
        return False

    # --- replies from the old node ----------------------------------------------------------------------------------

    def _on_reply(self, reply: Message | None) -> None:
        """Handle a migration step, final reply or error from the old node. None means that the node was lost."""
        if reply is None or reply.kind == kinds.ERROR:
            self._origin.lost = True
            if self._final_state is None or len(self._transferred) < self._final_state.kept:
                node_lost = errors.Unavailable("the node of the session is gone", temporary=False)
                self.fail(node_lost if reply is None else error_of(reply))
            self._origin.fail_forwarded_calls()
        elif reply.flags & kinds.MORE:
            # This table is not kept in an attribute, because its bound methods would form a reference cycle that keeps
            # the session alive until garbage collection.
            steps: dict[int, Callable[[Message], object]] = {
                messages.ENTER: self._on_initial_state,
                messages.BUFFER: self._on_chunk,
                messages.LEFT: self._on_final_state,
                messages.LATE: self._origin.deliver_late,
                messages.CLEAR: self._on_cleared,
                messages.CLOSE: partial(_close, self._migrations, self._session),
            }
            if reply.seq in (messages.ENTER, messages.LEFT, messages.BUFFER):
                self._until_s = self._hub.clock.seconds() + TRANSFER_S
            try:
                steps[reply.seq](reply)
            except (msgspec.DecodeError, errors.RelayError) as error:
                log.warn("taking over a session failed: {error}", error=str(error))
                self.fail(errors.Unavailable(str(error), temporary=False))
        else:
            self._origin.lost = True
            if reply.seq == messages.CHALLENGE:
                self.fail(messages.Challenged(messages.read(reply, float)))

    def _on_initial_state(self, reply: Message) -> None:
        """Handle the session's initial state from the old node.

        This node may be behind in delivering the publications of a history that all nodes share. It catches up before
        it creates the session, because the old node is responsible for delivering those earlier publications to the
        session.
        """
        initial_state = messages.read(reply, messages.InitialState)
        self._has_positions = initial_state.has_positions
        self._reasons = initial_state.reasons
        self._catch_up((record.name for record in initial_state.subscriptions), partial(self._enter, initial_state))

    def _catch_up(self, channels: Iterable[str], then: CaughtUp) -> None:
        if self._has_positions:
            then(True)  # Events that this node delivers late are recognized by their offsets.
        else:
            self._migrations.catch_up(channels, then)

    def _enter(self, initial_state: messages.InitialState, caught_up: bool) -> None:
        if self._exact and not caught_up:
            self.fail(errors.Unavailable("this node lags behind the histories"))
        if self._done is None:
            return

        try:
            session = self._session = self._origin.session = self._create_session(initial_state)
            with moving_interests(self._migrations, session):
                _restore_interests(self._migrations.router, session, initial_state)
        except errors.RelayError as error:
            log.warn("session {id} cannot move here: {error}", id=initial_state.id, error=str(error))
            error.temporary = False
            self.fail(error)
            return

        if not initial_state.asleep:
            show_in_presence(self._migrations, session)
        if initial_state.node != self._migrations.prefix and not self._migrations.is_own_id(session.id):
            self._remote_nodes.set_session_hosted(session.id, True)
            self._migrations.locations.announce(session, AFTER_ARRIVAL_S)
        # Everything that this node has sent so far is buffered by the old node.
        self._send_marker(session, presence.NOT_YET if self.name else presence.describe_links(self._migrations))

        def prepared() -> None:
            self._marker_request = MarkerRequest(session.id, self.name, old_prefix=initial_state.node)
            self._remote_nodes.when_announced(on_announced)

        def on_announced() -> None:
            # The other nodes must know about the session before this marker is sent. Otherwise, on a congested link,
            # the old node could release the session without knowing where it is.
            if self._done is not None and self.name:
                self._send_marker(session, presence.describe_links(self._migrations))
            self._request_markers()

        presence.prepare(self._migrations, session, prepared)

    def _send_marker(self, session: Session, text: str) -> None:
        """Send a marker to the old node. See ``OutgoingMigration.on_marker`` for ``text``."""
        self._migrations.notify(self._old_node_mask, MARKED, Marker(session.id, self.name, linked_nodes=text))

    def _request_markers(self) -> None:
        unmarked_mask = self._migrations.others_mask() & ~self._old_node_mask & ~self._markers.mask
        now_s = self._hub.clock.seconds()
        is_due = unmarked_mask & ~self._requested_mask or now_s >= self._requested_s + MARKER_RETRY_S
        if unmarked_mask and is_due and self._marker_request is not None and self._done is not None:
            self._requested_mask = unmarked_mask
            self._requested_s = now_s
            self._migrations.notify(unmarked_mask, MARK, self._marker_request)

    def _create_session(self, initial_state: messages.InitialState) -> Session:
        hub = self._hub
        identity = initial_state.proved.identity()
        if initial_state.id in hub.sessions:
            raise errors.Conflict("the session is already on this node")
        realm = get_or_create_realm(hub, identity.realm)
        # Race with a new login of the same device, which may have finished here since the request was sent.
        if initial_state.device and (identity.user, initial_state.device) in realm.devices:
            raise errors.Conflict("its device has another session here")

        session = Session(
            hub,
            initial_state.id,
            identity,
            realm,
            initial_state.device,
            initial_state.started_at,
            self._migrations.sessions.close,
        )
        session.has_unique_device = initial_state.placed
        session.is_offline = True
        session.is_reconnect_expected = initial_state.awaited
        session.secret_hash = initial_state.secret
        session.unacked = deque()
        self._dialect = initial_state.dialect
        # Race with the old node, which can still number calls to the client until the session departs.
        session.next_seq = (initial_state.next_seq + SEQ_GAP) % (1 << 32)
        change_custody(session, CustodyEvent.START_ARRIVING, self)

        hub.sessions[session.id] = session
        hub.budgets.assign(session)
        realm.add_session(session)
        self._migrations.sessions.tokens.watch(session)
        return session

    def _on_chunk(self, reply: Message) -> None:
        self._transferred.extend(messages.unpack(reply.body, self._hub.clock.seconds(), self._hub.unix_time()))
        self._try_complete()

    def _on_final_state(self, reply: Message) -> None:
        self._final_state = messages.read(reply, messages.FinalState)
        self._markers.add(self._old_node_mask)
        self._try_complete()

    def _on_cleared(self, reply: Message) -> None:
        self._cleared = True
        self._confirmed = reply.body != messages.UNCONFIRMED
        self._try_complete()

    # --- completion -------------------------------------------------------------------------------------------------

    def on_marker(self, node: NodeMask, text: str) -> None:
        """Record the marker from ``node``. This node buffers the messages that ``node`` sends from now on."""
        self._markers.add(node)
        self._try_complete()

    def _poll(self) -> None:
        """Poll for timeouts and membership changes, since nodes may fail or join during the migration."""
        if self._done is None:
            return
        if self._hub.clock.seconds() >= self._until_s:
            self.fail(errors.Unavailable("the migration timed out"))
            return
        if self._marker_request is not None:
            self._remote_nodes.when_announced(self._request_markers)
        self._try_complete()
        self._hub.wheel.call_later(self._migrations.poll_s, self._poll)

    def _try_complete(self) -> None:
        """Complete the migration once all state and markers have arrived."""
        final_state = self._final_state
        if (
            self._is_completing
            or self._done is None
            or final_state is None
            or len(self._transferred) < final_state.kept
        ):
            return

        uncleared = not (self._cleared or self._origin.lost)
        now_s = self._hub.clock.seconds()
        if (uncleared or self._migrations.others_mask() & ~self._markers.mask) and now_s < self._soft_deadline_s:
            return
        if self._session is not None:
            self._is_completing = True
            self._catch_up(self._session.subscriptions, partial(self._arrive, final_state))

    def _arrive(self, final_state: messages.FinalState, caught_up: bool) -> None:
        session = self._session
        done = self._done
        is_lagging = self._exact and not caught_up and self._hub.clock.seconds() < self._soft_deadline_s
        if session is None or done is None or is_lagging:
            self._is_completing = False  # retry at the next poll, or events from the old node would be duplicated
            return
        buffered = session.unacked
        if buffered is None or session.sent != len(buffered):
            self.fail(errors.LimitExceeded("the resume buffer overflowed during the migration", temporary=False))
            return

        continuation = positions.Continuation(final_state.positions, buffered)
        known_members = presence.index_members(final_state.seen)
        kept = self._merge_buffers(session, final_state, buffered, continuation, known_members)
        self._migrations.pattern_repairs.start(session, final_state.seen_matches, kept)
        self._origin.restore_calls(final_state.calls, final_state.pending)
        will = None if final_state.will is None else final_state.will.to_will()
        self._migrations.sessions.wills.import_wills(session, will, [record.to_will() for record in final_state.wills])
        self._transferred = []
        self._done = None
        change_custody(session, CustodyEvent.ARRIVE)

        continuation.apply(self._migrations, session, final_state.lagging or not caught_up)
        if final_state.has_gap and self._migrations.router.channels.names_of(session):
            self._hub.gap_notices.add([session])
        self._migrations.fences.fence_receiver(session, self._markers.mask)
        if final_state.announced or not self._confirmed:
            self._migrations.fences.announce(session, final_state.announced + 1)
        self._migrations.note_copy(session, self._old_node_mask)
        start_resume_window(self._migrations, session, final_state.window_s)

        if final_state.memory is not None:
            restored = SPECS_BY_NAME[self._dialect].restored
            assert restored is not None
            session.protocol_state = restored(final_state.memory)
            self._migrations.announce_persistent(session, self._dialect)
            self._migrations.sessions.persistence.take_over(
                session, self._dialect, final_state.window_s, final_state.memory
            )
            self._origin.restore_requests()
        clients = self._migrations.router.queues.proxy
        if clients is not None:
            import_consumers(clients, session, final_state.consumed)
        for name, service in self._hub.migrating_services.items():
            if name in final_state.services:
                service.import_session(session, final_state.services[name])
        # This follows the services, because the session's rooms add to its permissions.
        self._migrations.sessions.rights.restore_grants(session, self._reasons)

        self._send_marker(session, "")
        if session.device:
            # The device may have started another session meanwhile, on a node that could not be notified.
            if is_replicated(session):
                rival = RivalSession(POSSIBLE_COPY)
            else:
                rival = RivalSession(age_of(session), connected=True)
            report_rival(self._remote_nodes, session.realm.name, session.user, session.device, rival)
        presence.send_changes(self._migrations, session, known_members)

        self._hub.wheel.call_later(LINGER_S, self._origin.release_if_idle)
        self._migrations.arrivals.end(self._ticket)
        done(session, None)
        # Race with a revocation or reload that happened while the session was between the nodes.
        if not session.ended:
            self._migrations.sessions.rights.review(session)

    def _merge_buffers(
        self,
        session: Session,
        final_state: messages.FinalState,
        buffered: deque[Message],
        continuation: positions.Continuation,
        known_members: dict[str, presence.MembersByKey],
    ) -> deque[Message]:
        """Append the messages ``buffered`` on this node to the old node's, and apply them to ``known_members``.

        Returns:
            Those of ``buffered`` that are not duplicates.
        """
        transferred_keys = set(filter(None, map(_deduplication_key, self._transferred)))
        is_in_journal = covered_by_journal(session.realm, final_state.memory or {})
        is_kept = [
            _deduplication_key(message) not in transferred_keys
            and continuation.includes(message)
            and not is_in_journal(message)
            and presence.apply_if_new(known_members, message)
            for message in buffered
        ]
        kept = deque(compress(buffered, is_kept))

        # Renumber the calls among them, which now follow the old node's frames.
        kept_counts = list(accumulate(is_kept))
        for pending in session.incoming_calls.values():
            assert isinstance(pending, RoutedCall)
            pending.frame_number = final_state.sent + kept_counts[pending.frame_number - 1]

        session.sent = final_state.sent + len(kept)
        session.possibly_sent = final_state.handed
        session.received = final_state.received
        if self._dialect:  # Persistent sessions may hold the same broadcasts for days.
            self._transferred = self._migrations.sessions.persistence.restored_messages().share(self._transferred)
        session.unacked = deque([*self._transferred, *kept])
        session.unacked_bytes = sum(map(buffered_bytes, session.unacked))
        return kept

    def fail(self, error: errors.RelayError) -> None:
        """Abort the migration and remove the partly created session."""
        done = self._done
        self._done = None
        if done is None:
            return

        session = self._session
        if session is not None and not session.ended:
            change_custody(session, CustodyEvent.FAIL_TO_ARRIVE)
            self._migrations.router.procedures.fail_calls_to(session)
            announce_failed_arrival(self._migrations, session)
            if self._final_state is None:  # As far as this node knows, the old one still has the session.
                with moving_interests(self._migrations, session):
                    remove_departing(self._migrations, session)
            else:
                remove_departing(self._migrations, session)
            session.ended = True
        self._origin.release()
        self._migrations.arrivals.end(self._ticket)
        done(None, error)


def _restore_interests(router: Router, session: Session, initial_state: messages.InitialState) -> None:
    """Recreate the session's subscriptions, shared subscriptions and registrations."""
    for record in initial_state.subscriptions:
        options = record.options
        if options.info is not None:
            options = msgspec.structs.replace(options, info=msgspec.Raw(msgspec.json.encode(options.info)))
        router.channels.join(session, record.name, options)
        subscription = session.subscriptions[record.name]
        subscription.since = record.since
        subscription.id = record.id
        subscription.is_requested = record.is_requested
        if record.token is not None:
            router.channels.grants.set(session, record.name, SubscriptionGrant.of(record.token.identity(), record.name))

    for name in initial_state.groups:
        router.channels.shared_subscriptions.join(session, name)

    for provided in initial_state.registrations:
        offer = RegisterOptions(provided.policy, provided.weight, provided.concurrency, provided.labels)
        router.procedures.add_provider(session, provided.name, provided.prefix, offer, provided.since_ms)
        for key, since_ms in provided.keys.items():
            router.procedures.sticky_routes.bind(
                session.registrations[procedure_key(provided.name, provided.prefix)], key, since_ms
            )


def _close(migrations: MigrationManager, session: Session | None, reply: Message) -> None:
    closed = messages.read(reply, messages.CloseRecord)
    if session is not None:
        migrations.sessions.close(session, closed.reason, closed.text)


def _deduplication_key(message: Message) -> tuple[object, ...] | None:
    """Return a key for detecting a duplicate of ``message``.

    Duplicates are possible only if both the old and the new node could have buffered the message. Markers prevent this
    for messages from other nodes, but not for the two kinds of message that each node generates itself: events from a
    shared history, and ``occupied`` and ``vacated`` notifications. Return None for any other message.
    """
    if message.kind == kinds.EVENT and message.get(kinds.OFFSET) is not None:
        return message.name, message.get(kinds.EPOCH), message.get(kinds.OFFSET)
    return (message.kind, message.name) if message.kind in (kinds.OCCUPIED, kinds.VACATED) else None
