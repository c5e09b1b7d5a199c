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
from twisted.internet.defer import Deferred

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
        self._batch: OutboxBatch | None = None

    def add(self, record: BrokerRecord, at_ms: int, client: str, stored: Deferred[None] | None = None) -> None:
        """Store a record until the broker confirms it. See ``DurableOutbox.add``."""
        self.outbox.add(f"{record.topic}\n{record.key}", msgspec.msgpack.encode(record), at_ms, client, stored)

    def next_batch(self) -> list[BrokerRecord]:
        """Return the next batch, dropping any entries that cannot be decoded."""
        while True:
            batch = self.outbox.next_batch()
            if batch is None:
                return []

            records = []
            damaged = []
            for entry in batch.entries:
                try:
                    records.append(_decode(entry.event))
                except msgspec.DecodeError, UnicodeDecodeError:
                    damaged.append(entry)
            self.outbox.remove_entries(batch, damaged, "damaged")
            if records:
                self._batch = batch
                return records

    def record_results(self, rejections: Sequence[RecordRejection | None], dead_lettered: Sequence[bool]) -> None:
        """Record the results of a batch.

        If a record must be retried, the later records with the same topic and key are sent again too, even if the
        broker accepted them. This preserves their order.
        """
        batch, self._batch = self._batch, None
        assert batch is not None
        by_outcome: dict[str, list[OutboxEntry]] = {}
        blocked_partitions: set[str] = set()
        for entry, rejection, is_dead_lettered in zip(batch.entries, rejections, dead_lettered, strict=True):
            if rejection is None:
                if entry.partition not in blocked_partitions:
                    by_outcome.setdefault("", []).append(entry)
            elif rejection.is_permanent:
                outcome = "dead" if is_dead_lettered else "refused"
                by_outcome.setdefault(outcome, []).append(entry)
            else:
                blocked_partitions.add(entry.partition)

        for outcome, entries in by_outcome.items():
            self.outbox.remove_entries(batch, entries, outcome)
        if batch.entries:
            self.outbox.failed(batch, refused=True)

    def renew(self) -> None:
        """Do nothing, since an outbox has no leases."""

    def interrupt(self) -> None:
        """Return the in-flight batch to the outbox."""
        batch, self._batch = self._batch, None
        if batch is not None:
            self.outbox.requeue(batch)


class QueueFeed:
    """Feeds a sink by consuming a queue.

    It consumes only while the broker is connected and this node is the queue's leader. The callback ``wake`` is called
    whenever a message arrives.
    """

    def __init__(
        self,
        config: Sink,
        queues: Queues,
        exporter: RecordExporter,
        timeout_s: float,
        counts: DeliveryCounts,
        wake: Callable[[], None],
    ) -> None:
        self._config = config
        self._queues = queues
        self._exporter = exporter
        self._lease_s = timeout_s * LEASE_TIMEOUTS
        self._counts = counts
        self._wake = wake
        self._consumer: LocalConsumer | None = None
        self._received: list[Delivery] = []
        self._in_flight: list[Delivery] = []

    def next_batch(self) -> list[BrokerRecord]:
        """Return the messages received since the last call, starting a consumer if needed."""
        config = self._config
        if self._current_consumer() is None and self._queues.leads(config.realm, config.queue):
            self._received = []
            self._consumer = self._queues.consume(
                config.realm, config.queue, self._on_delivery, config.batch_max, self._lease_s
            )

        self._in_flight = self._received
        self._received = []
        return [
            self._exporter.convert_queue_message(delivery.message, delivery.number, delivery.at_ms)
            for delivery in self._in_flight
        ]

    def record_results(self, rejections: Sequence[RecordRejection | None], dead_lettered: Sequence[bool]) -> None:
        """Report the results of a batch to the queue.

        A message that can never be sent is normally written to the broker's dead-letter topic. If there is no such
        topic, or that write failed permanently, the message is moved to the dead letters of relay's queue.
        """
        deliveries, self._in_flight = self._in_flight, []
        consumer = self._current_consumer()
        if consumer is None:
            return  # the next leader sends them again

        for delivery, rejection, is_dead_lettered in zip(deliveries, rejections, dead_lettered, strict=True):
            with suppress(errors.NotFound):  # it has expired, or an operator has removed it
                if rejection is None:
                    self._counts.delivered += 1
                    consumer.ack(delivery.number)
                elif not rejection.is_permanent:
                    consumer.release(delivery.number, self._config.retry_s_max)
                elif is_dead_lettered:
                    self._counts.dropped["dead"] += 1
                    consumer.ack(delivery.number)
                else:
                    self._counts.dropped["refused"] += 1
                    consumer.nack(delivery.number, dead=True, reason=rejection.reason)

    def renew(self) -> None:
        """Restart the leases of all unsettled messages."""
        consumer = self._current_consumer()
        if consumer is not None:
            consumer.queue.renew(consumer)

    def interrupt(self) -> None:
        """Stop consuming and release all unsettled messages."""
        consumer = self._current_consumer()
        outstanding = [*self._in_flight, *self._received]
        self._consumer = None
        self._in_flight = []
        self._received = []

        if consumer is not None:
            consumer.queue.stop(consumer)
            for delivery in reversed(outstanding):
                with suppress(errors.NotFound):  # as above
                    consumer.release(delivery.number)

    def _on_delivery(self, delivery: Delivery) -> None:
        self._received.append(delivery)
        self._wake()

    def _current_consumer(self) -> LocalConsumer | None:
        """Return the consumer, or None if there is none or the queue's leader has changed."""
        consumer = self._consumer
        config = self._config
        if consumer is not None and self._queues.registry.find(config.realm, config.queue) is not consumer.queue:
            self._consumer = None
            self._received = []
        return self._consumer
