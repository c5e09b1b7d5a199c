"""A single work queue and its delivery loop.

    stored ──▶ window ──run──▶ leased to a consumer ─┬─ ack ──────────────────▶ settled and deleted
                 ▲                                   ├─ nack, lease expired, ─▶ retried after a backoff
                 └──────────── due ──────────────────┤  consumer gone
                                                     └─ deliveries_max ───────▶ dead letter, with a reason

A queue without consumers holds only counters. Its window (the messages in memory) is created for the first consumer.
The window is discarded once the last consumer has left and no store operation is pending. ``settlement`` handles the
results of deliveries, and ``loader`` reads from the store.

In a cluster, one node at a time runs a queue: the queue's *leader*. In a *leader change*, another node takes over.
"""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay import errors
from relay.core.queues.expiry import NEVER_MS, UNKNOWN_MS
from relay.core.queues.limiter import StartLimiter
from relay.core.queues.window import LEASED, OVERHEAD_BYTES, READY, RETRYING, STATES, QueueWindow, WindowEntry
from relay.interfaces.records import ACKED
from relay.util.bounded_table import BoundedTable
from relay.util.coroutines import APPLICATION_EXCEPTIONS
from relay.util.scheduler import SLICE_S

if TYPE_CHECKING:
    from relay.config.queues import QueueRule
    from relay.core.queues.cluster.holders import Takeover
    from relay.core.queues.consumers import Consumer
    from relay.core.queues.crashes.guard import UnsentDelivery
    from relay.core.queues.overdue import OverdueScan
    from relay.core.queues.ready_realms import Scout
    from relay.core.queues.registry import QueueRegistry
    from relay.core.queues.shares import SenderShares
    from relay.core.queues.tracking.results import HeldResults
    from relay.interfaces.records import QueuePut
    from relay.util.timer_wheel import TimerCall

log = Logger()

CANCELLED_JOBS_MAX: Final = 1000


class Queue:
    """Delivers one queue's messages to its consumers in round-robin order.

    Attributes:
        registry: The ``QueueRegistry``, which provides the store, clock, counters and rules.
        waiting: The number of stored messages that have not been acknowledged or moved to the dead letters.
        bytes: The size of the stored messages.
    """

    __slots__ = (
        "_rotation",
        "_running",
        "alarm",
        "alarm_due_ms",
        "bytes",
        "cancelled",
        "claims",
        "confirmed_at_s",
        "consumers",
        "counts",
        "dead",
        "held_results",
        "inherited_at_s",
        "is_awaiting_claims",
        "is_reading",
        "last_inherited",
        "limiter",
        "name",
        "occupied_until_ms",
        "overdue_scan",
        "paused",
        "priority_mask",
        "putting",
        "putting_bytes",
        "realm",
        "registry",
        "rule",
        "scout",
        "settling",
        "shares",
        "survey_cursor",
        "takeover",
        "term",
        "unsent",
        "waiting",
        "window",
        "withheld",
    )

    def __init__(self, registry: QueueRegistry, realm: str, name: str, rule: QueueRule) -> None:
        self.registry = registry
        self.realm = realm
        self.name = name
        self.limiter: StartLimiter | None = None
        self.set_rule(rule)
        self.held_results: HeldResults | None = None
        """Set while delivery is suspended, because the store has no room for some results."""
        self.counts = registry.counts.of(realm, name)
        self.waiting: int = 0
        self.dead = 0
        self.bytes: int = 0
        self.paused = False
        self.occupied_until_ms = UNKNOWN_MS
        """While there is no window, a time until which at least one message stays unexpired."""
        self.is_awaiting_claims = False
        """Whether delivery is suspended after a leader change, while consumers report the messages that they hold."""
        self.confirmed_at_s = -math.inf
        """The latest time at which this node is known to have led the queue; see ``cluster.freshness``."""
        self.takeover: Takeover | None = None
        """Set after a leader change, until it is certain that all workers have reported the jobs that they hold."""
        self.term = 0
        """The Raft term in which this node took the queue over. It is 0 if no replaced leader can still write to it."""
        self.cancelled: BoundedTable[int, None] | None = None
        """If there is a ``term``, the latest jobs that are stored with ``CANCELLED_MARK``, which must not be lost."""
        self.claims: dict[int, Consumer] | None = None
        """The messages that must be loaded because a consumer held them before a leader change.

        Maps each message number to that consumer.
        """
        self.last_inherited = 0
        """The highest message number when this process opened the queue or took it over, at ``inherited_at_s``."""
        self.inherited_at_s = 0.0
        self.unsent: dict[WindowEntry, UnsentDelivery] | None = None
        """The leased messages that wait for a crash mark to be stored, in the order of their delivery."""
        self.putting = 0
        """The number of new messages that are being written to the store.

        ``putting_bytes`` is their total size. ``settling`` is the number of acks and other settlements being written.
        """
        self.putting_bytes = 0
        self.settling = 0
        self.shares: SenderShares | None = None
        self.consumers: dict[Consumer, None] | None = None
        self.scout: Scout | None = None
        """The one of ``consumers`` that stands for the workers of all realms."""
        self.window: QueueWindow | None = None
        self.withheld: set[int] | None = None
        """The numbers of the messages that must not be delivered, because an operator is changing them."""
        self.is_reading = False
        """Whether a store read is in progress."""
        self.alarm: TimerCall | None = None
        """The timer that reloads delayed messages that did not fit in the window. It fires at ``alarm_due_ms``."""
        self.alarm_due_ms = 0
        self.overdue_scan: OverdueScan | None = None
        """The search for the oldest due message while nothing is delivered. Set it to None to start again."""
        self.priority_mask = 0
        """Has a bit for each priority that was seen since the queue was last empty."""
        self.survey_cursor: int | None = None
        """If some waiting messages may be missing from ``priority_mask``, the number after which they begin."""
        self._rotation: deque[Consumer] | None = None
        self._running = False

    def set_rule(self, rule: QueueRule) -> None:
        """Apply a rule. If the queue had a ``limiter``, call ``run`` afterwards."""
        self.rule = rule
        if self.limiter is not None:
            self.limiter.cancel_timer()
        if not (rule.running_max or rule.starts_per_s_max):
            self.limiter = None
        elif self.limiter is None:
            self.limiter = StartLimiter(self.registry.clock.seconds())

    @property
    def held_by(self) -> str:
        """What keeps due jobs from starting: ``results``, the name of a limit in the rule, or "" for neither."""
        if self.held_results is not None:
            return "results"
        leased, retrying, ready = self.window_counts()
        if self.paused or not ready or not self.consumers:
            return ""
        if retrying >= self.rule.retries_max:
            return "retries_max"
        if 0 < self.rule.running_max <= leased:
            return "running_max"
        if self.limiter is not None and self.limiter.is_waiting:
            return "starts_per_s_max"
        return ""

    @property
    def has_mixed_priorities(self) -> bool:
        """Whether the waiting messages may have different priorities, as far as they are known."""
        return self.priority_mask.bit_count() > 1

    def estimate_count(self, size: int, count_max: int) -> int:
        """Estimate how many messages fit in ``size`` bytes, from their average size.

        The result is between 1 and ``count_max``.
        """
        messages = self.waiting + self.dead
        if messages <= 0 or self.bytes * count_max <= size * messages:
            return count_max
        return max(1, size * messages // self.bytes)

    def find_entry(self, number: int) -> WindowEntry | None:
        """Return a message if it is in memory, even if it is being settled."""
        window = self.window
        return None if window is None else window.entries.get(number) or window.settling.get(number)

    def note_cancelled(self, number: int) -> None:
        """Remember that a job is marked as cancelled, because a replaced leader's late retry can overwrite the mark."""
        if self.term:
            self.cancelled = self.cancelled or BoundedTable(CANCELLED_JOBS_MAX)
            self.cancelled.put_newest(number, None)

    # --- incoming messages --------------------------------------------------------------------------------------------

    def check_capacity(self, size: int) -> None:
        """Raise ``Full`` if a message of ``size`` bytes would exceed the queue's limits."""
        rule = self.rule
        if self.waiting + self.putting >= rule.messages_max:
            raise errors.Full(f"the queue holds {self.waiting} messages, its limit (messages_max in its rule)")
        if self.bytes + self.putting_bytes + size > rule.bytes_max:
            raise errors.Full(f"the queue holds {self.bytes} bytes, its limit (bytes_max in its rule)")

    def stored(self, put: QueuePut) -> None:
        """Count a newly stored message, and add it to the window if possible."""
        size = len(put.frame) + OVERHEAD_BYTES
        window = self.window
        if not self.waiting and self.priority_mask:
            self.priority_mask = 0
            if window is not None:
                window.drop_priority_index()
        self.waiting += 1
        self.bytes += size

        # A read may return the message before the store confirms the put.
        if window is not None and put.number > window.highest_read and put.number not in window.entries:
            self._offer_put(window, put)
        self.registry.loader.lookahead.note_put(self, put)
        if window is None:
            self.occupied_until_ms = put.expires_ms or NEVER_MS
        else:
            self.run()
        if self.registry.ready_realms.watches:
            self.registry.ready_realms.send_scouts([self])

    def _offer_put(self, window: QueueWindow, put: QueuePut) -> None:
        now_ms = self.registry.now_ms()
        # A top-priority message without an ordering key need not wait for a scan to reach it. During a pause there is
        # no scan, so it would overtake all earlier messages of its own priority.
        is_top = put.priority == 0 and not put.ordering_key and put.due_ms <= now_ms
        urgent = is_top and not self.paused and self._is_unindexed(window)
        if (
            (window.caught_up or urgent)
            and window.has_capacity(urgent)
            and not (window.entries and self.registry.is_memory_full(self))
        ):
            if window.caught_up:
                window.cursor = put.number
            entry = WindowEntry(
                self, put.number, put.at_ms, put.due_ms, put.expires_ms, put.priority, 0, put.ordering_key, put.frame
            )
            self.registry.loader.offer(window, entry, now_ms)
        else:
            window.caught_up = False
            window.missed = True

    def _is_unindexed(self, window: QueueWindow) -> bool:
        """Return whether there are messages below the top priority, and no index that covers the whole queue."""
        index = window.priority_index
        return self.priority_mask > 1 and (index is None or not index.caught_up)

    def revived(self, number: int) -> None:
        """Handle a dead letter that has been requeued."""
        self.overdue_scan = None
        self.occupied_until_ms = UNKNOWN_MS
        self.dead -= 1
        self.waiting += 1
        # Its priority may be one that no other waiting message has.
        if self.survey_cursor is None or self.survey_cursor >= number:
            self.survey_cursor = number - 1
        if self.window is not None:
            self.window.missed = True
            self.window.rescan(number)
            self.run()
        self.registry.ready_realms.send_scouts([self])

    # --- consumers ------------------------------------------------------------------------------------------------

    def join(self, consumer: Consumer) -> None:
        """Add a consumer, or check whether an existing consumer can take messages again. Call ``run`` afterwards."""
        if self.consumers is None:
            self.consumers = {}
            self._rotation = deque()
        self.consumers[consumer] = None
        if self.window is None:
            self.window = self._create_window()
        if not consumer.in_rotation and consumer.can_accept():
            assert self._rotation is not None
            consumer.in_rotation = True
            self._rotation.append(consumer)

    def _create_window(self) -> QueueWindow:
        registry = self.registry
        return QueueWindow(self.rule.window, self.rule.window_bytes, registry.memory, registry.clock.seconds())

    def set_paused(self, paused: bool) -> None:
        """Pause or resume the queue in memory. Call ``run`` afterwards."""
        if self.paused and not paused and self.window is not None:
            self.window.started_at = self.registry.clock.seconds()
        self.paused = paused

    def leave(self, consumer: Consumer, reason: str) -> None:
        """Remove a consumer, and requeue the messages that it holds."""
        consumer.stopped = True
        held = consumer.held
        consumer.held = {}
        consumer.held_bytes = 0
        for entry in reversed(held.values()):
            if entry is not None and entry.state == LEASED and entry.consumer is consumer:
                self.registry.settlement_handler.take_back(entry, consumer, reason)
        self.stop(consumer)

    def stop(self, consumer: Consumer) -> None:
        """Stop delivering to a consumer. It may still ack or nack the messages that it holds."""
        self.overdue_scan = None
        consumer.stopped = True
        if self.consumers is not None:
            self.consumers.pop(consumer, None)
            self._prune_rotation()
        self.run()

    def skip_turn(self) -> None:
        """Take the consumer whose turn it is out of the rotation, until it joins again."""
        assert self._rotation is not None
        self._rotation.popleft().in_rotation = False

    def _prune_rotation(self) -> None:
        """Remove the stopped consumers once they are the majority. In an idle queue, their turn never comes."""
        rotation = self._rotation
        assert rotation is not None and self.consumers is not None
        if len(rotation) <= 2 * len(self.consumers):
            return
        # This works in place, because a delivery further up the stack may be using the rotation.
        for _ in range(len(rotation)):
            consumer = rotation.popleft()
            if consumer.stopped:
                consumer.in_rotation = False
            else:
                rotation.append(consumer)

    # --- delivery -----------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Deliver as many messages as possible, loading more from the store as needed."""
        if self._running:
            return
        self._running = True
        try:
            self._deliver_all()
            if self.registry.loader.read(self):
                self._continue_loading()
        finally:
            self._running = False
        if self.scout is not None:
            self.scout.look()
        elif not self.consumers:
            self._release_if_idle()

    def _continue_loading(self) -> None:
        """Deliver and load in turn for one time slice. The store answers at once, but may have many pages to skip."""
        loader = self.registry.loader
        clock = self.registry.clock
        deadline = clock.seconds() + SLICE_S
        while True:
            self._deliver_all()
            if clock.seconds() > deadline:
                loader.postpone_reading(self)
                return
            if not loader.read(self):
                return

    def _deliver_all(self) -> None:
        if self.unsent:
            self.registry.crash_guard.send_ready(self)
        window = self.window
        rotation = self._rotation
        if window is None or not rotation or self.paused or self.is_awaiting_claims or self.held_results is not None:
            return

        registry = self.registry
        freshness = registry.freshness
        counts = window.counts
        retries_max = self.rule.retries_max
        now_ms = registry.now_ms()
        may_be_overtaken = self.has_mixed_priorities or self.survey_cursor is not None
        while rotation and counts[RETRYING] < retries_max:
            consumer = rotation[0]
            if not consumer.can_accept():
                rotation.popleft()
                consumer.in_rotation = False
                continue

            entry = window.next()
            if entry is None:
                return
            if self.withheld and entry.number in self.withheld:
                return  # Delivery continues as soon as the change has been stored.
            if entry.is_cancelled:
                registry.settlement_handler.wait_for_stop(entry)
                continue
            if 0 < entry.expires_ms <= now_ms:
                self.count_expired(1)
                registry.settlement_handler.settle(entry, ACKED)
                continue

            if may_be_overtaken and registry.loader.lookahead.must_wait(self, window, entry.priority, now_ms):
                return
            if registry.is_store_backlogged(self):
                return
            if consumer.held and registry.is_memory_full(self):
                if all(candidate.held for candidate in rotation):
                    return
                rotation.rotate(-1)
                continue
            if freshness is not None and not freshness.check(self):
                return
            is_guarded = consumer.is_in_process or entry.crash_mark is not None
            if is_guarded and not registry.crash_guard.admit(consumer, entry):
                continue
            # This is the last check, because it counts the start.
            if self.limiter is not None and not self.limiter.try_start(self, counts[LEASED]):
                return

            rotation.popleft()
            consumer.in_rotation = False
            window.lease(entry)
            self._deliver(consumer, entry)
            if not consumer.in_rotation and consumer.can_accept():
                consumer.in_rotation = True
                rotation.append(consumer)

    def _deliver(self, consumer: Consumer, entry: WindowEntry) -> None:
        entry.deliveries += 1
        entry.consumer = consumer
        consumer.hold(entry)
        registry = self.registry
        registry.wheel.add(entry, consumer.lease_s)
        registry.metrics.queue_delivered += 1
        self.counts.delivered += 1
        if registry.followers.waiting or registry.followers.logs:
            registry.followers.notify(self, entry.number)
        if not (consumer.is_in_process and registry.crash_guard.delay_delivery(consumer, entry)):
            self.send(consumer, entry)

    def send(self, consumer: Consumer, entry: WindowEntry) -> None:
        """Pass a leased message to its consumer."""
        try:
            consumer.deliver(entry)
        except errors.RelayError as error:
            consumer.drop(entry.number)
            self.registry.settlement_handler.dead_letter(entry, f"it cannot be delivered: {error}")
        except APPLICATION_EXCEPTIONS:  # a bug in one delivery must not block the other messages
            log.failure("delivering from queue {queue}", queue=self.name)
            if consumer.drop(entry.number) and entry.state == LEASED:
                self.registry.settlement_handler.retry(entry, None, "delivering failed")

    def renew(self, consumer: Consumer) -> None:
        """Resume delivery to a consumer that has reconnected, and restart its leases.

        An expired lease is restarted too, provided that its message has not been redelivered.
        """
        consumer.lost_connection = consumer.has_lost_node = False
        for number, entry in consumer.held.items():
            if entry is None:
                self.registry.settlement_handler.extend(consumer, number)
                restored = consumer.held[number]
                if restored is not None and number in consumer.excused and not restored.is_cancelled:
                    restored.deliveries += 1  # The refunded attempt goes on after all.
                    restored.refunds = max(0, restored.refunds - 1)
            elif entry.state == LEASED:
                self.registry.wheel.add(entry, consumer.lease_s)
        consumer.excused = ()
        if not consumer.stopped:
            self.join(consumer)
        self.run()

    def shorten_leases(self, consumer: Consumer) -> None:
        """Make a consumer's leases expire in ``absence_s`` seconds, because its connection was lost unexpectedly."""
        consumer.lost_connection = True
        for entry in consumer.held.values():
            if entry is not None and entry.state == LEASED:
                self.registry.wheel.add(entry, self.rule.absence_s)

    def count_expired(self, count: int) -> None:
        """Count and report messages whose time to live has ended."""
        self.registry.metrics.queue_expired += count
        self.counts.expired += count
        self.registry.losses.report("expired", self.realm, self.name, count)

    def on_purged(self) -> None:
        """Reset the window and counts after all waiting messages were purged or have expired."""
        self.shares = None
        self.overdue_scan = None
        window = self.window
        if window is not None:
            for entry in (*window.entries.values(), *window.settling.values()):
                entry.cancel()
                entry.state = -1
                if entry.consumer is not None:
                    entry.consumer.end_lease(entry)
            self.drop_alarm()
            window.release()
            fresh = self.window = self._create_window()
            fresh.caught_up = True

        self.bytes = self.bytes * self.dead // max(1, self.dead + self.waiting)
        self.waiting = 0
        self.run()

    def dead_letters_deleted(self, number: int) -> None:
        """Update the counts after ``number`` dead letters were deleted."""
        number = min(number, self.dead)
        # Only the store knows their exact sizes. This estimate is used only for the queue's own limit.
        self.bytes -= self.bytes * number // max(1, self.dead + self.waiting)
        self.dead -= number
        self.run()

    def drop_alarm(self) -> None:
        """Cancel the timer that reloads delayed messages that did not fit in the window."""
        if self.alarm is not None:
            self.alarm.cancel()
            self.alarm = None

    def unload(self) -> None:
        """Drop the window, the consumers and the timers, so that this node no longer delivers or expires messages.

        This also breaks every reference cycle that the queue is part of.
        """
        window = self.window
        if window is not None:
            for entry in (*window.entries.values(), *window.settling.values()):
                entry.cancel()
                entry.consumer = None
            window.release()
        self.drop_alarm()
        if self.limiter is not None:
            self.limiter.cancel_timer()
        self.window = self.consumers = self._rotation = self.unsent = None
        self.overdue_scan = None

    def _release_if_idle(self) -> None:
        """Free the memory of a queue that has no consumers, once nothing is leased or pending."""
        window = self.window
        if window is not None and not window.counts[LEASED] and not self.settling and not self.is_reading:
            self.unload()
            self.occupied_until_ms = UNKNOWN_MS
        if self.window is None and not (self.waiting or self.dead or self.paused or self.putting or self.settling):
            self.registry.forget(self)

    def window_counts(self) -> tuple[int, int, int]:
        """Return the numbers of leased, retrying and ready messages in the window."""
        counts = self.window.counts if self.window is not None else [0] * STATES
        return counts[LEASED], counts[RETRYING], counts[READY]
