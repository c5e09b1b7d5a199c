"""The registry of a node's queues, which also batches their writes to the store.

A put enqueues a message, and a settlement records the result of a delivery, such as an acknowledgement. Both are
buffered until the next reactor iteration, and then go to the store as one batch of puts and one batch of settlements.
The store reports completion once per batch. Batches that arrive during a commit are written together in the next
commit. Pending writes are limited by ``pending_max``. While that many puts are pending, further puts are rejected.
While that many settlements are pending, delivery pauses.

Messages with the same ordering key are acknowledged one at a time, which would take a commit each. An ack that unblocks
another message and needs no reply therefore waits up to ``ACK_DELAY_S`` for further ones.

In a steady flow of single messages, puts and acks would take turns at the disk, each waiting behind the other's commit.
Once that happens, an ack that needs no reply waits in the same way for the next put, and shares its commit. This ends
as soon as an ack has waited in vain. Any other write to the store takes the waiting acks along, so none overtakes them.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay import errors
from relay.config.queues import QueueRule
from relay.core.queues.crashes.guard import CrashGuard
from relay.core.queues.dead_letters import DeadLetters, Publish
from relay.core.queues.expiry import ExpirySweep
from relay.core.queues.loader import QueueLoader
from relay.core.queues.metrics import QueueCounts
from relay.core.queues.queue import Queue
from relay.core.queues.ready_realms import ReadyRealms
from relay.core.queues.recount import PERIOD_S, Recount
from relay.core.queues.settlement import SettlementHandler
from relay.core.queues.shares import Stored, take_share
from relay.core.queues.tracking.ends import JobEnds
from relay.core.queues.tracking.followers import Followers
from relay.core.queues.tracking.tickets import Tickets
from relay.core.queues.window import OVERHEAD_BYTES, MemoryUsage
from relay.interfaces.records import ACKED, END_LOG_PREFIX, RETRY, QueuePut, QueueSettlement, QueueState
from relay.util.iteration_end import next_iteration_scheduler
from relay.util.log_throttle import LogThrottle
from relay.util.monotonic_clock import SuspendCounter
from relay.wire import names

if TYPE_CHECKING:
    from twisted.internet.interfaces import IDelayedCall

    from relay.core.hub import Hub
    from relay.core.queues.cluster.freshness import Freshness
    from relay.core.queues.cluster.holders import JobHolders
    from relay.interfaces import IQueueStore
    from relay.util.timer_wheel import TimerCall
    from relay.wire.internode import MeteredSender

log = Logger()

INBOX: Final = "$inbox"
"""The name by which clients and queue rules refer to a user's inbox."""
GROUPS: Final = "$share."
"""The name prefix of the queues of shared subscriptions (``relay.core.channels.group_queues``)."""
WEBHOOKS: Final = "$webhook."
"""The name prefix of webhook queues.

Webhooks access the store directly, so any counts that the registry kept for these queues would become wrong. The
registry therefore ignores them.
"""
SINKS: Final = "$bridge."
"""The name prefix of the queues for messages to external brokers. Like webhook queues, they bypass the registry."""

NO_RULE: Final = QueueRule(pattern="**")

SETTLE_RETRY_S: Final = 1.0
"""Seconds before retrying a settlement after a temporary store error."""
ACK_DELAY_S: Final = 0.005
MEMORY_POLL_S: Final = 0.1
"""Poll interval for queues that are waiting for memory."""
EXTRA_QUEUES_PERCENT: Final = 10
EXTRA_QUEUES_MIN: Final = 1000
"""Inboxes and job queues together may exceed ``queues_max`` by that percentage, or by this number if it is larger."""
METERED_QUEUES_PERCENT: Final = 80
"""Senders that have a budget create no queue beyond this part of ``queues_max``."""


class QueueRegistry:
    """Holds a node's active queues and the resources that they share.

    Attributes:
        queues: The queues that have messages or consumers, by realm and stored name. The *stored name* is the queue's
            name in the store, such as ``$inbox.ann`` for an inbox.
        by_realm: The same queues, so that work for one realm need not visit those of the others.
        freshness, holders: None unless other processes share the queues.
    """

    def __init__(self, hub: Hub, publish: Publish) -> None:
        self._hub = hub
        self.clock = hub.clock
        self.clock_watch = hub.clock_watch
        self._suspends = SuspendCounter()
        self.wheel = hub.wheel
        self.metrics = hub.metrics
        self.losses = hub.losses
        self.counts = QueueCounts(hub)
        self.queues: dict[tuple[str, str], Queue] = {}
        self.by_realm: dict[str, dict[str, Queue]] = {}
        self._inbox_count = 0
        self.dead_letters = DeadLetters(hub, publish)
        self.loader = QueueLoader(self)
        self.settlement_handler = SettlementHandler(self)
        self.crash_guard = CrashGuard(self)
        self.job_ends = JobEnds(self)
        self.tickets = Tickets(self)
        self.followers = Followers(hub)
        self.ready_realms = ReadyRealms(hub, self)
        self.freshness: Freshness | None = None
        self.holders: JobHolders | None = None
        self._expiry = ExpirySweep(self)
        self._store: IQueueStore | None = None
        self._puts: list[QueuePut] = []
        self._settlements: list[QueueSettlement] = []
        self._scheduled = False
        self._call_in_next_iteration = next_iteration_scheduler(hub.clock)
        self._delayed_flush: IDelayedCall | None = None
        self._has_steady_flow = False
        self.putting = 0
        self.putting_bytes = 0
        self.settling = 0
        self._stalled: dict[Queue, None] = {}
        self.memory = MemoryUsage()
        hub.clock_watch.listeners.append(self._clock_set)
        self._waiting_for_memory: dict[Queue, None] = {}
        self._memory_timer: TimerCall | None = None
        self._recounts: dict[Queue, Recount] = {}
        self._throttle = LogThrottle(hub.clock)

    @property
    def store(self) -> IQueueStore:
        """The store. Raises ``Unsupported`` on a node that has none."""
        if self._store is None:
            raise errors.Unsupported("this node has no store for queues")
        return self._store

    @property
    def is_open(self) -> bool:
        """Whether a store is attached."""
        return self._store is not None

    def open(self, store: IQueueStore, states: Sequence[QueueState]) -> None:
        """Attach the store, and register the queues that it contains."""
        self._store = store
        self.take_over(states)

    def take_over(self, states: Sequence[QueueState]) -> list[Queue]:
        """Start serving the queues that the store reports in ``states``, and return them."""
        queues = []
        for state in states:
            if state.queue.startswith((WEBHOOKS, SINKS, END_LOG_PREFIX)):
                continue
            queue = Queue(self, state.realm, state.queue, self.rule(state.queue))
            queue.waiting = state.waiting
            queue.dead = state.dead
            queue.bytes = state.bytes
            queue.paused = state.paused
            queue.last_inherited = state.last
            queue.inherited_at_s = self.clock.seconds()
            queue.survey_cursor = 0 if state.waiting else None
            self._add(queue)
            queues.append(queue)
        if self.ready_realms.watches:
            # A scout loads the window, which has to wait until the caller has prepared the queues for claims.
            self.clock.callLater(0, self.ready_realms.send_scouts, queues)
        return queues

    def now_ms(self) -> int:
        """Return the current Unix time in milliseconds."""
        return int(self._hub.clock_watch.now() * 1000)

    def _clock_set(self, by_s: float) -> None:
        for queue in list(self.queues.values()):
            self.loader.clock_set(queue, int(by_s * 1000))
        self.followers.notify_queues(lambda realm, name: True)

    # --- queues ---------------------------------------------------------------------------------------------------

    def rule(self, name: str) -> QueueRule:
        """Return the rule for the queue with this stored name."""
        return rule_of(self._hub.config.queues, name)

    def reconfigure(self) -> None:
        """Apply changed rules to all queues."""
        limited = [queue for queue in self.queues.values() if queue.limiter is not None]
        for queue in self.queues.values():
            queue.set_rule(self.rule(queue.name))
        for queue in limited:
            queue.run()  # A raised limit would otherwise wait for the queue's next event.

    def find(self, realm: str, name: str) -> Queue | None:
        """Return the queue with this stored name, or None if it has neither messages nor consumers."""
        return self.queues.get((realm, name))

    def get(self, realm: str, name: str) -> Queue:
        """Return the queue with this stored name, creating it if needed. Raises ``LimitExceeded``, ``Unsupported``."""
        queue = self.queues.get((realm, name))
        if queue is None:
            _ = self.store
            self._check_room_for(name)
            queue = Queue(self, realm, name, self.rule(name))
            self._add(queue)
        return queue

    def _check_room_for(self, name: str) -> None:
        """Raise ``LimitExceeded`` if there are too many queues to create the one with this stored name.

        Any user who may push can create inboxes, so these must never take all the room of the job queues.
        """
        queues_max = self._hub.config.queue_limits.queues_max
        extra = max(queues_max * EXTRA_QUEUES_PERCENT // 100, EXTRA_QUEUES_MIN)
        count_of_kind = self._inbox_count if is_inbox(name) else len(self.queues) - self._inbox_count
        if count_of_kind >= queues_max or len(self.queues) >= queues_max + extra:
            raise errors.LimitExceeded(
                f"the node's limit of {queues_max} queues is reached (queue_limits.queues_max)", temporary=True
            )

    def _add(self, queue: Queue) -> None:
        key = (queue.realm, queue.name)
        if is_inbox(queue.name) and key not in self.queues:
            self._inbox_count += 1
        if key in self.queues:
            self.ready_realms.recall(self.queues[key])
        self.queues[key] = queue
        self.by_realm.setdefault(queue.realm, {})[queue.name] = queue
        self._expiry.start()

    def check_room_for_metered_sender(self) -> None:
        """Raise ``LimitExceeded`` if a sender that has a budget may not create another queue."""
        if 100 * len(self.queues) >= METERED_QUEUES_PERCENT * self._hub.config.queue_limits.queues_max:
            raise errors.LimitExceeded(
                f"{METERED_QUEUES_PERCENT}% of queue_limits.queues_max is used, and the rest is reserved for the back "
                "end and for consumers (user_budget); try again when some queues have been emptied",
                temporary=True,
            )

    def forget(self, queue: Queue) -> None:
        """Unregister a queue that has neither messages nor consumers, or that another node now leads."""
        if self.queues.get((queue.realm, queue.name)) is queue:
            del self.queues[queue.realm, queue.name]
            del self.by_realm[queue.realm][queue.name]
            if not self.by_realm[queue.realm]:
                del self.by_realm[queue.realm]
            self.ready_realms.recall(queue)
            if is_inbox(queue.name):
                self._inbox_count -= 1
            if not self.queues:
                self._expiry.stop()

    # --- store writes -------------------------------------------------------------------------------------------------

    def put(self, queue: Queue, put: QueuePut, done: Stored, metered: MeteredSender | None = None) -> None:
        """Add a message to the next batch for the store. Raises ``Full``."""
        size = len(put.frame) + OVERHEAD_BYTES
        limits = self._hub.config.queue_limits
        if self.putting >= limits.pending_max or self.putting_bytes + size > limits.pending_bytes_max:
            queue.run()
            raise errors.Full("too many messages are waiting to be stored (queue_limits.pending_max); try again later")
        try:
            queue.check_capacity(size)
            if metered is not None:
                done = take_share(queue, put, metered, done)
        except errors.Full:
            self._recount(queue)
            queue.run()
            raise

        queue.putting += 1
        queue.putting_bytes += size
        self.putting += 1
        self.putting_bytes += size
        put.context = (queue, done)
        self._puts.append(put)
        if not self._scheduled:
            if self.settling:
                self._has_steady_flow = True
            self._schedule()

    def _recount(self, queue: Queue) -> None:
        """Recount a queue that appears to be full, in case its counters include expired messages."""
        if queue in self._recounts:
            return

        def done() -> None:
            self.wheel.call_later(PERIOD_S, lambda: self._recounts.pop(queue, None))

        recount = Recount(queue, self.store, lambda step: self._hub.clock.callLater(0, step), done)
        self._recounts[queue] = recount
        recount.step()

    def settle(self, settle: QueueSettlement, may_wait: bool = False) -> None:
        """Add a settlement to the next batch. If ``may_wait`` is true, that batch may be ``ACK_DELAY_S`` away.

        ``settle.context`` must be a pair: the message's in-memory entry, and a callback for the result or None.
        """
        self.settling += 1
        self._settlements.append(settle)
        if self._scheduled:
            return
        if not may_wait or self.settling >= self._hub.config.queue_limits.pending_max:
            self._schedule()
        elif self._delayed_flush is None:
            self._delayed_flush = self._hub.clock.callLater(ACK_DELAY_S, self.flush)

    def fail_settlement(self, settlement: QueueSettlement) -> None:
        """Treat a settlement that has its ``error`` set as if the store had failed."""
        self.settling += 1
        self._settled(self.seconds_with_suspends(), [settlement])

    def may_ack_wait_for_put(self, queue: Queue) -> bool:
        """Return whether an ack for ``queue`` should wait for the next put, and share its commit."""
        if not self._has_steady_flow or self.freshness is not None:
            return False
        # The message counts towards the queue's limits until its ack is stored, which must not get that put rejected.
        count = queue.waiting + queue.putting
        size = queue.bytes + queue.putting_bytes
        return 2 * count < queue.rule.messages_max and 2 * size < queue.rule.bytes_max

    def is_store_backlogged(self, queue: Queue) -> bool:
        """Return whether delivery must pause because too many settlements, such as acks, are waiting to be stored.

        If so, ``queue`` resumes delivery automatically once fewer are waiting.
        """
        if self.settling < self._hub.config.queue_limits.pending_max:
            return False
        self._stalled[queue] = None
        return True

    def is_memory_full(self, queue: Queue) -> bool:
        """Return whether the memory limit for queues is reached. If so, ``queue`` tries to deliver again shortly."""
        if self.memory.bytes < self._hub.config.queue_limits.memory_bytes_max:
            return False
        self._waiting_for_memory[queue] = None
        if self._memory_timer is None:
            self._memory_timer = self.wheel.call_later(MEMORY_POLL_S, self._run_waiting)
        return True

    def is_index_memory_full(self) -> bool:
        """Return whether the priority indexes must stop growing."""
        return self.memory.index_bytes * 2 >= self._hub.config.queue_limits.memory_bytes_max

    def _run_waiting(self) -> None:
        """Run the queues that were waiting for memory."""
        self._memory_timer = None
        waiting = self._waiting_for_memory
        self._waiting_for_memory = {}
        for queue in waiting:
            queue.run()

    def seconds_with_suspends(self) -> float:
        """Return the time for ``Queue.confirmed_at_s``. Another node can take over while this host is suspended."""
        return self.clock.seconds() + self._suspends.total_s()

    def _schedule(self) -> None:
        self._scheduled = True
        self._call_in_next_iteration(self.flush)

    def flush(self) -> None:
        """Submit the buffered puts and settlements to the store."""
        self._scheduled = False
        self.submit_delayed_acks()  # They may free the quota that the puts need.

        puts = self._puts
        if puts:
            self._puts = []
            self.store.put(puts, partial(self._put_done, self.seconds_with_suspends()))
        else:
            self._has_steady_flow = False
        self._submit_settlements()

    def submit_delayed_acks(self) -> None:
        """Submit the acks that are waiting to share a commit, because another write is about to follow them."""
        delayed_flush = self._delayed_flush
        self._delayed_flush = None  # The store calls this method again when it gets the acks.
        if delayed_flush is not None and delayed_flush.active():
            delayed_flush.cancel()
            self._submit_settlements()

    def _submit_settlements(self) -> None:
        settlements = self._settlements
        if settlements:
            self._settlements = []
            self.store.settle(settlements, partial(self._settled, self.seconds_with_suspends()))

    def _put_done(self, sent_at_s: float, batch: Sequence[QueuePut]) -> None:
        metrics = self.metrics
        for put in batch:
            queue, done = put.context
            size = len(put.frame) + OVERHEAD_BYTES
            self.putting -= 1
            self.putting_bytes -= size
            queue.putting -= 1
            queue.putting_bytes -= size

            # Deliver before calling ``done``, which may release the sender's later frames.
            if put.error is None and not put.repeated:
                metrics.queue_put += 1
                queue.counts.put += 1
                queue.confirmed_at_s = sent_at_s
                # Look the queue up again: it is a new object if this node lost and regained leadership.
                self.queues.get((put.realm, put.queue), queue).stored(put)
            elif not queue.waiting:
                queue.run()
            done(put)

    def _settled(self, sent_at_s: float, batch: Sequence[QueueSettlement]) -> None:
        self.settling -= len(batch)
        for settlement in batch:
            entry, done = settlement.context
            queue = entry.queue
            error = settlement.error
            if error is None:
                queue.confirmed_at_s = sent_at_s
                if entry.may_be_tracked and settlement.action == ACKED:
                    self.job_ends.on_deleted(entry)
            elif not isinstance(error, errors.NotFound):
                _log_settlement_error(self._throttle, queue, error)
                if error.temporary and done is None and settlement.action != RETRY:
                    # No caller will see the failure, so retry it here.
                    self.settling += 1
                    self.wheel.call_later(SETTLE_RETRY_S, partial(self._retry_settlement, settlement))
                    continue

            self.settlement_handler.settled(settlement, entry)
            if self.followers.waiting or self.followers.logs:
                self.followers.notify(queue, entry.number)
            if done is not None:
                # NotFound counts as success: the message has expired or was purged.
                done(None if isinstance(error, errors.NotFound) else error)
            if not queue.settling:
                queue.run()

        if self._stalled and self.settling < self._hub.config.queue_limits.pending_max:
            stalled = self._stalled
            self._stalled = {}
            for queue in stalled:
                queue.run()

    def _retry_settlement(self, settlement: QueueSettlement) -> None:
        """Retry a settlement that failed with a temporary store error."""
        self.settling -= 1
        settlement.error = None
        self.settle(settlement)


def is_inbox(name: str) -> bool:
    """Return whether a stored name is that of a user's inbox."""
    return name.startswith(f"{INBOX}.")


def rule_of(rules: Sequence[QueueRule], name: str) -> QueueRule:
    """Return the first rule that matches a queue's stored name, or the default rule."""
    if name.startswith("$"):
        rule_name = INBOX if is_inbox(name) else name
        rules = [rule for rule in rules if rule.pattern.startswith("$")]
    else:
        rule_name = name
    return next((rule for rule in rules if names.matches(rule.pattern, rule_name)), NO_RULE)


def _log_settlement_error(throttle: LogThrottle, queue: Queue, error: errors.RelayError) -> None:
    """Log a failed settlement, with rate limiting."""
    suppressed = throttle.check("settle")
    if suppressed is not None:
        log.error(
            "queue {queue}: {error} ({others} more suppressed)", queue=queue.name, error=str(error), others=suppressed
        )
