"""Feeds, which supply the records that a sink writes to a broker.

A *sink* is the part of a bridge that writes to the broker. ``OutboxFeed`` reads publications and lifecycle events from
an *outbox*, which stores them durably until the broker confirms them. ``QueueFeed`` reads messages from one of relay's
queues.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from relay import errors
from relay.bridges.brokers.interfaces import BrokerRecord, RecordRejection
from relay.bridges.brokers.to_broker import RecordExporter
from relay.bridges.outbox.outbox import DurableOutbox
from relay.bridges.outbox.partitions import OutboxBatch, OutboxEntry
from relay.config.bridges import Sink
from relay.core.metrics import DeliveryCounts
from relay.core.queues.consumers import Delivery, LocalConsumer

if TYPE_CHECKING:
    from relay.core.queues.queues import Queues

LEASE_TIMEOUTS: Final = 5
"""How long a queue message is leased, as a multiple of the broker timeout. Leases are renewed during a slow write."""
_decode: Final = msgspec.msgpack.Decoder(BrokerRecord).decode


class OutboxFeed:
    """Feeds a sink from an outbox, partitioned by topic and key. A delayed record blocks only its own partition."""

    def __init__(self, outbox: DurableOutbox) -> None:
        self.outbox = outbox
        self._group: OutboxBatch | None = None

    def add(self, record: BrokerRecord, at_ms: int, client: str) -> None:
        """Store a record until the broker confirms it. It counts against ``client``'s share of the outbox's capacity."""
        self.outbox.add(f"{record.topic}\n{record.key}", msgspec.msgpack.encode(record), at_ms, client)

    def next(self) -> list[BrokerRecord]:
        """Return the next batch, dropping any entries that cannot be decoded."""
        while (group := self.outbox.next()) is not None:
            records, damaged = [], []
            for entry in group.entries:
                try:
                    records.append(_decode(entry.event))
                except msgspec.DecodeError:
                    damaged.append(entry)
            self.outbox.finished(group, damaged, "damaged")
            if records:
                self._group = group
                return records
        return []

    def settle(self, refusals: Sequence[RecordRejection | None], dead_lettered: Sequence[bool]) -> None:
        """Record the results of a batch.

        If a record must be retried, the later records with the same topic and key are sent again too, even if the
        broker accepted them. This preserves their order.
        """
        group, self._group = self._group, None
        assert group is not None
        by_outcome: dict[str, list[OutboxEntry]] = {}
        waiting: set[str] = set()
        for entry, refusal, dead in zip(group.entries, refusals, dead_lettered, strict=True):
            if refusal is not None and not refusal.final:
                waiting.add(entry.partition)
            elif refusal is not None or entry.partition not in waiting:
                by_outcome.setdefault("" if refusal is None else "dead" if dead else "refused", []).append(entry)
        for outcome, entries in by_outcome.items():
            self.outbox.finished(group, entries, outcome)
        if group.entries:
            self.outbox.failed(group, refused=True)

    def renew(self) -> None:
        """Do nothing, since an outbox has no leases."""

    def interrupt(self) -> None:
        """Return the in-flight batch to the outbox."""
        group, self._group = self._group, None
        if group is not None:
            self.outbox.requeue(group)


class QueueFeed:
    """Feeds a sink by consuming a queue.

    It consumes only while the broker is connected and this node is the queue's leader. The callback ``wake`` is called
    whenever a message arrives.
    """

    def __init__(
        self,
        config: Sink,
        queues: Queues,
        outgoing: RecordExporter,
        timeout_s: float,
        counts: DeliveryCounts,
        wake: Callable[[], None],
    ) -> None:
        self._config = config
        self._queues = queues
        self._outgoing = outgoing
        self._lease_s = timeout_s * LEASE_TIMEOUTS
        self._counts = counts
        self._wake = wake
        self._consumer: LocalConsumer | None = None
        self._received: list[Delivery] = []
        self._out: list[Delivery] = []

    def next(self) -> list[BrokerRecord]:
        """Return the messages received since the last call, starting a consumer if needed."""
        config = self._config
        if self._present() is None and self._queues.leads(config.realm, config.queue):
            self._received = []
            self._consumer = self._queues.consume(
                config.realm, config.queue, self._on_delivery, config.batch_max, self._lease_s
            )
        self._out, self._received = self._received, []
        return [self._outgoing.queued(each.message, each.number, each.at_ms) for each in self._out]

    def settle(self, refusals: Sequence[RecordRejection | None], dead_lettered: Sequence[bool]) -> None:
        """Report the results of a batch to the queue.

        A message that can never be sent is normally written to the broker's dead-letter topic. If there is no such
        topic, or that write failed permanently, the message is moved to the dead letters of relay's queue.
        """
        out, self._out = self._out, []
        consumer = self._present()
        if consumer is None:
            return  # the next leader sends them again
        for delivery, refusal, dead in zip(out, refusals, dead_lettered, strict=True):
            with suppress(errors.NotFound):  # it has expired, or an operator has removed it
                if refusal is None:
                    self._counts.delivered += 1
                    consumer.ack(delivery.number)
                elif not refusal.final:
                    consumer.release(delivery.number, self._config.retry_s_max)
                elif dead:
                    self._counts.dropped["dead"] += 1
                    consumer.ack(delivery.number)
                else:
                    self._counts.dropped["refused"] += 1
                    consumer.nack(delivery.number, dead=True, reason=refusal.reason)

    def renew(self) -> None:
        """Restart the leases of all unsettled messages."""
        if (consumer := self._present()) is not None:
            consumer.queue.renew(consumer)

    def interrupt(self) -> None:
        """Stop consuming and release all unsettled messages."""
        consumer, self._consumer = self._present(), None
        outstanding, self._out, self._received = [*self._out, *self._received], [], []
        if consumer is not None:
            consumer.queue.stop(consumer)
            for delivery in reversed(outstanding):
                with suppress(errors.NotFound):  # as above
                    consumer.release(delivery.number)

    def _on_delivery(self, delivery: Delivery) -> None:
        self._received.append(delivery)
        self._wake()

    def _present(self) -> LocalConsumer | None:
        """Return the consumer, or None if there is none or the queue's leader has changed."""
        consumer, config = self._consumer, self._config
        if consumer is not None and self._queues.registry.find(config.realm, config.queue) is not consumer.queue:
            self._consumer, self._received = None, []
        return self._consumer
