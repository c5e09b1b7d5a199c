"""Requests for queues that some node of the cluster leads, until they are answered.

    begin ─▶ sent to the node that leads ── answer ─▶ ``answered``
               │ it is gone, does not lead, or nobody does
               ▼
             again after ``AGAIN_S``, until ``ASK_S`` are over: then it fails

A put carries an idempotency key, the client's or one of its own: it is done once, however often it was asked for,
and in its turn (``put_order``). An acknowledgement that was asked for again, and meets nothing, was done before.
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
"""Before a request that found no leader is sent again."""
DEPOSED_S: Final = 0.25
"""So long a node that leads no more may answer a put, as one that hands over in order does."""
ASK_S: Final = 10.0
"""A request that no leader takes for so long fails."""
ANSWER_S: Final = 20.0
"""So does one that a leader has not answered: longer than its store waits for a majority."""
SWEEP_S: Final = 1.0
"""Between two looks for both."""
OWN_KEY: Final = "\x01"
"""Begins the keys of puts that have none of their client's."""
NO_LEADER: Final = "no node of the cluster leads the queue now"

Answered = Callable[[Message], object]


class RemoteConsumer:
    """A session takes messages from a queue, at ``node``; 0: nowhere now, and ``held`` stays as it is. ``known``: it
    did before. ``waiting``: what it asked for meanwhile. ``held``: by number, which of its ``deliveries`` each was."""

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
        """Its client was, when that began."""
        self.known = False
        self.moved = False
        """It goes on at another node: this one says nothing of it any more."""
        self.stopped = False
        self.waiting: list[PendingRequest] = []


def unheard(answer: Message) -> None:
    """For a request that no client has made."""


class PendingRequest(TrackedRequest):
    """A request on its way. ``again``: it was sent before, and may have been done."""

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
        """Of a put: its place among this node's."""


class LeaderRequests:
    """One per node. ``joined(consuming, node, answer)`` hears first what became of a consume; ``life`` is a name of
    this life of the node."""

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
        """Those that have something ``waiting``."""
        self._sweeps = TimerCall(self._sweep)
        # A late answer meant for another node, or an earlier incarnation of this one, must not match a request.
        self._asked: RequestTable[PendingRequest] = RequestTable(crc32(life.encode()))
        self._orders: dict[tuple[str, str], PutOrder] = {}
        self._serial = 0
        self._settled_s = 0.0
        """Until then a leader may be new, and begin to take puts between two of them."""

    def __len__(self) -> int:
        return self._open

    def moved(self, consuming: RemoteConsumer) -> None:
        """The node where it has consumed leads the queue no more, and may have forgotten what it was asked."""
        for number, asked in list(self._asked.items()):
            if asked.consuming is consuming and not asked.ask.anew:
                self._deposed(number)

    def asks(self, session: Session) -> bool:
        """Whether something that ``session`` asked about its messages is not answered."""
        return session in self._asking

    def key(self, key: str) -> str:
        """``key``, or one that no other put has."""
        if key:
            return key
        self._puts += 1
        return f"{OWN_KEY}{self._life}.{self._puts}"

    def begin(
        self, realm: str, message: Message, ask: QueueRequest, consuming: RemoteConsumer | None, answered: Answered
    ) -> None:
        """Ask. ``answered`` gets the reply or an error, with a ``seq`` of ours. Raises ``Full``, but not for a
        consumer that has to go on at another leader: each has one such request at most."""
        limits, size = self._hub.config.queue_limits, len(message.body)
        if not ask.anew and self._open >= limits.pending_max:
            raise errors.Full("too many requests wait for the cluster's queues (queue_limits.pending_max); try again")
        if consuming is None and self._bytes + size > limits.pending_bytes_max:
            raise errors.Full("too much waits for the cluster's queues (queue_limits.pending_bytes_max); try again")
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
        order.go_on(leader)

    def send(self, asked: PendingRequest) -> None:
        """Send it where it belongs now."""
        consuming, joins = asked.consuming, asked.ask.anew
        if consuming is not None and (consuming.moved or (not joins and consuming.ended)):
            gone = errors.NotFound(f"this session does not consume queue {consuming.consume.name}")
            self.end(asked, Message(kinds.REPLY) if asked.message.kind == kinds.UNCONSUME else error_message(gone, 0))
            return
        if consuming is not None and not joins and not consuming.node:
            consuming.waiting.append(asked)
            self._parked[consuming] = None
            return
        # What a consumer says goes where it has its messages from.
        node = self._nodes.leader(asked.realm, asked.ask.queue) if consuming is None or joins else consuming.node
        number = self._asked.next_number()
        asked.node, asked.message.seq = node, number
        self._asked[number] = asked
        if not node or not self._nodes.ask(node, asked.realm, asked.ask, asked.message):
            self._failed(number, errors.Unavailable(NO_LEADER))

    def send_waiting(self, consuming: RemoteConsumer) -> None:
        """It consumes somewhere again, or has ended."""
        waiting, consuming.waiting = consuming.waiting, []
        self._parked.pop(consuming, None)
        for each in waiting:
            self.send(each)

    def take(self, answer: Message) -> None:
        """A node that leads queues has an answer."""
        number = answer.seq
        asked = self._asked.get(number)
        if asked is None:
            return
        if answer.kind == kinds.ERROR:
            error = error_of(answer)
            # That there is no room now does not say whether it was stored before.
            if isinstance(error, errors.Unavailable) or (asked.again and isinstance(error, errors.Full)):
                self._failed(number, error)
                return
            if asked.again and asked.message.kind in (kinds.ACK, kinds.NACK) and isinstance(error, errors.NotFound):
                answer = Message(kinds.REPLY)
        del self._asked[number]
        if asked.serial:
            order = self._orders[asked.realm, asked.ask.queue]
            order.under_way -= 1
            if not order.under_way and not order.resting:
                order.flows_to = asked.node
        self.end(asked, answer)
        if asked.serial:
            self._go_on(asked.realm, asked.ask.queue)

    def _go_on(self, realm: str, queue: str) -> None:
        order = self._orders.get((realm, queue))
        if order is not None and order.waiting:
            order.go_on(self._nodes.leader(realm, queue))
        elif order is not None and not order.under_way and not order.resting:
            del self._orders[realm, queue]

    def end(self, asked: PendingRequest, answer: Message) -> None:
        """That is its answer."""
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
            answer.fields.pop(kinds.REPEATED, None)  # by ourselves, not by the client
        if asked.consuming is not None and asked.ask.anew:
            self._joined(asked.consuming, asked.node, answer)
        asked.answered(answer)

    def lost(self, node: int) -> None:
        """A node is gone: what it was asked may have been done."""
        for asked in self._asked.pop_lost(node):
            self._retry(asked, errors.Unavailable(f"node {node} of the cluster is gone", outcome="unknown"))

    def look(self) -> None:
        """Nothing waits for a node that its consumer has left, or that leads no more: it may never answer."""
        self._settled_s = self._hub.clock.seconds() + ASK_S
        for number, asked in list(self._asked.items()):
            consuming = asked.consuming
            deposed = self._nodes.leader(asked.realm, asked.ask.queue) not in (0, asked.node)
            if consuming is None and deposed:
                self._hub.wheel.after(DEPOSED_S, partial(self._deposed, number))
            elif consuming is not None and (deposed or (not asked.ask.anew and consuming.node != asked.node)):
                self._deposed(number)

    def _sweep(self) -> None:
        """What has waited for too long fails."""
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
        order.under_way -= 1
        order.flows_to = 0
        order.wait(asked)

        def again() -> None:
            while order.waiting and self._is_over(order.waiting[0][1]):
                self._give_up(order.take(), error)
            order.resting = False
            self._go_on(asked.realm, asked.ask.queue)

        if not order.resting:
            order.resting = True
            self._hub.wheel.after(AGAIN_S, again)

    def _is_over(self, asked: PendingRequest) -> bool:
        return self._hub.clock.seconds() - asked.since_s >= ASK_S

    def _give_up(self, asked: PendingRequest, error: errors.RelayError) -> None:
        error.outcome = "unknown" if asked.again else "not_done"
        self.end(asked, error_message(error, 0))
