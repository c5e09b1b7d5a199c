"""Writes queue messages to SQLite, numbering them in the order in which they were enqueued."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from typing import Any, Final

from relay.config.store import Store
from relay.errors import Full, NotFound, RelayError
from relay.interfaces.records import ACKED, DEAD, REMOVED, RETRY, REVIVED, QueuePut, QueueSettlement
from relay.store.idempotency import is_known
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite.bulk_statements import INSERT, BulkStatement
from relay.store.sqlite.checksums import adjusted, checksum
from relay.store.sqlite.free_space import FreeSpace
from relay.store.sqlite.idempotency import IdempotencyKeys
from relay.store.sqlite.row_cache import QueueRow, RowCache
from relay.store.sqlite.schema import DEAD_MESSAGES, MESSAGES

_KEY: Final = "realm, queue, generation, number"
_COLUMNS: Final = f"{_KEY}, at_ms, due_ms, expires_ms, priority, deliveries, ordering_key, frame, checksum"
_WRITE: Final = BulkStatement(f"{INSERT} messages ({_COLUMNS}) VALUES {{rows}}", 12)


def _find(table: str) -> BulkStatement:
    """Build a query that returns each requested message's row ID and frame length. A missing message gives (0, 0)."""
    condition = "realm = w.realm AND queue = w.queue AND generation = w.generation AND number = w.number"
    sql = (
        f"WITH w ({_KEY}) AS (VALUES {{rows}}) SELECT group_concat(ifnull("
        f"(SELECT id || ',' || length(frame) FROM {table} WHERE {condition}), '0,0')) FROM w"
    )
    return BulkStatement(sql, 4)


def _removal(table: str) -> BulkStatement:
    return BulkStatement(f"DELETE FROM {table} WHERE id IN (VALUES {{rows}})", 1)


_FIND: Final = {MESSAGES: _find(MESSAGES), DEAD_MESSAGES: _find(DEAD_MESSAGES)}
_REMOVE: Final = {MESSAGES: _removal(MESSAGES), DEAD_MESSAGES: _removal(DEAD_MESSAGES)}
_EXPIRED: Final = f"SELECT 1 FROM messages WHERE ({_KEY}) = (?, ?, ?, ?) AND expires_ms BETWEEN 1 AND ?"
_POSTPONE: Final = BulkStatement(
    "WITH w (id, deliveries, due_ms) AS (VALUES {rows}) UPDATE messages"
    " SET deliveries = w.deliveries, due_ms = w.due_ms, checksum = "
    + adjusted("checksum", ("messages.deliveries", "messages.due_ms"), ("w.deliveries", "w.due_ms"))
    + " FROM w WHERE messages.id = w.id",
    3,
)
_DEAD_LETTER: Final = BulkStatement(
    f"WITH w (id, deliveries, generation, reason) AS (VALUES {{rows}}) INSERT INTO dead ({_COLUMNS}, reason)"
    " SELECT m.realm, m.queue, w.generation, m.number, m.at_ms, m.due_ms, m.expires_ms, m.priority,"
    f" w.deliveries, m.ordering_key, m.frame, {adjusted('m.checksum', ('m.deliveries',), ('w.deliveries',))},"
    " w.reason FROM w CROSS JOIN messages m ON m.id = w.id",
    4,
)
_REVIVE: Final = BulkStatement(
    f"WITH w (id, due_ms, generation) AS (VALUES {{rows}}) INSERT INTO messages ({_COLUMNS})"
    " SELECT d.realm, d.queue, w.generation, d.number, d.at_ms, w.due_ms, 0, d.priority,"
    " 0, d.ordering_key, d.frame, "
    + adjusted("d.checksum", ("d.due_ms", "d.expires_ms", "d.deliveries"), ("w.due_ms",))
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
        self, connection: sqlite3.Connection, names: RowCache, keys: IdempotencyKeys, room: FreeSpace, options: Store
    ) -> None:
        self._connection = connection
        self._names = names
        self._keys = keys
        self._room = room
        self._options = options
        self._rows: list[tuple[Any, ...]] = []
        self._action = -1
        self._settled: dict[tuple[int, int], tuple[QueueRow, QueueSettlement]] = {}  # by queue and number

    def keys_of(self, batch: Iterable[QueuePut]) -> list[tuple[int, int, str]]:
        """Return the idempotency keys in ``batch``, for ``IdempotencyKeys.look_up`` to load."""
        keys = []
        for put in batch:
            if put.key:
                queue = self._names.queue(put.realm, put.queue, 0)
                if queue is not None:
                    keys.append((queue.realm.number, queue.number, put.key))
        return keys

    # --- operations -----------------------------------------------------------------------------------------------

    def put(self, batch: Iterable[QueuePut]) -> None:
        """Enqueue messages. Each item without an error is stored when the transaction commits."""
        if self._settled:
            self._settle_collected()
        realms = self._names.realms
        budget = self._names.budget
        room = self._room
        rows = self._rows
        for put in batch:
            realm = realms.get(put.realm)
            queue = realm.queues.get(put.queue) if realm is not None else None
            frame = put.frame
            size = len(frame) + OVERHEAD_BYTES
            if queue is None:
                queue = self._find(put, size)
                if queue is None:
                    continue
            if put.key and self._repeated(queue, put):
                continue
            held = queue.waiting_bytes + queue.dead_bytes + size
            if room.bytes < size or budget.realm_bytes_max or 0 < put.queue_bytes_max < held:
                refused = self._refusal(put, size, held)
                if refused:
                    put.error = Full(refused)
                    continue
            if not queue.changed:
                self._names.touch_queue(queue)
            number = put.number = queue.last = queue.last + 1
            queue.waiting += 1
            queue.waiting_bytes += size
            room.bytes -= size
            budget.add(put.realm, size)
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
                    0,
                    put.ordering_key,
                    frame,
                    checksum(frame, numbers, put.ordering_key),
                )
            )
            if put.key:
                self._keys.add(realm_number, queue.number, put.key, number, put.key_until_ms, put.digest)

    def settle(self, batch: Sequence[QueueSettlement], expired_ms: int = 0) -> None:
        """Buffer a batch of settlements, such as acknowledgements, retries and dead-lettering.

        Args:
            expired_ms: A message that expired by this time is treated as missing, instead of becoming a dead letter.
                Each Raft replica deletes expired messages at its own pace, so without this rule the replicas would
                disagree about whether the message still exists.
        """
        self._write_puts()
        names = self._names
        for settlement in batch:
            queue = names.queue(settlement.realm, settlement.queue, 0)
            if queue is None or (settlement.action == DEAD and self._has_expired(queue, settlement.number, expired_ms)):
                settlement.error = NotFound(_missing(settlement))
                continue
            key = queue.number, settlement.number
            if settlement.action != self._action or key in self._settled:
                self._settle_collected()
                self._action = settlement.action
            self._settled[key] = queue, settlement

    def purge(self, realm: str, name: str, *, dead: bool) -> int | RelayError:
        """Purge a queue's waiting messages or its dead letters, and return how many there were.

        This only advances the queue's generation number. Rows of older generations are deleted later.
        """
        self.flush()
        queue = self._names.queue(realm, name, 0)
        if queue is None:
            return 0
        count = queue.dead if dead else queue.waiting
        if not count:
            return 0
        if not queue.changed:
            self._names.touch_queue(queue)
        kind, generation = (DEAD_MESSAGES, queue.dead_generation) if dead else (MESSAGES, queue.generation)
        self._connection.execute(
            "REPLACE INTO garbage VALUES (?, ?, ?, ?)", (queue.realm.number, kind, queue.number, generation)
        )
        if dead:
            self._names.budget.add(realm, -queue.dead_bytes)
            queue.dead = queue.dead_bytes = 0
            queue.dead_generation += 1
        else:
            self._names.budget.add(realm, -queue.waiting_bytes)
            queue.waiting = queue.waiting_bytes = 0
            queue.generation += 1
        return count

    def pause(self, realm: str, name: str, *, paused: bool) -> RelayError | None:
        """Pause or resume a queue. Return ``Full`` if creating the queue would exceed ``queues_max``."""
        queue = self._names.queue(realm, name, self._options.queues_max if paused else 0)
        if queue is None:
            return Full(f"the store has {self._names.queues} queues, the limit (store.queues_max)") if paused else None
        if not queue.changed:
            self._names.touch_queue(queue)
        queue.paused = int(paused)
        return None

    # --- the end of a transaction ---------------------------------------------------------------------------------

    def flush(self) -> None:
        """Write the buffered puts and settlements."""
        self._write_puts()
        self._settle_collected()

    def rolled_back(self) -> None:
        """Discard the buffered puts and settlements after a rollback."""
        self._rows.clear()
        self._settled.clear()

    # --- helpers --------------------------------------------------------------------------------------------------

    def _find(self, put: QueuePut, size: int) -> QueueRow | None:
        """Find or create the message's queue. If a limit prevents that, set ``put.error`` and return None."""
        queue = self._names.queue(put.realm, put.queue, 0)
        if queue is not None:
            return queue
        refused = self._refusal(put, size, size)
        if not refused:
            queue = self._names.queue(put.realm, put.queue, self._options.queues_max)
            if queue is not None:
                return queue
            refused = f"the store has {self._names.queues} queues, the limit (store.queues_max)"
        put.error = Full(refused)
        return None

    def _refusal(self, put: QueuePut, size: int, held: int) -> str:
        if 0 < put.queue_bytes_max < held:
            return f"the queue is at its limit of {put.queue_bytes_max} bytes (bytes_max in its rule)"
        return self._room.refuses(size) or self._names.budget.refuses(put.realm, size)

    def _has_expired(self, queue: QueueRow, number: int, by_ms: int) -> bool:
        key = queue.realm.number, queue.number, queue.generation, number
        return by_ms > 0 and self._connection.execute(_EXPIRED, (*key, by_ms)).fetchone() is not None

    def _repeated(self, queue: QueueRow, put: QueuePut) -> bool:
        put.number = is_known(put, self._keys.find(queue.number, put.key, put.key_until_ms - put.at_ms))
        return put.number > 0

    def _write_puts(self) -> None:
        if self._rows:
            _WRITE.run(self._connection, self._rows)
            self._rows.clear()

    def _settle_collected(self) -> None:
        """Apply the buffered settlements to the messages that exist, and update the counters."""
        if not self._settled:
            return
        table = DEAD_MESSAGES if self._action in (REVIVED, REMOVED) else MESSAGES
        keys = []
        for queue, settlement in self._settled.values():
            generation = queue.dead_generation if table is DEAD_MESSAGES else queue.generation
            keys.append((queue.realm.number, queue.number, generation, settlement.number))
        numbers = [int(settlement) for settlement in _FIND[table].texts(self._connection, keys)]
        found = []
        for index, (queue, settlement) in enumerate(self._settled.values()):
            row = numbers[2 * index]
            if not row:
                settlement.error = NotFound(_missing(settlement))
                continue
            found.append((row, queue, settlement))
            self._count(queue, numbers[2 * index + 1] + OVERHEAD_BYTES)
        self._settled.clear()
        self._write_settled(table, found)

    def _count(self, queue: QueueRow, size: int) -> None:
        """Update the queue's counters for one settled message of ``size`` bytes."""
        action = self._action
        if action == RETRY:
            return
        if not queue.changed:
            self._names.touch_queue(queue)
        if action in (ACKED, REMOVED):
            self._names.budget.add(queue.realm.name, -size)
        waiting = {ACKED: -1, DEAD: -1, REVIVED: 1, REMOVED: 0}[action]
        dead = {ACKED: 0, DEAD: 1, REVIVED: -1, REMOVED: -1}[action]
        queue.waiting += waiting
        queue.waiting_bytes += waiting * size
        queue.dead += dead
        queue.dead_bytes += dead * size

    def _write_settled(self, table: str, found: list[tuple[int, QueueRow, QueueSettlement]]) -> None:
        """Apply the action of the buffered settlements to the (row ID, queue, settlement) entries in ``found``."""
        connection = self._connection
        if self._action == RETRY:
            _POSTPONE.run(connection, [(row, each.deliveries, each.due_ms) for row, _, each in found])
            return
        if self._action == DEAD:
            rows = [(row, each.deliveries, queue.dead_generation, each.reason) for row, queue, each in found]
            _DEAD_LETTER.run(connection, rows)
        elif self._action == REVIVED:
            _REVIVE.run(connection, [(row, each.due_ms, queue.generation) for row, queue, each in found])
        _REMOVE[table].run(connection, [(row,) for row, _, _ in found])


def _missing(settle: QueueSettlement) -> str:
    return f"there is no message {settle.number} in queue {settle.queue}"
