"""Requests for queues that some node of the cluster leads, until they are answered.

    begin ─▶ sent to the node that leads ── answer ─▶ ``answered``
               │ it is gone, does not lead, or nobody does
               ▼
             again after ``AGAIN_S``, until ``ASK_S`` are over: then it fails

A put carries an idempotency key, the client's or one of its own: it is done once, however often it was asked for. An
acknowledgement that was asked for again, and meets nothing, was done before.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.hub import error_message
from relay.core.pending import error_of
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.remote import QueueAsk

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.session import Session
    from relay.interfaces import IQueueNodes

AGAIN_S: Final = 0.05
"""Before a request that found no leader is sent again."""
ASK_S: Final = 10.0
"""Then it fails."""
OWN_KEY: Final = "\x01"
"""Begins the keys of puts that have none of their client's."""
SEQ_MAX: Final = 0xFFFF_FFFF

Answered = Callable[[Message], object]


class Consuming:
    """A session takes messages from a queue, at ``node``; 0: nowhere now, and ``held`` stays as it is. ``known``: it
    did before. ``waiting``: what it asked for meanwhile. ``held``: by number, which of its ``deliveries`` each was."""

    __slots__ = (
        "away", "consume", "deliveries", "ended", "held", "joining", "known", "node", "queue", "session", "stopped",
        "waiting",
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
        self.stopped = False
        self.waiting: list[Asked] = []


class Asked:
    """A request on its way. ``again``: it was sent before, and may have been done."""

    __slots__ = ("again", "answered", "ask", "consuming", "message", "node", "realm", "since_s")

    def __init__(
        self, realm: str, message: Message, ask: QueueAsk, consuming: Consuming | None, answered: Answered,
        since_s: float,
    ) -> None:  # fmt: skip
        self.realm = realm
        self.message = message
        self.ask = ask
        self.consuming = consuming
        self.answered = answered
        self.since_s = since_s
        self.node = 0
        self.again = False


class Requests:
    """One per node. ``joined(consuming, node, answer)`` hears first what became of a consume; ``life`` is a name of
    this life of the node."""

    def __init__(
        self, hub: Hub, nodes: IQueueNodes, life: str, joined: Callable[[Consuming, int, Message], object]
    ) -> None:
        self._hub = hub
        self._nodes = nodes
        self._life = life
        self._joined = joined
        self._last = 0
        self._puts = 0
        self._open = 0
        self._asked: dict[int, Asked] = {}

    def __len__(self) -> int:
        return self._open

    def moved(self, consuming: Consuming) -> None:
        """The node where it has consumed leads the queue no more, and may have forgotten what it was asked."""
        for number, asked in list(self._asked.items()):
            if asked.consuming is consuming and not asked.ask.anew:
                self._failed(number, errors.Unavailable("another node leads the queue now", outcome="unknown"))

    def asks(self, session: Session) -> bool:
        """Whether something that ``session`` asked about its messages is not answered."""
        return any(each.consuming is not None and each.consuming.session is session for each in self._asked.values())

    def key(self, key: str) -> str:
        """``key``, or one that no other put has."""
        if key:
            return key
        self._puts += 1
        return f"{OWN_KEY}{self._life}.{self._puts}"

    def begin(
        self, realm: str, message: Message, ask: QueueAsk, consuming: Consuming | None, answered: Answered
    ) -> None:
        """Ask. ``answered`` gets the reply or an error, with a ``seq`` of ours. Raises ``Full``, but not for a
        consumer that has to go on at another leader: each has one such request at most."""
        if not ask.anew and self._open >= self._hub.config.queue_limits.pending_max:
            raise errors.Full("too many requests wait for the cluster's queues (queue_limits.pending_max); try again")
        self._open += 1
        self.send(Asked(realm, message, ask, consuming, answered, self._hub.clock.seconds()))

    def send(self, asked: Asked) -> None:
        """Send it where it belongs now."""
        consuming, joins = asked.consuming, asked.ask.anew
        if consuming is not None and not joins and consuming.ended:
            gone = errors.NotFound(f"this session does not consume queue {consuming.consume.name}")
            self.end(asked, Message(kinds.REPLY) if asked.message.kind == kinds.UNCONSUME else error_message(gone, 0))
            return
        if consuming is not None and not joins and not consuming.node:
            consuming.waiting.append(asked)
            return
        # What a consumer says goes where it has its messages from.
        node = self._nodes.leader(asked.realm, asked.ask.queue) if consuming is None or joins else consuming.node
        self._last = number = self._last % SEQ_MAX + 1
        asked.node, asked.message.seq = node, number
        self._asked[number] = asked
        if not node or not self._nodes.ask(node, asked.realm, asked.ask, asked.message):
            self._failed(number, errors.Unavailable("no node of the cluster leads the queue now"))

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
        self.end(asked, answer)

    def end(self, asked: Asked, answer: Message) -> None:
        """That is its answer."""
        self._open -= 1
        if answer.fields is not None and asked.ask.key.startswith(OWN_KEY):
            answer.fields.pop(kinds.REPEATED, None)  # by ourselves, not by the client
        if asked.consuming is not None and asked.ask.anew:
            self._joined(asked.consuming, asked.node, answer)
        asked.answered(answer)

    def lost(self, node: int) -> None:
        """A node is gone: what it was asked may have been done."""
        for number in [number for number, asked in self._asked.items() if asked.node == node]:
            self._failed(number, errors.Unavailable(f"node {node} of the cluster is gone", outcome="unknown"))

    def look(self) -> None:
        """Consumers do not wait for a node that they have left, or that leads no more: it may never answer."""
        for number, asked in list(self._asked.items()):
            consuming = asked.consuming
            if consuming is None:
                continue
            left = not asked.ask.anew and consuming.node != asked.node
            if left or self._nodes.leader(asked.realm, asked.ask.queue) not in (0, asked.node):
                self._failed(number, errors.Unavailable("another node leads the queue now", outcome="unknown"))

    def _failed(self, number: int, error: errors.RelayError) -> None:
        """A request has no answer: it is asked for again, or ends."""
        asked = self._asked.pop(number, None)
        if asked is None:
            return
        asked.again = asked.again or error.outcome == "unknown"
        over = self._hub.clock.seconds() - asked.since_s >= ASK_S
        if over or (asked.again and asked.message.kind == kinds.QUEUE_KIND):
            error.outcome = "unknown" if asked.again else "not_done"
            self.end(asked, error_message(error, 0))
        else:
            self._hub.wheel.after(AGAIN_S, partial(self.send, asked))
