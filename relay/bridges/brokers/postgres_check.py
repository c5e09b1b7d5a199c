"""Checks that a PostgreSQL server has the version, tables and privileges that an outbox needs. It changes no data."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Final

import attrs
import psycopg
from psycopg import sql

from relay.bridges.brokers.postgres_session import (
    DELETE_ROWS,
    SELECT_ROWS,
    SET_ASIDE_ROW,
    OutboxSession,
    summarize_error,
)
from relay.config.bridges import Bridge

VERSION_MIN: Final = 12
"""The first version with the setting ``tcp_user_timeout``."""

# A row is visible if it passes any permissive policy and all restrictive ones. "r" is SELECT, and "d" is DELETE.
_ROW_SECURITY: Final = """
    SELECT row_security_active({table_name}::regclass), bool_and(shows_all), bool_and(shows_some) FROM (
        SELECT coalesce(bool_or(polpermissive AND rule = 'true') AND bool_and(polpermissive OR rule = 'true'), false),
            coalesce(bool_or(polpermissive AND rule <> 'false') AND bool_and(polpermissive OR rule <> 'false'), false)
        FROM unnest(ARRAY['r', 'd']) AS command LEFT JOIN (
            SELECT polcmd::text, polpermissive, pg_get_expr(polqual, polrelid) AS rule FROM pg_policy
            WHERE polrelid = {table_name}::regclass AND EXISTS (
                SELECT FROM unnest(polroles) AS role
                WHERE CASE role WHEN 0 THEN true ELSE pg_has_role(role, 'USAGE') END
            )
        ) AS policies ON polcmd IN (command, '*')
        GROUP BY command
    ) AS commands (shows_all, shows_some)
"""
_MAY_CREATE_TABLE: Final = """
    SELECT coalesce(bool_or(has_schema_privilege(oid, 'CREATE')), false) FROM pg_namespace
    WHERE nspname = coalesce({schema}, current_schema())
"""


@attrs.frozen
class SetupProblem:
    """Something that an outbox needs, and that the database lacks.

    Attributes:
        message: The cause and the remedy. It names tables, but neither the server nor the login.
        prevents_reading: Whether no row can be sent until it is solved.
        may_be_intended: Whether a working outbox can have it too, so that it does not make the node unhealthy.
    """

    message: str
    prevents_reading: bool = False
    may_be_intended: bool = False


def check_postgres(bridge: Bridge) -> list[SetupProblem]:
    """Connect to a bridge's database, and return the cause and remedy of each problem. This blocks.

    Args:
        bridge: A valid entry of ``bridges`` of the kind ``postgres``, whose secrets have been resolved.
    """
    problems: list[SetupProblem] = []
    for source in bridge.sources:
        try:
            session = OutboxSession(bridge, source)
            with closing(session.connection):
                problems += find_setup_problems(session)
        except psycopg.Error as error:
            message = f"cannot use the database: {summarize_error(error)}; check dsn, and that the server is up"
            problems.append(SetupProblem(message, prevents_reading=True))
            break
    return problems


def find_setup_problems(session: OutboxSession) -> list[SetupProblem]:
    """Return what the database lacks. This ends the session's open transaction. Raises ``psycopg.Error``."""
    version = session.connection.info.server_version // 10_000
    if version < VERSION_MIN:
        return [SetupProblem(f"PostgreSQL {version} is too old; upgrade it to {VERSION_MIN} or later", True)]

    session.begin()
    time_problems = list(_check_created_at(session))  # This decides what the next check has to plan.
    problems = list(_check_table(session))
    if not problems:
        problems += time_problems
        problems += _check_row_security(session)
        problems += _check_dead_table(session)
    session.execute("ROLLBACK")
    return problems


def _check_table(session: OutboxSession) -> Iterator[SetupProblem]:
    table = ".".join(session.table)
    error = _explain(session, SELECT_ROWS, payload_chars_max=0, condition=sql.SQL("true"), rows_max=0, bytes_max=0)
    error = error or _explain(session, DELETE_ROWS, ids="{}")
    if error is None:
        return

    if isinstance(error, psycopg.errors.InsufficientPrivilege):
        remedy = f"grant relay's role SELECT and DELETE on {table}, and USAGE on its schema"
    elif isinstance(error, psycopg.errors.UndefinedTable):
        remedy = "create it with Outbox.create_table(), or correct topic or dsn"
    else:
        remedy = "it needs the columns id, method, payload and partition, as Outbox.create_table() defines them"
    yield SetupProblem(f"cannot use the table {table}: {summarize_error(error)}; {remedy}", prevents_reading=True)


def _check_created_at(session: OutboxSession) -> Iterator[SetupProblem]:
    if not session.detect_created_at():
        table = ".".join(session.table)
        yield SetupProblem(
            f"after a restore or a failover, new rows of {table} can be mistaken for earlier ones; run ALTER TABLE "
            f"{table} ADD created_at timestamptz NOT NULL DEFAULT now()"
        )


def _check_row_security(session: OutboxSession) -> Iterator[SetupProblem]:
    # Turning row_security off would also stop the sources that work through a policy.
    [(is_active, shows_all, shows_some)] = session.execute(_ROW_SECURITY)
    if is_active and not shows_all:
        table = ".".join(session.table)
        yield SetupProblem(
            f"row-level security can hide rows of {table} from relay, which then never sends them; give relay's role "
            f"BYPASSRLS, or run CREATE POLICY relay ON {table} TO <role> USING (true) and exempt it from restrictive "
            "policies",
            may_be_intended=shows_some,  # For example, each region's relay may send only that region's rows.
        )


def _check_dead_table(session: OutboxSession) -> Iterator[SetupProblem]:
    dead_table = ".".join(session.dead_table)
    cause = f"cannot move malformed rows to {dead_table} (dead_topic)"
    error = _explain(session, SET_ASIDE_ROW, id=0, reason="")
    if isinstance(error, psycopg.errors.UndefinedTable):
        schema = session.dead_table[0] if len(session.dead_table) > 1 else None
        [(may_create,)] = session.execute(_MAY_CREATE_TABLE, schema=schema)
        if not may_create:
            yield SetupProblem(f"{cause}: it does not exist; create it, or grant relay's role CREATE on its schema")
    elif isinstance(error, psycopg.errors.InsufficientPrivilege):
        yield SetupProblem(
            f"{cause}: {summarize_error(error)}; grant relay's role INSERT on it, and USAGE on its schema"
        )
    elif error is not None:
        remedy = "it needs the columns id, method, payload, partition and reason"
        yield SetupProblem(f"{cause}: {summarize_error(error)}; {remedy}")


def _explain(session: OutboxSession, template: str, **values: object) -> psycopg.ProgrammingError | None:
    """Plan a statement without executing it, which checks its names and privileges. Return the error, if any."""
    try:
        session.execute(f"SAVEPOINT explained; EXPLAIN {template}", **values)
    except psycopg.ProgrammingError as error:
        session.execute("ROLLBACK TO explained")
        return error
    return None
