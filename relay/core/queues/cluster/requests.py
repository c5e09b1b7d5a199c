"""Tracks requests that were forwarded to queue leaders, and retries them.

    begin ─▶ sent to the leader ── response ─▶ ``answered`` callback
               │ the node is lost or is not the leader, or there is no leader
               ▼
             retried every ``AGAIN_S``; fails after ``ASK_S``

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

from relay import errors
from relay.core.hub import error_message
from relay.core.queues.cluster.put_order import PutOrder
from relay.core.rpc.pending_calls import error_of
from relay.util.request_table import RequestTable, TrackedRequest
from relay.util.timer_wheel import TimerCall
from relay.wire import kinds
from relay.wire.internode import QueueRequest
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.interfaces import IQueueRouting

AGAIN_S: Final = 0.05
"""Seconds before a request that found no leader is retried."""
DEPOSED_S: Final = 0.25
"""How long to wait for a former leader to answer a put. It still answers if it handed over in an orderly way."""
ASK_S: Final = 10.0
"""A request fails if no leader accepts it within this time."""
ANSWER_S: Final = 20.0
"""How long to wait for the leader's response. This is longer than the store's own timeout for reaching a quorum."""
SWEEP_S: Final = 1.0
"""Seconds between checks for requests that have exceeded ``ASK_S`` or ``ANSWER_S``."""
OWN_KEY: Final = "\x01"
"""The prefix of generated idempotency keys."""
NO_LEADER: Final = "no node of the cluster leads the queue now"

Answered = Callable[[Message], object]


class RemoteConsumer:
    """A local session's consumer of a cluster queue.

    Attributes:
        node: The leader that the consumer is registered with, or 0 if there is none. While it is 0, the consumer
            receives no deliveries.
        known: Whether the consumer has ever been registered with a leader.
        waiting: The consumer's requests, which are buffered until it has registered again.
        held: The messages that the consumer holds. Maps each message number to the value that ``deliveries`` had when
            the message arrived.
        deliveries: The number of messages that the consumer has received.
    """

    __slots__ = (
        "away", "consume", "deliveries", "ended", "held", "joining", "known", "moved", "node", "queue", "session",
        "stopped", "waiting",
    )  # fmt: skip

    def __init__(self, session: Session, queue: str, consume: Message) -> None:
        self.session = session
        self.queue = queue
        self.consume = consume
        self.held: dict[int, int] = {}
        self.deliveries = 0
        self.ended = False
        self.node = 0
        self.joining = False
        self.away = False
        """Whether the client was disconnected when the registration was sent."""
        self.known = False
        self.moved = False
        """Whether the session has migrated, so that this node must send nothing more about the consumer."""
        self.stopped = False
        self.waiting: list[PendingRequest] = []


def unheard(answer: Message) -> None:
    """Discard the response to a request that no client is waiting for."""


class PendingRequest(TrackedRequest):
    """A request awaiting a leader's response. ``again`` is True if an earlier attempt may have taken effect."""

    __slots__ = ("again", "answered", "ask", "consuming", "deadline", "message", "node", "realm", "serial", "since_s")

    def __init__(
        self, realm: str, message: Message, ask: QueueRequest, consuming: RemoteConsumer | None, answered: Answered,
        since_s: float,
    ) -> None:  # fmt: skip
        self.realm = realm
        self.message = message
        self.ask = ask
        self.consuming = consuming
        self.answered = answered
        self.since_s = since_s
        self.deadline = since_s + ANSWER_S
        self.node = 0
        self.again = False
        self.serial = 0
        """For a put, its position among this node's puts; otherwise 0."""


class LeaderRequests:
    """Sends this node's queue requests to the leaders, matches the responses, and retries failures.

    Args:
        life: A unique ID that changes whenever the node restarts.
        joined: Called as ``joined(consuming, node, answer)`` with the response to a consumer's registration, before the
            request's own callback.
    """

    def __init__(
        self, hub: Hub, nodes: IQueueRouting, life: str, joined: Callable[[RemoteConsumer, int, Message], object]
    ) -> None:
        self._hub = hub
        self._nodes = nodes
        self._life = life
        self._joined = joined
        self._puts = 0
        self._open = 0
        self._bytes = 0
        self._asking: Counter[Session] = Counter()
        self._parked: dict[RemoteConsumer, None] = {}
        """The consumers that have buffered requests."""
        self._sweeps = TimerCall(self._sweep)
        # A late answer meant for another node, or an earlier incarnation of this one, must not match a request.
        self._asked: RequestTable[PendingRequest] = RequestTable(crc32(life.encode()))
        self._orders: dict[tuple[str, str], PutOrder] = {}
        self._serial = 0
        self._settled_s = 0.0
        """The end of the period after a leader change during which puts are not pipelined straight away.

        During that period, the first put to a queue must be answered before further puts are sent. A leader that runs
        an earlier release ignores ``QueueRequest.pipelined``, so it might reject one put and accept the next.
        """

    def __len__(self) -> int:
        return self._open

    def moved(self, consuming: RemoteConsumer) -> None:
        """Retry a consumer's pending requests, which their receiver may have dropped when it lost leadership."""
        for number, asked in list(self._asked.items()):
            if asked.consuming is consuming and not asked.ask.anew:
                self._deposed(number)

    def asks(self, session: Session) -> bool:
        """Return whether any of the session's consumers has an unanswered request."""
        return session in self._asking

    def key(self, key: str) -> str:
        """Return ``key``, or generate a unique idempotency key if it is empty."""
        if key:
            return key
        self._puts += 1
        return f"{OWN_KEY}{self._life}.{self._puts}"

    def begin(
        self, realm: str, message: Message, ask: QueueRequest, consuming: RemoteConsumer | None, answered: Answered
    ) -> None:
        """Send a request to the leader. ``answered`` receives the reply or error, with an internal ``seq``.

        Raises ``Full`` if too many requests are pending. This limit does not apply to the registration of a consumer,
        since each consumer has at most one registration pending.
        """
        limits, size = self._hub.config.queue_limits, len(message.body)
        if not ask.anew and self._open >= limits.pending_max:
            raise errors.Full("too many queue requests are pending (queue_limits.pending_max); try again later")
        if consuming is None and self._bytes + size > limits.pending_bytes_max:
            raise errors.Full("too much queue data is pending (queue_limits.pending_bytes_max); try again later")
        self._open += 1
        self._bytes += size
        if consuming is not None and answered is not unheard:
            self._asking[consuming.session] += 1
        if self._open == 1:
            self._hub.wheel.add(self._sweeps, SWEEP_S)
        asked = PendingRequest(realm, message, ask, consuming, answered, self._hub.clock.seconds())
        if message.kind != kinds.PUSH:
            self.send(asked)
            return
        leader, order = self._nodes.leader(realm, ask.queue), self._orders.get((realm, ask.queue))
        if order is None:
            flows_to = leader if asked.since_s >= self._settled_s else 0
            order = self._orders[realm, ask.queue] = PutOrder(self.send, flows_to)
        self._serial = asked.serial = self._serial + 1
        order.wait(asked)
        order.proceed(leader)

    def send(self, asked: PendingRequest) -> None:
        """Send a request to the right node, or buffer it if its consumer is not registered yet."""
        consuming, joins = asked.consuming, asked.ask.anew
        if consuming is not None and (consuming.moved or (not joins and consuming.ended)):
            gone = errors.NotFound(f"this session does not consume queue {consuming.consume.name}")
            self.end(asked, Message(kinds.REPLY) if asked.message.kind == kinds.UNCONSUME else error_message(gone, 0))
            return
        if consuming is not None and not joins and not consuming.node:
            consuming.waiting.append(asked)
            self._parked[consuming] = None
            return
        # A consumer's requests go to the node that delivered its messages.
        node = self._nodes.leader(asked.realm, asked.ask.queue) if consuming is None or joins else consuming.node
        number = self._asked.next_number()
        asked.node, asked.message.seq = node, number
        self._asked[number] = asked
        if not node or not self._nodes.ask(node, asked.realm, asked.ask, asked.message):
            self._failed(number, errors.Unavailable(NO_LEADER))

    def send_waiting(self, consuming: RemoteConsumer) -> None:
        """Send or fail a consumer's buffered requests, after it has registered again or ended."""
        waiting, consuming.waiting = consuming.waiting, []
        self._parked.pop(consuming, None)
        for each in waiting:
            self.send(each)

    def take(self, answer: Message) -> None:
        """Handle a response from a leader."""
        number = answer.seq
        asked = self._asked.get(number)
        if asked is None:
            return
        if answer.kind == kinds.ERROR:
            error = error_of(answer)
            # If a retry finds the queue full, the earlier attempt may still have been stored.
            if isinstance(error, errors.Unavailable) or (asked.again and isinstance(error, errors.Full)):
                self._failed(number, error)
                return
            if asked.again and asked.message.kind in (kinds.ACK, kinds.NACK) and isinstance(error, errors.NotFound):
                answer = Message(kinds.REPLY)
        del self._asked[number]
        if asked.serial:
            order = self._orders[asked.realm, asked.ask.queue]
            order.in_flight -= 1
            if not order.in_flight and not order.resting:
                order.flows_to = asked.node
        self.end(asked, answer)
        if asked.serial:
            self._proceed(asked.realm, asked.ask.queue)

    def _proceed(self, realm: str, queue: str) -> None:
        order = self._orders.get((realm, queue))
        if order is not None and order.waiting:
            order.proceed(self._nodes.leader(realm, queue))
        elif order is not None and not order.in_flight and not order.resting:
            del self._orders[realm, queue]

    def end(self, asked: PendingRequest, answer: Message) -> None:
        """Complete a request with ``answer``."""
        self._open -= 1
        if not self._open:
            self._sweeps.cancel()
        self._bytes -= len(asked.message.body)
        if asked.consuming is not None and asked.answered is not unheard:
            session = asked.consuming.session
            self._asking[session] -= 1
            if not self._asking[session]:
                del self._asking[session]
        if answer.fields is not None and asked.ask.key.startswith(OWN_KEY):
            answer.fields.pop(kinds.REPEATED, None)  # the duplicate was our retry, not the client's
        if asked.consuming is not None and asked.ask.anew:
            self._joined(asked.consuming, asked.node, answer)
        asked.answered(answer)

    def lost(self, node: int) -> None:
        """Retry the requests sent to a lost node. They may already have taken effect."""
        for asked in self._asked.pop_lost(node):
            self._retry(asked, errors.Unavailable(f"node {node} of the cluster is gone", outcome="unknown"))

    def look(self) -> None:
        """Retry the requests that may never get a response.

        A request is retried if the node that received it is no longer the leader, or if its consumer is no longer
        registered with that node.
        """
        self._settled_s = self._hub.clock.seconds() + ASK_S
        for number, asked in list(self._asked.items()):
            consuming = asked.consuming
            deposed = self._nodes.leader(asked.realm, asked.ask.queue) not in (0, asked.node)
            if consuming is None and deposed:
                self._hub.wheel.after(DEPOSED_S, partial(self._deposed, number))
            elif consuming is not None and (deposed or (not asked.ask.anew and consuming.node != asked.node)):
                self._deposed(number)

    def _sweep(self) -> None:
        """Fail the requests that have timed out."""
        self._hub.wheel.add(self._sweeps, SWEEP_S)
        for asked in self._asked.pop_expired(self._hub.clock.seconds()):
            self._retry(asked, errors.Unavailable("the node that leads the queue does not answer", outcome="unknown"))
        for consuming in list(self._parked):
            over = dict.fromkeys(filter(self._is_over, consuming.waiting))
            consuming.waiting = [each for each in consuming.waiting if each not in over]
            for each in over:
                self._give_up(each, errors.Unavailable(NO_LEADER))

    def _deposed(self, number: int) -> None:
        self._failed(number, errors.Unavailable("another node leads the queue now", outcome="unknown"))

    def _failed(self, number: int, error: errors.RelayError) -> None:
        asked = self._asked.pop(number, None)
        if asked is not None:
            self._retry(asked, error)

    def _retry(self, asked: PendingRequest, error: errors.RelayError) -> None:
        """Send a failed request again later, or end it if it is too old or unsafe to repeat."""
        asked.again = asked.again or error.outcome == "unknown"
        if asked.serial:
            self._put_failed(asked, error)
        elif self._is_over(asked) or (asked.again and asked.message.kind == kinds.QUEUE_KIND):
            self._give_up(asked, error)
        else:
            self._hub.wheel.after(AGAIN_S, partial(self.send, asked))

    def _put_failed(self, asked: PendingRequest, error: errors.RelayError) -> None:
        order = self._orders[asked.realm, asked.ask.queue]
        order.in_flight -= 1
        order.flows_to = 0
        order.wait(asked)

        def again() -> None:
            while order.waiting and self._is_over(order.waiting[0][1]):
                self._give_up(order.take(), error)
            order.resting = False
            self._proceed(asked.realm, asked.ask.queue)

        if not order.resting:
            order.resting = True
            self._hub.wheel.after(AGAIN_S, again)

    def _is_over(self, asked: PendingRequest) -> bool:
        return self._hub.clock.seconds() - asked.since_s >= ASK_S

    def _give_up(self, asked: PendingRequest, error: errors.RelayError) -> None:
        error.outcome = "unknown" if asked.again else "not_done"
        self.end(asked, error_message(error, 0))
