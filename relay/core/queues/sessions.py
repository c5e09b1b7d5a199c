"""Handles the queue frames of client sessions (consume, credit, ack, nack, renew) and session lifecycle events."""

from __future__ import annotations

from collections import Counter
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred

from relay import errors
from relay.core.authorization import authorize
from relay.core.queues.cluster.claims import claim, read_claimed
from relay.core.queues.cluster.remote_session import StandInSession
from relay.core.queues.consumers import SessionConsumer
from relay.core.queues.enqueue import inbox_of
from relay.core.queues.lost_jobs import is_lost
from relay.core.queues.registry import GROUPS, INBOX
from relay.core.queues.tracking.messages import private_reason, public_reason
from relay.core.queues.tracking.reports import report_progress
from relay.core.queues.window import LEASED, READY, RETRYING, WindowEntry
from relay.core.sessions.internal_session import InternalSession
from relay.wire import kinds, names
from relay.wire.bodies import encode_body
from relay.wire.handshake import read, write
from relay.wire.message import Message

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from relay.core.hub import Hub
    from relay.core.permissions import Action
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry
    from relay.core.sessions.session import Session

INBOXES: Final = inbox_of("")
"""The prefix that the names of all user inboxes have in the store."""
CREDITS_DEFAULT: Final = 1
"""By default, a consumer receives one message at a time."""


class Settlement(msgspec.Struct, frozen=True):
    """The body of an ack, nack or renew frame. The fields from ``delay_ms`` to ``message`` apply only to nack.

    Attributes:
        offsets: Message numbers, in addition to the frame's ``offset`` field.
        delay_ms: The delay before redelivery, or None for the queue's backoff.
        dead: Dead-letter the messages instead of retrying them.
        released: Do not count this delivery as a failed attempt. The message is redelivered immediately unless
            ``delay_ms`` is set.
        shutdown: With ``released``, the consumer is stopping and has cut the handler short.
        abandoned: Only free the messages' credits, once their leases have expired.
        message: With ``dead``, a text for the followers of tracked jobs. It replaces ``reason``, which is private.
        result: In an ack, the result of the tracked job in the frame's ``offset`` field.
        progress: In a renew, the progress of that job.
        extend: In a renew, False only asks about the jobs, and lets their leases run out.
        locate: In a renew, asks whether the job in ``offset``, if it is missing, is also lost; see ``lost_jobs``.
    """

    offsets: tuple[int, ...] = ()
    delay_ms: int | None = None
    dead: bool = False
    released: bool = False
    shutdown: bool = False
    abandoned: bool = False
    reason: str = ""
    message: str = ""
    result: Any = None
    progress: Any = None
    extend: bool = True
    locate: bool = False


class UnconsumeOptions(msgspec.Struct, frozen=True):
    """The body of an unconsume frame.

    Attributes:
        keep: The unsettled messages that the application has seen. If it is set, all others are requeued without
            counting their delivery. A closing client uses this, because it cannot wait for deliveries in flight.
    """

    keep: frozenset[int] | None = None


_NO_CONSUMERS: Final[dict[str, SessionConsumer]] = {}


class QueueSessions:
    """Tracks which queues each session consumes, and handles its queue frames."""

    def __init__(self, hub: Hub, registry: QueueRegistry) -> None:
        self._hub = hub
        self._registry = registry
        self.sessions: dict[Session, dict[str, SessionConsumer]] = {}
        """Each session's consumers, by the queue name that the session uses."""
        self._is_stopping = False
        self._unanswered: Counter[Session] = Counter()
        """For each session, the acks and nacks that wait for the store. They are counted only during a stop."""

    # --- stopping -----------------------------------------------------------------------------------------------------

    def stop_delivering(self) -> None:
        """Deliver no more jobs, because the node is stopping. Inboxes are served as before."""
        self._is_stopping = True
        for consumers in self.sessions.values():
            for name, consumer in consumers.items():
                consumer.is_suspended = name != INBOX
                consumer.is_dismissed = True

    def dismissed(self, session: Session) -> None:
        """Note that a session's node is sending it away, so that its jobs are not charged if it never resumes."""
        for consumer in self.sessions.get(session, _NO_CONSUMERS).values():
            consumer.is_dismissed = True

    def take_back_unfinished(self, are_all_stopping: bool) -> None:
        """Store the deliveries that this stop has cut short, for the outside clients that it has disconnected.

        Their sessions await a resumption, so they do not end before the process does. ``are_all_stopping`` says that
        the same is true of the sessions in other processes.
        """
        for session, consumers in list(self.sessions.items()):
            for name, consumer in list(consumers.items()):
                is_cut_off = consumer.is_dismissed and session.peer is None and not consumer.is_in_process
                if is_cut_off and name != INBOX and (are_all_stopping or not consumer.is_remote):
                    self.remove_consumer(session, name, "its consumer's node has stopped")

    def holds_jobs(self, session: Session) -> bool:
        """Return whether a connected session has a job whose lease has not expired, or is settling one."""
        if session.peer is None:
            return False
        consumers = self.sessions.get(session, _NO_CONSUMERS)
        entries = (entry for name, consumer in consumers.items() if name != INBOX for entry in consumer.held.values())
        return session in self._unanswered or any(entry is not None for entry in entries)

    def has_running_jobs(self, ignored: Container[Session] = ()) -> bool:
        """Return whether any session that is not ``ignored`` holds jobs, or a result is being stored."""
        if self._registry.job_ends.writing:
            return True
        sessions = chain(self._unanswered, self.sessions)
        return any(session not in ignored and self.holds_jobs(session) for session in sessions)

    def running_jobs(self) -> set[object]:
        """Return a key for each job that a connected session holds, and whose lease has not expired."""
        return {
            (consumer, number)
            for session, consumers in self.sessions.items()
            for name, consumer in consumers.items()
            for number, entry in consumer.held.items()
            if session.peer is not None and name != INBOX and entry is not None
        }

    def _settlement_answered(self, session: Session) -> None:
        self._unanswered -= Counter([session])

    # --- session lifecycle --------------------------------------------------------------------------------------------

    def away(self, session: Session) -> None:
        """Handle a disconnection. Deliveries stop without this, because consumers check their session's connection."""
        self._dismiss_after_freeze(session)

    def _dismiss_after_freeze(self, session: Session) -> None:
        """Spare the jobs of a client that has given up on this process while it was frozen."""
        for consumer in self.sessions.get(session, _NO_CONSUMERS).values():
            if self._registry.settlement_handler.is_excused_by_freeze(consumer):
                consumer.is_dismissed = True

    def resumed(self, session: Session) -> None:
        """Restart the leases of a resumed session."""
        for consumer in list(self.sessions.get(session, {}).values()):
            consumer.is_dismissed = self._is_stopping
            consumer.queue.renew(consumer)

    def on_abrupt_disconnect(self, session: Session) -> None:
        """Shorten the leases of a session whose connection closed without a goodbye frame."""
        for consumer in self.sessions.get(session, _NO_CONSUMERS).values():
            consumer.queue.shorten_leases(consumer)

    def excuse_jobs(self, session: Session) -> None:
        """Keep the loss of a session's node from counting against its jobs, unless the client had crashed before."""
        for consumer in self.sessions.get(session, _NO_CONSUMERS).values():
            if not consumer.lost_connection and not consumer.queue.rule.count_stops:
                consumer.excused = {number for number, entry in consumer.held.items() if entry is not None}

    def excuse_settled(self, session: Session, name: str, numbers: Sequence[int]) -> None:
        """Keep a consumer's leaving from counting against the jobs whose ack or nack an outage has held up."""
        consumer = self.sessions.get(session, _NO_CONSUMERS).get(name)
        if consumer is not None:
            consumer.excused = {*consumer.excused, *numbers}

    def suspect_jobs(self, sessions: Sequence[Session]) -> None:
        """Count the loss of a process as a crash of the jobs that its in-process ``sessions`` hold.

        It also counts as a failure of a job that was alone there, unless that job's crashes are already being counted.
        """
        consumers = [
            consumer for session in sessions for consumer in self.sessions.get(session, _NO_CONSUMERS).values()
        ]
        entries = [entry for consumer in consumers for entry in consumer.held.values() if entry is not None]
        for consumer in consumers:
            consumer.has_lost_node = True
        if len(entries) != 1 or entries[0].crash_mark is not None:
            for session in sessions:
                self.excuse_jobs(session)

    def ended(self, session: Session) -> None:
        """Remove an ended session's consumers, and requeue their messages."""
        self._dismiss_after_freeze(session)
        for consumer in self.sessions.pop(session, {}).values():
            consumer.queue.leave(consumer, "its consumer has left")

    def rebound(self, session: Session) -> None:
        """Stop consuming the previous user's inbox after a session is bound to another user."""
        self.remove_consumer(session, INBOX, "its consumer is bound to another user")

    def remove_consumer(self, session: Session, name: str, reason: str) -> None:
        """Remove a session's consumer of one queue, and requeue its messages."""
        consumer = self.sessions.get(session, _NO_CONSUMERS).get(name)
        if consumer is not None:
            self._drop(session, consumer)
            consumer.queue.leave(consumer, reason)

    # --- frames ---------------------------------------------------------------------------------------------------

    def stored_name(self, session: Session, name: str, action: Action) -> str:
        """Check the session's permission for ``action`` on queue ``name``, and return its name in the store."""
        if name == INBOX:
            if not session.user:
                raise errors.Denied("this session has no inbox: it has no user")
            return inbox_of(session.user)
        if name.startswith(GROUPS) and isinstance(session, StandInSession):
            return name
        names.check_name(name)
        # Operators, who act through an InternalSession, may manage any user's inbox, and the queues of groups.
        if not (action == "manage" and name.startswith((INBOXES, GROUPS)) and isinstance(session, InternalSession)):
            names.refuse_own(name)
        authorize(session, action, "queue", name)
        return name

    def _consumer(self, session: Session, name: str) -> SessionConsumer:
        consumer = self.sessions.get(session, _NO_CONSUMERS).get(name)
        if consumer is None:
            raise errors.NotFound(f"this session does not consume queue {name}")
        return consumer

    def consume(self, session: Session, message: Message) -> None:
        """Start consuming a queue, or update the credits and lease of an existing consumer."""
        _start_consuming(self._hub, self._add_or_update_consumer(session, message), message.seq)

    def register_consumer(
        self,
        session: Session,
        message: Message,
        held: Sequence[int],
        refuse: Callable[[errors.RelayError], object],
        doubtful: Sequence[int] = (),
        delivery_counts: Sequence[tuple[int, int]] = (),
    ) -> None:
        """Register a consumer in a cluster. ``held`` lists all the messages that its client currently holds.

        The reply is delayed until those messages are leased to the consumer, because the client may acknowledge them in
        its next frame.

        Messages that are leased to the consumer but missing from ``held`` are requeued. They cannot still be in transit
        to the client, because the client's node forwards no deliveries while it waits for this reply.

        The claims of the ``doubtful`` messages yield to those of other consumers. ``delivery_counts`` pairs the numbers
        of held messages with the ``deliveries`` field that the client got.
        """
        consumer = self._add_or_update_consumer(session, message)
        queue = consumer.queue
        credits = consumer.credits
        consumer.credits = 0
        consumer.claimed = None
        consumer.doubtful = frozenset(doubtful) or ()
        received = consumer.claimed_counts or ()  # The next handler must learn of these, even if they are withdrawn.
        consumer.claimed_counts = dict(delivery_counts) or None
        consumer.is_dismissed = consumer.is_dismissed and session.peer is None  # It may have resumed on another node.
        consumer.request = message
        queue.join(consumer)
        for number in held:
            claim(queue, consumer, number)

        def leased() -> None:
            if (
                self.sessions.get(session, _NO_CONSUMERS).get(consumer.name) is not consumer
                or consumer.request is not message
            ):
                refuse(errors.Unavailable("the consumer has gone on elsewhere"))
                return

            consumer.credits = credits
            consumer.request = None
            for number in sorted(consumer.held.keys() - set(held), reverse=True):
                if consumer.held[number] is None:
                    consumer.drop(number)
                else:
                    self._registry.settlement_handler.release(consumer, number, is_refund=number in received)
            _start_consuming(self._hub, consumer, message.seq)

        read_claimed(queue, leased)

    def _add_or_update_consumer(self, session: Session, message: Message) -> SessionConsumer:
        name = message.name
        queue = self._registry.get(session.realm.name, self.stored_name(session, name, "consume"))
        limits = self._hub.config.queue_limits
        rule = queue.rule
        credits = min(message.get(kinds.CREDITS, CREDITS_DEFAULT), limits.credits_max)
        lease_ms = message.get(kinds.LEASE_MS)
        lease_s = rule.lease_s if not lease_ms else min(lease_ms / 1000, rule.lease_s_max)

        consumers = self.sessions.setdefault(session, {})
        consumer = consumers.get(name)
        if consumer is not None and consumer.queue is not queue:
            consumer = None  # it had stopped, and its empty queue has since been unregistered

        try:
            if name not in consumers and len(consumers) >= limits.consumers_max:
                raise errors.LimitExceeded(
                    f"a session may consume at most {limits.consumers_max} queues (queue_limits.consumers_max)"
                )
            consumer_count = len(queue.consumers or ()) - (queue.scout is not None)
            if (consumer is None or consumer.stopped) and consumer_count >= rule.consumers_max:
                raise errors.LimitExceeded(
                    f"queue {name} has {rule.consumers_max} consumers, its limit (consumers_max in its rule)"
                )
        except errors.LimitExceeded:
            if not consumers:
                del self.sessions[session]
            queue.run()
            raise

        if consumer is None:
            consumer = consumers[name] = SessionConsumer(queue, session, name, credits, lease_s)
            consumer.is_suspended = self._is_stopping and name != INBOX
        else:
            consumer.free_expired_credits()
            consumer.credits = credits
            consumer.lease_s = lease_s
            consumer.stopped = False
        return consumer

    def unconsume(self, session: Session, message: Message) -> None:
        """Stop new deliveries. The session may still ack or nack the messages that it holds."""
        consumer = self._consumer(session, message.name)
        keep = read(message, UnconsumeOptions).keep if message.body else None
        if consumer.stopped and keep is None:
            raise errors.NotFound(f"this session does not consume queue {message.name}")

        self._hub.send_reply(session, message.seq)
        if keep is not None:
            consumer.stopped = True
            for number, entry in reversed(list(consumer.held.items())):
                if number not in keep and entry is not None and entry.consumer is consumer:
                    self._registry.settlement_handler.release(consumer, number)
        consumer.queue.stop(consumer)
        if not consumer.held:
            self._drop(session, consumer)

    def consumes(self, session: Session) -> bool:
        """Return whether a session consumes any queue or holds any message."""
        return session in self.sessions

    def forget(self, queue: Queue) -> list[SessionConsumer]:
        """Remove and return the consumers of a queue that another node now leads."""
        removed = [
            consumer for by_name in self.sessions.values() for consumer in by_name.values() if consumer.queue is queue
        ]
        for consumer in removed:
            self._drop(consumer.session, consumer)
        return removed

    def _drop(self, session: Session, consumer: SessionConsumer) -> None:
        consumers = self.sessions[session]
        del consumers[consumer.name]
        if not consumers:
            del self.sessions[session]

    def credit(self, session: Session, message: Message) -> None:
        """Add credits to a consumer, so that it can hold more messages."""
        consumer = self._consumer(session, message.name)
        more = message.get(kinds.CREDITS, 0)
        consumer.credits = min(consumer.credits + more, self._hub.config.queue_limits.credits_max)
        self._hub.send_reply(session, message.seq, {kinds.CREDITS: consumer.credits})
        if not consumer.stopped:
            consumer.queue.join(consumer)
            consumer.queue.run()

    def handle_ack_or_nack(self, session: Session, message: Message) -> None:
        """Handle an ack or nack frame."""
        consumer = self._consumer(session, message.name)
        queue = consumer.queue
        offset = message.get(kinds.OFFSET)
        # Fast path: a plain ack of one message that needs no reply.
        if offset is not None and message.kind == kinds.ACK and not message.body and not message.seq:
            self._registry.settlement_handler.ack(consumer, offset, None)
        else:
            self._settle_all(session, message, consumer)
        queue.run()
        if (
            consumer.stopped
            and not consumer.held
            and self.sessions.get(session, _NO_CONSUMERS).get(message.name) is consumer
        ):
            self._drop(session, consumer)

    def renew(self, session: Session, message: Message) -> None:
        """Extend the leases on messages that the session is still processing."""
        renewal = read(message, Settlement)
        offsets = _offsets(self._hub, message, renewal)
        consumer = self.sessions.get(session, _NO_CONSUMERS).get(message.name)
        missing = []
        cancelled = []
        for offset in offsets:
            entry = None if consumer is None else consumer.queue.find_entry(offset)
            if entry is not None and entry.is_cancelled:
                cancelled.append(offset)  # A handler that has outlived its session must learn this too.
            if consumer is None or entry is None or not self._keeps(consumer, entry, renewal.extend):
                missing.append(offset)
            elif renewal.progress is not None and entry.state == LEASED and offset == message.get(kinds.OFFSET):
                report_progress(entry, encode_body(renewal.progress, kinds.JSON))
        if not message.seq:
            return

        if renewal.locate and consumer is not None and missing == [message.get(kinds.OFFSET)] and not cancelled:
            Deferred.fromCoroutine(self._locate(consumer, message))
        else:
            _reply_with_offsets(self._hub, session, message.seq, missing=missing, cancelled=cancelled)

    def _keeps(self, consumer: SessionConsumer, entry: WindowEntry, extend: bool) -> bool:
        """Return whether the consumer can still settle a job, and with ``extend``, restart its lease."""
        if extend:
            return self._registry.settlement_handler.extend(consumer, entry.number)
        is_held = entry.consumer is consumer and entry.number in consumer.held
        return is_held and entry.state in (LEASED, READY, RETRYING)

    async def _locate(self, consumer: SessionConsumer, message: Message) -> None:
        offset = message.get(kinds.OFFSET)
        try:
            lost = [offset] if await is_lost(consumer, offset) else []
        except errors.RelayError as error:
            self._hub.send_error(consumer.session, message, error)
        else:
            _reply_with_offsets(self._hub, consumer.session, message.seq, missing=[offset], lost=lost)

    def _settle_all(self, session: Session, message: Message, consumer: SessionConsumer) -> None:
        settlement = read(message, Settlement)
        queue = consumer.queue
        outcomes = self._registry.settlement_handler
        offsets = _offsets(self._hub, message, settlement)
        delay_s = None if settlement.delay_ms is None else settlement.delay_ms / 1000
        if delay_s is not None and not 0 <= delay_s <= queue.rule.delay_s_max:
            raise errors.BadBody(f"delay_ms must be 0 to {int(queue.rule.delay_s_max * 1000)}")

        result = b"" if settlement.result is None else encode_body(settlement.result, kinds.JSON)
        reply = _SettlementReply(self._hub, session, message, len(offsets))
        if self._is_stopping and consumer.name != INBOX:
            self._unanswered[session] += 1
            reply.on_finished = partial(self._settlement_answered, session)
        for number in offsets:
            try:
                if message.kind == kinds.ACK:
                    outcomes.ack(
                        consumer, number, reply.settled, result if number == message.get(kinds.OFFSET) else b""
                    )
                elif settlement.abandoned:
                    outcomes.abandon(consumer, number)
                    reply.settled(None)
                elif settlement.released and settlement.shutdown:
                    outcomes.release_for_shutdown(consumer, number, reply.settled)
                elif settlement.released:
                    outcomes.release(consumer, number, delay_s or 0.0, reply.settled)
                else:
                    outcomes.nack(consumer, number, delay_s, settlement.dead, _reason_of(settlement), reply.settled)
            except errors.NotFound as error:
                reply.missing.append(number)
                reply.settled(error.with_traceback(None))  # The traceback refers to ``reply``.


class _SettlementReply:
    """Replies to an ack or nack once the result has been stored for every message that it lists."""

    __slots__ = ("_error", "_hub", "_message", "_remaining", "_session", "_size", "missing", "on_finished")

    def __init__(self, hub: Hub, session: Session, message: Message, size: int) -> None:
        self._hub = hub
        self._session = session
        self._message = message
        self._size = size
        self._remaining = size
        self._error: errors.RelayError | None = None
        self.missing: list[int] = []
        self.on_finished: Callable[[], None] | None = None

    def settled(self, error: errors.RelayError | None) -> None:
        """Record the result for one message. Send the reply if it was the last message."""
        if error is not None and (self._error is None or isinstance(self._error, errors.NotFound)):
            self._error = error
        self._remaining -= 1
        if self._remaining:
            return

        if self.on_finished is not None:
            self.on_finished()
        only_missing = isinstance(self._error, errors.NotFound)
        if self._error is not None and not (only_missing and self._size > 1):
            self._hub.send_error(self._session, self._message, self._error)
        elif self._message.seq:
            _reply_with_offsets(self._hub, self._session, self._message.seq, missing=self.missing)


def _reason_of(nack: Settlement) -> str:
    if nack.dead and nack.message:
        return public_reason(nack.message)
    return private_reason(nack.reason or "refused")


def _reply_with_offsets(hub: Hub, session: Session, seq: int, **lists: list[int]) -> None:
    """Reply to an ack, nack or renew with those ``lists`` that are not empty."""
    body = {key: offsets for key, offsets in lists.items() if offsets}
    if body:
        session.send(write(kinds.REPLY, body, seq))
    else:
        hub.send_reply(session, seq)


def _start_consuming(hub: Hub, consumer: SessionConsumer, seq: int) -> None:
    consumer.queue.join(consumer)  # before the reply, to which an in-process session may react synchronously
    fields = {kinds.CREDITS: consumer.credits, kinds.LEASE_MS: int(consumer.lease_s * 1000)}
    hub.send_reply(consumer.session, seq, fields)
    consumer.queue.run()


def _offsets(hub: Hub, message: Message, settlement: Settlement) -> dict[int, None]:
    """Return the distinct message numbers in a frame, in order."""
    offset = message.get(kinds.OFFSET)
    offsets = dict.fromkeys(settlement.offsets if offset is None else (offset, *settlement.offsets))
    if not offsets:
        raise errors.BadBody("give the offset of a message, or offsets in the body")
    if len(offsets) > hub.config.queue_limits.offsets_max:
        raise errors.LimitExceeded(
            f"at most {hub.config.queue_limits.offsets_max} offsets at once (queue_limits.offsets_max)"
        )
    return offsets
