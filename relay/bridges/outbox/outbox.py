"""The durable outbox of one destination (a webhook, a bridge's sink): what waits, its order, what becomes of it.

    take ─▶ store.put ─▶ lane (one for each channel) ─┐
                                                      ├─▶ Group ─▶ delivered ─▶ store.settle(ACKED)
    load ─▶ (what was there before the start) ────────┘     │
                                                         failed ─▶ store.settle(RETRY) ─▶ again

What goes with what, and after what, is ``relay.bridges.outbox.partitions``. A group that the receiver refused is cut
until the event that it was about is alone: that one waits and holds up its own lane, the others go on.

Nothing here is lost by a crash once ``store.put`` has called back; what was sent and not settled is sent again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from twisted.logger import Logger

from relay.bridges.outbox.fair_share import FairShare
from relay.bridges.outbox.partitions import OutboxBatch, OutboxEntry, OutboxPartitions
from relay.core.metrics import DeliveryCounts
from relay.core.queues.registry import WEBHOOKS
from relay.errors import NotFound, RelayError, RemoteProtocolError
from relay.interfaces import IQueueStore
from relay.interfaces.records import ACKED, RETRY, QueueItem, QueuePut, QueueSettlement, is_end
from relay.util.backoff import backoff_s, equal_jitter
from relay.util.timer_wheel import TimerWheel
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Message

log = Logger(namespace="relay.bridges.webhook_outbox")

LOAD_MAX: Final = 500
"""Events that are read from the store at once."""
RELOAD_S: Final = 5.0
"""After this a store that could not be read is asked again."""
FAILURES_MAX: Final = 3
"""After so many a group that nothing is known of is looked at in parts, if others were taken since the first."""


class Destination(Protocol):
    """What an outbox has to know of where its events go; the settings are described in ``relay.config.webhooks``."""

    @property
    def name(self) -> str:
        """Events are stored under it."""

    @property
    def realm(self) -> str:
        """And in this realm."""

    @property
    def batch_max(self) -> int:
        """Events in a group."""

    @property
    def pending_max(self) -> int:
        """Events that wait."""

    @property
    def pending_bytes_max(self) -> int:
        """And their bytes."""

    @property
    def attempts_max(self) -> int:
        """For an event; 0: no limit."""

    @property
    def age_s_max(self) -> float:
        """Longest wait of an event."""

    @property
    def retry_s_min(self) -> float:
        """Wait after the first failure."""

    @property
    def retry_s_max(self) -> float:
        """Longest wait after one."""


class OutboxUsage:
    """How much waits in an outbox, and whose it is."""

    def __init__(self, counts: DeliveryCounts, client_percent: int) -> None:
        self.bytes = FairShare(client_percent)
        self._events = FairShare(client_percent)
        self._counts = counts

    def takes(self, entry: OutboxEntry, config: Destination) -> bool:
        """Whether ``entry`` is within the limits, and within its client's share of them."""
        return not (
            self._counts.waiting >= config.pending_max
            or self.bytes.held + entry.size > config.pending_bytes_max
            or self._events.is_used_up(entry.client, config.pending_max)
            or self.bytes.is_used_up(entry.client, config.pending_bytes_max)
        )

    def count(self, entry: OutboxEntry, times: int) -> None:
        """``times``: 1 when it comes, -1 when it goes."""
        self._counts.waiting += times
        self._events.add(entry.client, times)
        self.bytes.add(entry.client, times * entry.size)


class DurableOutbox:
    """``changed`` is called when there may be something to send. ``random``: a number in [0, 1) for each call.
    ``prefix``: of the store's queues for this kind of destination. ``client_percent``: as in ``FairShare``."""

    def __init__(
        self,
        config: Destination,
        store: IQueueStore,
        wheel: TimerWheel,
        *,
        now_ms: Callable[[], int],
        random: Callable[[], float],
        later: Callable[[Callable[[], None]], object],
        counts: DeliveryCounts,
        changed: Callable[[], None],
        prefix: str = WEBHOOKS,
        client_percent: int = 100,
    ) -> None:
        self.config = config
        self._queue = prefix + config.name
        self._label = f"{prefix.strip('$.')} {config.name}"
        self._store = store
        self._wheel = wheel
        self._now_ms = now_ms
        self._random = random
        self._later = later
        self._counts = counts
        self._changed = changed
        self._room = OutboxUsage(counts, client_percent)
        self._fresh: list[OutboxEntry] = []
        """Not handed to the store yet: until the end of the turn, or until the store was read."""
        self._lanes = OutboxPartitions()
        self.refused: set[OutboxBatch] = set()
        """Groups of one event that was refused, until they may go again."""
        self._due: deque[OutboxBatch] = deque()
        """Groups that may go again."""
        self._loaded = False
        self._stopped = False
        self._submitting = False

    # --- in -------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Read what the store has from before."""
        self._load(0)

    def stop(self) -> None:
        """Nothing is sent any more; what is not in the store yet is handed to it."""
        for group in self.refused:
            group.cancel()
        self._submit()
        self._stopped = True

    def take(self, lane: str, event: bytes, at_ms: int, client: str = "") -> None:
        """Keep ``event`` until it was told; over the limits, or over the share of ``client``, it is dropped."""
        entry = OutboxEntry(lane, event, at_ms, client=client)
        if not self._room.takes(entry, self.config):
            self._counts.dropped["full"] += 1
            return
        self._room.count(entry, 1)
        self._fresh.append(entry)
        if self._loaded and not self._submitting:
            self._submitting = True
            self._later(self._submit)

    def _submit(self) -> None:
        """Hand what came in this turn to the store."""
        self._submitting = False
        fresh, self._fresh = self._fresh, []
        if fresh and not self._stopped:
            self._store.put([self._put(each) for each in fresh], self._stored)

    def _put(self, entry: OutboxEntry) -> QueuePut:
        frame = encode_frame(Message(kinds.PUSH, self.config.name, entry.event, kinds.JSON))
        expires_ms = entry.at_ms + int(self.config.age_s_max * 1000)
        return QueuePut(
            self.config.realm, self._queue, frame, entry.at_ms, expires_ms=expires_ms, ordering_key=entry.lane,
            queue_bytes_max=self.config.pending_bytes_max, context=entry,
        )  # fmt: skip

    def _stored(self, batch: Sequence[QueuePut]) -> None:
        for put in batch:
            entry: OutboxEntry = put.context
            if put.error is not None:
                self._forget(entry, "store")
            else:
                entry.number = put.number
                self._lanes.append(entry)
        self._changed()

    def _load(self, after: int) -> None:
        if not self._stopped:
            self._store.load(self.config.realm, self._queue, after, LOAD_MAX, False, partial(self._found, after))

    def _found(self, after: int, items: Sequence[QueueItem] | RelayError) -> None:
        if self._stopped:
            return
        if isinstance(items, RelayError):
            log.error("{name}: the store cannot be read: {error}", name=self._label, error=str(items))
            self._wheel.after(RELOAD_S, partial(self._load, after))
            return
        damaged = []
        for item in items:
            entry = OutboxEntry(item.ordering_key, _event_of(item), item.at_ms, item.number, item.deliveries)
            self._room.count(entry, 1)
            if entry.event:
                self._lanes.append(entry)
            else:
                damaged.append(entry)
        if damaged:
            self._settle(damaged, "damaged")
        if is_end(items, LOAD_MAX):
            self._loaded = True
            self._submit()
            self._changed()
        else:
            last = items[-1].number
            self._later(lambda: self._load(last))

    # --- out ------------------------------------------------------------------------------------------------------

    def next(self, new: bool = False) -> OutboxBatch | None:
        """What is to be sent now: a group that has failed and may go again, or a new one; ``new``: that first."""
        if self._stopped or not self._loaded:
            return None
        while self._due or self._lanes.ready:
            if self._lanes.ready and (new or not self._due):
                group = OutboxBatch(self._lanes.gather(self.config.batch_max), self._over)
            else:
                group = self._due.popleft()
            if self._drop_old(group):
                return group
        return None

    def delivered(self, group: OutboxBatch) -> None:
        """The receiver has it."""
        self._counts.delivered += len(group.entries)
        self._settle(group.entries)
        self._lanes.release(group.entries)

    def finished(self, group: OutboxBatch, entries: list[OutboxEntry], why: str = "") -> None:
        """Some of a group are done with. ``why`` they are dropped; '': they were taken."""
        if entries:
            done = set(entries)
            group.entries = [each for each in group.entries if each not in done]
            self._counts.delivered += 0 if why else len(entries)
            self._settle(entries, why)
            self._lanes.release(entries, group.lanes())

    def failed(self, group: OutboxBatch, refused: bool) -> None:
        """The receiver does not have it, as far as is known. ``refused``: it answered so to just this.

        A group of several events that is refused is cut and told in parts, at once: which of them it was about shows
        then. One event that is refused waits; what failed otherwise may go again when the receiver is there. When it
        fails again and again while others are taken, it is cut as well.
        """
        delivered = self._counts.delivered
        if not group.failures:
            group.mark = delivered
        alone = group.failures >= FAILURES_MAX and delivered > group.mark
        if (refused or alone) and len(group.entries) > 1:
            self._due.extendleft(OutboxBatch(part, self._over) for part in reversed(self._lanes.cut(group.entries)))
            return
        for entry in group.entries:
            entry.attempts += 1
        limit = self.config.attempts_max
        self.finished(group, [each for each in group.entries if limit and each.attempts >= limit], "attempts")
        if not group.entries:
            return
        realm, queue = self.config.realm, self._queue
        self._store.settle(
            [QueueSettlement(realm, queue, each.number, RETRY, each.attempts) for each in group.entries], None
        )
        group.failures += 1
        if refused:
            self.refused.add(group)
            self._wheel.add(group, self.wait_s(group.failures))
        else:
            # Behind the others: it might be this one that the receiver does not answer in time.
            self._due.append(group)

    def again(self, group: OutboxBatch) -> None:
        """It was not sent after all: send it as soon as may be."""
        self._due.appendleft(group)

    def wait_s(self, failures: int) -> float:
        """How long to wait after so many failures in a row, in seconds."""
        return equal_jitter(backoff_s(self.config.retry_s_min, self.config.retry_s_max, failures - 1), self._random())

    def _over(self, group: OutboxBatch) -> None:
        self.refused.discard(group)
        self._due.append(group)
        self._changed()

    def _drop_old(self, group: OutboxBatch) -> bool:
        """Drop what has waited too long; whether anything is left."""
        oldest_ms = self._now_ms() - int(self.config.age_s_max * 1000)
        self.finished(group, [each for each in group.entries if each.at_ms <= oldest_ms], "age")
        return bool(group.entries)

    # --- the end of an event --------------------------------------------------------------------------------------

    def _settle(self, entries: list[OutboxEntry], why: str = "") -> None:
        """Out of the store; ``why`` it is dropped, '' when it was delivered."""
        for each in entries:
            self._forget(each, why)
        self._store.settle(
            [QueueSettlement(self.config.realm, self._queue, each.number, ACKED) for each in entries], self._settled
        )

    def _settled(self, batch: Sequence[QueueSettlement]) -> None:
        errors = [each.error for each in batch if each.error is not None and not isinstance(each.error, NotFound)]
        if errors:
            log.error(
                "{name}: {count} events stay in the store and will be sent again: {error}",
                name=self._label, count=len(errors), error=str(errors[0]),
            )  # fmt: skip

    def _forget(self, entry: OutboxEntry, why: str) -> None:
        self._room.count(entry, -1)
        if why:
            self._counts.dropped[why] += 1


def _event_of(item: QueueItem) -> bytes:
    """The text that was put into the store; nothing when it is damaged."""
    try:
        return decode_frame(item.frame).body
    except RemoteProtocolError as error:
        log.error("an event of an outbox in the store is damaged: {error}", error=str(error))
        return b""
