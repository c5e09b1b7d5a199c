"""The entry point to work queues, for client sessions and for the node's own services.

    push ──────▶ EnqueueHandler ─┐
    consume … ─▶ QueueSessions ──┼─▶ QueueRegistry ─▶ Queue (loaded messages, consumers) ─▶ store
    queue ─────▶ QueueAdmin ─────┘

A session refers to its user's inbox as ``$inbox``, but the store knows the inbox as ``$inbox.USER``. The name in the
store is called the *stored name*. Other names that start with ``$`` belong to the node's services. At start-up,
requests are buffered until the list of queues has been loaded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from relay import errors
from relay.core.frame_order import QUEUE, FrameSequencer
from relay.core.queues.admin import QueueAdmin
from relay.core.queues.away_pushes import AwayPushes
from relay.core.queues.cluster.freshness import Freshness
from relay.core.queues.consumers import Delivery, LocalConsumer
from relay.core.queues.enqueue import EnqueueHandler
from relay.core.queues.inbox_events import report_if_offline
from relay.core.queues.registry import QueueRegistry
from relay.core.queues.schedules import Scheduler
from relay.core.queues.sessions import QueueSessions
from relay.core.queues.tracking.requests import HandleRequests
from relay.interfaces.records import QueuePut, QueueState
from relay.wire import kinds
from relay.wire.job_tracking import HANDLE_REQUESTS
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.cluster.proxy import QueueProxy
    from relay.core.queues.dead_letters import Publish
    from relay.core.sessions.session import Session
    from relay.interfaces import IQueueStore

log = Logger()

OPEN_RETRY_S: Final = 1.0
"""Seconds before retrying a failed attempt to list the store's queues."""


class Queues:
    """Dispatches queue frames, and offers the queue API to the node's services. Call ``open`` to attach a store.

    Args:
        publish: Publishes dead letters.
        sequencer: Delays a session's later frames until its pushes have been stored.
    """

    def __init__(self, hub: Hub, publish: Publish, sequencer: FrameSequencer) -> None:
        self._hub = hub
        self.registry = QueueRegistry(hub, publish)
        self.puts = EnqueueHandler(hub, self.registry, sequencer)
        self.away = AwayPushes(hub, self.push)
        self.admin = QueueAdmin(hub, self.registry)
        hosted = self.hosted = QueueSessions(hub, self.registry)
        """The consumers of the queues that this node leads. A standalone node leads all queues."""
        self.sessions: QueueSessions | QueueProxy = hosted
        """The object to notify of session lifecycle events."""
        self.schedules = Scheduler(hub, self.put)
        self._handle_requests = HandleRequests(hub, self)
        self._early: deque[tuple[Session, Message]] | None = None
        self._early_bytes = 0
        self._sequencer = sequencer
        self.proxy: QueueProxy | None = None
        """Forwards requests to the queues' leaders. None on a standalone node."""
        self.handlers: dict[int, Callable[[Session, Message], None]] = {
            kinds.CONSUME: hosted.consume,
            kinds.UNCONSUME: hosted.unconsume,
            kinds.CREDIT: hosted.credit,
            kinds.ACK: hosted.handle_ack_or_nack,
            kinds.NACK: hosted.handle_ack_or_nack,
            kinds.RENEW: hosted.renew,
            kinds.QUEUE_KIND: self._manage,
        }

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def join(self, clients: QueueProxy) -> None:
        """Switch to cluster mode, in which other nodes may lead queues. Call it before the first session starts."""
        self.proxy = self.sessions = clients
        self.registry.freshness = Freshness(self._hub, clients.nodes, self.registry.seconds_with_suspends)
        self.registry.holders = clients.holders

    def open(self, store: IQueueStore, opened: Callable[[], None] | None = None) -> None:
        """Load the list of queues from ``store``, then call ``opened``. Requests are buffered until then."""
        if self._early is None:
            self._early = deque()

        def read_all(states: Sequence[QueueState] | errors.RelayError) -> None:
            if isinstance(states, errors.RelayError):
                log.error("the queues cannot be read: {error}", error=str(states))
                self._hub.wheel.call_later(OPEN_RETRY_S, lambda: self.open(store, opened))
                return

            self.registry.open(store, states)
            early = self._early
            self._early = None
            self._early_bytes = 0
            for session, message in early or ():
                self._handle_buffered(session, message)
            if opened is not None:
                opened()

        store.states(read_all)

    def _handle_buffered(self, session: Session, message: Message) -> None:
        """Handle a request that was buffered during start-up."""
        if session.ended:
            return
        try:
            if message.kind == kinds.PUSH:
                self.push(session, message, is_charged=True)
            else:
                self.handlers[message.kind](session, message)
        except errors.RelayError as error:
            self._hub.send_error(session, message, error)
        finally:
            if message.kind == kinds.PUSH:
                self._sequencer.end_writes(session)

    def check_cancellation_target(self, node: str) -> None:
        """Raise ``BadBody`` if a cancellation has to name the job's ``node``, and does not."""
        if not node and self._hub.stores.has_separate_queues:
            raise errors.BadBody(
                "each node has its own queues, so this offset could be another job's; set `node` to the node on which "
                "the job was enqueued"
            )

    def handle(self, session: Session, message: Message) -> None:
        """Handle a frame of one of the kinds in ``handlers``."""
        if message.name == HANDLE_REQUESTS and message.kind == kinds.QUEUE_KIND:
            self._handle_requests.handle(session, message)
        elif self.proxy is not None:
            self.proxy.handle(session, message)
        elif self._early is None:
            self.handlers[message.kind](session, message)
        else:
            self._buffer(session, message)

    def _buffer(self, session: Session, message: Message) -> None:
        early = self._early
        assert early is not None
        limits = self._hub.config.queue_limits
        size = len(message.body)
        if len(early) >= limits.early_max or self._early_bytes + size > limits.pending_bytes_max:
            raise errors.Unavailable("the node is still reading its queues; try again")
        self._early_bytes += size
        early.append((session, message))

    def push(self, session: Session, message: Message, is_charged: bool = False) -> bool:
        """Enqueue a push if it belongs in a queue. Return False if it does not.

        ``is_charged`` is true for a buffered push, for which its sender's budget has paid already.
        """
        name = self.puts.queue_for(session, message)
        if name is None:
            return False
        if session.budget_owner is not None and not is_charged:
            self._hub.budgets.charge_push(session, message)
        if self.proxy is not None:
            self.proxy.push(session, message, name)
        elif self._early is not None:
            self._buffer(session, message)
            self._sequencer.begin_writes(session, QUEUE)
        else:
            self.puts.put(session, message, name)
        return True

    # --- API for the node's services ----------------------------------------------------------------------------------

    @property
    def opened(self) -> bool:
        """Whether the list of queues has been loaded."""
        return self._early is None

    def leads(self, realm: str, name: str) -> bool:
        """Return whether the node's services can ``consume`` this queue now."""
        return self.opened and (self.proxy is None or self.proxy.leads(realm, name))

    def put(
        self,
        realm: str,
        name: str,
        message: Message,
        done: Callable[[QueuePut], None] | None = None,
        key: str = "",
        key_s: float = 0.0,
    ) -> None:
        """Enqueue ``message`` in the queue ``name``, which may be an internal ``$`` queue.

        Raises the same errors as ``EnqueueHandler.store``.

        Args:
            done: Called with the ``QueuePut``, which has either ``number`` or ``error`` set.
            key: An idempotency key.
            key_s: How many seconds to remember the key. The queue's ``idempotency_s`` applies if it is longer.
        """

        def stored(put: QueuePut) -> None:
            reported = report_if_offline(self._hub, message, message.sender, put)
            if done is None:
                return
            if reported is None:
                done(put)
            else:
                reported.addCallback(lambda error: done(msgspec.structs.replace(put, error=error)))

        if self.proxy is not None:
            self.proxy.put(realm, name, message, stored, key, key_s)
        else:
            self.puts.store(realm, name, message, message.sender, key, stored, key_s)

    def consume(
        self, realm: str, name: str, on_delivery: Callable[[Delivery], None], credits: int, lease_s: float | None = None
    ) -> LocalConsumer:
        """Start consuming the queue ``name``. Raises ``LimitExceeded`` or ``Unsupported``.

        Args:
            on_delivery: Called with each ``Delivery``.
            credits: The maximum number of messages that have been delivered but not yet acked or nacked.
            lease_s: The acknowledgement timeout, or None for the queue's default.
        """
        queue = self.registry.get(realm, name)
        consumer = LocalConsumer(queue, on_delivery, credits, queue.rule.lease_s if lease_s is None else lease_s)
        queue.join(consumer)
        queue.run()
        return consumer

    def _manage(self, session: Session, message: Message) -> None:
        self.admin.execute(session, message, self.hosted.stored_name(session, message.name, "manage"))
