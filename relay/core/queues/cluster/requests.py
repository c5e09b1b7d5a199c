"""Tracks requests that were forwarded to queue leaders, and retries them.

    submit ─▶ sent to the leader ── response ─▶ ``answered`` callback
                │ the node is lost or is not the leader, or there is no leader
                ▼
              retried every ``RETRY_S``; fails after ``ACCEPT_TIMEOUT_S``

A put is a request to enqueue a message. Every put has an idempotency key, so the message is stored only once however
often the put is retried. A key is generated if the client gave none. ``put_order`` keeps puts in order. If an ack or
nack is retried and the message no longer exists, the earlier attempt is assumed to have succeeded.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final
from zlib import crc32

from msgspec.structs import replace

from relay import errors
from relay.core.hub import error_message
from relay.core.queues.cluster.put_order import PutOrder
from relay.core.rpc.pending_calls import error_of
from relay.util.node_ids import NodeId
from relay.util.request_table import RequestTable, TrackedRequest
from relay.util.timer_wheel import TimerCall
from relay.wire import internode, kinds
from relay.wire.internode import QueueRequest
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.interfaces import IQueueRouting

RETRY_S: Final = 0.05
"""Seconds before a request that found no leader is retried."""
DEPOSED_S: Final = 0.25
"""How long to wait for a former leader to answer a put. It still answers if it handed over in an orderly way."""
ACCEPT_TIMEOUT_S: Final = 10.0
"""A request fails if no leader accepts it within this time."""
RESPONSE_TIMEOUT_S: Final = 20.0
"""How long to wait for the leader's response. This is longer than the store's own timeout for reaching a quorum."""
SWEEP_S: Final = 1.0
"""Seconds between checks for requests that have exceeded ``ACCEPT_TIMEOUT_S`` or ``RESPONSE_TIMEOUT_S``."""
OWN_KEY: Final = "\x01"
"""The prefix of generated idempotency keys."""
SETTLING_KINDS: Final = (kinds.ACK, kinds.NACK, kinds.UNCONSUME)
"""The requests with which a consumer can say what has become of its messages."""
NO_LEADER: Final = "no node leads the queue now, for example because Redis or other nodes are down; try again later"

Answered = Callable[[Message], object]


class RemoteConsumer:
    """A local session's consumer of a cluster queue.

    Attributes:
        node: The leader that the consumer is registered with, or 0 if there is none. While it is 0, the consumer
            receives no deliveries.
        last_leader: The latest value of ``node`` other than 0. That node may still have the consumer.
        was_registered: Whether the consumer has ever been registered with a leader.
        waiting: The consumer's requests, which are buffered until it has registered again.
        settling: How many of the consumer's requests of ``SETTLING_KINDS`` are unanswered.
        deliveries: The number of messages that the consumer has received.
        held: The messages that the consumer holds. Maps each message number to the value of ``deliveries`` when the
            message arrived. This shows whether a message was redelivered after the consumer sent a nack for it.
    """

    __slots__ = (
        "away",
        "consume_request",
        "deliveries",
        "deliveries_before_pause",
        "delivery_counts",
        "ended",
        "has_outdated_claims",
        "held",
        "is_dismissed",
        "joining",
        "last_leader",
        "lease_s",
        "moved",
        "node",
        "queue",
        "registering_at_s",
        "renewed_at_s",
        "session",
        "settling",
        "stopped",
        "unconfirmed",
        "waiting",
        "was_registered",
    )

    def __init__(self, session: Session, queue: str, consume: Message) -> None:
        self.session = session
        self.queue = queue
        self.consume_request = consume
        self.held: dict[int, int] = {}
        self.delivery_counts: dict[int, int] = {}
        """The ``deliveries`` field of each held message, by its number."""
        self.deliveries = 0
        self.deliveries_before_pause = 0
        """The value of ``deliveries`` when this process was last paused, as of the latest registration."""
        self.lease_s = 0.0
        self.renewed_at_s = 0.0
        """When the latest lease began or was renewed. Only the leader knows exactly which leases have expired."""
        self.ended = False
        self.node = 0
        self.last_leader = 0
        self.joining = False
        self.registering_at_s = 0.0
        """When the latest registration began. Every delivery that the consumer accepts was sent after that."""
        self.has_outdated_claims = False
        """Whether the pending registration claims a message whose ack or nack has failed since."""
        self.away = False
        """Whether the client was disconnected when the registration was sent."""
        self.is_dismissed = False
        """Whether a node has sent the session away, and it has not resumed. Each new leader must be told."""
        self.was_registered = False
        self.moved = False
        """Whether the session has migrated, so that this node must send nothing more about the consumer."""
        self.stopped = False
        self.settling = 0
        self.unconfirmed: set[int] = set()
        """The messages that the client has settled or returned, but that the leader may still take for held."""
        self.waiting: list[PendingRequest] = []


def discard_response(answer: Message) -> None:
    """Discard the response to a request that no client is waiting for."""


class PendingRequest(TrackedRequest):
    """A request awaiting a leader's response. ``maybe_applied`` is True if an earlier attempt may have taken effect."""

    __slots__ = (
        "consumer",
        "deadline",
        "full",
        "maybe_applied",
        "message",
        "node",
        "on_response",
        "realm",
        "request",
        "serial",
        "since_s",
    )

    def __init__(
        self,
        realm: str,
        message: Message,
        request: QueueRequest,
        consuming: RemoteConsumer | None,
        answered: Answered,
        since_s: float,
    ) -> None:
        self.realm = realm
        self.message = message
        self.request = request
        self.consumer = consuming
        self.on_response = answered
        self.since_s = since_s
        self.deadline = since_s + RESPONSE_TIMEOUT_S
        self.node = 0
        self.maybe_applied = False
        self.full: errors.Full | None = None
        """For a put that is waiting to be retried, the error if its latest attempt was rejected as ``Full``."""
        self.serial = 0
        """For a put, its position among this node's puts; otherwise 0."""

    @property
    def is_question(self) -> bool:
        """Whether this is a leader's question to one particular node, and not a request for the leader."""
        return self.request.what != internode.FRAME

    @property
    def may_be_repeated(self) -> bool:
        """Whether the request can be sent to the leader again after a failure."""
        return not self.is_question and not (self.maybe_applied and self.message.kind == kinds.QUEUE_KIND)


class LeaderRequests:
    """Sends this node's queue requests to the leaders, matches the responses, and retries failures.

    Args:
        incarnation: A unique ID that changes whenever the node restarts.
        joined: Called as ``joined(consuming, node, answer)`` with the response to a consumer's registration, before the
            request's own callback.
        is_away: Returns whether the leaders must deliver nothing to a session.
    """

    def __init__(
        self,
        hub: Hub,
        nodes: IQueueRouting,
        incarnation: str,
        joined: Callable[[RemoteConsumer, int, Message], object],
        is_away: Callable[[Session], bool],
    ) -> None:
        self._hub = hub
        self._nodes = nodes
        self._incarnation = incarnation
        self._joined = joined
        self._is_away = is_away
        self._puts = 0
        self._open = 0
        self._bytes = 0
        self._pending_by_session: Counter[Session] = Counter()
        self._parked: dict[RemoteConsumer, None] = {}
        """The consumers that have buffered requests."""
        self._sweeps = TimerCall(self._sweep)
        # A late answer meant for another node, or an earlier incarnation of this one, must not match a request.
        self._pending: RequestTable[PendingRequest] = RequestTable(crc32(incarnation.encode()))
        self._orders: dict[tuple[str, str], PutOrder] = {}
        self._serial = 0

    def __len__(self) -> int:
        return self._open

    def moved(self, consuming: RemoteConsumer) -> None:
        """Retry a consumer's pending requests, because a former leader may have dropped them."""
        for number, pending in list(self._pending.items()):
            if pending.consumer is consuming and not pending.request.anew:
                self._retry_after_leader_change(number)

    def has_pending(self, session: Session) -> bool:
        """Return whether any of the session's consumers has an unanswered request."""
        return session in self._pending_by_session

    def key(self, key: str) -> str:
        """Return ``key``, or generate a unique idempotency key if it is empty."""
        if key:
            return key
        self._puts += 1
        return f"{OWN_KEY}{self._incarnation}.{self._puts}"

    def submit(
        self, realm: str, message: Message, request: QueueRequest, consuming: RemoteConsumer | None, answered: Answered
    ) -> None:
        """Send a request to the leader, and call ``answered`` with the reply or error.

        The request is sent under a sequence number (``seq``) that this class assigns. Before you pass the response on
        to a client, replace its ``seq`` with that of the client's request.

        Raises ``Full`` if too many requests are pending. This limit does not apply to the registration of a consumer,
        since each consumer has at most one registration pending.
        """
        limits = self._hub.config.queue_limits
        size = len(message.body)
        if not request.anew and self._open >= limits.pending_max:
            raise errors.Full("too many queue requests are pending (queue_limits.pending_max); try again later")
        if consuming is None and self._bytes + size > limits.pending_bytes_max:
            raise errors.Full("too much queue data is pending (queue_limits.pending_bytes_max); try again later")

        self._open += 1
        self._bytes += size
        if consuming is not None and answered is not discard_response:
            self._pending_by_session[consuming.session] += 1
            consuming.settling += message.kind in SETTLING_KINDS
        if self._open == 1:
            self._hub.wheel.add(self._sweeps, SWEEP_S)

        pending = PendingRequest(realm, message, request, consuming, answered, self._hub.clock.seconds())
        if message.kind != kinds.PUSH:
            self.send(pending)
            return

        leader = self._nodes.leader(realm, request.queue)
        order = self._orders.get((realm, request.queue))
        if order is None:
            order = self._orders[realm, request.queue] = PutOrder(self._send_put, leader)
        self._serial += 1
        pending.serial = self._serial
        order.wait(pending)
        order.proceed(leader)

    def ask_node(self, node: NodeId, realm: str, question: QueueRequest, answered: Answered) -> None:
        """Send a leader's question to ``node``, and call ``answered`` with the reply or error. It is not retried."""
        self._open += 1
        if self._open == 1:
            self._hub.wheel.add(self._sweeps, SWEEP_S)
        self._send_to(node, PendingRequest(realm, Message(0), question, None, answered, self._hub.clock.seconds()))

    def _send_put(self, pending: PendingRequest) -> None:
        """Send a put, or fail it if it was rejected as ``Full`` and a later put has been stored ahead of it."""
        order = self._orders[pending.realm, pending.request.queue]
        full = pending.full
        pending.full = None
        if full is None or pending.serial > order.stored_serial:
            self.send(pending)
            return
        order.in_flight -= 1
        self._give_up(pending, full)
        self._proceed(pending.realm, pending.request.queue)

    def send(self, pending: PendingRequest) -> None:
        """Send a request to the right node, or buffer it if its consumer is not registered yet."""
        consumer = pending.consumer
        is_registration = pending.request.anew
        if consumer is not None and (consumer.moved or (not is_registration and consumer.ended)):
            not_found = errors.NotFound(f"this session does not consume queue {consumer.consume_request.name}")
            self.end(
                pending,
                Message(kinds.REPLY) if pending.message.kind == kinds.UNCONSUME else error_message(not_found, 0),
            )
            return
        if consumer is not None and not is_registration and not consumer.node:
            consumer.waiting.append(pending)
            self._parked[consumer] = None
            return

        if consumer is None or is_registration:
            node = self._nodes.leader(pending.realm, pending.request.queue)
        else:
            node = consumer.node  # the node that delivered its messages
            if pending.message.kind == kinds.CONSUME:
                # The client may have left or returned while this waited, and the leader believes the latest report.
                pending.request = replace(pending.request, away=self._is_away(consumer.session))
        self._send_to(node, pending)

    def _send_to(self, node: NodeId, pending: PendingRequest) -> None:
        number = self._pending.next_number()
        pending.node = node
        pending.message.seq = number
        self._pending[number] = pending
        if not node or not self._nodes.ask(node, pending.realm, pending.request, pending.message):
            self._failed(number, errors.Unavailable(NO_LEADER))

    def send_waiting(self, consuming: RemoteConsumer) -> None:
        """Send or fail a consumer's buffered requests, after it has registered again or ended."""
        waiting = consuming.waiting
        consuming.waiting = []
        self._parked.pop(consuming, None)
        for pending in waiting:
            self.send(pending)

    def handle_response(self, answer: Message) -> None:
        """Handle a response from a leader."""
        number = answer.seq
        pending = self._pending.get(number)
        if pending is None:
            return

        if answer.kind == kinds.ERROR:
            error = error_of(answer)
            # If a retry finds the queue full, the earlier attempt may still have been stored.
            if isinstance(error, errors.Unavailable) or (pending.maybe_applied and isinstance(error, errors.Full)):
                self._failed(number, error)
                return
            if (
                pending.maybe_applied
                and pending.message.kind in (kinds.ACK, kinds.NACK)
                and isinstance(error, errors.NotFound)
            ):
                answer = Message(kinds.REPLY)

        del self._pending[number]
        if pending.serial:
            order = self._orders[pending.realm, pending.request.queue]
            order.in_flight -= 1
            if answer.kind == kinds.REPLY and not answer.get(kinds.REPEATED):
                order.stored_serial = max(order.stored_serial, pending.serial)
            if not order.in_flight and not order.paused:
                order.pipelined_to = pending.node

        self.end(pending, answer)
        if pending.serial:
            self._proceed(pending.realm, pending.request.queue)

    def _proceed(self, realm: str, queue: str) -> None:
        order = self._orders.get((realm, queue))
        if order is not None and order.waiting:
            order.proceed(self._nodes.leader(realm, queue))
        elif order is not None and not order.in_flight and not order.paused:
            del self._orders[realm, queue]

    def end(self, pending: PendingRequest, answer: Message) -> None:
        """Complete a request with ``answer``."""
        self._open -= 1
        if not self._open:
            self._sweeps.cancel()
        self._bytes -= len(pending.message.body)
        if pending.consumer is not None and pending.on_response is not discard_response:
            pending.consumer.settling -= pending.message.kind in SETTLING_KINDS
            session = pending.consumer.session
            self._pending_by_session[session] -= 1
            if not self._pending_by_session[session]:
                del self._pending_by_session[session]

        if answer.fields is not None and pending.request.key.startswith(OWN_KEY):
            answer.fields.pop(kinds.REPEATED, None)  # the duplicate was our retry, not the client's
        if pending.consumer is not None and pending.request.anew:
            self._joined(pending.consumer, pending.node, answer)
        pending.on_response(answer)

    def lost(self, node: NodeId) -> None:
        """Retry the requests sent to a lost node. They may already have taken effect."""
        for pending in self._pending.pop_lost(node):
            self._retry(pending, errors.Unavailable(f"node {node} of the cluster is gone", outcome="unknown"))

    def check_leaders(self) -> None:
        """Retry the requests that may never get a response.

        A request is retried if the node that received it is no longer the leader, or if its consumer is no longer
        registered with that node.
        """
        for number, pending in list(self._pending.items()):
            if pending.is_question:
                continue
            consuming = pending.consumer
            deposed = self._nodes.leader(pending.realm, pending.request.queue) not in (0, pending.node)
            if consuming is None and deposed:
                self._hub.wheel.call_later(DEPOSED_S, partial(self._retry_after_leader_change, number))
            elif consuming is not None and (deposed or (not pending.request.anew and consuming.node != pending.node)):
                self._retry_after_leader_change(number)

    def _sweep(self) -> None:
        """Fail the requests that have timed out."""
        self._hub.wheel.add(self._sweeps, SWEEP_S)
        for pending in self._pending.pop_expired(self._hub.clock.seconds()):
            self._retry(pending, errors.Unavailable("the node that leads the queue does not answer", outcome="unknown"))

        for consuming in list(self._parked):
            overdue = dict.fromkeys(filter(self._is_overdue, consuming.waiting))
            consuming.waiting = [request for request in consuming.waiting if request not in overdue]
            for request in overdue:
                self._give_up(request, errors.Unavailable(NO_LEADER))

    def _retry_after_leader_change(self, number: int) -> None:
        self._failed(number, errors.Unavailable("another node leads the queue now", outcome="unknown"))

    def _failed(self, number: int, error: errors.RelayError) -> None:
        pending = self._pending.pop(number, None)
        if pending is not None:
            self._retry(pending, error)

    def _retry(self, pending: PendingRequest, error: errors.RelayError) -> None:
        """Send a failed request again later, or end it if it is too old or unsafe to repeat."""
        pending.maybe_applied = pending.maybe_applied or error.outcome == "unknown"
        if pending.serial:
            self._put_failed(pending, error)
        elif not pending.may_be_repeated or self._is_overdue(pending):
            self._give_up(pending, error)
        else:
            self._hub.wheel.call_later(RETRY_S, partial(self.send, pending))

    def _put_failed(self, pending: PendingRequest, error: errors.RelayError) -> None:
        order = self._orders[pending.realm, pending.request.queue]
        order.in_flight -= 1
        order.pipelined_to = 0
        pending.full = error if isinstance(error, errors.Full) else None
        order.wait(pending)

        def resume() -> None:
            while order.waiting and self._is_overdue(order.waiting[0][1]):
                self._give_up(order.pop(), error)
            order.paused = False
            self._proceed(pending.realm, pending.request.queue)

        if not order.paused:
            order.paused = True
            self._hub.wheel.call_later(RETRY_S, resume)

    def _is_overdue(self, pending: PendingRequest) -> bool:
        return self._hub.clock.seconds() - pending.since_s >= ACCEPT_TIMEOUT_S

    def _give_up(self, pending: PendingRequest, error: errors.RelayError) -> None:
        error.outcome = "unknown" if pending.maybe_applied else "not_done"
        self.end(pending, error_message(error, 0))
