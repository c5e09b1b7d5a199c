"""Reads messages from a broker into relay, and acknowledges each batch once relay has stored all of it.

A record may fail temporarily, because the store is full or unavailable. It is then retried indefinitely with backoff,
and later records wait in the broker. A record that fails permanently, because of a bad name or size, goes to the
dead-letter topic or is counted and dropped.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredList, fail, succeed
from twisted.python.failure import Failure

from relay import errors
from relay.bridges.brokers.interfaces import IDLE_S, ORIGIN, BrokerError, BrokerRecord, ConnectionParams, IReader
from relay.bridges.brokers.reconnect import ReconnectingService
from relay.bridges.brokers.sink import dead_letter
from relay.config.bridges import Source as SourceConfig

RECENT_BATCHES: Final = 4
"""The number of recent batches that are remembered in order to skip duplicate records.

A broker redelivers a batch if its acknowledgement was lost. Idempotency keys cannot catch all such duplicates, because
channels without history do not support them.
"""

Take = Callable[[BrokerRecord, bool], Deferred[object] | None]


class Source(ReconnectingService):
    """Reads records from a broker and delivers them to relay.

    Args:
        module: The broker's module, which provides ``Reader``.
        take: Delivers one record; see ``RecordImporter.take``.
    """

    def __init__(
        self, config: SourceConfig, site: ConnectionParams, module: Any, take: Take
    ) -> None:
        super().__init__(site, f"{site.broker.kind} source {config.name}", config.retry_s_min, config.retry_s_max)
        self.config = config
        self._module = module
        self._take = take
        self._recent: dict[tuple[str, int], None] = {}

    async def serve(self) -> None:
        reader: IReader
        async with self.connected(lambda site: self._module.Reader(site, self.config)) as reader:
            self.up = True
            while True:
                records = await self.in_time(reader.read(), self.site.broker.timeout_s + IDLE_S)
                if records:
                    await self._deliver([each for each in records if self._is_new(each)])
                    await self.in_time(reader.done(records))
                self.works()

    def _is_new(self, record: BrokerRecord) -> bool:
        if not self.config.own and record.headers.get(ORIGIN) == self.site.broker.group:
            return False
        return not record.id or _mark(record) not in self._recent

    async def _deliver(self, records: list[BrokerRecord]) -> None:
        """Deliver the records, retrying until each is stored or dead-lettered."""
        dead: list[tuple[BrokerRecord, str]] = []
        failures = 0
        while records:
            self.counts.waiting = len(records)
            outcomes = await DeferredList([self._one(each) for each in records], consumeErrors=True)
            again = []
            for record, (taken, failure) in zip(records, outcomes, strict=True):
                if taken:
                    self.counts.delivered += 1
                    self._remember(record)
                    continue
                assert isinstance(failure, Failure)
                error = failure.value
                if not isinstance(error, errors.RelayError):
                    failure.raiseException()
                if error.temporary or error.outcome == "unknown":
                    self.report("waits", f"will retry a message from {record.topic!r}: {error}")
                    again.append(record)
                else:
                    dead.append((record, str(error)))
            records = again
            if again:
                failures += 1
                await self.pause(failures)
        self.counts.waiting = 0
        if dead:
            await self._dead_letter(dead)

    def _one(self, record: BrokerRecord, keyed: bool = True) -> Deferred[object]:
        try:
            stored = self._take(record, keyed) or succeed(None)
        except errors.RelayError as error:
            stored = fail(error)

        def other_content(failure: Failure) -> Deferred[object]:
            """Deliver a record again without deduplication, because its ID was already used for different content.

            This happens when a topic is recreated, or when a sender reuses an ID.
            """
            failure.trap(errors.Conflict)
            return self._one(record, keyed=False)

        return stored.addErrback(other_content) if keyed else stored

    def _remember(self, record: BrokerRecord) -> None:
        if record.id:
            self._recent[_mark(record)] = None
            if len(self._recent) > RECENT_BATCHES * self.config.batch_max:
                del self._recent[next(iter(self._recent))]

    async def _dead_letter(self, dead: Sequence[tuple[BrokerRecord, str]]) -> None:
        config = self.config
        record, why = dead[0]
        fate = f"goes to {config.dead_topic}" if config.dead_topic else "is dropped (there is no dead_topic)"
        self.report("dead", f"{record.id or 'a message'} from {record.topic!r} {fate}: {why}")
        buried = 0
        if config.dead_topic:
            letters = [dead_letter(config.dead_topic, *each, self.site.broker.group) for each in dead]
            async with self.connected(lambda site: self._module.Writer(site, config)) as writer:
                refusals = await self.in_time(writer.write(letters))
            for refusal in refusals:
                if refusal is not None and not refusal.final:
                    raise BrokerError(f"dead_topic {config.dead_topic}: {refusal.why}")
            buried = refusals.count(None)
        self.counts.dropped["dead"] += buried
        self.counts.dropped["refused"] += len(dead) - buried
        for record, _ in dead:
            self._remember(record)


def _mark(record: BrokerRecord) -> tuple[str, int]:
    return record.id, hash((record.topic, record.value))
