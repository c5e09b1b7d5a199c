"""Executes a statement on a connection of any supported database library, without importing the others."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable
from typing import Any

from relay.errors import ConfigError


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
    placeholders = {name: f"${position}" for position, name in enumerate(values, 1)}
    return connection.execute(template.format_map(placeholders), *values.values())


def _execute_with_sqlalchemy(connection: Any, template: str, values: dict[str, object]) -> object:
    from sqlalchemy import text

    if not hasattr(connection, "execute"):
        raise ConfigError("connection: expected a Session or Connection of SQLAlchemy, not an engine or sessionmaker")
    placeholders = {name: f":{name}" for name in values}
    return connection.execute(text(template.format_map(placeholders)), values)


def _execute_with_cursor(connection: Any, template: str, values: dict[str, object]) -> object:
    statement = template.format_map(dict.fromkeys(values, "%s"))
    parameters = tuple(values.values())
    cursor = connection.cursor()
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
