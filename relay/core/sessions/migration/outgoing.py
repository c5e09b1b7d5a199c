"""The sending side of a session migration.

The old node finishes the client's outstanding requests and sends the session's initial state. It then waits for a
*marker* from every node. A marker is a notification that a node inserts into its stream of messages, and sends to both
the old node and the new node. The old node buffers the messages that precede the marker, and the new node buffers those
that follow it.

Once all markers have arrived, the old node sends the final state and the resume buffer. It then forwards replies and
cancellations until the session's in-flight calls have finished.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.hub import error_message
from relay.core.queues.migration import export_consumers
from relay.core.sessions.custody import CustodyEvent, change_custody
from relay.core.sessions.migration import messages, positions, presence
from relay.core.sessions.migration.markers import Markers
from relay.core.sessions.migration.pending_calls import LINGER_S
from relay.core.sessions.migration.tables import moving_interests, remove_departing, start_resume_window
from relay.core.sessions.session import Session, buffered_bytes
from relay.core.sessions.stored.grant_records import dump_reasons, dump_tokens
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.dialects.base import PersistentSessionState
from relay.util.node_ids import NodeMask
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.realm import Subscription
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.wire.handshake import Member

POLL_S: Final = 0.02
"""The poll interval for conditions that have no callback."""
MARKER_TIMEOUT_S: Final = 2.0
"""How long the old node waits for markers. Messages from a node that has not sent its marker by then may be lost."""
CALLS_POLL_S: Final = 0.25
"""The poll interval for the in-flight calls of a session that has left."""

Reply = Callable[[Message], object]


class _FinishedMigration:
    """Replaces a finished ``OutgoingMigration``, to break the reference cycle with its session."""

    def intercept_send(self, message: Message) -> bool:
        """Discard the message."""
        return True

    def intercept_delivery(self, message: Message) -> bool | None:
        """Discard the message."""
        return True

    def intercept_close(self, reason: int, text: str) -> bool:
        """Ignore the request, since the session is no longer here."""
        return True


_FINISHED: Final = _FinishedMigration()


class OutgoingMigration:
    """Migrates one session from this node to another.

    Args:
        node: The new node, as a one-bit mask.
        reply: Sends a migration step to the new node.
    """

    def __init__(
        self,
        migrations: MigrationManager,
        session: Session,
        node: NodeMask,
        request: messages.TakeoverRequest,
        reply: Reply,
    ) -> None:
        self.session = session
        self.name = request.move
        self._exact = request.exact
        self.departed = False
        """Whether the session now belongs to the new node."""
        self.arrived = False
        """Whether the new node has confirmed that it has the whole session."""
        self._migrations = migrations
        self._new_node_mask = node
        self._reply = reply
        self._markers = Markers(migrations.unstored)
        self._started = False
        self._missed: list[Message] = []
        """The messages that arrived after their source node's marker. They are needed only if the migration fails."""
        self._missed_bytes = 0
        self._subscribed: frozenset[str] = frozenset()
        """The names of the subscriptions in the initial state."""
        self._ticket = 0
        self._done = False
        self._sending = False
        """Whether part of the resume buffer has not been sent yet."""
        self._linked = presence.NOT_YET
        """The nodes that the new node is linked to (``presence.describe_links``)."""
        self._members: list[tuple[Subscription, Member]] = []
        """The session's entries in presence member lists, which are kept until it has arrived at the new node."""
        self._until_s = migrations.hub.clock.seconds() + MARKER_TIMEOUT_S

        migrations.router.presence.batcher.prepare_migration(session)
        change_custody(session, CustodyEvent.START_LEAVING, self)
        self._window_s = migrations.sessions.persistence.remaining_s(session)
        if session.peer is not None:
            session.possibly_sent = session.sent
            migrations.router.queues.sessions.away(session)
        migrations.sessions.release_connection(session)
        session.peer = None
        migrations.router.channels.shared_subscriptions.on_peer_changed(session)
        self._start_when_idle()

    # --- MigrationBuffer --------------------------------------------------------------------------------------------

    def intercept_send(self, message: Message) -> bool:
        """Forward a message to the new node if the session has already left."""
        if self.departed:
            hub = self._migrations.hub
            chunk = next(messages.pack((message,), hub.clock.seconds(), hub.unix_time()))
            self._reply(messages.step(messages.LATE, chunk))
        return self.departed

    def intercept_delivery(self, message: Message) -> bool | None:
        """Set a message aside if it comes from a node whose marker has arrived. The new node buffers such messages."""
        if self.departed:
            return self.intercept_send(message)
        if self._markers.is_after_marker(self._migrations.source.node):
            self._missed_bytes += buffered_bytes(message)
            if self._missed_bytes <= self._migrations.hub.config.timing.resume_bytes_max:
                self._missed.append(message)
            return False
        return None

    def intercept_close(self, reason: int, text: str) -> bool:
        """Forward a close request to the new node if the session has already left."""
        if self.departed:
            self._reply(messages.step(messages.CLOSE, messages.CloseRecord(reason, text)))
        return self.departed

    # --- progress ---------------------------------------------------------------------------------------------------

    def on_marker(self, node: NodeMask, text: str) -> None:
        """Record the marker from ``node``. From now on, the new node buffers the messages that ``node`` sends.

        ``text`` matters only in a marker from the new node:

        - If it is not empty, it lists the nodes that the new node is linked to.
        - If it is empty and the session has left this node, the marker confirms that the session has arrived.
        """
        if text:
            self._linked = text
        elif self.departed and node & self._new_node_mask and not self.arrived:
            self.arrived = True
            self._members = []
            self._migrations.hub.wheel.call_later(CALLS_POLL_S, self._delete_stored_copy)
        self._markers.add(node)
        self._try_leave()

    def stop(self) -> None:
        """Stop, because the new node cancelled the migration or was lost."""
        if self._done:
            return
        self._done = True

        session = self.session
        sessions = self._migrations.sessions
        procedures = self._migrations.router.procedures
        if self.departed:
            self._migrations.remove_departed(self)
            for subscription, member in self._members:  # it never arrived
                name = subscription.channel.name
                # If it did arrive, only the link is lost.
                is_local = not self._migrations.router.presence.is_remote_member(session.realm.name, name, member)
                self._migrations.router.presence.announce_left(
                    name, session, member, session.sender, notify_local=is_local
                )
            procedures.fail_calls_to(session)
            procedures.cancel_calls_from(session)
            change_custody(session, CustodyEvent.STOP_FORWARDING, _FINISHED)
            if not self.arrived:
                self._delete_stored_copy()
        elif not session.ended:
            change_custody(session, CustodyEvent.STAY)
            self._migrations.note_copy(session, self._new_node_mask)
            if self._missed_bytes > self._migrations.hub.config.timing.resume_bytes_max:
                sessions.end(session, "the node it was migrating to was lost")
            else:
                start_resume_window(self._migrations, session, self._window_s)
                for message in self._missed:
                    session.buffer_while_detached(message, needs_validation=True)
        self._migrations.departures.end(self._ticket)

    def ended(self) -> None:
        """Report to the new node that the session ended before it could leave."""
        if not self._done:
            self._done = True
            self._reply(error_message(errors.NoReceiver("the session has ended", temporary=False), 0))
            self._migrations.departures.end(self._ticket)

    def _start_when_idle(self) -> None:
        """Wait for the client's requests and recoveries to finish, then send the initial state."""
        if self._done or self._started:
            return
        if self._has_unfinished_requests():
            if self._migrations.hub.clock.seconds() < self._until_s:
                self._migrations.hub.wheel.call_later(POLL_S, self._start_when_idle)
            else:
                self._refuse("its client's requests are taking too long")
            return

        self._started = True
        self._ticket = self._migrations.departures.begin()
        self._subscribed = frozenset(self._migrations.router.channels.names_of(self.session))
        self._reply(messages.step(messages.ENTER, self._initial_state()))
        self._until_s = self._migrations.hub.clock.seconds() + MARKER_TIMEOUT_S
        self._poll_markers()

    def _has_unfinished_requests(self) -> bool:
        router = self._migrations.router
        session = self.session
        backlog = router.sequencer.backlogs.get(session)
        clients = router.queues.proxy
        recoveries = (subscription.recovery for subscription in session.subscriptions.values())
        return (
            session in router.suspended
            or session in router.channels.pending_replies
            or session in router.procedures.pending_registrations
            or session in self._migrations.sessions.wills.confirmations
            or (backlog is not None and bool(backlog.waiting))
            or any(recovery is not None and not recovery.filling for recovery in recoveries)
            or (clients is not None and session in clients.sessions and clients.requests.has_pending(session))
        )

    def _refuse(self, reason: str) -> None:
        self._reply(error_message(errors.Unavailable(f"the session cannot move: {reason}"), 0))
        self.stop()

    def _poll_markers(self) -> None:
        """Poll for progress, since a failed node never sends its marker."""
        self._try_leave()
        if not (self.departed or self._done):
            self._migrations.hub.wheel.call_later(self._migrations.poll_s, self._poll_markers)

    def _try_leave(self) -> None:
        """Release the session once every node has sent its marker, or on timeout."""
        if self.departed or self._done or not self._started:
            return
        has_timed_out = self._migrations.hub.clock.seconds() >= self._until_s
        if not self._markers.mask & self._new_node_mask:
            if has_timed_out:
                self._refuse("the other node did not accept it")
        elif has_timed_out or not (
            self._migrations.others_mask() & ~self._markers.mask or self._linked == presence.NOT_YET
        ):
            self._started = False  # so that this runs only once
            self._migrations.catch_up(self.session.subscriptions, self._leave)

    def _leave(self, caught_up: bool) -> None:
        """Send the final state and remove the session from this node."""
        session = self.session
        migrations = self._migrations
        # The migration may have been cancelled, or the session closed, while this node was catching up.
        if self._done or session.ended:
            return
        if self._exact and not caught_up and not positions.are_all_known(migrations, session):
            self._refuse("its node lags behind the histories")
            return
        # Race with a removal that reached the new node before the initial state did. The next attempt omits it.
        if not self._subscribed.issubset(migrations.router.channels.names_of(session)):
            self._refuse("one of its subscriptions has ended meanwhile")
            return

        for subscription in session.subscriptions.values():
            if subscription.selector is not None:
                subscription.selector.flush()
        session.release_acknowledged()
        buffered = list(session.unacked or ())
        clients = migrations.router.queues.proxy

        # Leave the stored copy unchanged until the session has arrived.
        stored = session.persistent
        parts = {} if stored is None else stored.dump_for_migration()
        migrations.router.channels.journal.close_cursor(session)
        session.persistent = None
        will, waiting = migrations.sessions.wills.export_wills(session)
        state = session.protocol_state

        final_state = messages.FinalState(
            sent=session.sent,
            handed=session.possibly_sent,
            received=session.received,
            kept=len(buffered),
            calls=tuple(session.outgoing_calls),
            pending=tuple((seq, getattr(call, "frame_number", 0)) for seq, call in session.incoming_calls.items()),
            consumed=() if clients is None else export_consumers(clients, session),
            will=None if will is None else messages.WillRecord.of(will),
            wills=tuple(map(messages.WillRecord.of, waiting)),
            window_s=self._window_s,
            memory={**state.hand_over(), **parts} if isinstance(state, PersistentSessionState) else None,
            seen=presence.seen_members(migrations, session, self._missed),
            positions=positions.of(session),
            lagging=not caught_up,
            has_gap=migrations.hub.gap_notices.is_owed(session) or migrations.lacks_nodes(self._markers.mask),
            announced=migrations.fences.announcement_numbers.get(session, 0),
            services=_export_services(session),
            seen_matches=migrations.pattern_repairs.seen_by(session) if self._may_have_missed_events() else {},
        )

        migrations.router.presence.handover.send_session(session, self._new_node_mask)
        self._members = migrations.router.presence.member_entries(session)
        self.departed = True
        change_custody(session, CustodyEvent.LEAVE)
        session.possibly_sent = session.sent  # its pending calls may now be executed on the new node
        self._missed = []
        self._until_s = migrations.hub.clock.seconds() + LINGER_S
        with moving_interests(migrations, session):
            remove_departing(migrations, session)
        session.persistent = stored
        migrations.departed.setdefault(session.id, {})[self.name] = self

        self._reply(messages.step(messages.LEFT, final_state))
        self._send_buffer(messages.pack(buffered, migrations.hub.clock.seconds(), migrations.hub.unix_time()))
        migrations.departures.end(self._ticket)
        self._send_clear()
        self._finish_when_idle()

    def _may_have_missed_events(self) -> bool:
        """Return whether this node's view of presence may differ from the new node's."""
        migrations = self._migrations
        return (
            bool(migrations.others_mask() & ~self._markers.mask)
            or self._linked != presence.describe_links(migrations)
            or migrations.pattern_repairs.has_lost_peer()
        )

    def _send_clear(self) -> None:
        """Send the ``CLEAR`` step to the new node once every node has received the session's earlier messages.

        See ``barrier`` for how that is confirmed.
        """
        migrations = self._migrations
        if self._done or self.arrived:
            return
        # A publication that is still being stored would be forwarded after the barrier, and could be overtaken.
        if self.session in migrations.router.sequencer.backlogs:
            migrations.hub.wheel.call_later(POLL_S, self._send_clear)
            return

        def answered(is_confirmed: bool) -> None:
            step = messages.step(messages.CLEAR, b"" if is_confirmed else messages.UNCONFIRMED)
            migrations.departures.when_finished().addCallback(lambda _: self._done or self._reply(step))

        migrations.confirm_delivery(answered)

    def _delete_stored_copy(self) -> None:
        """Delete this node's stored copy of the session.

        This is called when the session has arrived at the new node, or when it is clear that it never will. If the copy
        is in the cluster's replicated store, it stays there until the new node has replaced it.
        """
        if self._migrations.sessions.persistence.replicated is not None:
            self._migrations.sessions.persistence.replicated.release(self.session)
        self.session.unacked = None
        self._migrations.sessions.persistence.ended(self.session)

    def _send_buffer(self, parts: Iterator[bytes]) -> None:
        """Send the resume buffer in chunks, pausing while the link is congested."""
        self._sending = True
        for part in parts:
            self._reply(messages.step(messages.BUFFER, part))
            if self._migrations.remote_nodes.is_congested(self._new_node_mask):
                self._migrations.hub.wheel.call_later(POLL_S, partial(self._send_buffer, parts))
                return
        self._sending = False

    @property
    def busy(self) -> bool:
        """Whether this node still has a request from the session, or a call to it, in flight."""
        router = self._migrations.router
        session = self.session
        return (
            bool(session.outgoing_calls or session.incoming_calls)
            or session in router.sequencer.backlogs
            or session in router.suspended
        )

    def _finish_when_idle(self) -> None:
        """Finish the migration once nothing is in flight and at least ``LINGER_S`` seconds have passed."""
        session = self.session
        if self._done:
            return
        linger_s = self._until_s - self._migrations.hub.clock.seconds()
        if self.busy or self._sending or linger_s > 0:
            self._migrations.hub.wheel.call_later(max(linger_s, CALLS_POLL_S), self._finish_when_idle)
            return

        self._done = True
        self._migrations.remove_departed(self)
        session.ended = True
        change_custody(session, CustodyEvent.STOP_FORWARDING, _FINISHED)
        if not self.arrived:
            self._delete_stored_copy()
        self._reply(Message(kinds.REPLY))

    def _initial_state(self) -> messages.InitialState:
        session = self.session
        router = self._migrations.router
        tokens = dump_tokens(session)
        return messages.InitialState(
            session.id,
            self._migrations.prefix,
            IdentityRecord.of(session.identity),
            session.device,
            session.has_unique_device,
            session.is_offline,
            session.is_reconnect_expected,
            session.started_at,
            session.secret_hash,
            session.next_seq,
            tuple(_subscription_record(session, name, tokens.get(name)) for name in session.subscriptions),
            router.channels.shared_subscriptions.names_of(session),
            tuple(
                messages.RegistrationRecord(
                    registration.procedure.name,
                    registration.procedure.prefix,
                    registration.procedure.policy,
                    registration.weight,
                    registration.since_ms,
                    registration.pending_max,
                    registration.labels,
                    registration.sticky_keys,
                )
                for registration in session.registrations.values()
            ),
            self._migrations.dialects.get(session, ""),
            has_positions=positions.are_all_known(self._migrations, session),
            reasons=dump_reasons(session),
        )


def _export_services(session: Session) -> dict[str, bytes]:
    states = {name: service.export_session(session) for name, service in session.hub.migrating_services.items()}
    return {name: state for name, state in states.items() if state}


def _subscription_record(session: Session, name: str, token: IdentityRecord | None) -> messages.SubscriptionRecord:
    subscription = session.subscriptions[name]
    return messages.SubscriptionRecord(
        name, subscription.options, subscription.since, subscription.id, token, subscription.is_requested
    )
