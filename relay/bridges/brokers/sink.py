"""From relay to a broker: take a batch from a feed, write it, and tell the feed what became of each record."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final, Protocol

from relay.bridges.brokers.interfaces import ORIGIN, BrokerRecord, ConnectionParams, IWriter, RecordRejection
from relay.bridges.brokers.reconnect import ReconnectingService, Wakeup
from relay.config.bridges import Sink as SinkConfig
from relay.core.metrics import DeliveryCounts

WHY_CHARS_MAX: Final = 500
TOPIC_CHARS_MAX: Final = 1000
UNSENDABLE: Final = "relay-error"
"""The header that says why a record is a dead letter. A record without a topic has it from the start."""
_PLAIN: Final = re.compile(r"(?i)(?!nats-|x-|b?cc\Z)[a-z0-9_.-]{1,128}", re.ASCII).fullmatch
"""NATS obeys headers such as ``Nats-Rollup``, which empties a stream; RabbitMQ routes by ``CC`` and others."""


class Feed(Protocol):
    """Where a sink's records wait. One batch is out at a time."""

    def next(self) -> list[BrokerRecord]:
        """The next batch; it may be empty."""

    def settle(self, refusals: Sequence[RecordRejection | None], buried: Sequence[bool]) -> None:
        """What became of each record of the batch, and whether the dead-letter topic has it."""

    def interrupt(self) -> None:
        """The broker is away: a batch that is out comes again, and that does not count against it."""


class Sink(ReconnectingService):
    """``module``: of the broker. ``bell`` rings when ``feed`` may have something; ``counts`` are the feed's, too."""

    def __init__(
        self, config: SinkConfig, site: ConnectionParams, module: Any, feed: Feed, bell: Wakeup, counts: DeliveryCounts
    ) -> None:
        super().__init__(site, f"{site.broker.kind} sink {config.name}", config.retry_s_min, config.retry_s_max)
        self.config = config
        self.counts = counts
        self._module = module
        self._bell = bell
        self._feed = feed

    async def serve(self) -> None:
        writer: IWriter
        async with self.connected(lambda site: self._module.Writer(site, self.config)) as writer:
            self.up = True
            try:
                while True:
                    self._bell.clear()
                    records = self._feed.next()
                    refusals = await self._write(writer, records)
                    if records:
                        self._feed.settle(refusals, await self._bury(writer, records, refusals))
                    self.works()
                    if not records:
                        await self._bell.wait()
            finally:
                self._feed.interrupt()

    async def _write(self, writer: IWriter, records: Sequence[BrokerRecord]) -> list[RecordRejection | None]:
        answers = iter(await self.in_time(writer.write([each for each in records if each.topic])))
        refusals = [
            next(answers) if each.topic else RecordRejection(each.headers[UNSENDABLE], True) for each in records
        ]
        for record, refusal in zip(records, refusals, strict=True):
            if refusal is not None:
                fate = "cannot be sent" if refusal.final else "waits"
                self.report(fate, f"a message for {record.topic or 'no topic'!r} {fate}: {refusal.why}")
        self.counts.failed += any(refusals)
        return refusals

    async def _bury(
        self, writer: IWriter, records: Sequence[BrokerRecord], refusals: list[RecordRejection | None]
    ) -> list[bool]:
        """Write what can never be sent to the dead-letter topic; while that refuses it, it is not given up."""
        buried = [False] * len(records)
        topic, group = self.config.dead_topic, self.site.broker.group
        dead = {at: each.why for at, each in enumerate(refusals) if each is not None and each.final}
        if topic and dead:
            letters = [dead_letter(topic, records[at], why, group) for at, why in dead.items()]
            for at, refusal in zip(dead, await self.in_time(writer.write(letters)), strict=True):
                buried[at] = refusal is None
                if refusal is not None:
                    self.report("dead", f"dead_topic {topic}: {refusal.why}")
                    refusals[at] = refusals[at] if refusal.final else refusal
        return buried


def dead_letter(topic: str, record: BrokerRecord, why: str, group: str) -> BrokerRecord:
    """``record`` for the dead-letter ``topic``, with where it belonged and why it is here."""
    more = {
        UNSENDABLE: ascii(why[:WHY_CHARS_MAX])[1:-1], "relay-topic": ascii(record.topic[:TOPIC_CHARS_MAX])[1:-1],
        ORIGIN: group,
    }  # fmt: skip
    return BrokerRecord(topic, record.value, record.key, plain_headers(record.headers) | more, record.id)


def plain_headers(headers: dict[str, str]) -> dict[str, str]:
    """Those that every broker takes, and none obeys."""
    return {name: value for name, value in headers.items() if _PLAIN(name) and value.isprintable()}
