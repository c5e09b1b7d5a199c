"""Schema of the ``logger.*`` operations, which change log levels at run time."""

from __future__ import annotations

from typing import Annotated, Final

from relay.admin.schema.base import NODE_FIELD, Operation, Reply, Request, field
from relay.config.node import Level

LOGGER: Final = r"^$|^\w+(\.\w+)*$"
FOR_S_MAX: Final = 7 * 86_400.0


class ListLoggers(Request, frozen=True, kw_only=True):
    """Request for the active log levels."""

    node: Annotated[str, NODE_FIELD] = ""


class SetLogger(Request, frozen=True, kw_only=True):
    """Request to override a logger's level."""

    logger: Annotated[
        str,
        field(
            1,
            "name of a logger, as shown at the start of log lines; also applies to its children; empty: the "
            "default level",
            pattern=LOGGER,
            max_length=255,
        ),
    ] = ""
    level: Annotated[Level, field(2, "lowest level to log")]
    for_s: Annotated[
        float,
        field(3, "restore the configured level after this many seconds; 0: never", ge=0, le=FOR_S_MAX),
    ] = 0.0
    node: Annotated[str, NODE_FIELD] = ""


class ResetLogger(Request, frozen=True, kw_only=True):
    """Request to restore a logger's configured level."""

    logger: Annotated[str, field(1, "name of the logger; empty: the default level", pattern=LOGGER, max_length=255)] = (
        ""
    )
    node: Annotated[str, NODE_FIELD] = ""


class LoggerShown(Reply, frozen=True, kw_only=True):
    """The level of one logger."""

    logger: Annotated[str, field(1, "name of the logger; empty: the default level")]
    level: Annotated[str, field(2, "lowest level that is logged")]
    configured: Annotated[str, field(3, "the level in the configuration; empty: none")] = ""
    until_at_ms: Annotated[int, field(4, "when the override expires, Unix time in ms; 0: never")] = 0


class LoggersShown(Reply, frozen=True, kw_only=True):
    """A node's log levels."""

    loggers: Annotated[tuple[LoggerShown, ...], field(1, "loggers that have their own level, by name")]
    names: Annotated[tuple[str, ...], field(2, "loggers that have emitted an event, even a filtered one")] = ()


LIST_LOGGERS: Final = Operation(
    name="logger.list",
    about="Show the active log levels, by logger.",
    request=ListLoggers,
    reply=LoggersShown,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
SET_LOGGER: Final = Operation(
    name="logger.set",
    about="Change a logger's level, temporarily or until the node stops.",
    request=SetLogger,
    reply=LoggersShown,
    permission="admin",
    is_idempotent=True,
    nodes="process",
)
RESET_LOGGER: Final = Operation(
    name="logger.reset",
    about="Restore a logger's configured level.",
    request=ResetLogger,
    reply=LoggersShown,
    permission="admin",
    is_idempotent=True,
    nodes="process",
)
