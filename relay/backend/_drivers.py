"""Executes a statement on a connection of any supported database library, without importing the others."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable
from typing import Any, Final

from relay.errors import ConfigError

_RAW_CURSORS: Final = ("RawCursor", "AsyncRawCursor")
"""The cursor classes of psycopg that take PostgreSQL's own placeholders."""


def execute(connection: Any, template: str, **values: object) -> Awaitable[None] | None:
    """Execute a statement whose parameters are written as ``{name}``, in the order of ``values``.

    Return an awaitable if the connection is asynchronous.
    """
    libraries = {base.__module__.partition(".")[0] for base in connection.__class__.__mro__}
    if "asyncpg" in libraries:
        result = _execute_with_asyncpg(connection, template, values)
    elif "sqlalchemy" in libraries and not hasattr(connection, "cursor"):
        result = _execute_with_sqlalchemy(connection, template, values)
    else:
        result = _execute_with_cursor(connection, template, values)
    return _discard_result(result) if inspect.isawaitable(result) else None


def _execute_with_asyncpg(connection: Any, template: str, values: dict[str, object]) -> object:
    if hasattr(connection, "acquire"):
        raise ConfigError("connection: a pool would write outside your transaction; pass the connection that it lent")
    return connection.execute(_with_numbered_placeholders(template, values), *values.values())


def _with_numbered_placeholders(template: str, values: dict[str, object]) -> str:
    return template.format_map({name: f"${position}" for position, name in enumerate(values, 1)})


def _execute_with_sqlalchemy(connection: Any, template: str, values: dict[str, object]) -> object:
    from sqlalchemy import text

    if not hasattr(connection, "execute"):
        raise ConfigError("connection: expected a Session or Connection of SQLAlchemy, not an engine or sessionmaker")
    placeholders = {name: f":{name}" for name in values}
    statement = text(template.format_map(placeholders))
    bind = _implied_bind(connection, statement)
    if bind is None:
        return connection.execute(statement, values)
    return connection.execute(statement, values, bind_arguments={"bind": bind})


def _implied_bind(connection: Any, statement: object) -> object:
    """Return the engine of a ``Session(binds=...)``, which finds none for plain SQL, or None if it is not needed."""
    from sqlalchemy.exc import UnboundExecutionError

    session = connection() if hasattr(connection, "session_factory") else connection  # A scoped session is a proxy.
    session = getattr(session, "sync_session", session)
    binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", None)  # Private before 2.1.
    if not binds:
        return None

    try:
        session.get_bind(clause=statement)
    except UnboundExecutionError:
        engine, *others = set(binds.values())
        if others:
            raise ConfigError(
                "connection: the session is bound to several databases; pass its connection to the one with the "
                'outbox, such as session.connection(bind_arguments={"mapper": Order})'
            ) from None
        return engine
    return None


def _execute_with_cursor(connection: Any, template: str, values: dict[str, object]) -> object:
    cursor = connection.cursor()
    if any(base.__name__ in _RAW_CURSORS for base in type(cursor).__mro__):
        statement = _with_numbered_placeholders(template, values)
    else:
        statement = template.format_map(dict.fromkeys(values, "%s"))
    parameters = tuple(values.values())
    if hasattr(cursor, "__aenter__") and not hasattr(cursor, "__enter__"):
        return _execute_with_async_cursor(cursor, statement, parameters)
    with cursor as entered:
        entered.execute(statement, parameters)
    return None


async def _execute_with_async_cursor(cursor: Any, statement: str, parameters: tuple[object, ...]) -> None:
    async with cursor:
        await cursor.execute(statement, parameters)


async def _discard_result(result: Awaitable[object]) -> None:
    await result
