"""Sends messages from relay to a broker.

A sink takes batches of records from a feed, which is an outbox or a queue. It writes each batch to the broker, and
reports the result for each record back to the feed.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final, Protocol

from relay.bridges.brokers.dead_letters import DeadLetterQueue
from relay.bridges.brokers.interfaces import ORIGIN, BrokerRecord, ConnectionParams, IWriter, RecordRejection
from relay.bridges.brokers.reconnect import ReconnectingService, Wakeup
from relay.config.bridges import Sink as SinkConfig
from relay.core.metrics import DeliveryCounts

REASON_CHARS_MAX: Final = 500
TOPIC_CHARS_MAX: Final = 1000
UNSENDABLE: Final = "relay-error"
"""The header that explains why a record is a dead letter.

If no topic could be built for a record, the header is already set when the record reaches the sink.
"""
_is_safe_header: Final = re.compile(r"(?i)(?!nats-|x-|b?cc\Z)[a-z0-9_.-]{1,128}", re.ASCII).fullmatch
"""Matches the header names that are safe to forward.

Brokers treat some headers as commands: ``Nats-Rollup`` empties a NATS stream, and RabbitMQ routes by ``CC``, for
example.
"""


class Feed(Protocol):
    """The source of a sink's records. Only one batch is in flight at a time."""

    def next_batch(self) -> list[BrokerRecord]:
        """Return the next batch, which may be empty."""

    def record_results(self, rejections: Sequence[RecordRejection | None], dead_lettered: Sequence[bool]) -> None:
        """Record the results of a batch.

        Both arguments have one item per record. ``rejections`` holds the record's rejection, or None if it was written.
        ``dead_lettered`` is True if the record was kept as a dead letter.
        """

    def renew(self) -> None:
        """Prevent the batch in flight from being delivered again. This is called periodically during a slow write."""

    def interrupt(self) -> None:
        """Requeue the in-flight batch after a lost connection, without counting it as a failed attempt."""


class Sink(ReconnectingService):
    """Writes the records from a feed to a broker.

    Args:
        module: The broker's module, which provides ``Writer``.
        wakeup: Signalled when ``feed`` may have new records.
        counts: Delivery counters, shared with the feed.
        dead_letters: Keeps what cannot be sent. None if the feed is a queue, which has dead letters of its own.
    """

    def __init__(
        self,
        config: SinkConfig,
        params: ConnectionParams,
        module: Any,
        feed: Feed,
        wakeup: Wakeup,
        counts: DeliveryCounts,
        dead_letters: DeadLetterQueue | None,
    ) -> None:
        super().__init__(params, f"{params.broker.kind} sink {config.name}", config.retry_s_min, config.retry_s_max)
        self.config = config
        self.counts = counts
        self._module = module
        self._wakeup = wakeup
        self._feed = feed
        self._dead_letters = dead_letters

    async def serve(self) -> None:
        writer: IWriter
        async with self.connected(lambda params: self._module.Writer(params, self.config)) as writer:
            self.up = True
            try:
                while True:
                    self._wakeup.clear()
                    records = self._feed.next_batch()
                    rejections = await self._write(writer, records)
                    if records:
                        dead_lettered = await self._dead_letter(writer, records, rejections)
                        self._feed.record_results(rejections, dead_lettered)
                    self.mark_healthy()
                    if not records:
                        await self._wakeup.wait()
            finally:
                self._feed.interrupt()

    async def _write(self, writer: IWriter, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        sendable = [record for record in records if record.topic]
        results = iter(await self.write(writer, sendable, self._feed.renew))

        rejections = []
        for record in records:
            rejection = (
                next(results) if record.topic else RecordRejection(record.headers[UNSENDABLE], is_permanent=True)
            )
            rejections.append(rejection)
            if rejection is not None:
                outcome = "cannot be sent" if rejection.is_permanent else "waits"
                self.warn_throttled(
                    outcome, f"a message for {record.topic or 'no topic'!r} {outcome}: {rejection.reason}"
                )
        if any(rejections):
            self.counts.failed += 1
        return rejections

    async def _dead_letter(
        self, writer: IWriter, records: Sequence[BrokerRecord], rejections: list[RecordRejection | None]
    ) -> list[bool]:
        """Write unsendable records to the dead-letter topic, or else to the dead-letter queue.

        If that fails temporarily, they are retried later.
        """
        dead_lettered = [False] * len(records)
        reasons = {
            index: rejection.reason
            for index, rejection in enumerate(rejections)
            if rejection is not None and rejection.is_permanent
        }

        def record_outcomes(results: Sequence[RecordRejection | None], label: str) -> None:
            for index, rejection in zip(list(reasons), results, strict=True):
                if rejection is None:
                    dead_lettered[index] = True
                    del reasons[index]
                    continue
                self.warn_throttled("dead", f"{label}: {rejection.reason}")
                if not rejection.is_permanent:
                    rejections[index] = rejection
                    del reasons[index]

        topic = self.config.dead_topic
        if reasons and topic:
            group = self.params.broker.group
            letters = [dead_letter(topic, records[index], reason, group) for index, reason in reasons.items()]
            record_outcomes(await self.write(writer, letters, self._feed.renew), f"dead_topic {topic}")
        if reasons and self._dead_letters is not None:
            kept = await self._dead_letters.keep([(records[index], reason) for index, reason in reasons.items()])
            record_outcomes(kept, "a dead letter is not kept")
        return dead_lettered


def dead_letter(topic: str, record: BrokerRecord, reason: str, group: str) -> BrokerRecord:
    """Copy ``record`` for the dead-letter ``topic``, adding headers with its original topic and the reason."""
    extra_headers = {
        UNSENDABLE: ascii(reason[:REASON_CHARS_MAX])[1:-1],
        "relay-topic": ascii(record.topic[:TOPIC_CHARS_MAX])[1:-1],
        ORIGIN: group,
    }
    return BrokerRecord(topic, record.value, record.key, safe_headers(record.headers) | extra_headers, record.id)


def safe_headers(headers: dict[str, str]) -> dict[str, str]:
    """Return the headers that every broker accepts and none interprets as a command."""
    return {name: value for name, value in headers.items() if _is_safe_header(name) and value.isprintable()}
