"""Sends messages from relay to a broker.

A sink takes batches of records from a feed, which is an outbox or a queue. It writes each batch to the broker, and
reports the result for each record back to the feed.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final, Protocol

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
_PLAIN: Final = re.compile(r"(?i)(?!nats-|x-|b?cc\Z)[a-z0-9_.-]{1,128}", re.ASCII).fullmatch
"""Matches the header names that are safe to forward.

Brokers treat some headers as commands: ``Nats-Rollup`` empties a NATS stream, and RabbitMQ routes by ``CC``, for
example.
"""


class Feed(Protocol):
    """The source of a sink's records. Only one batch is in flight at a time."""

    def next(self) -> list[BrokerRecord]:
        """Return the next batch, which may be empty."""

    def settle(self, refusals: Sequence[RecordRejection | None], dead_lettered: Sequence[bool]) -> None:
        """Record the results of a batch.

        Both arguments have one item per record. ``refusals`` holds the record's rejection, or None if it was written.
        ``dead_lettered`` is True if the record was written to the dead-letter topic.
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
    """

    def __init__(
        self,
        config: SinkConfig,
        site: ConnectionParams,
        module: Any,
        feed: Feed,
        wakeup: Wakeup,
        counts: DeliveryCounts,
    ) -> None:
        super().__init__(site, f"{site.broker.kind} sink {config.name}", config.retry_s_min, config.retry_s_max)
        self.config = config
        self.counts = counts
        self._module = module
        self._wakeup = wakeup
        self._feed = feed

    async def serve(self) -> None:
        writer: IWriter
        async with self.connected(lambda site: self._module.Writer(site, self.config)) as writer:
            self.up = True
            try:
                while True:
                    self._wakeup.clear()
                    records = self._feed.next()
                    refusals = await self._write(writer, records)
                    if records:
                        self._feed.settle(refusals, await self._dead_letter(writer, records, refusals))
                    self.mark_healthy()
                    if not records:
                        await self._wakeup.wait()
            finally:
                self._feed.interrupt()

    async def _write(self, writer: IWriter, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        answers = iter(await self.write(writer, [each for each in records if each.topic], self._feed.renew))
        refusals = [
            next(answers) if each.topic else RecordRejection(each.headers[UNSENDABLE], True) for each in records
        ]
        for record, refusal in zip(records, refusals, strict=True):
            if refusal is not None:
                outcome = "cannot be sent" if refusal.final else "waits"
                self.report(outcome, f"a message for {record.topic or 'no topic'!r} {outcome}: {refusal.reason}")
        self.counts.failed += any(refusals)
        return refusals

    async def _dead_letter(
        self, writer: IWriter, records: Sequence[BrokerRecord], refusals: list[RecordRejection | None]
    ) -> list[bool]:
        """Write unsendable records to the dead-letter topic. If that fails temporarily, they are retried later."""
        dead_lettered = [False] * len(records)
        topic, group = self.config.dead_topic, self.site.broker.group
        dead = {at: each.reason for at, each in enumerate(refusals) if each is not None and each.final}
        if topic and dead:
            letters = [dead_letter(topic, records[at], reason, group) for at, reason in dead.items()]
            for at, refusal in zip(dead, await self.write(writer, letters, self._feed.renew), strict=True):
                dead_lettered[at] = refusal is None
                if refusal is not None:
                    self.report("dead", f"dead_topic {topic}: {refusal.reason}")
                    refusals[at] = refusals[at] if refusal.final else refusal
        return dead_lettered


def dead_letter(topic: str, record: BrokerRecord, reason: str, group: str) -> BrokerRecord:
    """Copy ``record`` for the dead-letter ``topic``, adding headers with its original topic and the reason."""
    more = {
        UNSENDABLE: ascii(reason[:REASON_CHARS_MAX])[1:-1],
        "relay-topic": ascii(record.topic[:TOPIC_CHARS_MAX])[1:-1],
        ORIGIN: group,
    }
    return BrokerRecord(topic, record.value, record.key, plain_headers(record.headers) | more, record.id)


def plain_headers(headers: dict[str, str]) -> dict[str, str]:
    """Return the headers that every broker accepts and none interprets as a command."""
    return {name: value for name, value in headers.items() if _PLAIN(name) and value.isprintable()}
