"""Admin operations that show and override log levels at run time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final, Protocol

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import loggers as schema
from relay.admin.schema.loggers import ListLoggers, LoggerShown, LoggersShown, ResetLogger, SetLogger
from relay.errors import LimitExceeded

if TYPE_CHECKING:
    from twisted.internet.interfaces import IReactorTime

    from relay.config import Log

OVERRIDES_MAX: Final = 1000
"""The maximum number of log level overrides."""


class LevelOverride(Protocol):
    """A log level set by an operator."""

    @property
    def level(self) -> str:
        """The name of the level."""

    @property
    def until_s(self) -> float | None:
        """The reactor time at which the override expires, or None if it lasts until the node stops."""


class LogLevelBackend(Protocol):
    """Controls the node's log levels. ``log`` holds the levels from the configuration."""

    log: Log

    @property
    def overrides(self) -> Mapping[str, LevelOverride]:
        """The active overrides, by logger name prefix."""

    def change(self, name: str, level: str, until_s: float | None = None) -> None:
        """Override a logger's level, or restore the configured level if ``level`` is ""."""

    def names(self) -> Iterable[str]:
        """Return the names of the loggers that have emitted an event, even if its level was too low to be logged."""


class LoggerOperations:
    """Handles the ``logger.*`` operations."""

    def __init__(
        self, dispatcher: AdminDispatcher, levels: LogLevelBackend, clock: IReactorTime, wall: Callable[[], float]
    ) -> None:
        self._levels = levels
        self._clock = clock
        self._wall = wall
        dispatcher.register(schema.LIST_LOGGERS, self._list)
        dispatcher.register(schema.SET_LOGGER, self._set)
        dispatcher.register(schema.RESET_LOGGER, self._reset)

    def _list(self, request: ListLoggers, caller: Caller) -> LoggersShown:
        caller.require_node_wide()
        return self._describe()

    def _set(self, request: SetLogger, caller: Caller) -> LoggersShown:
        caller.require_node_wide()
        overrides = self._levels.overrides
        if len(overrides) >= OVERRIDES_MAX and request.logger not in overrides:
            raise LimitExceeded(f"the limit of {OVERRIDES_MAX} log level overrides is reached; reset some first")

        until_s = self._clock.seconds() + request.for_s if request.for_s else None
        self._levels.change(request.logger, request.level, until_s)
        return self._describe()

    def _reset(self, request: ResetLogger, caller: Caller) -> LoggersShown:
        caller.require_node_wide()
        self._levels.change(request.logger, "")
        return self._describe()

    def _describe(self) -> LoggersShown:
        levels = self._levels
        configured = {"": levels.log.level, **levels.log.levels}
        now_s = self._clock.seconds()
        wall_s = self._wall()

        rows = []
        for name in sorted({*configured, *levels.overrides}):
            override = levels.overrides.get(name)
            until_s = None if override is None else override.until_s
            rows.append(
                LoggerShown(
                    logger=name,
                    level=configured[name] if override is None else override.level,
                    configured=configured.get(name, ""),
                    until_at_ms=0 if until_s is None else int((wall_s + until_s - now_s) * 1000),
                )
            )
        return LoggersShown(loggers=tuple(rows), names=tuple(levels.names()))
