"""Queue consumers: client sessions, and the node's own services.

A consumer *holds* a message from its delivery until the consumer acks or nacks it. It may hold up to ``credits``
messages at a time (its prefetch limit). Each delivery comes with a *lease*, and the message is redelivered if the lease
expires. The message still counts against the first consumer's limit until that consumer acks or nacks it. This stops a
hung consumer from receiving more and more messages.

In a cluster, one node at a time runs a queue: the queue's *leader*. In a *leader change*, another node takes over.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container
from typing import TYPE_CHECKING

import msgspec

from relay import errors
from relay.core.sessions.pacing import has_capacity, when_ready
from relay.core.sessions.session import Session
from relay.wire import kinds
from relay.wire.binary import decode_frame
from relay.wire.job_tracking import TRACKING_LABEL
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.core.queues.window import WindowEntry


class Consumer:
    """Base class for consumers. Tracks credits and held messages.

    Attributes:
        held: Maps each held message's number to its entry, or to None once its lease has expired.
        held_bytes: The total size of the messages with active leases.
    """

    __slots__ = (
        "claimed",
        "claimed_counts",
        "credits",
        "doubtful",
        "excused",
        "has_lost_node",
        "held",
        "held_bytes",
        "in_rotation",
        "is_dismissed",
        "is_in_process",
        "is_remote",
        "lease_s",
        "lost_connection",
        "queue",
        "stopped",
    )

    def __init__(self, queue: Queue, credits: int, lease_s: float) -> None:
        self.queue = queue
        self.credits = credits
        self.lease_s = lease_s
        self.held: dict[int, WindowEntry | None] = {}
        self.held_bytes = 0
        self.claimed: set[int] | None = None
        """The messages that this consumer held before a leader change.

        The consumer may acknowledge these messages even if another consumer now holds them. See ``cluster.claims``.
        """
        self.claimed_counts: dict[int, int] | None = None
        """The ``deliveries`` field with which it got each claimed message, if its node has reported that."""
        self.doubtful: Container[int] = ()
        """The claimed messages that it got before its node was paused. Another consumer may have a newer attempt."""
        self.in_rotation = False
        """Whether the consumer is in the queue's round-robin list of consumers that are waiting for a message."""
        self.stopped = False
        """Whether the consumer has stopped taking new messages. It may still ack or nack the messages it holds."""
        self.lost_connection = False
        """Whether the consumer's connection closed without a goodbye frame, and its session has not resumed."""
        self.is_dismissed = False
        """Whether the consumer's node is stopping or has sent it away. Losing it then is no failure of its jobs."""
        self.excused: Collection[int] = ()
        """The jobs whose attempts are refunded if they are taken back, because of a lost node or a lost ack or nack."""
        self.is_in_process = False
        """Whether the consumer is the application's code inside a node's process, which its jobs can therefore end."""
        self.is_remote = False
        """Whether an in-process consumer is in another process than its queue's leader."""
        self.has_lost_node = False
        """Whether an in-process consumer's process has crashed, hangs or is cut off."""

    def can_accept(self) -> bool:
        """Return whether the consumer can take another message now."""
        return (
            len(self.held) < self.credits
            and self.held_bytes < self.queue.rule.held_bytes_max
            and not self.stopped
            and self.is_reachable()
        )

    def is_consuming(self) -> bool:
        """Return whether the consumer wants new messages, however many it holds."""
        return not self.stopped and self.is_reachable()

    def hold(self, entry: WindowEntry) -> None:
        """Record the delivery of a message."""
        entry.is_abandoned = False
        self.held[entry.number] = entry
        self.held_bytes += entry.size

    def end_lease(self, entry: WindowEntry) -> None:
        """End the consumer's lease on a message, unless the consumer has already settled it.

        The message continues to use one of the consumer's credits.
        """
        if self.held.get(entry.number) is entry:
            self.held[entry.number] = None
            self.held_bytes -= entry.size

    def drop(self, number: int) -> bool:
        """Release a message that the consumer has acked or nacked. Return False if it does not hold it."""
        if number not in self.held:
            return False
        entry = self.held.pop(number)
        if entry is not None:
            self.held_bytes -= entry.size
        return True

    def free_expired_credits(self) -> None:
        """Free the credits used by messages whose leases have expired."""
        self.held = {number: entry for number, entry in self.held.items() if entry is not None}

    def is_reachable(self) -> bool:
        """Return whether the consumer is reachable."""
        return True

    def deliver(self, entry: WindowEntry) -> None:
        """Deliver a message. Raises ``RelayError`` if it can never be delivered to this consumer."""
        raise NotImplementedError


class SessionConsumer(Consumer):
    """A consumer that delivers to a client session. ``name`` is the queue name that the session uses."""

    __slots__ = ("_congested", "is_suspended", "name", "pending_reads", "request", "session")

    def __init__(self, queue: Queue, session: Session, name: str, credits: int, lease_s: float) -> None:
        super().__init__(queue, credits, lease_s)
        self.session = session
        self.name = name
        self.is_in_process = session.is_in_process
        self.is_remote = session.id not in session.hub.sessions
        self.request: Message | None = None
        """The consume request whose reply is being delayed, or None.

        After a leader change, the reply waits until the messages that the consumer already holds have been loaded.
        """
        self.is_suspended = False
        """Whether the consumer gets no more messages because its node is stopping."""
        self.pending_reads = 0
        """The number of its questions about lost jobs that are waiting for the store."""
        self._congested = False

    def can_accept(self) -> bool:
        """Return whether the consumer can take another message. It cannot while its connection is congested."""
        return not self._congested and not self.is_suspended and Consumer.can_accept(self)

    def is_consuming(self) -> bool:
        """Return False also while the consumer's node is stopping, or the consumer is registering again."""
        return not self.is_suspended and self.request is None and Consumer.is_consuming(self)

    def is_reachable(self) -> bool:
        """Return False while the session is disconnected and waiting to be resumed."""
        return self.session.peer is not None

    def deliver(self, entry: WindowEntry) -> None:
        """Send the message as a push, with the fields that the client needs to acknowledge it."""
        stored = decode_frame(entry.frame)
        fields = stored.fields
        if fields is None:
            fields = stored.fields = {}
        elif kinds.FILTERS in fields:
            stored = self.session.hub.adapt_filters(stored, self.session)
            fields = stored.fields = dict(stored.fields or {})
        entry.may_be_tracked = kinds.METADATA in fields and TRACKING_LABEL in fields[kinds.METADATA]
        fields[kinds.QUEUE] = self.name
        fields[kinds.OFFSET] = entry.number
        fields[kinds.DELIVERIES] = entry.deliveries + entry.refunds
        fields[kinds.LEASE_MS] = int(self.lease_s * 1000)
        fields[kinds.ACCEPTED_AT] = entry.at_ms
        session = self.session
        session.send(stored, ahead=True)
        # The backlog of a session on another node is not known here. Its credits and held_bytes_max bound it.
        if type(session) is Session and not has_capacity(session):
            self._congested = True
            when_ready(session, self._drained)

    def _drained(self) -> None:
        self._congested = False
        if not self.stopped and self in (self.queue.consumers or ()):
            self.queue.join(self)
            self.queue.run()


class Delivery(msgspec.Struct, frozen=True):
    """A message delivered to a ``LocalConsumer``.

    Attributes:
        deliveries: The number of delivery attempts, including this one.
        at_ms: When the message was enqueued.
    """

    number: int
    message: Message
    deliveries: int
    at_ms: int


class LocalConsumer(Consumer):
    """A consumer inside the node, which passes each message to ``on_delivery(delivery)``.

    ``on_delivery`` runs in the reactor thread and must return promptly. Call ``ack`` or ``nack`` for each message,
    either in ``on_delivery`` or later. Otherwise the message's lease expires and it is redelivered.
    """

    __slots__ = ("_on_delivery",)

    def __init__(self, queue: Queue, on_delivery: Callable[[Delivery], None], credits: int, lease_s: float) -> None:
        super().__init__(queue, credits, lease_s)
        self._on_delivery = on_delivery

    def deliver(self, entry: WindowEntry) -> None:
        """Pass the message to the ``on_delivery`` callback."""
        self._on_delivery(Delivery(entry.number, decode_frame(entry.frame), entry.deliveries, entry.at_ms))

    def ack(self, number: int, done: Callable[[errors.RelayError | None], None] | None = None) -> None:
        """Acknowledge a message, and call ``done`` once the acknowledgement has been stored.

        Raises ``NotFound`` if this consumer does not hold the message.
        """
        self.queue.registry.settlement_handler.ack(self, number, done)
        self.queue.run()

    def nack(self, number: int, delay_s: float | None = None, *, dead: bool = False, reason: str = "") -> None:
        """Retry a message after ``delay_s`` seconds, or after the queue's backoff by default.

        If ``dead`` is true, dead-letter the message instead. Raises ``NotFound`` if this consumer does not hold it.
        """
        self.queue.registry.settlement_handler.nack(self, number, delay_s, dead, reason or "refused")
        self.queue.run()

    def release(self, number: int, delay_s: float = 0.0) -> None:
        """Requeue a message after ``delay_s`` seconds, without counting this delivery as a failed attempt.

        Raises ``NotFound`` if this consumer does not hold the message.
        """
        self.queue.registry.settlement_handler.release(self, number, delay_s)
        self.queue.run()

    def credit(self, more: int) -> None:
        """Change the number of messages that the consumer may hold by ``more``, which may be negative."""
        self.credits += more
        self.queue.join(self)
        self.queue.run()

    def close(self) -> None:
        """Stop consuming, and requeue the held messages."""
        self.queue.leave(self, "its consumer has ended")
