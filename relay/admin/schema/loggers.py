"""Log levels: how much each part of the node writes, changed while it runs."""

from __future__ import annotations

from typing import Annotated, Final

from relay.admin.schema.base import ANOTHER, Operation, Reply, Request, field
from relay.config.node import Level

LOGGER: Final = r"^$|^\w+(\.\w+)*$"
FOR_S_MAX: Final = 7 * 86_400.0


class ListLoggers(Request, frozen=True, kw_only=True):
    """The levels in force."""

    node: Annotated[str, ANOTHER] = ""


class SetLogger(Request, frozen=True, kw_only=True):
    """Write more or less of a part of the node."""

    logger: Annotated[
        str,
        field(1, "name of a logger, as at the beginning of log lines; holds for names below it too; empty: all that "
              "have no level of their own", pattern=LOGGER, max_length=255),
    ] = ""  # fmt: skip
    level: Annotated[Level, field(2, "lowest level that is written")]
    for_s: Annotated[
        float,
        field(3, "return to the configuration after this many seconds; 0: when the node stops", ge=0, le=FOR_S_MAX),
    ] = 0.0
    node: Annotated[str, ANOTHER] = ""


class ResetLogger(Request, frozen=True, kw_only=True):
    """Use the configuration's level again."""

    logger: Annotated[
        str, field(1, "name of the logger; empty: all that have no level of their own", pattern=LOGGER, max_length=255)
    ] = ""
    node: Annotated[str, ANOTHER] = ""


class LoggerShown(Reply, frozen=True, kw_only=True):
    """A level."""

    logger: Annotated[str, field(1, "name of the logger; empty: all that have no level of their own")]
    level: Annotated[str, field(2, "lowest level that is written")]
    configured: Annotated[str, field(3, "the level in the configuration; empty: none")] = ""
    until_at_ms: Annotated[int, field(4, "when the configuration's level returns, Unix time in ms; 0: when told")] = 0


class LoggersShown(Reply, frozen=True, kw_only=True):
    """Levels."""

    loggers: Annotated[tuple[LoggerShown, ...], field(1, "loggers with a level of their own, by name")]
    names: Annotated[tuple[str, ...], field(2, "loggers that have written something, or would have")] = ()


LIST_LOGGERS: Final = Operation(
    name="logger.list", about="Show the log levels in force, by logger.",
    request=ListLoggers, reply=LoggersShown, permission="read", repeatable=True, nodes="one",
)  # fmt: skip
SET_LOGGER: Final = Operation(
    name="logger.set", about="Write more or less of a logger, for a while or until the node stops.",
    request=SetLogger, reply=LoggersShown, permission="admin", repeatable=True, nodes="process",
)  # fmt: skip
RESET_LOGGER: Final = Operation(
    name="logger.reset", about="Use the level of the configuration for a logger again.",
    request=ResetLogger, reply=LoggersShown, permission="admin", repeatable=True, nodes="process",
)  # fmt: skip
