"""Writes queue messages to SQLite, numbering them in the order in which they were enqueued."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from typing import Any, Final

from relay.config.store import Store
from relay.errors import Full, NotFound, RelayError
from relay.interfaces.last_runs import LAST_RUN_KEY, expiring_key_of
from relay.interfaces.records import ACKED, DEAD, REMOVED, RETRY, REVIVED, QueuePut, QueueSettlement
from relay.store.idempotency import resolve_duplicate, resolve_repeated_run
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite import last_errors
from relay.store.sqlite.bulk_statements import INSERT, BulkStatement
from relay.store.sqlite.checksums import adjusted_checksum_sql, checksum
from relay.store.sqlite.free_space import FreeSpace
from relay.store.sqlite.idempotency import IdempotencyKeys
from relay.store.sqlite.row_cache import QueueRow, RowCache
from relay.store.sqlite.schema import DEAD_MESSAGES, MESSAGES

_KEY: Final = "realm, queue, generation, number"
_COLUMNS: Final = f"{_KEY}, at_ms, due_ms, expires_ms, priority, deliveries, ordering_key, frame, checksum"
_WRITE: Final = BulkStatement(f"{INSERT} messages ({_COLUMNS}) VALUES {{rows}}", 12)


def _lookup_statement(table: str) -> BulkStatement:
    """Build a query that returns each requested message's row ID and frame length. A missing message gives (0, 0)."""
    condition = "realm = w.realm AND queue = w.queue AND generation = w.generation AND number = w.number"
    sql = (
        f"WITH w ({_KEY}) AS (VALUES {{rows}}) SELECT group_concat(ifnull("
        f"(SELECT id || ',' || length(frame) FROM {table} WHERE {condition}), '0,0')) FROM w"
    )
    return BulkStatement(sql, 4)


def _delete_statement(table: str) -> BulkStatement:
    # With VALUES before the list, SQLite would build a temporary table even for a single row.
    return BulkStatement(f"DELETE FROM {table} WHERE id IN ({{rows}})", 1)


_FIND: Final = {MESSAGES: _lookup_statement(MESSAGES), DEAD_MESSAGES: _lookup_statement(DEAD_MESSAGES)}
_REMOVE: Final = {MESSAGES: _delete_statement(MESSAGES), DEAD_MESSAGES: _delete_statement(DEAD_MESSAGES)}
_EXPIRED: Final = f"SELECT 1 FROM messages WHERE ({_KEY}) = (?, ?, ?, ?) AND expires_ms BETWEEN 1 AND ?"
_POSTPONE: Final = BulkStatement(
    "WITH w (id, deliveries, due_ms) AS (VALUES {rows}) UPDATE messages"
    " SET deliveries = w.deliveries, due_ms = w.due_ms, checksum = "
    + adjusted_checksum_sql("checksum", ("messages.deliveries", "messages.due_ms"), ("w.deliveries", "w.due_ms"))
    + " FROM w WHERE messages.id = w.id",
    3,
)
_RECORD_ERROR: Final = BulkStatement(f"REPLACE INTO {last_errors.TABLE} VALUES {{rows}}", 2)
_DEAD_LETTER: Final = BulkStatement(
    f"WITH w (id, deliveries, generation, reason) AS (VALUES {{rows}}) INSERT INTO dead ({_COLUMNS}, reason)"
    " SELECT m.realm, m.queue, w.generation, m.number, m.at_ms, m.due_ms, m.expires_ms, m.priority,"
    f" w.deliveries, m.ordering_key, m.frame,"
    f" {adjusted_checksum_sql('m.checksum', ('m.deliveries',), ('w.deliveries',))},"
    " w.reason FROM w CROSS JOIN messages m ON m.id = w.id",
    4,
)
_REVIVE: Final = BulkStatement(
    f"WITH w (id, due_ms, generation) AS (VALUES {{rows}}) INSERT INTO messages ({_COLUMNS})"
    " SELECT d.realm, d.queue, w.generation, d.number, d.at_ms, w.due_ms, 0, d.priority,"
    " 0, d.ordering_key, d.frame, "
    + adjusted_checksum_sql("d.checksum", ("d.due_ms", "d.expires_ms", "d.deliveries"), ("w.due_ms",))
    + " FROM w CROSS JOIN dead d ON d.id = w.id",
    3,
)


class QueueWriter:
    """Enqueues and settles messages, and purges and pauses queues. It runs in the writer thread.

    A *put* enqueues a message. A *settlement* records the outcome of a delivery, such as an acknowledgement.
    Consecutive puts are buffered, and so are consecutive settlements with the same action. The buffer is written when a
    different kind of operation arrives or ``flush`` is called.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        row_cache: RowCache,
        keys: IdempotencyKeys,
        free_space: FreeSpace,
        options: Store,
    ) -> None:
        self._connection = connection
        self._row_cache = row_cache
        self._keys = keys
        self._free_space = free_space
        self._options = options
        self._rows: list[tuple[Any, ...]] = []
        self._buffered_action = -1
        self._settlements: dict[tuple[int, int], tuple[QueueRow, QueueSettlement]] = {}  # by queue and number

    def keys_of(self, batch: Iterable[QueuePut]) -> list[tuple[int, int, str]]:
        """Return the idempotency keys in ``batch``, for ``IdempotencyKeys.prefetch`` to load."""
        keys = []
        for put in batch:
            if put.key:
                queue = self._row_cache.get_queue(put.realm, put.queue)
                if queue is not None:
                    keys.append((queue.realm.number, queue.number, put.key))
                    if put.key.startswith(LAST_RUN_KEY):
                        keys.append((queue.realm.number, queue.number, expiring_key_of(put)))
        return keys

    # --- operations -----------------------------------------------------------------------------------------------

    def put(self, batch: Sequence[QueuePut]) -> None:
        """Enqueue messages. Each item without an error is stored when the transaction commits."""
        if self._settlements:
            self._flush_settlements()

        realms = self._row_cache.realms
        quota = self._row_cache.quota
        free_space = self._free_space
        rows = self._rows
        for index, put in enumerate(batch):
            if put.follows and put.reject_unless_behind(batch[index - 1] if index else None):
                continue
            realm = realms.get(put.realm)
            queue = realm.queues.get(put.queue) if realm is not None else None
            frame = put.frame
            size = len(frame) + OVERHEAD_BYTES
            if queue is None:
                queue = self._find_or_create_queue(put, size)
                if queue is None:
                    continue
            if put.key and self._detect_duplicate(queue, put):
                continue

            queue_bytes = queue.waiting_bytes + queue.dead_bytes + size
            is_short_of_space = free_space.bytes - size < free_space.margin
            if is_short_of_space or quota.realm_bytes_max or 0 < put.queue_bytes_max < queue_bytes:
                refusal = self._refusal_reason(put, size, queue_bytes)
                if refusal:
                    put.error = Full(refusal)
                    continue

            if not queue.is_dirty:
                self._row_cache.mark_queue_dirty(queue)
            number = queue.last_number + 1
            queue.last_number = number
            put.number = number
            queue.waiting += 1
            queue.waiting_bytes += size
            free_space.bytes -= size
            quota.add(put.realm, size)

            realm_number = queue.realm.number
            numbers = queue.number + number + put.at_ms + put.due_ms + put.expires_ms + put.priority
            rows.append(
                (
                    realm_number,
                    queue.number,
                    queue.generation,
                    number,
                    put.at_ms,
                    put.due_ms,
                    put.expires_ms,
                    put.priority,
                    0,  # deliveries
                    put.ordering_key,
                    frame,
                    checksum(frame, numbers, put.ordering_key),
                )
            )
            if put.key.startswith(LAST_RUN_KEY):
                self._keys.set_last_run(realm_number, queue.number, put.key, number, put.digest)
            elif put.key:
                self._keys.add(realm_number, queue.number, put.key, number, put.key_until_ms, put.digest)

    def settle(self, batch: Sequence[QueueSettlement], expired_ms: int = 0) -> None:
        """Buffer a batch of settlements, such as acknowledgements, retries and dead-lettering.

        Args:
            expired_ms: A message that expired by this time is treated as missing, instead of becoming a dead letter.
                Each Raft replica deletes expired messages at its own pace, so without this rule the replicas would
                disagree about whether the message still exists.
        """
        self._flush_puts()
        row_cache = self._row_cache
        for settlement in batch:
            queue = row_cache.get_queue(settlement.realm, settlement.queue)
            if queue is None or (settlement.action == DEAD and self._has_expired(queue, settlement.number, expired_ms)):
                settlement.error = NotFound(_describe_missing(settlement))
                continue

            key = queue.number, settlement.number
            if settlement.action != self._buffered_action or key in self._settlements:
                self._flush_settlements()
                self._buffered_action = settlement.action
            self._settlements[key] = queue, settlement

    def purge(self, realm: str, name: str, *, dead: bool) -> int | RelayError:
        """Purge a queue's waiting messages or its dead letters, and return how many there were.

        This only advances the queue's generation number. Rows of older generations are deleted later.
        """
        self.flush()
        queue = self._row_cache.get_queue(realm, name)
        if queue is None:
            return 0
        count = queue.dead if dead else queue.waiting
        if not count:
            return 0

        if not queue.is_dirty:
            self._row_cache.mark_queue_dirty(queue)
        kind = DEAD_MESSAGES if dead else MESSAGES
        generation = queue.dead_generation if dead else queue.generation
        self._connection.execute(
            "REPLACE INTO garbage VALUES (?, ?, ?, ?)", (queue.realm.number, kind, queue.number, generation)
        )

        if dead:
            self._row_cache.quota.add(realm, -queue.dead_bytes)
            queue.dead = queue.dead_bytes = 0
            queue.dead_generation += 1
        else:
            self._row_cache.quota.add(realm, -queue.waiting_bytes)
            queue.waiting = queue.waiting_bytes = 0
            queue.generation += 1
        return count

    def pause(self, realm: str, name: str, *, paused: bool) -> RelayError | None:
        """Pause or resume a queue. Return ``Full`` if creating the queue would exceed ``queues_max``."""
        queue = self._row_cache.get_queue(realm, name, self._options.queues_max if paused else 0)
        if queue is None:
            if paused:
                return Full(f"the store has {self._row_cache.queue_count} queues, the limit (store.queues_max)")
            return None

        if not queue.is_dirty:
            self._row_cache.mark_queue_dirty(queue)
        queue.paused = int(paused)
        return None

    # --- the end of a transaction ---------------------------------------------------------------------------------

    def flush(self) -> None:
        """Write the buffered puts and settlements."""
        self._flush_puts()
        self._flush_settlements()

    def rolled_back(self) -> None:
        """Discard the buffered puts and settlements after a rollback."""
        self._rows.clear()
        self._settlements.clear()

    # --- helpers --------------------------------------------------------------------------------------------------

    def _find_or_create_queue(self, put: QueuePut, size: int) -> QueueRow | None:
        """Find or create the message's queue. If a limit prevents that, set ``put.error`` and return None."""
        queue = self._row_cache.get_queue(put.realm, put.queue)
        if queue is not None:
            return queue

        refusal = self._refusal_reason(put, size, size)
        if not refusal:
            queue = self._row_cache.get_queue(put.realm, put.queue, self._options.queues_max)
            if queue is not None:
                return queue
            refusal = f"the store has {self._row_cache.queue_count} queues, the limit (store.queues_max)"
        put.error = Full(refusal)
        return None

    def _refusal_reason(self, put: QueuePut, size: int, queue_bytes: int) -> str:
        if 0 < put.queue_bytes_max < queue_bytes:
            return f"the queue is at its limit of {put.queue_bytes_max} bytes (bytes_max in its rule)"
        growth = size - put.freed_bytes
        if growth <= 0:
            return self._free_space.disk_full_error  # The file's reserve holds it until the other message is deleted.
        quota = self._row_cache.quota
        if put.freed_bytes:  # It records how a job has ended, which lets the job's queue shrink.
            refusal = self._free_space.refusal_for(growth)
        else:
            refusal = self._free_space.refusal_for(growth, queue_bytes - size, quota.realms.get(put.realm, 0))
        return refusal or quota.refusal_for(put.realm, growth)

    def _has_expired(self, queue: QueueRow, number: int, by_ms: int) -> bool:
        key = queue.realm.number, queue.number, queue.generation, number
        return by_ms > 0 and self._connection.execute(_EXPIRED, (*key, by_ms)).fetchone() is not None

    def _detect_duplicate(self, queue: QueueRow, put: QueuePut) -> bool:
        if put.key.startswith(LAST_RUN_KEY):
            return self._detect_repeated_run(queue, put)
        put.number = resolve_duplicate(put, self._keys.find(queue.number, put.key, put.key_until_ms - put.at_ms))
        return put.number > 0

    def _detect_repeated_run(self, queue: QueueRow, put: QueuePut) -> bool:
        window_ms = put.key_until_ms - put.at_ms
        put.number = resolve_repeated_run(put, self._keys.find(queue.number, put.key, window_ms))
        original = self._keys.find(queue.number, expiring_key_of(put), window_ms)
        if original is not None and not put.repeated:
            put.number, _ = original
            put.repeated = True
            self._keys.set_last_run(queue.realm.number, queue.number, put.key, put.number, put.digest)
        return put.repeated

    def _flush_puts(self) -> None:
        if self._rows:
            _WRITE.run(self._connection, self._rows)
            self._rows.clear()

    def _flush_settlements(self) -> None:
        """Apply the buffered settlements to the messages that exist, and update the counters."""
        if not self._settlements:
            return

        table = DEAD_MESSAGES if self._buffered_action in (REVIVED, REMOVED) else MESSAGES
        keys = []
        for queue, settlement in self._settlements.values():
            generation = queue.dead_generation if table is DEAD_MESSAGES else queue.generation
            keys.append((queue.realm.number, queue.number, generation, settlement.number))
        ids_and_lengths = [int(text) for text in _FIND[table].query_items(self._connection, keys)]

        matches = []
        for index, (queue, settlement) in enumerate(self._settlements.values()):
            row_id = ids_and_lengths[2 * index]
            frame_bytes = ids_and_lengths[2 * index + 1]
            if not row_id:
                settlement.error = NotFound(_describe_missing(settlement))
                continue
            matches.append((row_id, queue, settlement))
            self._update_counters(queue, frame_bytes + OVERHEAD_BYTES)

        self._settlements.clear()
        self._write_settlements(table, matches)

    def _update_counters(self, queue: QueueRow, size: int) -> None:
        """Update the queue's counters for one settled message of ``size`` bytes."""
        action = self._buffered_action
        if action == RETRY:
            return

        if not queue.is_dirty:
            self._row_cache.mark_queue_dirty(queue)
        if action in (ACKED, REMOVED):
            self._row_cache.quota.add(queue.realm.name, -size)

        waiting_change = {ACKED: -1, DEAD: -1, REVIVED: 1, REMOVED: 0}[action]
        dead_change = {ACKED: 0, DEAD: 1, REVIVED: -1, REMOVED: -1}[action]
        queue.waiting += waiting_change
        queue.waiting_bytes += waiting_change * size
        queue.dead += dead_change
        queue.dead_bytes += dead_change * size

    def _write_settlements(self, table: str, matches: list[tuple[int, QueueRow, QueueSettlement]]) -> None:
        """Apply the action of the buffered settlements to the (row ID, queue, settlement) entries in ``matches``."""
        connection = self._connection
        if self._buffered_action == RETRY:
            _POSTPONE.run(
                connection, [(row_id, settlement.deliveries, settlement.due_ms) for row_id, _, settlement in matches]
            )
            reasons = [(row_id, settlement.reason) for row_id, _, settlement in matches if settlement.reason]
            _RECORD_ERROR.run(connection, reasons)
            return
        if self._buffered_action == DEAD:
            rows = [
                (row_id, settlement.deliveries, queue.dead_generation, settlement.reason)
                for row_id, queue, settlement in matches
            ]
            _DEAD_LETTER.run(connection, rows)
        elif self._buffered_action == REVIVED:
            _REVIVE.run(
                connection, [(row_id, settlement.due_ms, queue.generation) for row_id, queue, settlement in matches]
            )
        _REMOVE[table].run(connection, [(row_id,) for row_id, _, _ in matches])


def _describe_missing(settlement: QueueSettlement) -> str:
    return f"there is no message {settlement.number} in queue {settlement.queue}"
