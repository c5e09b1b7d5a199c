"""Reads and deletes the rows of an application's outbox table in PostgreSQL.

There is no cursor, because transactions commit in another order than that of their IDs. Each query reads the oldest
rows that are still in the table.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

import msgspec
import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict
from psycopg.rows import args_row
from zope.interface import implementer

from relay.bridges.brokers.endpoints import WorkerThread
from relay.bridges.brokers.interfaces import IDLE_S, BrokerError, ConnectionParams, IBrokerConnection
from relay.config.bridges import Source

T = TypeVar("T")

LOCK_CLASS: Final = int.from_bytes(b"rlay")
"""The first half of the advisory lock's key. The second half is the table's OID."""
IDLE_SESSION_TIMEOUT_VERSION: Final = 140_000

_SELECT: Final = """
    SELECT id, id || '/' || xmin, coalesce(partition, 0), coalesce(method, ''), coalesce(left(payload::text, %s), '')
    FROM {table} WHERE coalesce(partition, 0) <> ALL(%s::bigint[]) ORDER BY id LIMIT %s
"""
_DELETE: Final = "DELETE FROM {table} WHERE id = ANY(%s::bigint[])"
_CREATE_DEAD_TABLE: Final = """
    CREATE TABLE {dead_table} (
        id bigint, method text, payload text, partition bigint, reason text, failed_at timestamptz DEFAULT now()
    )
"""
_SET_ASIDE: Final = """
    WITH failed AS (DELETE FROM {table} WHERE id = %s RETURNING id, method, payload::text, partition)
    INSERT INTO {dead_table} (id, method, payload, partition, reason) SELECT *, %s FROM failed
"""


class OutboxRow(msgspec.Struct, frozen=True):
    """A request that an application has committed.

    Attributes:
        key: The IDs of the row and of its transaction. Unlike ``id``, it stays unique if the sequence is restarted.
    """

    id: int
    key: str
    partition: int
    method: str
    payload: str


def is_valid_dsn(dsn: str) -> bool:
    """Return whether libpq can parse a connection string. Its own message is not used, as it may quote the password."""
    try:
        conninfo_to_dict(dsn)
    except psycopg.ProgrammingError:
        return False
    return True


@implementer(IBrokerConnection)
class OutboxTable:
    """One connection to an outbox table. Await its methods one at a time; they fail with ``BrokerError``."""

    _connection: psycopg.Connection[Any]

    def __init__(self, params: ConnectionParams, config: Source, dsn: str) -> None:
        self._params = params
        self._config = config
        self._dsn = dsn
        self.dead_table_name = config.dead_topic or f"{config.topic}_failed"
        self._table = sql.Identifier(*config.topic.split("."))
        self._dead_table = sql.Identifier(*self.dead_table_name.split("."))
        self._thread = WorkerThread(params.reactor, f"postgres {config.name}")
        self._is_connected = False

    async def open(self) -> None:
        """Connect to the database."""
        await self._in_thread(self._connect)

    async def close(self) -> None:
        """Disconnect, which releases the lock."""
        await self._thread.call(self._disconnect, last=True)

    async def try_lock(self) -> bool:
        """Become the table's only reader until the connection ends. Return False if it already has a reader."""
        return await self._in_thread(self._try_lock)

    async def read(self, skipped_partitions: Sequence[int], payload_chars_max: int, wait_s: float) -> list[OutboxRow]:
        """Wait up to ``wait_s`` for a notification, and then return the oldest rows. Long payloads are truncated."""
        return await self._in_thread(partial(self._read, skipped_partitions, payload_chars_max, wait_s))

    async def delete(self, ids: Sequence[int]) -> None:
        """Delete rows."""
        deleted = await self._in_thread(lambda: self._execute(_DELETE, _format_array(ids)).rowcount)
        if not deleted:
            raise BrokerError(f"no row of {self._config.topic} was deleted; check for other readers and row policies")

    async def set_aside(self, reason_by_id: Mapping[int, str]) -> None:
        """Move rows to the dead-letter table, which is created if necessary."""
        try:
            await self._in_thread(partial(self._set_aside, reason_by_id))
        except BrokerError as error:
            raise BrokerError(f"cannot move malformed rows to {self.dead_table_name} (dead_topic): {error}") from None

    async def _in_thread(self, function: Callable[[], T]) -> T:
        try:
            return await self._thread.call(function)
        except psycopg.Error as error:
            raise BrokerError(str(error).partition("\n")[0]) from None

    # --- called in the connection's thread

    def _connect(self) -> None:
        timeout_s = math.ceil(self._params.broker.timeout_s)
        self._connection = psycopg.connect(
            self._dsn,
            autocommit=True,
            # A plan that was prepared while the table was empty would scan the whole of a later backlog.
            prepare_threshold=None,
            client_encoding="utf8",
            fallback_application_name=self._params.shared_name,
            target_session_attrs="read-write",
            connect_timeout=timeout_s,
            keepalives_idle=timeout_s,
            tcp_user_timeout=timeout_s * 1000,
        )
        self._is_connected = True

        # The server must end the session of a node that hangs or is cut off, so that another node gets the lock.
        limits_s = {"statement_timeout": timeout_s, "tcp_keepalives_idle": timeout_s, "tcp_user_timeout": timeout_s}
        if self._connection.info.server_version >= IDLE_SESSION_TIMEOUT_VERSION:
            limits_s["idle_session_timeout"] = 2 * (timeout_s + math.ceil(IDLE_S))
        for name, limit_s in limits_s.items():
            self._execute("SELECT set_config(%s, %s, false)", name, f"{limit_s}s")

    def _disconnect(self) -> None:
        if self._is_connected:
            self._connection.close()

    def _try_lock(self) -> bool:
        query = "SELECT pg_try_advisory_lock(%s, %s::regclass::oid::int)"
        [(is_locked,)] = self._execute(query, LOCK_CLASS, self._table.as_string(self._connection))
        if is_locked and self._config.notify_channel:
            self._connection.execute(sql.SQL("LISTEN {}").format(sql.Identifier(self._config.notify_channel)))
        return bool(is_locked)

    def _read(self, skipped_partitions: Sequence[int], payload_chars_max: int, wait_s: float) -> list[OutboxRow]:
        # This also empties psycopg's backlog of notifications, so it is needed even if there is no wait.
        list(self._connection.notifies(timeout=wait_s, stop_after=1))
        cursor = self._execute(_SELECT, payload_chars_max, _format_array(skipped_partitions), self._config.batch_max)
        cursor.row_factory = args_row(OutboxRow)
        return cursor.fetchall()

    def _set_aside(self, reason_by_id: Mapping[int, str]) -> None:
        # IF NOT EXISTS would need the CREATE privilege even if the table exists.
        [(existing_table,)] = self._execute("SELECT to_regclass(%s)", self._dead_table.as_string(self._connection))
        if existing_table is None:
            self._execute(_CREATE_DEAD_TABLE)
        for row_id, reason in reason_by_id.items():
            # A reason may quote characters that the database cannot store, such as NUL.
            self._execute(_SET_ASIDE, row_id, reason.encode("unicode_escape").decode())

    def _execute(self, template: str, *values: object) -> psycopg.Cursor[Any]:
        query = sql.SQL(template).format(table=self._table, dead_table=self._dead_table)
        return self._connection.execute(query, values)


def _format_array(numbers: Sequence[int]) -> str:
    """Return an array literal, which is cheaper than having psycopg adapt each item of a list."""
    return "{" + ",".join(map(str, numbers)) + "}"
