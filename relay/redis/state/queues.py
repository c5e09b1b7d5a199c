"""Stores queues and inboxes in Redis. A hash of a queue's name selects its partition."""

from __future__ import annotations

import math
from collections.abc import Callable, Coroutine, Sequence
from itertools import product
from typing import Any, Final

from msgspec import msgpack
from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay.config.store import Store
from relay.core.queues.cluster.requests import OWN_KEY
from relay.core.queues.window import OVERHEAD_BYTES
from relay.errors import Conflict, Full, NotFound, RelayError, Unavailable
from relay.interfaces import IQueueStore
from relay.interfaces.last_runs import LAST_RUN_KEY, expiring_key_of, horizon_s
from relay.interfaces.records import (
    LOAD_BYTES_MIN,
    OVERTAKING,
    QueueItem,
    QueuePut,
    QueueSettlement,
    QueueState,
    without_overtaking,
)
from relay.redis.client import RedisClient
from relay.redis.history import REALM_LIMIT_REACHED
from relay.redis.memory import NO_LIMIT, NO_ROOM, ServerMemory
from relay.redis.state import queue_scripts as scripts
from relay.redis.state.damage import decode_or_skip
from relay.redis.state.keyspace import OUT_OF_MEMORY, log, partition_of, report_to
from relay.redis.state.queue_partition import QueuePartition

PARTITIONS: Final = 64
"""The number of partitions. It determines the keys of stored queues, so it must not change."""
ROWS_MAX: Final = 500
"""The most messages that one script handles. Redis serves no other client while a script runs."""
TRIM_ROWS_MAX: Final = 100
EXPIRED_GRACE_MS: Final = 10_000
"""The delay before an expired message is deleted, which gives the engine time to dead-letter it."""
RETRY_KEY_MS: Final = 60_000
"""How long to keep the idempotency keys that nodes generate for their own retries, which end much sooner."""
EVICT_SHARE: Final = 0.9
"""Empty queues are deleted once a partition has this fraction of the queues that it may have."""
TOO_MANY_QUEUES: Final = "the store has too many queues (store.queues_max)"


@implementer(IQueueStore)
class RedisQueues:
    """The Redis implementation of ``IQueueStore``. A queue can be used only while its partition is acquired.

    The records of a batch are reported separately for each partition, so that a failed shard does not delay the others.

    Attributes:
        full_realms: The realms whose queues accept no messages.
        realm_bytes: How much the largest realms hold on each server, while memory is low.
        repaired_count: The number of queues that this process has repaired because Redis had lost one of their keys.
    """

    def __init__(
        self, client: RedisClient, names: str, options: Store, now_ms: Callable[[], int], partitions: int = PARTITIONS
    ) -> None:
        self.partitions = [QueuePartition(client, names, number) for number in range(partitions)]
        self.full_realms: frozenset[str] = frozenset()
        self.realm_bytes: dict[str, int] = {}
        self.repaired_count = 0
        self._client = client
        self._queues_max = math.ceil(options.queues_max / partitions)
        self._trim_rows = min(options.trim_rows, TRIM_ROWS_MAX)
        self._idle_ms = int(options.channel_idle_s * 1000)
        self._now_ms = now_ms

    def partition(self, realm: str, queue: str) -> QueuePartition:
        """Return the partition that stores a queue."""
        return self.partitions[partition_of(_name(realm, queue), len(self.partitions))]

    def put(self, batch: Sequence[QueuePut], done: Callable[[Sequence[QueuePut]], None]) -> None:
        """Store messages."""
        self._write_batch(self._put, batch, done)

    def settle(
        self, batch: Sequence[QueueSettlement], done: Callable[[Sequence[QueueSettlement]], None] | None
    ) -> None:
        """Delete, postpone, dead-letter or requeue messages."""
        self._write_batch(self._settle, batch, done or (lambda batch: None))

    def load(
        self,
        realm: str,
        queue: str,
        after: int,
        limit: int,
        dead: bool,
        done: Callable[[Sequence[QueueItem] | RelayError], None],
    ) -> None:
        """Load a page of waiting messages or dead letters."""
        report_to(done, Deferred.fromCoroutine(self._load(realm, queue, after, limit, dead)))

    def states(self, done: Callable[[Sequence[QueueState] | RelayError], None]) -> None:
        """List the queues in the partitions that this process owns."""

        async def list_queues() -> list[QueueState]:
            states = []
            for partition in self.partitions:
                if partition.is_owned:
                    states += await partition.list_queues()
            return states

        report_to(done, Deferred.fromCoroutine(list_queues()))

    def purge(self, realm: str, queue: str, dead: bool, done: Callable[[int | RelayError], None]) -> None:
        """Delete all waiting messages, or all dead letters."""
        report_to(done, self.partition(realm, queue).write(scripts.PURGE, _name(realm, queue), _list_name(dead)))

    def pause(self, realm: str, queue: str, paused: bool, done: Callable[[RelayError | None], None]) -> None:
        """Store whether a queue is paused."""
        reply = self.partition(realm, queue).write(scripts.PAUSE, _name(realm, queue), int(paused), self._queues_max)
        reply.addCallback(lambda status: None if status == scripts.STORED else Full(TOO_MANY_QUEUES))
        report_to(done, reply)

    async def import_keys(self, realm: str, queue: str, keys: Sequence[tuple[str, int, int]], until_ms: int) -> None:
        """Store idempotency keys, each with its message's number and digest. Raises ``RelayError``."""
        rows = [(key, number, str(digest), key.startswith(LAST_RUN_KEY)) for key, number, digest in keys]
        await self.partition(realm, queue).write(
            scripts.IMPORT_KEYS, _name(realm, queue), until_ms, msgpack.encode(rows)
        )

    def is_trim_due(self, partition: QueuePartition) -> bool:
        """Return whether a partition has been used since the latest ``trim``, or something in it has expired."""
        return partition.trim_due_ms <= self._now_ms()

    async def trim(self, partition: QueuePartition) -> bool:
        """Delete some of a partition's expired data, and return whether there is more. Raises ``RelayError``.

        This also repairs damaged queues, and reveals when an idle partition has a new owner or has lost writes.
        """
        now_ms = self._now_ms()
        evict_from = math.ceil(self._queues_max * EVICT_SHARE)
        thresholds = now_ms, now_ms - EXPIRED_GRACE_MS, evict_from, now_ms - self._idle_ms
        counting = partition.read(scripts.COUNT_TRIMMABLE, *thresholds)
        # Race with other calls: one that follows this read resets the time, and must not be overwritten by the reply.
        partition.trim_due_ms = math.inf
        count, damaged_name, wait_ms = await counting
        partition.trim_due_ms = min(partition.trim_due_ms, now_ms + wait_ms)
        if count:
            await partition.write(scripts.TRIM, *thresholds, self._trim_rows, durable=False)
        if damaged_name is None:
            return bool(count > self._trim_rows)

        while damaged_name is not None:
            await self._repair(partition, damaged_name.decode())
            _, damaged_name, _ = await partition.read(scripts.COUNT_TRIMMABLE, *thresholds)
        partition.release()  # The engine must read the repaired queues again.
        return False

    async def _repair(self, partition: QueuePartition, name: str) -> None:
        lost_count = 0
        for list_name, command in product(("waiting", "dead"), ("ZSCAN", "HSCAN")):
            cursor = b"0"
            while True:
                cursor, lost = await partition.write(scripts.REPAIR, name, list_name, command, cursor, durable=False)
                lost_count += lost
                if cursor == b"0":
                    break

        self.repaired_count += 1
        realm, _, queue = name.partition("\0")
        log.error(
            "Redis has lost a key of queue {queue!r} in realm {realm!r}, and with it {count} of the messages; "
            "set `maxmemory-policy noeviction`, and check Redis's disk and memory",
            queue=queue,
            realm=realm,
            count=lost_count,
        )

    def _write_batch[Record: (QueuePut, QueueSettlement)](
        self,
        write: Callable[[QueuePartition, list[Record]], Coroutine[Any, Any, None]],
        batch: Sequence[Record],
        done: Callable[[Sequence[Record]], None],
    ) -> None:
        async def write_in_steps(partition: QueuePartition, records: list[Record]) -> list[Record]:
            # Send all steps before waiting for any, so that a later batch cannot get in between.
            starts = range(0, len(records), ROWS_MAX)
            steps = [Deferred.fromCoroutine(write(partition, records[start : start + ROWS_MAX])) for start in starts]
            for step in steps:
                await step
            return records

        by_partition: dict[QueuePartition, list[Record]] = {}
        for record in batch:
            by_partition.setdefault(self.partition(record.realm, record.queue), []).append(record)
        for partition, records in by_partition.items():
            report_to(done, Deferred.fromCoroutine(write_in_steps(partition, records)))

    async def _put(self, partition: QueuePartition, puts: list[QueuePut]) -> None:
        puts = without_overtaking(puts)
        memory = partition.memory
        rows = msgpack.encode(
            [_put_row(put, put.realm in self.full_realms, self._queue_bytes_max(put, memory)) for put in puts]
        )
        bodies = [msgpack.encode((put.at_ms, put.priority, put.ordering_key, put.frame)) for put in puts]
        try:
            results = await partition.write(scripts.PUT, self._queues_max, rows, *bodies)
        except RelayError as error:
            for put in puts:
                put.error = error
            return

        for put, (status, number) in zip(puts, msgpack.decode(results), strict=True):
            put.number = number
            if status == scripts.DUPLICATE:
                put.repeated = True
            elif status == scripts.REDIS_FULL:
                self._client.mark_full()
                put.error = Full(OUT_OF_MEMORY)
            elif status == scripts.STORED:
                memory.charge(len(put.frame) + OVERHEAD_BYTES)
            else:
                put.error = _put_error(put, status)

    def _queue_bytes_max(self, put: QueuePut, memory: ServerMemory) -> int:
        """Return the size above which the queue of ``put`` has to leave the server's room to smaller ones."""
        growth = len(put.frame) + OVERHEAD_BYTES - put.freed_bytes
        if put.freed_bytes and memory.owner_bytes_max(growth, realm_bytes=0) >= 0:
            return NO_LIMIT  # It records how a job has ended, which lets the job's queue shrink.
        return memory.owner_bytes_max(growth, self.realm_bytes.get(put.realm, 0))

    async def _settle(self, partition: QueuePartition, settlements: list[QueueSettlement]) -> None:
        rows = msgpack.encode([_settlement_row(settlement) for settlement in settlements])
        try:
            results = await partition.write(scripts.SETTLE, rows)
        except RelayError as error:
            # The partition has been released, so the engine must not retry. The consumer's node asks the next owner.
            for settlement in settlements:
                settlement.error = Unavailable(str(error), temporary=False, outcome=error.outcome)
            return

        for settlement, existed in zip(settlements, results, strict=True):
            if not existed:
                settlement.error = NotFound(f"there is no message {settlement.number} in queue {settlement.queue}")

    async def _load(self, realm: str, queue: str, after: int, limit: int, dead: bool) -> list[QueueItem]:
        partition = self.partition(realm, queue)
        items: list[QueueItem] = []
        size = 0
        has_more = True
        while has_more and len(items) < limit and size < LOAD_BYTES_MIN:
            count = min(limit - len(items), ROWS_MAX)
            rows, has_more = await partition.read(
                scripts.LOAD, _name(realm, queue), _list_name(dead), after, count, LOAD_BYTES_MIN
            )
            now_ms = self._now_ms()
            for number, body, status in rows:
                after = number
                if body is None or status is None:
                    continue  # ``trim`` removes and reports it.
                item = decode_or_skip(f"message {number} of queue {queue}", _decode_item, number, body, status, dead)
                if item is None:
                    continue
                if dead or not 0 < item.expires_ms <= now_ms:
                    items.append(item)
                    size += len(item.frame)
        return items


def _name(realm: str, queue: str) -> str:
    return f"{realm}\0{queue}"


def _list_name(dead: bool) -> str:
    return "dead" if dead else "waiting"


def _put_row(put: QueuePut, is_realm_full: bool, queue_bytes_max: int) -> tuple[object, ...]:
    key_until_ms = put.at_ms + RETRY_KEY_MS if put.key.startswith(OWN_KEY) else put.key_until_ms
    size = len(put.frame) + OVERHEAD_BYTES
    needs_room = size > put.freed_bytes
    run = (expiring_key_of(put), horizon_s(put)) if put.key.startswith(LAST_RUN_KEY) else False
    return (
        bool(put.follows),
        _name(put.realm, put.queue),
        size,
        put.at_ms,
        put.due_ms,
        put.expires_ms,
        put.key,
        key_until_ms,
        str(put.digest),  # Lua's numbers have only 53 bits.
        put.queue_bytes_max,
        is_realm_full,
        needs_room,
        run,
        queue_bytes_max,
    )


def _settlement_row(settlement: QueueSettlement) -> tuple[object, ...]:
    name = _name(settlement.realm, settlement.queue)
    return name, str(settlement.number), settlement.action, settlement.deliveries, settlement.due_ms, settlement.reason


def _put_error(put: QueuePut, status: int) -> RelayError:
    if status == scripts.CONFLICT:
        return Conflict(f"the idempotency key was already used for a different message ({put.number})")
    if status == scripts.SKIPPED:
        return Conflict(OVERTAKING)
    if status == scripts.QUEUE_FULL:
        return Full(f"the queue is full: its limit is {put.queue_bytes_max} bytes")
    if status == scripts.REALM_FULL:
        return Full(REALM_LIMIT_REACHED)
    if status == scripts.NO_ROOM:
        return Full(NO_ROOM)
    return Full(TOO_MANY_QUEUES)


def _decode_item(number: int, body: bytes, status: bytes, is_dead: bool) -> QueueItem:
    at_ms, priority, ordering_key, frame = msgpack.decode(body)
    _, due_ms, expires_ms, deliveries, reason = msgpack.decode(status)
    reason, last_error = (reason, "") if is_dead else ("", reason)
    return QueueItem(number, at_ms, due_ms, expires_ms, priority, deliveries, ordering_key, frame, reason, last_error)
