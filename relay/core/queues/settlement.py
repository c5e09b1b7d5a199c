"""Handles the results of queue deliveries: acknowledgements, retries, lease expiry and dead letters.

    leased ─┬─ ack ────────────────────────────────▶ settling ─▶ deleted from the store
            ├─ nack, lease expired, consumer gone ─▶ retrying, until its backoff ends
            └─ final attempt, or nack with dead ───▶ settling ─▶ dead, published on the dead-letter channel

Recording the result of a delivery is called *settling* the message. If a settlement cannot be stored, the message is
delivered again.

A job that was cancelled while it ran is deleted when its consumer responds, or by ``wait_for_stop`` if none does.

An ack that nobody awaits can wait for up to 5 ms, to share a write: while further jobs wait for the same ordering key,
and on a single node while new jobs arrive that often. A single node with the SQLite store never stores a later job or
durable publication before such an ack.

A cancelled job whose consumer has crashed stays ``stopping`` until that session expires. Without an ordering key, it is
cancelled after ``absence_s`` plus ``lease_s``, if that is sooner.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.queues.cluster.claims import reassign
from relay.core.queues.consumers import Consumer, SessionConsumer
from relay.core.queues.tracking.reports import confirm_cancellation, finish_job
from relay.core.queues.window import CANCELLED_MARK, DELAYED, LEASED, READY, RETRYING, SETTLING, WindowEntry
from relay.interfaces.records import ACKED, DEAD, RETRY, QueueSettlement
from relay.util.backoff import backoff_s
from relay.util.clock_watch import WAKING_S

if TYPE_CHECKING:
    from relay.core.queues.registry import QueueRegistry

REASON_CHARS_MAX: Final = 500
FREE_SHUTDOWNS_MAX: Final = 10
"""How often a consumer's stop may cut one job short before that counts as a failure."""

Done = Callable[[errors.RelayError | None], None]


class SettlementHandler:
    """Settles the messages of all of a node's queues."""

    __slots__ = ("_extra_callbacks", "_registry")

    def __init__(self, registry: QueueRegistry) -> None:
        self._registry = registry
        self._extra_callbacks: dict[WindowEntry, list[Done]] = {}
        """Callbacks for duplicate acks.

        After a leader change, a second ack for a message can arrive while the first is still being stored.
        """

    # --- requests from consumers --------------------------------------------------------------------------------------

    def ack(self, consumer: Consumer, number: int, done: Done | None = None, result: bytes = b"") -> None:
        """Acknowledge a message. Raises ``NotFound`` if the consumer does not hold it.

        ``result`` is stored if the job is tracked. Call ``Queue.run`` afterwards to deliver more messages.
        """
        if consumer.claimed and number in consumer.claimed and self._settled_before(consumer, number, done):
            return
        entry = self._take_held_entry(consumer, number)
        self._registry.metrics.queue_acked += 1
        entry.queue.counts.acked += 1
        if entry.may_be_tracked:
            finish_job(entry, "done", done, result)
        else:
            self.settle(entry, ACKED, done)

    def nack(
        self, consumer: Consumer, number: int, delay_s: float | None, dead: bool, reason: str, done: Done | None = None
    ) -> None:
        """Retry a message after ``delay_s`` seconds, or after the queue's backoff if that is None.

        If ``dead`` is true, dead-letter the message instead. Raises ``NotFound`` if the consumer does not hold the
        message. Call ``Queue.run`` afterwards to deliver more messages.
        """
        entry = self._take_held_entry(consumer, number)
        if entry.is_cancelled:
            finish_job(entry, "cancelled", done)
        elif dead:
            self.dead_letter(entry, reason, done)
        elif entry.state == LEASED:
            self.retry(entry, delay_s, reason, done)
        elif done is not None:
            done(None)  # the lease had expired, so the message is already awaiting redelivery

    def release(
        self, consumer: Consumer, number: int, delay_s: float = 0.0, done: Done | None = None, is_refund: bool = False
    ) -> None:
        """Requeue a message after ``delay_s`` seconds, without counting this delivery as a failed attempt.

        With ``is_refund``, the next handler is told of this delivery. Raises ``NotFound`` if the consumer does not hold
        the message.
        """
        entry = self._take_held_entry(consumer, number)
        if entry.is_cancelled:
            finish_job(entry, "cancelled", done)
        elif entry.state == LEASED:
            entry.deliveries -= 1
            entry.refunds += is_refund
            self.retry(entry, delay_s, "", done)
        elif done is not None:
            done(None)

    def release_for_shutdown(self, consumer: Consumer, number: int, done: Done | None = None) -> None:
        """Release a job that a stop has cut short, or fail it if its queue counts stops or there were too many.

        The job may be the cause of the stops, as when a supervisor restarts each worker that hangs or grows too large.
        """
        queue = consumer.queue
        if queue.rule.count_stops:
            self.nack(consumer, number, 0.0, False, "its consumer was stopped", done)
            return
        if consumer.is_dismissed:  # Its node is stopping, which says nothing about the job.
            self.release(consumer, number, 0.0, done, is_refund=True)
            return

        entry = consumer.held.get(number)
        if entry is not None and entry.stops >= FREE_SHUTDOWNS_MAX:
            reason = f"more than {FREE_SHUTDOWNS_MAX} consumers were stopped while they ran it"
            self.nack(consumer, number, 0.0, False, reason, done)
            return

        if entry is not None and entry.consumer is consumer:
            entry.stops += 1  # The release stores this count.
        self.release(consumer, number, 0.0, done, is_refund=True)

    def abandon(self, consumer: Consumer, number: int) -> None:
        """Free the credit of a message whose handler has failed without settling it, as soon as its lease has expired.

        Unlike a nack, this never ends a lease. The client's clock may be ahead, or its request may have crossed a
        redelivery. The consumer can also still settle or renew the message, until another one has received it.
        """
        if number not in consumer.held:
            return
        entry = consumer.queue.find_entry(number)
        if entry is not None and entry.consumer is consumer:
            entry.is_abandoned = True
        if consumer.held[number] is None:
            self._drop(consumer, number)

    def extend(self, consumer: Consumer, number: int) -> bool:
        """Restart a message's lease. Return False if the consumer no longer holds it.

        An expired lease is restored, provided that no other consumer has received the message.
        """
        window = consumer.queue.window
        entry = window.entries.get(number) if window is not None else None
        if entry is None or entry.consumer is not consumer:
            return False
        if number not in consumer.held and not entry.is_abandoned:
            return False
        assert window is not None
        if entry.state in (READY, RETRYING):
            window.move(entry, LEASED)
            consumer.hold(entry)
        elif entry.state != LEASED:
            return False
        entry.was_expiry_postponed = False
        self._registry.wheel.add(entry, consumer.lease_s)
        return True

    def _settled_before(self, consumer: Consumer, number: int, done: Done | None) -> bool:
        """Prepare to handle an ack for a message that a previous leader delivered.

        If the message has already been settled, return True, and call ``done`` once that settlement is stored.
        Otherwise, reassign the message to ``consumer`` and return False.
        """
        window = consumer.queue.window
        if window is not None and number in window.entries:
            reassign(window.entries[number], consumer)
            return False

        self._drop(consumer, number)
        if done is not None and window is not None and number in window.settling:
            self._extra_callbacks.setdefault(window.settling[number], []).append(done)
        elif done is not None:
            done(None)
        return True

    def _drop(self, consumer: Consumer, number: int) -> bool:
        held = consumer.drop(number)
        if consumer.claimed:
            consumer.claimed.discard(number)
        if consumer.claimed_counts:
            consumer.claimed_counts.pop(number, None)
        if not consumer.in_rotation and not consumer.stopped:
            consumer.queue.join(consumer)
        return held

    def _take_held_entry(self, consumer: Consumer, number: int) -> WindowEntry:
        window = consumer.queue.window
        held = self._drop(consumer, number)
        entry = window.entries.get(number) if window is not None else None
        if entry is None or entry.consumer is not consumer or not (held or entry.is_abandoned):
            raise errors.NotFound(f"message {number} of the queue is not held here (any more)")
        entry.is_abandoned = False
        return entry

    # --- timeouts and retries -----------------------------------------------------------------------------------------

    def on_timer(self, entry: WindowEntry) -> None:
        """Handle a message's timer: its lease has expired, or its delay has ended."""
        queue = entry.queue
        registry = self._registry
        window = queue.window
        if window is None:
            return

        if entry.state == LEASED:
            consumer = entry.consumer
            assert consumer is not None
            if consumer.lost_connection:
                consumer.end_lease(entry)
                self.take_back(entry, consumer, "its consumer's connection was lost")
            elif entry in (queue.unsent or ()):
                return  # The lease starts again when the message is sent.
            elif not consumer.is_reachable():
                # Keep the lease while the session may still resume. The message is requeued if the session ends.
                registry.wheel.add(entry, consumer.lease_s)
                return
            elif not entry.was_expiry_postponed and self.is_excused_by_freeze(consumer):
                # Its ack or renewal may still be unread. Wait only once, or repeated freezes would hide a real hang.
                entry.was_expiry_postponed = True
                registry.wheel.add(entry, min(consumer.lease_s, WAKING_S))
                return
            else:
                consumer.end_lease(entry)
                if entry.is_abandoned:
                    self._drop(consumer, entry.number)
                self.retry(entry, None, "its lease expired")
        elif entry.state in (DELAYED, RETRYING):
            now_ms = registry.now_ms()
            if entry.due_ms > now_ms + 1:
                registry.loader.set_timer(entry, now_ms)
                return
            if not entry.is_cancelled:
                window.mark_due(entry)
            elif entry.key and entry.consumer is not None and entry.number in entry.consumer.held:
                self.wait_for_stop(entry)
            else:
                finish_job(entry, "cancelled", None)
        queue.run()

    def is_excused_by_freeze(self, consumer: Consumer) -> bool:
        """Return whether a freeze of this standalone node may be why a consumer is late or has left.

        A consumer inside the process is never excused, because its job may have caused the freeze. For shared queues,
        ``QueueProxy`` decides.
        """
        is_outside = isinstance(consumer, SessionConsumer) and not consumer.is_in_process
        return is_outside and self._registry.holders is None and self._registry.clock_watch.was_just_frozen()

    def take_back(self, entry: WindowEntry, consumer: Consumer, reason: str) -> None:
        """Requeue the message of a consumer that is gone. That counts as a failure, unless its node is the cause."""
        is_unsent = entry in (entry.queue.unsent or ())
        if is_unsent:
            consumer.drop(entry.number)  # It would never return this credit.
        elif consumer.has_lost_node and not consumer.is_dismissed:
            self._registry.crash_guard.count_crash(entry)

        is_spared = consumer.is_dismissed and not entry.queue.rule.count_stops
        if (is_spared or is_unsent) and not entry.is_cancelled:
            entry.deliveries -= 1
            entry.refunds += not is_unsent
            entry.consumer = None  # Otherwise it could restore its lease, and get the same attempt refunded again.
            reason = ""
        elif entry.number in consumer.excused and not entry.is_cancelled:
            # Its node may only be cut off, so it remains the job's holder. ``Queue.renew`` undoes the refund.
            entry.deliveries -= 1
            entry.refunds += 1
            reason = ""
        self.retry(entry, 0.0, reason)

    def wait_for_stop(self, entry: WindowEntry) -> None:
        """Keep a cancelled job without a lease for one more, because its handler may still be running.

        The job blocks its ordering key meanwhile, and its consumer can still claim, renew or acknowledge it. With an
        ordering key, the wait is repeated for as long as that consumer's session lasts.
        """
        queue = entry.queue
        assert queue.window is not None
        now_ms = self._registry.now_ms()
        entry.cancel()
        entry.due_ms = now_ms + int(queue.rule.lease_s * 1000)
        queue.window.move(entry, RETRYING)
        self._registry.loader.set_timer(entry, now_ms)

    def retry(self, entry: WindowEntry, delay_s: float | None, reason: str, done: Done | None = None) -> None:
        """Schedule a retry after a failed delivery, or dead-letter the message after ``deliveries_max`` attempts.

        ``reason`` becomes the message's last error. It is "" if the delivery has not failed, but was released.
        """
        queue = entry.queue
        rule = queue.rule
        entry.was_expiry_postponed = False
        if queue.unsent:
            queue.unsent.pop(entry, None)
        if entry.is_cancelled:
            self.wait_for_stop(entry)
            return
        if entry.deliveries >= rule.deliveries_max:
            self.dead_letter(entry, f"{reason or 'released'}, delivery {entry.deliveries}", done)
            return

        if delay_s is None:
            delay_s = backoff_s(rule.backoff_s_min, rule.backoff_s_max, entry.deliveries - 1)
        registry = self._registry
        registry.metrics.queue_returned += 1
        queue.counts.returned += 1

        now_ms = registry.now_ms()
        entry.cancel()
        entry.due_ms = now_ms + int(delay_s * 1000) if delay_s > 0 else 0
        assert queue.window is not None
        queue.window.set_progress(entry, b"")
        if entry.due_ms:
            queue.window.move(entry, RETRYING)
            registry.loader.set_timer(entry, now_ms)
        else:
            queue.window.make_ready(entry, first=True)

        # A reason can quote a sender's text, which must not pass for a cancellation.
        last_error = repr(reason) if reason == CANCELLED_MARK else reason[:REASON_CHARS_MAX]
        entry.last_error = last_error or entry.last_error
        if last_error or entry.refunds or entry.stops or entry.crash_mark is not None:
            last_error = entry.stored_error(entry.crash_mark)
        settlement = QueueSettlement(
            queue.realm, queue.name, entry.number, RETRY, entry.deliveries, entry.due_ms, last_error
        )
        self.submit(settlement, entry, done)

    def dead_letter(self, entry: WindowEntry, reason: str, done: Done | None = None) -> None:
        """Move a message to the dead letters."""
        if entry.is_cancelled:
            finish_job(entry, "cancelled", done)
        else:
            self.settle(entry, DEAD, done, reason[:REASON_CHARS_MAX])

    # --- the store ------------------------------------------------------------------------------------------------

    def settle(self, entry: WindowEntry, action: int, done: Done | None = None, reason: str = "") -> None:
        """Settle a message permanently, as ``ACKED`` or ``DEAD``."""
        queue = entry.queue
        assert queue.window is not None
        unblocked = queue.window.settle(entry)
        is_unawaited_ack = action == ACKED and done is None
        may_wait = is_unawaited_ack and (unblocked is not None or self._registry.may_ack_wait_for_put(queue))
        settlement = QueueSettlement(
            queue.realm, queue.name, entry.number, action, entry.deliveries + entry.refunds, 0, reason
        )
        self.submit(settlement, entry, done, may_wait)

    def submit(
        self, settlement: QueueSettlement, entry: WindowEntry, done: Done | None, may_wait: bool = False
    ) -> None:
        """Add a settlement to the store's next batch, and call ``done`` with the result."""
        entry.queue.settling += 1
        settlement.context = (entry, done)
        self._registry.settle(settlement, may_wait)

    def settled(self, settlement: QueueSettlement, entry: WindowEntry) -> None:
        """Update the queue after the store has completed or failed a settlement."""
        queue = entry.queue
        registry = self._registry
        error = settlement.error
        queue.settling -= 1

        window = queue.window  # None if another node now leads the queue
        if settlement.action != RETRY and entry.state == SETTLING and window is not None:
            if error is None or isinstance(error, errors.NotFound):
                window.settled(entry, queue.is_reading)
                if queue.waiting:
                    queue.waiting -= 1
                if settlement.action == DEAD and error is None:
                    queue.dead += 1
                    registry.dead_letters.report(queue, entry, settlement.reason)
                else:
                    queue.bytes = max(0, queue.bytes - entry.size)
                    if queue.shares is not None:
                        queue.shares.release(entry.number)
                if settlement.reason == CANCELLED_MARK and settlement.action == ACKED and error is None:
                    confirm_cancellation(entry)
            else:
                # The message is still in the store, so redeliver it as after a restart.
                window.settled(entry, False)
                now_ms = registry.now_ms()
                entry.due_ms = now_ms + int(queue.rule.backoff_s_min * 1000) + 1
                registry.loader.offer(window, entry, now_ms)

        if self._extra_callbacks and settlement.action != RETRY:
            for done in self._extra_callbacks.pop(entry, ()):
                done(None if isinstance(error, errors.NotFound) else error)
