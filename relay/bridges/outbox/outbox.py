"""The durable outbox of one webhook or broker sink: stores, orders, batches and retries its events.

::

    take ─▶ store.put ─▶ partition (one per channel) ─┐
                                                      ├─▶ batch ─▶ delivered ─▶ store.settle(ACKED)
    load ─▶ (events stored before start-up) ──────────┘     │
                                                         failed ─▶ store.settle(RETRY) ─▶ retry

``relay.bridges.outbox.partitions`` handles ordering and batching. If the receiver rejects a batch, the batch is split
in half repeatedly until the event that caused the rejection is alone. That event is retried after a delay. It holds up
only the later events in its own partition, such as those of the same channel.

An event survives a crash once ``store.put`` has called back. After a crash, an event is sent again unless its delivery
had been recorded in the store. An event that the store refuses is sent from memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.bridges.outbox.fair_share import FairShare
from relay.bridges.outbox.partitions import OutboxBatch, OutboxEntry, OutboxPartitions
from relay.core.lifecycle_events import MESSAGES_DROPPED
from relay.core.losses import LossReports
from relay.core.metrics import DeliveryCounts
from relay.core.outbox_store import ISharedOutboxStore, OutboxStore
from relay.core.queues.registry import WEBHOOKS
from relay.errors import Full, NotFound, RelayError, RemoteProtocolError, Unavailable
from relay.interfaces.records import ACKED, RETRY, QueueItem, QueuePut, QueueSettlement, is_end
from relay.util.backoff import backoff_s, equal_jitter
from relay.util.coroutines import defer_outcome, start_coroutine
from relay.util.timer_wheel import TimerWheel
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Message

log = Logger()

LOAD_MAX: Final = 500
"""Events loaded from the store per read."""
RELOAD_S: Final = 5.0
"""Delay before retrying a failed read from the store."""
FAILURES_MAX: Final = 3
"""The number of failed deliveries, such as timeouts, after which a batch is split.

A batch that the receiver explicitly rejects is split immediately, regardless of this limit.

A batch that reaches the limit is split only if other batches have been delivered since its first failure. Their success
suggests that the receiver is working, and that one of the batch's events causes the failures.
"""
LOSS_REASONS: Final = frozenset(("age", "attempts", "damaged"))
"""The reasons for which the outbox itself gives up on an event. A sink's ``DeadLetterQueue`` reports the others."""
_LOSS_REPORT: Final = f'"event":"{MESSAGES_DROPPED}"'.encode()


class Destination(Protocol):
    """The destination settings that an outbox needs. They are described in ``relay.config.webhooks``."""

    @property
    def name(self) -> str:
        """The name under which events are stored."""

    @property
    def realm(self) -> str:
        """The realm in which events are stored."""

    @property
    def batch_max(self) -> int:
        """Maximum events per batch."""

    @property
    def pending_max(self) -> int:
        """Maximum number of pending events."""

    @property
    def pending_bytes_max(self) -> int:
        """Maximum total size of pending events."""

    @property
    def attempts_max(self) -> int:
        """Maximum delivery attempts per event, or 0 for no limit."""

    @property
    def age_s_max(self) -> float:
        """Maximum age of an event before it is dropped."""

    @property
    def retry_s_min(self) -> float:
        """Retry delay after the first failure."""

    @property
    def retry_s_max(self) -> float:
        """Maximum retry delay."""


class OutboxUsage:
    """Tracks the count and size of an outbox's pending events, in total and per client."""

    def __init__(self, counts: DeliveryCounts, client_percent: int) -> None:
        self.bytes = FairShare(client_percent)
        self._events = FairShare(client_percent)
        self._counts = counts

    def has_capacity_for(self, entry: OutboxEntry, config: Destination) -> bool:
        """Return whether ``entry`` fits within both the outbox's limits and its client's share of those limits."""
        return not (
            self._counts.waiting >= config.pending_max
            or self.bytes.used + entry.size > config.pending_bytes_max
            or self._events.is_used_up(entry.client, config.pending_max)
            or self.bytes.is_used_up(entry.client, config.pending_bytes_max)
        )

    def count(self, entry: OutboxEntry, times: int) -> None:
        """Update the usage: ``times`` is 1 when ``entry`` is added and -1 when it is removed."""
        self._counts.waiting += times
        self._events.add(entry.client, times)
        self.bytes.add(entry.client, times * entry.size)


class DurableOutbox:
    """Stores events for one destination, and hands them out in batches until they are delivered or dropped.

    Args:
        random: Returns a number in [0, 1), for retry jitter.
        changed: Called when there may be something to send.
        prefix: The prefix of the store's queue names for this kind of destination.
        client_percent: Each client's share of the capacity; see ``FairShare``.
    """

    def __init__(
        self,
        config: Destination,
        store: OutboxStore,
        wheel: TimerWheel,
        *,
        now_ms: Callable[[], int],
        random: Callable[[], float],
        later: Callable[[Callable[[], None]], object],
        counts: DeliveryCounts,
        changed: Callable[[], None],
        losses: LossReports,
        prefix: str = WEBHOOKS,
        client_percent: int = 100,
    ) -> None:
        self.config = config
        self.queue = prefix + config.name
        self._label = f"{prefix.strip('$.')} {config.name}"
        self._store = store
        self._wheel = wheel
        self._now_ms = now_ms
        self._random = random
        self._later = later
        self._counts = counts
        self._changed = changed
        self._losses = losses
        self._usage = OutboxUsage(counts, client_percent)
        self._unsaved: list[OutboxEntry] = []
        """Events held until the end of this reactor iteration, or until the initial load has finished."""
        self._awaited: dict[OutboxEntry, Deferred[None]] = {}
        """The ``stored`` argument of each event whose write has not finished."""
        self._unflushed: list[Deferred[None]] = []
        """Those whose events a shared store has accepted, but not yet made durable."""
        self._is_flushing = False
        self._partitions = OutboxPartitions()
        self.rejected_batches: set[OutboxBatch] = set()
        """The batches that consist of one rejected event, and are waiting for their retry delay to pass."""
        self._due: deque[OutboxBatch] = deque()
        """Batches that are ready to be retried."""
        self._loaded = False
        self._stopped = False
        self._submitting = False

    # --- in -------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Load the events left in the store by an earlier run."""
        self._load(0)
        if ISharedOutboxStore.providedBy(self._store):
            self._store.offer_orphans(self.config.realm, self.queue, self._adopt)

    def _adopt(self, item: QueueItem) -> bool:
        """Take over an event of a lost node. Return False if that is not possible now."""
        entry = OutboxEntry(item.ordering_key, event_of(item), item.at_ms, item.number, item.deliveries)
        if self._stopped or not self._loaded or not self._usage.has_capacity_for(entry, self.config):
            return False
        self._usage.count(entry, 1)
        if entry.event:
            self._partitions.append(entry)
            self._later(self._changed)
        else:
            self._delete_entries([entry], "damaged")
        return True

    def stop(self) -> None:
        """Stop sending, and submit any unsaved events to the store."""
        for batch in self.rejected_batches:
            batch.cancel()
        self._submit()
        self._stopped = True

    @property
    def is_less_than_half_full(self) -> bool:
        """Whether both the number and the size of the pending events are below half of their limits."""
        config = self.config
        return self._counts.waiting * 2 < config.pending_max and self._usage.bytes.used * 2 < config.pending_bytes_max

    def add(
        self, partition: str, event: bytes, at_ms: int, client: str = "", stored: Deferred[None] | None = None
    ) -> None:
        """Queue ``event`` for delivery in ``partition``.

        The event is dropped if the outbox is full, or if ``client`` has used up its share of the outbox.

        Args:
            stored: Fired once the event would survive a crash, or else failed with a ``RelayError``.
        """
        if stored is not None and self._stopped:
            stored.errback(Unavailable(f"the outbox of {self._label} has stopped"))
            return
        entry = OutboxEntry(partition, event, at_ms, client=client)
        if not self._usage.has_capacity_for(entry, self.config):
            self._counts.dropped["full"] += 1
            if stored is None:
                self._report_loss(entry)
            else:
                stored.errback(Full(f"the outbox of {self._label} is full"))
            return
        if stored is not None:
            self._awaited[entry] = stored
        self._usage.count(entry, 1)
        self._unsaved.append(entry)
        if self._loaded and not self._submitting:
            self._submitting = True
            self._later(self._submit)

    async def add_durably(self, entries: list[OutboxEntry]) -> None:
        """Queue events and wait until they are stored. Raise ``RelayError`` instead of dropping any."""
        if not self._loaded or self._counts.waiting + len(entries) > self.config.pending_max:
            raise Full(f"the outbox of {self._label} is full or still loading")
        for entry in entries:
            self._usage.count(entry, 1)

        puts = [self._put_request(entry) for entry in entries]
        batch: Sequence[QueuePut] = await defer_outcome(partial(self._store.put, puts))
        errors = []
        for put in batch:
            if put.error is not None:  # The caller still has this event, and will offer it again.
                self._usage.count(put.context, -1)
                errors.append(put.error)
        self._stored([put for put in batch if put.error is None])
        if errors:
            raise errors[0]

    def _submit(self) -> None:
        """Submit the buffered events to the store."""
        self._submitting = False
        unsaved, self._unsaved = self._unsaved, []
        if unsaved and not self._stopped:
            self._store.put([self._put_request(entry) for entry in unsaved], self._stored)

    def _put_request(self, entry: OutboxEntry) -> QueuePut:
        frame = encode_frame(Message(kinds.PUSH, self.config.name, entry.event, kinds.JSON))
        expires_ms = entry.at_ms + int(self.config.age_s_max * 1000)
        return QueuePut(
            self.config.realm,
            self.queue,
            frame,
            entry.at_ms,
            expires_ms=expires_ms,
            ordering_key=entry.partition,
            queue_bytes_max=self.config.pending_bytes_max,
            context=entry,
        )

    def _stored(self, batch: Sequence[QueuePut]) -> None:
        for put in batch:
            entry: OutboxEntry = put.context
            if put.error is None:
                entry.number = put.number
            self._partitions.append(entry)
        self._changed()
        if self._awaited:
            self._confirm(batch)

    def _confirm(self, batch: Sequence[QueuePut]) -> None:
        """Report the results of a batch to those who wait for them."""
        is_shared = ISharedOutboxStore.providedBy(self._store)
        for put in batch:
            stored = self._awaited.pop(put.context, None)
            if stored is None:
                continue
            if put.error is not None:
                stored.errback(put.error)
            elif is_shared:
                self._unflushed.append(stored)
            else:
                stored.callback(None)
        if self._unflushed and not self._is_flushing:
            start_coroutine(self._flush()).addErrback(lambda failure: log.failure("flushing an outbox failed", failure))

    async def _flush(self) -> None:
        """Flush a shared store until nobody waits. The events that arrive during one flush share the next."""
        assert ISharedOutboxStore.providedBy(self._store)
        self._is_flushing = True
        try:
            while self._unflushed:
                waiting, self._unflushed = self._unflushed, []
                try:
                    await self._store.flush()
                except RelayError as error:
                    for stored in waiting:
                        stored.errback(error)
                else:
                    for stored in waiting:
                        stored.callback(None)
        finally:
            self._is_flushing = False

    def _load(self, after: int) -> None:
        if not self._stopped:
            self._store.load(self.config.realm, self.queue, after, LOAD_MAX, False, partial(self._page_loaded, after))

    def _page_loaded(self, after: int, items: Sequence[QueueItem] | RelayError) -> None:
        if self._stopped:
            return
        if isinstance(items, RelayError):
            log.error("{name}: the store cannot be read: {error}", name=self._label, error=str(items))
            self._wheel.call_later(RELOAD_S, partial(self._load, after))
            return

        damaged = []
        for item in items:
            entry = OutboxEntry(item.ordering_key, event_of(item), item.at_ms, item.number, item.deliveries)
            self._usage.count(entry, 1)
            if entry.event:
                self._partitions.append(entry)
            else:
                damaged.append(entry)
        if damaged:
            self._delete_entries(damaged, "damaged")

        if is_end(items, LOAD_MAX):
            self._loaded = True
            self._submit()
            self._changed()
        else:
            last = items[-1].number
            self._later(lambda: self._load(last))

    # --- out ------------------------------------------------------------------------------------------------------

    def next_batch(self, new: bool = False) -> OutboxBatch | None:
        """Return the next batch to send, or None.

        Batches that are due for a retry normally come first. If ``new`` is true, a newly formed batch is preferred.
        """
        if self._stopped or not self._loaded:
            return None
        while self._due or self._partitions.ready:
            if self._partitions.ready and (new or not self._due):
                batch = OutboxBatch(self._partitions.take_batch(self.config.batch_max), self._retry_due)
            else:
                batch = self._due.popleft()
            if self._drop_expired(batch):
                return batch
        return None

    def delivered(self, batch: OutboxBatch) -> None:
        """Record that the receiver accepted the batch."""
        self._counts.delivered += len(batch.entries)
        self._delete_entries(batch.entries)
        self._partitions.release(batch.entries)

    def remove_entries(self, batch: OutboxBatch, entries: list[OutboxEntry], reason: str = "") -> None:
        """Remove ``entries`` from a batch. ``reason`` says why they were dropped, or is "" if they were delivered."""
        if entries:
            done = set(entries)
            batch.entries = [entry for entry in batch.entries if entry not in done]
            if not reason:
                self._counts.delivered += len(entries)
            self._delete_entries(entries, reason)
            self._partitions.release(entries, batch.partitions())

    def failed(self, batch: OutboxBatch, refused: bool) -> None:
        """Record a failed delivery. ``refused`` means that the receiver rejected this particular batch.

        A rejected batch of several events is split and retried at once, to find the event at fault. A single rejected
        event is retried after a delay. After any other failure, the batch is retried when the receiver is available. If
        it keeps failing while other batches succeed, it is split too.
        """
        delivered = self._counts.delivered
        if not batch.failures:
            batch.delivered_at_first_failure = delivered
        fails_alone = batch.failures >= FAILURES_MAX and delivered > batch.delivered_at_first_failure
        if (refused or fails_alone) and len(batch.entries) > 1:
            parts = self._partitions.split_batch(batch.entries)
            self._due.extendleft(OutboxBatch(part, self._retry_due) for part in reversed(parts))
            return

        for entry in batch.entries:
            entry.attempts += 1
        limit = self.config.attempts_max
        if limit:
            exhausted = [entry for entry in batch.entries if entry.attempts >= limit]
            self.remove_entries(batch, exhausted, "attempts")
        if not batch.entries:
            return

        realm = self.config.realm
        stored = [entry for entry in batch.entries if entry.number]
        retries = [QueueSettlement(realm, self.queue, entry.number, RETRY, entry.attempts) for entry in stored]
        if retries:
            self._store.settle(retries, None)
        batch.failures += 1
        if refused:
            self.rejected_batches.add(batch)
            self._wheel.add(batch, self.retry_delay_s(batch.failures))
        else:
            # Retry it last, because this batch might be the one that makes the receiver time out.
            self._due.append(batch)

    def requeue(self, batch: OutboxBatch) -> None:
        """Requeue a batch that was not sent, ahead of all others."""
        self._due.appendleft(batch)

    def retry_delay_s(self, failures: int) -> float:
        """Return the retry delay in seconds after ``failures`` consecutive failures."""
        return equal_jitter(backoff_s(self.config.retry_s_min, self.config.retry_s_max, failures - 1), self._random())

    def _retry_due(self, batch: OutboxBatch) -> None:
        self.rejected_batches.discard(batch)
        self._due.append(batch)
        self._changed()

    def _drop_expired(self, batch: OutboxBatch) -> bool:
        """Drop the batch's expired events, and return whether the batch still has any events."""
        oldest_ms = self._now_ms() - int(self.config.age_s_max * 1000)
        self.remove_entries(batch, [entry for entry in batch.entries if entry.at_ms <= oldest_ms], "age")
        return bool(batch.entries)

    # --- removing events ------------------------------------------------------------------------------------------

    def _delete_entries(self, entries: list[OutboxEntry], reason: str = "") -> None:
        """Delete ``entries`` from the store. ``reason`` says why they were dropped, or is "" if delivered."""
        for entry in entries:
            self._release_usage(entry, reason)
        realm = self.config.realm
        deletions = [QueueSettlement(realm, self.queue, entry.number, ACKED) for entry in entries if entry.number]
        if deletions:
            self._store.settle(deletions, self._entries_deleted)

    def _entries_deleted(self, batch: Sequence[QueueSettlement]) -> None:
        errors = [
            settlement.error
            for settlement in batch
            if settlement.error is not None and not isinstance(settlement.error, NotFound)
        ]
        if errors:
            log.error(
                "{name}: {count} events stay in the store and will be sent again: {error}",
                name=self._label,
                count=len(errors),
                error=str(errors[0]),
            )

    def _release_usage(self, entry: OutboxEntry, reason: str) -> None:
        self._usage.count(entry, -1)
        if reason:
            self._counts.dropped[reason] += 1
        if reason in LOSS_REASONS:
            self._report_loss(entry)

    def _report_loss(self, entry: OutboxEntry) -> None:
        # A report about a lost report could be lost in turn, without end.
        if _LOSS_REPORT not in entry.event:
            self._losses.report("undeliverable", self.config.realm, self.config.name)


def event_of(item: QueueItem) -> bytes:
    """Return the payload of a stored event, or empty bytes if it is corrupt."""
    try:
        return decode_frame(item.frame).body
    except RemoteProtocolError as error:
        log.error("a stored outbox event is damaged: {error}", error=str(error))
        return b""
