"""Reads and deletes the rows of an application's outbox table in PostgreSQL.

There is no cursor, because transactions commit in another order than that of their IDs. Each query reads the oldest
rows that are still in the table, or those after the rows that wait (see ``postgres_waiting``). A batch is read, sent
and deleted in one transaction, which holds the table's lock.

On a direct connection, the first node to get the lock keeps it for its session, so that a partition's messages stay on
one node even if the nodes have separate queues. Through a pooler, the nodes take turns.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import starmap
from typing import Any, Final, NamedTuple

import msgspec
import psycopg
from psycopg import sql
from zope.interface import implementer

from relay.bridges.brokers.endpoints import WorkerThread
from relay.bridges.brokers.interfaces import BrokerError, ConnectionParams, IBrokerConnection
from relay.bridges.brokers.postgres_check import SetupProblem, find_setup_problems
from relay.bridges.brokers.postgres_session import (
    DELETE_ROWS,
    SELECT_ROWS,
    SET_ASIDE_ROW,
    OutboxSession,
    dead_table_name,
    summarize_error,
)
from relay.config.bridges import Bridge, Source
from relay.util.fork_descriptors import mark_descriptor

LOCK_CLASS: Final = int.from_bytes(b"rlay")
"""The first half of the advisory lock's key. The second half is the table's OID.

The locks of sessions and of transactions exclude each other.
"""
IDLE_SESSION_TIMEOUT_VERSION: Final = 140_000
BATCH_BYTES_MAX: Final = 8 << 20
"""A batch ends with the row that takes its payloads to this size."""
ROWS_MAX: Final = 10_000

_SUM_UP_IDS: Final = "SELECT count(*), coalesce(sum(id), 0) FROM {table} WHERE id <= {last_id}"
_LIST_IDS: Final = "SELECT coalesce(string_agg(id::text, ' '), '') FROM {table} WHERE id <= {last_id}"
_TRY_LOCK: Final = "SELECT pg_try_advisory_xact_lock({lock_class}, {table_name}::regclass::oid::int)"
_LOCK_FOR_SESSION: Final = "SELECT pg_advisory_lock({lock_class}, {table_name}::regclass::oid::int)"
_CREATE_DEAD_TABLE: Final = """
    CREATE TABLE {dead_table} (
        id bigint, method text, payload text, partition bigint, reason text, failed_at timestamptz DEFAULT now()
    )
"""


class OutboxRow(msgspec.Struct, gc=False):
    """A request that an application has committed.

    Attributes:
        key: The IDs of the row and of its transaction, and the time at which that began. Unlike ``id``, it stays unique
            if the sequence is restarted, or the database is restored.
        age_s: How long ago its transaction began, or 0 if the table does not say.
        realm: The realm that it is for. The source takes this from the payload.
    """

    id: int
    key: str
    partition: int
    method: str
    payload: str
    age_s: float = 0.0
    realm: str = ""

    @property
    def lane(self) -> tuple[str, int]:
        """Its realm and partition, within which rows keep their order."""
        return self.realm, self.partition

    @property
    def transaction(self) -> str:
        """Identifies the transaction that has written the row."""
        return self.key.rpartition("/")[2]


class Batch(NamedTuple):
    """Some rows, in the order of their IDs. ``is_last`` says that no limit has cut them short."""

    rows: list[OutboxRow]
    is_last: bool


@implementer(IBrokerConnection)
class OutboxTable:
    """One connection to an outbox table. Await its methods one at a time; they fail with ``BrokerError``.

    Attributes:
        is_pooled: Whether the open connection leads through a pooler.
        can_listen: Whether it can receive notifications, which a pooler in transaction mode prevents.
    """

    _session: OutboxSession

    def __init__(self, params: ConnectionParams, bridge: Bridge, config: Source) -> None:
        self._bridge = bridge
        self._config = config
        self._thread = WorkerThread(params.reactor, f"postgres {config.name}")
        self._is_connected = False
        self.is_pooled = False
        self.can_listen = True
        self._has_session_lock = False
        self._rows_max = ROWS_MAX

    async def open(self) -> None:
        """Connect to the database."""
        await self._in_thread(self._connect)

    async def close(self) -> None:
        """Disconnect, which releases the lock."""
        await self._thread.call(self._disconnect, last=True)

    async def find_setup_problems(self) -> list[SetupProblem]:
        """Return what the database lacks."""
        return await self._in_thread(partial(find_setup_problems, self._session))

    async def wait_for_notification(self, wait_s: float) -> None:
        """Wait for up to ``wait_s``, and discard the notifications so far."""
        await self._in_thread(partial(self._discard_notifications, wait_s))

    async def lock_and_read(self, after_id: int | None, rows_max: int, payload_chars_max: int) -> Batch | None:
        """Start a transaction that holds the lock, and return the oldest rows. Long payloads are truncated.

        Args:
            after_id: Skip the rows up to this one.

        Returns:
            None if another node has the lock. No transaction is open then.
        """
        return await self._in_thread(partial(self._lock_and_read, after_id, rows_max, payload_chars_max))

    async def read(self, ids: Sequence[int], payload_chars_max: int) -> list[OutboxRow]:
        """Return the first of these rows, as many as fit into a batch. The lock must be held."""
        values = {
            "condition": sql.SQL("id = ANY({}::bigint[])").format(_format_array(ids)),
            "rows_max": len(ids),
            "payload_chars_max": payload_chars_max,
            "bytes_max": BATCH_BYTES_MAX,
        }
        return await self._in_thread(lambda: list(starmap(OutboxRow, self._session.execute(SELECT_ROWS, **values))))

    async def list_ids_unless(self, last_id: int, expected_count: int, expected_sum: int) -> set[int] | None:
        """Return the IDs of all rows up to ``last_id``, or None if their number and their sum are as expected."""
        return await self._in_thread(partial(self._list_ids_unless, last_id, (expected_count, expected_sum)))

    async def delete(self, ids: Sequence[int], *, commit: bool = False) -> None:
        """Delete rows. If ``commit`` is true, the same round trip also ends the transaction."""
        execute = self._session.execute_and_commit if commit else self._session.execute
        deleted = await self._in_thread(lambda: execute(DELETE_ROWS, ids=_format_array(ids)).rowcount)
        if not deleted:
            raise BrokerError(f"no row of {self._config.topic} was deleted; check for other readers and row policies")

    async def commit(self, reason_by_id: Mapping[int, str], *, keep_lock: bool) -> None:
        """Move malformed rows to the dead-letter table, which is created if necessary, and commit.

        Args:
            keep_lock: Whether this node should also read the next batch. With a pooler, that takes a new transaction.
        """
        await self._in_thread(partial(self._commit, reason_by_id, keep_lock))

    async def _in_thread[T](self, function: Callable[[], T]) -> T:
        try:
            return await self._thread.call(function)
        except psycopg.Error as error:
            raise BrokerError(summarize_error(error)) from None

    # --- called in the connection's thread

    def _connect(self) -> None:
        self._session = OutboxSession(self._bridge, self._config)
        self._is_connected = True
        mark_descriptor(self._session.connection.fileno())  # The outbox's lock lasts as long as the connection.
        self.is_pooled = self._session.is_pooled()
        if self.is_pooled and self._config.notify_channel:
            self.can_listen = self._session.has_own_server()
            if self.can_listen:
                self._listen()

    def _listen(self) -> None:
        self._session.execute("LISTEN {channel}", channel=sql.Identifier(self._config.notify_channel))

    def _disconnect(self) -> None:
        if self._is_connected:
            self._session.connection.close()

    def _lock_for_session(self) -> None:
        """Keep the lock that the open transaction holds until the connection ends, and listen for notifications."""
        session = self._session
        # The server must end the session of a node that hangs or is cut off, so that another node gets the lock.
        limits_s = {"tcp_keepalives_idle": session.timeout_s, "tcp_user_timeout": session.timeout_s}
        if session.connection.info.server_version >= IDLE_SESSION_TIMEOUT_VERSION:
            limits_s["idle_session_timeout"] = session.idle_timeout_s
        for name, limit_s in limits_s.items():
            session.execute("SELECT set_config({name}, {value}, false)", name=name, value=f"{limit_s}s")

        session.execute(_LOCK_FOR_SESSION, lock_class=LOCK_CLASS)
        self._has_session_lock = True
        if self._config.notify_channel:
            self._listen()

    def _try_lock(self) -> bool:
        [(is_locked,)] = self._session.begin(_TRY_LOCK, lock_class=LOCK_CLASS)
        if not is_locked:
            self._session.execute("ROLLBACK")
        return bool(is_locked)

    def _discard_notifications(self, wait_s: float) -> None:
        list(self._session.connection.notifies(timeout=wait_s, stop_after=1))

    def _list_ids_unless(self, last_id: int, expected: tuple[int, int]) -> set[int] | None:
        if self._session.execute(_SUM_UP_IDS, last_id=last_id).fetchone() == expected:
            return None
        [(ids,)] = self._session.execute(_LIST_IDS, last_id=last_id)
        return set(map(int, ids.split()))

    def _lock_and_read(self, after_id: int | None, rows_max: int, payload_chars_max: int) -> Batch | None:
        if self._config.notify_channel:
            # They are about rows that this query finds, and would pile up for as long as there is a backlog.
            self._discard_notifications(0)
        rows_max = min(rows_max, self._rows_max)
        records = self._lock_and_select(
            payload_chars_max=payload_chars_max,
            condition=sql.SQL("true") if after_id is None else sql.SQL("id > {}").format(after_id),
            rows_max=rows_max,
            bytes_max=BATCH_BYTES_MAX,
        )
        if records is None:
            return None
        rows = list(starmap(OutboxRow, records))

        # The server reads the rows beyond the limit in bytes too, in order to measure them.
        is_cut_short = sum(len(row.payload.encode()) for row in rows) >= BATCH_BYTES_MAX
        self._rows_max = len(rows) if is_cut_short else min(2 * self._rows_max, ROWS_MAX)
        return Batch(rows, is_last=not is_cut_short and len(rows) < rows_max)

    def _lock_and_select(self, **values: object) -> list[Any] | None:
        """Begin a transaction and return the result of ``SELECT_ROWS``, or None if another node has the lock."""
        session = self._session
        if not self._has_session_lock:
            if not self._try_lock():
                return None
            if not self.is_pooled:
                self._lock_for_session()
            return session.execute(SELECT_ROWS, **values).fetchall()

        # The session's lock is not enough: a table that has been replaced has a new OID, which another node can lock.
        [(is_locked,)], records = session.begin_and_fetch(
            f"{_TRY_LOCK}; {SELECT_ROWS}", lock_class=LOCK_CLASS, **values
        )
        if is_locked:
            return records
        session.execute("ROLLBACK")
        self._has_session_lock = False
        return None

    def _commit(self, reason_by_id: Mapping[int, str], keep_lock: bool) -> None:
        session = self._session
        if reason_by_id:
            session.execute("SAVEPOINT deleted")
            try:
                self._set_aside(reason_by_id)
            except psycopg.Error as error:
                # The delivered rows would otherwise be sent again.
                session.execute("ROLLBACK TO deleted; COMMIT")
                cause = f"cannot move malformed rows to {dead_table_name(self._config)} (dead_topic)"
                raise BrokerError(f"{cause}: {summarize_error(error)}") from None

        if keep_lock and self.is_pooled:
            self._try_lock()
        else:
            session.execute("COMMIT")

    def _set_aside(self, reason_by_id: Mapping[int, str]) -> None:
        # IF NOT EXISTS would need the CREATE privilege even if the table exists.
        [(exists,)] = self._session.execute("SELECT to_regclass({dead_table_name}) IS NOT NULL")
        if not exists:
            self._session.execute(_CREATE_DEAD_TABLE)
        for row_id, reason in reason_by_id.items():
            # A reason may quote characters that the database cannot store, such as NUL.
            self._session.execute(SET_ASIDE_ROW, id=row_id, reason=reason.encode("unicode_escape").decode())


def _format_array(numbers: Sequence[int]) -> str:
    """Return an array literal, which is cheaper than having psycopg adapt each item of a list."""
    return "{" + ",".join(map(str, numbers)) + "}"
