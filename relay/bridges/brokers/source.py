"""Reads messages from a broker into relay, and acknowledges each one once relay has stored it.

A record may fail temporarily, because the store is full or unavailable. It is then retried indefinitely with backoff,
and later batches wait in the broker. A record that fails permanently, because of a bad name or size, goes to the
dead-letter topic, or else to the ``DeadLetterQueue``.

A record is held back while an earlier one with the same topic and key waits for a retry. The first attempt submits the
whole batch at once, because a write for each record would be many times slower. A retry is likely to fail again, so it
waits for each record's outcome before it submits the next one with that key.

Reconnecting makes the broker redeliver unacknowledged messages, and brokers discard a message that has been redelivered
too often. A source therefore never closes its connection just because a record is waiting for a retry. If the
connection fails, the source finishes its current batch before it reconnects.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred, DeferredList, fail, succeed
from twisted.python.failure import Failure

from relay import errors
from relay.bridges.brokers.dead_letters import DeadLetter, DeadLetterQueue
from relay.bridges.brokers.interfaces import (
    IDLE_S,
    ORIGIN,
    BrokerError,
    BrokerRecord,
    ConnectionParams,
    IReader,
    RecordRejection,
    UnreadableRecord,
)
from relay.bridges.brokers.reconnect import ReconnectingService, log
from relay.bridges.brokers.sink import dead_letter
from relay.config.bridges import Source as SourceConfig
from relay.util.bounded_table import BoundedTable

RECENT_BATCHES: Final = 4
"""The number of recent batches that are remembered in order to skip duplicate records.

A broker redelivers a batch if its acknowledgement was lost. Idempotency keys cannot catch all such duplicates, because
channels without history do not support them.
"""

Deliver = Callable[[BrokerRecord, bool], Deferred[object] | None]
OrderKey = tuple[str, str]
"""The topic and key of records that must stay in order."""
_HELD_BACK: Final = object()


class Source(ReconnectingService):
    """Reads records from a broker and delivers them to relay.

    Args:
        module: The broker's module, which provides ``Reader``.
        deliver: Delivers one record; see ``RecordImporter.deliver``.
    """

    def __init__(
        self,
        config: SourceConfig,
        params: ConnectionParams,
        module: Any,
        deliver: Deliver,
        dead_letters: DeadLetterQueue,
    ) -> None:
        super().__init__(params, f"{params.broker.kind} source {config.name}", config.retry_s_min, config.retry_s_max)
        self.config = config
        self._module = module
        self._deliver = deliver
        self._dead_letters = dead_letters
        self._recent: BoundedTable[tuple[str, int], None] = BoundedTable(RECENT_BATCHES * config.batch_max)
        self._retry_reason = ""

    def retry_reason(self) -> str:
        """Return why records of the current batch are waiting for a retry, or "" if none are."""
        return self._retry_reason

    async def serve(self) -> None:
        async with self.connected(lambda params: self._module.Reader(params, self.config)) as reader:
            await self.consume(reader)

    async def consume(self, reader: IReader) -> None:
        """Deliver records until the connection fails."""
        self.up = True
        while True:
            await self.deliver(reader, await self.read(reader))
            self.mark_healthy()

    def read(self, reader: IReader) -> Deferred[list[BrokerRecord]]:
        """Read the next batch, which is empty if the broker has nothing."""
        return self.with_timeout(reader.read(), self.params.broker.timeout_s + 2 * IDLE_S)

    async def deliver(self, reader: IReader, records: list[BrokerRecord]) -> None:
        """Deliver the records, retrying until each is stored or dead-lettered.

        Acknowledge each record as it finishes.
        """
        connection_error: BrokerError | None = None
        unacknowledged = records
        self._retry_reason = ""  # The previous batch may have ended with an exception.

        async def acknowledge_all_except(waiting: Sequence[BrokerRecord]) -> None:
            nonlocal connection_error, unacknowledged
            self.counts.waiting = len(waiting)
            waiting_ids = {id(record) for record in waiting}
            finished = [record for record in unacknowledged if id(record) not in waiting_ids]
            unacknowledged = list(waiting)
            if finished and connection_error is None:
                try:
                    await self.with_timeout(reader.done(finished))
                except BrokerError as error:
                    connection_error = error
                    self.up = False

        records = [record for record in records if self._is_new(record)]
        dead: list[DeadLetter] = []
        failures = 0
        while unacknowledged:
            self.counts.waiting = len(unacknowledged)
            if failures:
                await self.back_off(failures)
            groups = list(_split_at_repeated_keys(records)) if failures else [records]
            blocked: set[OrderKey] = set()
            records = []
            for group in groups:
                records += await self._store(group, dead, blocked)
            await acknowledge_all_except([*records, *(record for record, _ in dead)])
            if dead:
                dead = await self._dead_letter(dead, failures)
                await acknowledge_all_except([*records, *(record for record, _ in dead)])
            failures += 1

        self._retry_reason = ""
        if connection_error is not None:
            raise connection_error

    def _is_new(self, record: BrokerRecord) -> bool:
        # A wildcard may match the dead-letter topic, whose records would fail and be written there again, forever.
        accepts_own = self.config.own and record.topic != self.config.dead_topic
        if not accepts_own and record.headers.get(ORIGIN) == self.params.broker.group:
            return False
        return not record.id or _fingerprint(record) not in self._recent

    async def _store(
        self, records: list[BrokerRecord], dead: list[DeadLetter], blocked: set[OrderKey]
    ) -> list[BrokerRecord]:
        """Try once to store each record, and return the records that must be retried.

        Records that can never be stored are appended to ``dead``. The keys of those to retry are added to ``blocked``.
        """
        attempts = [self._deliver_unless_blocked(record, blocked) for record in records]
        outcomes = await DeferredList(attempts, consumeErrors=True)
        to_retry = []
        for record, (succeeded, outcome) in zip(records, outcomes, strict=True):
            if outcome is _HELD_BACK:
                to_retry.append(record)
                continue
            if succeeded:
                self.counts.delivered += 1
                self._remember(record)
                continue

            assert isinstance(outcome, Failure)
            error = outcome.value
            if not isinstance(error, errors.RelayError):
                outcome.raiseException()
            if _needs_retry(error):
                self.warn_throttled("waits", f"will retry a message from {record.topic!r}: {error}")
                self._retry_reason = str(error) or error.label
                to_retry.append(record)
            else:
                place = self.config.dead_topic or f"the queue {self._dead_letters.name}"
                self.warn_throttled(
                    "dead", f"{record.id or 'a message'} from {record.topic!r} goes to {place}: {error}"
                )
                dead.append((record, str(error)))
        return to_retry

    def _deliver_unless_blocked(self, record: BrokerRecord, blocked: set[OrderKey]) -> Deferred[object]:
        key = record.topic, record.key
        if key in blocked:
            return succeed(_HELD_BACK)

        def block_key(failure: Failure) -> Failure:
            if _needs_retry(failure.value):
                blocked.add(key)
            return failure

        return self._deliver_one(record).addErrback(block_key)

    def _deliver_one(self, record: BrokerRecord, keyed: bool = True) -> Deferred[object]:
        if isinstance(record, UnreadableRecord):
            return fail(errors.BadBody(record.reason))
        try:
            stored = self._deliver(record, keyed) or succeed(None)
        except errors.RelayError as error:
            stored = fail(error)
        except Exception as error:  # noqa: BLE001 - it would recur on every redelivery, and stop the source for good
            if self._log_throttle.check("bug") is not None:
                log.failure("{label} cannot convert a message from {topic!r}", label=self.label, topic=record.topic)
            stored = fail(errors.InternalError(f"internal error: {error!r}", outcome="not_done"))

        def retry_without_key(failure: Failure) -> Deferred[object]:
            """Deliver a record again without deduplication, because its ID was already used for different content.

            This happens when a topic is recreated, or when a sender reuses an ID.
            """
            failure.trap(errors.Conflict)
            return self._deliver_one(record, keyed=False)

        return stored.addErrback(retry_without_key) if keyed else stored

    def _remember(self, record: BrokerRecord) -> None:
        if record.id:
            self._recent[_fingerprint(record)] = None

    async def _dead_letter(self, dead: list[DeadLetter], failures: int) -> list[DeadLetter]:
        """Write records to the dead-letter topic, or else to the dead-letter queue.

        Return the records that must be retried.
        """
        config = self.config
        topic = config.dead_topic
        rejections: Sequence[RecordRejection | None] = [RecordRejection("", is_permanent=True)] * len(dead)
        if topic:
            letters = [dead_letter(topic, record, reason, self.params.broker.group) for record, reason in dead]
            params = attrs.evolve(self.params, attempt=self.params.attempt + failures)  # rotates through the servers
            try:
                async with self.connected(lambda _: self._module.Writer(params, config)) as writer:
                    rejections = await self.write(writer, letters)
            except BrokerError as error:
                if not self.running:  # a cancelled connection attempt ends up here
                    raise
                rejections = [RecordRejection(str(error))] * len(dead)

        outcomes = list(rejections)
        refused = [index for index, rejection in enumerate(outcomes) if rejection and rejection.is_permanent]
        for index, outcome in zip(
            refused, await self._dead_letters.keep([dead[each] for each in refused]), strict=True
        ):
            outcomes[index] = outcome

        to_retry = []
        for (record, reason), rejection in zip(dead, outcomes, strict=True):
            if rejection is None:
                self.counts.dropped["dead"] += 1
                self._remember(record)
            elif rejection.is_permanent:
                self.counts.dropped["refused"] += 1
                outcome_text = f"is dropped: {rejection.reason}"
                self.warn_throttled("dropped", f"{record.id or 'a message'} from {record.topic!r} {outcome_text}")
                self._remember(record)
            else:
                self._retry_reason = f"dead_topic {topic}: {rejection.reason}" if topic else rejection.reason
                self.warn_throttled("dead_topic", f"waiting for {self._retry_reason}")
                to_retry.append((record, reason))
        if to_retry:
            self.counts.failed += 1
        return to_retry


def _needs_retry(error: BaseException | None) -> bool:
    return isinstance(error, errors.RelayError) and (error.temporary or error.outcome == "unknown")


def _split_at_repeated_keys(records: list[BrokerRecord]) -> Iterator[list[BrokerRecord]]:
    """Yield consecutive runs of ``records``, in none of which a topic and key occur twice."""
    run: dict[OrderKey, BrokerRecord] = {}
    for record in records:
        key = record.topic, record.key
        if key in run:
            yield list(run.values())
            run = {}
        run[key] = record
    yield list(run.values())


def _fingerprint(record: BrokerRecord) -> tuple[str, int]:
    return record.id, hash((record.topic, record.value))
