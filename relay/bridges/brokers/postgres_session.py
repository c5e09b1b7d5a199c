"""A blocking connection to an outbox's database that works through a pooler in transaction mode.

Such a pooler lends a server connection to each transaction, and then to other clients. Every setting and lock must then
end with its transaction, and no statement may be prepared.
"""

from __future__ import annotations

import math
import selectors
from contextlib import closing
from functools import partial
from typing import Any, Final

import psycopg
from psycopg import sql

from relay.bridges.brokers.interfaces import IDLE_S
from relay.bridges.brokers.postgres_dsn import parse_dsn
from relay.bridges.brokers.postgres_trust import trust_parameters
from relay.config.bridges import Bridge, Source

PROBE_ROUNDS: Final = 10
PROBE_WAIT_S: Final = 0.05

_TLS_REMEDIES: Final = {
    "server does not support SSL": "turn on the server's TLS, or, if you trust the network, put sslmode=disable in dsn",
    "certificate verify failed": "name the file of the server's CA certificate in dsn, with sslrootcert=FILE",
    "does not match host name": "use a name from the certificate, or put sslmode=verify-ca and sslrootcert=FILE in dsn",
}
"""By a part of libpq's message, because a failed connection has no error code."""

_NO_TIME: Final = sql.SQL("NULL::timestamptz")
_HAS_CREATED_AT: Final = """
    SELECT FROM pg_attribute WHERE attrelid = to_regclass({table_name}) AND attname = 'created_at'
        AND atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype)
        AND has_column_privilege(attrelid, attnum, 'SELECT')
"""
_SERVER_PID: Final = "SELECT pg_backend_pid()"
# At a stricter isolation level, the snapshot would be older than the lock, and show rows that have been sent. The last
# two limits end the transaction of a node that hangs or is cut off, so that another node gets the lock.
_BEGIN: Final = """
    BEGIN ISOLATION LEVEL READ COMMITTED;
    SET LOCAL statement_timeout = {timeout_ms};
    SET LOCAL tcp_user_timeout = {timeout_ms};
    SET LOCAL idle_in_transaction_session_timeout = {idle_timeout_ms};
"""
# A restore or a failover puts ``id`` and ``xmin`` back, so only the time keeps a key unique. That time also identifies
# a transaction, whose savepoints each have their own ``xmin``.
SELECT_ROWS: Final = """
    WITH oldest AS (
        SELECT id, concat_ws('/', id, xmin, extract(epoch FROM {created_at})) AS key,
            coalesce(partition, 0) AS partition, coalesce(left(method::text, 100), '') AS method,
            coalesce(left(payload::text, {payload_chars_max}), '') AS payload,
            extract(epoch FROM clock_timestamp() - greatest(least({created_at}, now()), 'epoch'))::float8 AS age_s
        FROM {table} WHERE {condition} ORDER BY id LIMIT {rows_max}
    ), measured AS (
        SELECT *, sum(octet_length(payload)) OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) AS total_bytes FROM oldest
    )
    SELECT id, key, partition, method, payload, age_s FROM measured
    WHERE total_bytes - octet_length(payload) < {bytes_max} ORDER BY id
"""
DELETE_ROWS: Final = "DELETE FROM {table} WHERE id = ANY({ids}::bigint[])"
SET_ASIDE_ROW: Final = """
    WITH failed AS (DELETE FROM {table} WHERE id = {id} RETURNING id, method, payload::text, partition)
    INSERT INTO {dead_table} (id, method, payload, partition, reason) SELECT *, {reason} FROM failed
"""


class OutboxSession:
    """Executes statements about one source's tables. The constructor connects. Any call may raise ``psycopg.Error``.

    Attributes:
        table: The outbox table's name, preceded by its schema if that is known.
        dead_table: The same for the dead-letter table.
        timeout_s: The time limit of a statement.
        idle_timeout_s: How long the server waits for a node that holds the lock.
    """

    def __init__(self, bridge: Bridge, source: Source) -> None:
        dsn = parse_dsn(str(bridge.dsn))
        self.table = _qualify(source.topic, dsn.schema)
        self.dead_table = _qualify(dead_table_name(source), dsn.schema)

        timeout_s = self.timeout_s = math.ceil(bridge.timeout_s)
        self.idle_timeout_s = 2 * (timeout_s + math.ceil(IDLE_S))
        # The limit is for each address, so half of the time remains for a second one.
        defaults = {"connect_timeout": math.ceil(timeout_s / 2)}
        required = {
            "client_encoding": "utf8",
            "fallback_application_name": f"{bridge.group}-{source.name}",
            "target_session_attrs": "read-write",
            "keepalives_idle": timeout_s,
            "tcp_user_timeout": timeout_s * 1000,
        }
        parameters: dict[str, Any] = {**defaults, **dsn.parameters, **trust_parameters(dsn.parameters), **required}
        self._connect = partial(psycopg.connect, autocommit=True, prepare_threshold=None, **parameters)
        self.connection = self._connect()

        table = sql.Identifier(*self.table)
        dead_table = sql.Identifier(*self.dead_table)
        self._placeholders = {
            "table": table,
            "table_name": table.as_string(self.connection),
            "dead_table": dead_table,
            "dead_table_name": dead_table.as_string(self.connection),
            "created_at": _NO_TIME,
            "timeout_ms": timeout_s * 1000,
            "idle_timeout_ms": self.idle_timeout_s * 1000,
        }

    def execute(self, template: str, **values: object) -> psycopg.Cursor[Any]:
        """Execute statements in one round trip, and return a cursor for the result of the last.

        ``values`` are quoted, and replace the template's placeholders, as do the names of the tables.
        """
        cursor = self._send(template, values)
        while cursor.nextset():
            pass
        return cursor

    def execute_and_commit(self, template: str, **values: object) -> psycopg.Cursor[Any]:
        """Execute one statement and commit, in one round trip. Return a cursor for the statement's result."""
        return self._send(f"{template}; COMMIT", values)

    def _send(self, template: str, values: dict[str, object]) -> psycopg.Cursor[Any]:
        return self.connection.execute(sql.SQL(template).format(**self._placeholders, **values))

    def begin(self, template: str = "", **values: object) -> psycopg.Cursor[Any]:
        """Commit the open transaction, if there is one, and execute ``template`` in a new one with time limits."""
        return self.execute(self._in_new_transaction(template), **values)

    def begin_and_fetch(self, template: str, **values: object) -> list[list[Any]]:
        """Like ``begin``, but return the rows of each query in ``template``."""
        cursor = self._send(self._in_new_transaction(template), values)
        results = []
        while cursor.nextset():  # The first result is never that of a query.
            if cursor.rownumber is not None:
                results.append(cursor.fetchall())
        return results

    def _in_new_transaction(self, template: str) -> str:
        is_open = self.connection.info.transaction_status != psycopg.pq.TransactionStatus.IDLE
        commit = "COMMIT;" if is_open else ""
        return commit + _BEGIN + template

    def detect_created_at(self) -> bool:
        """Return whether the table has the column ``created_at``, and let later statements use it if so."""
        has_column = bool(self.execute(_HAS_CREATED_AT).rowcount)
        self._placeholders["created_at"] = sql.Identifier("created_at") if has_column else _NO_TIME
        return has_column

    def is_pooled(self) -> bool:
        """Return whether the connection leads through a pooler, which makes up the process ID that it reports."""
        return self._server_pid() != self.connection.info.backend_pid

    def has_own_server(self) -> bool:
        """Return whether a pooler reserves a server connection for this session, as it does in session mode.

        A pooler does not tell its clients its mode. In transaction mode, however, it soon lends this session another
        server connection, or lends the same one to a second client.
        """
        own_pid = self._server_pid()
        try:
            other = self._connect()
        except psycopg.OperationalError:
            return False  # The pooler has no room for the second client, so its mode stays unknown.
        with closing(other):
            for _ in range(PROBE_ROUNDS):
                if _poll_server_pid(other) == own_pid:
                    return False
                # Ask twice, because a pooler may alternate between two server connections.
                if self._server_pid() != own_pid or self._server_pid() != own_pid:
                    return False
        return True

    def _server_pid(self) -> int:
        [(server_pid,)] = self.execute(_SERVER_PID)
        return int(server_pid)


def _poll_server_pid(connection: psycopg.Connection[Any]) -> int | None:
    """Return the ID of the process that serves ``connection``, or None if it is still waiting for a free one."""
    libpq = connection.pgconn
    if libpq.transaction_status != psycopg.pq.TransactionStatus.ACTIVE:
        libpq.send_query(_SERVER_PID.encode())
    with selectors.DefaultSelector() as selector:
        selector.register(libpq.socket, selectors.EVENT_READ)
        while libpq.is_busy():
            if not selector.select(PROBE_WAIT_S):
                return None
            libpq.consume_input()
    results = list(iter(libpq.get_result, None))
    value = results[0].get_value(0, 0) if results and results[0].ntuples else None
    return None if value is None else int(value)


def dead_table_name(source: Source) -> str:
    """Return the name of the table for a source's malformed rows."""
    return source.dead_topic or f"{source.topic}_failed"


def summarize_error(error: psycopg.Error) -> str:
    """Return the first line of an error, and the remedy if it is about TLS. The other lines may quote a row."""
    summary = str(error).partition("\n")[0]
    remedies = [remedy for cause, remedy in _TLS_REMEDIES.items() if cause in summary]
    return "; ".join([summary, *remedies])


def _qualify(table: str, schema: str) -> list[str]:
    parts = table.split(".")
    return [schema, table] if schema and len(parts) == 1 else parts
