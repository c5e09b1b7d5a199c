"""Writes the records of Python's ``logging`` to the node's log, with their name, level and traceback.

A handler on the root logger would be the usual way, but ``basicConfig`` does nothing once there is one. So the bridge
adds none there, and takes only the records that have no better place to go:

- Those that no handler takes reach it as ``logging.lastResort``.
- Those that the application's handler would write to standard output or error are diverted by a filter on that
  handler. Twisted has captured these streams, and would make an entry of each line, under the stream's name.
- Those that only a library's ``NullHandler`` takes are written if ``log.levels`` names their logger.

An application can add a handler at any time, and use it in the next line. The bridge therefore looks at a logger's
handlers whenever it creates a record. Only a node that owns its process installs the bridge.
"""

from __future__ import annotations

import copy
import logging
import threading
import traceback
from typing import Any, Final

from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure

from relay.config import Log
from relay.hosting.error_records import ERROR_LOGGER, handlers_of, writes_to_twisted_log
from relay.node.process.logs import LogLevelConstant, LogLevelFilter

_NUMBER_BY_LEVEL: Final = {
    LogLevel.critical: logging.CRITICAL,
    LogLevel.error: logging.ERROR,
    LogLevel.warn: logging.WARNING,
    LogLevel.info: logging.INFO,
    LogLevel.debug: logging.DEBUG,
}
_RECORD_ATTRIBUTES: Final = frozenset((*vars(logging.LogRecord("", 0, "", 0, "", (), None)), "message", "asctime"))
"""What ``logging`` itself puts into a record. The other attributes come from ``extra``, or from a filter."""

_thread_state = threading.local()


class LoggingBridge:
    """Connects ``logging`` to the node's log, and lets the loggers in ``levels`` emit records at those levels."""

    def __init__(self, levels: LogLevelFilter) -> None:
        self._levels = levels
        self._create_record = logging.getLogRecordFactory()
        self._library_handler = _LibraryHandler(levels)
        self._lowered: dict[logging.Logger, tuple[int, int]] = {}
        """The loggers whose level the bridge has lowered, each with its former and its new level."""

    def install(self, reactor: Any) -> None:
        """Install the bridge for the rest of the process's life. Call this before any plugin is imported."""
        logging.lastResort = _NodeLogHandler(self._levels)
        logging.setLogRecordFactory(self._create_record_and_prepare_handlers)
        self._levels.watch(self._apply_levels)
        self._apply_levels()
        # By then, the plugins have been imported, and may have configured the same loggers.
        reactor.callWhenRunning(self._apply_levels)

    def _apply_levels(self) -> None:
        """Lower the levels of the named loggers. None is raised, which would take records from other handlers."""
        for logger, (former, lowered) in self._lowered.items():
            if logger.level == lowered:
                logger.setLevel(former)
        self._lowered = {}

        # Sorting puts parents first, whose new level their children inherit.
        for name, level in sorted(self._levels.named_levels().items()):
            number = _NUMBER_BY_LEVEL[level]
            if number >= logging.WARNING and name not in logging.root.manager.loggerDict:
                continue  # That is the default of ``logging``, so there is no need to create the logger.
            logger = logging.getLogger(name)
            if number < logger.getEffectiveLevel():
                self._lowered[logger] = (logger.level, number)
                logger.setLevel(number)
            if number < logging.WARNING:
                logger.disabled = False  # ``dictConfig`` disables it if it exists, perhaps only because of this method.

    def _create_record_and_prepare_handlers(self, *args: Any, **kwargs: Any) -> logging.LogRecord:
        record = self._create_record(*args, **kwargs)
        logger = logging.root if record.name == "root" else logging.root.manager.loggerDict.get(record.name)
        if isinstance(logger, logging.Logger):
            handlers = list(handlers_of(logger))
            for handler in filter(writes_to_twisted_log, handlers):
                _divert(handler, self._levels)
            if handlers and all(map(_discards, handlers)) and self._levels.is_named(record.name):
                self._add_library_handler(logger)
        return record

    def _add_library_handler(self, logger: logging.Logger) -> None:
        # It joins a handler that is there already, since some programs configure only loggers that have none.
        # Choosing the outermost one means that no record passes it twice.
        outermost = logger
        while logger.propagate and logger.parent is not None:
            logger = logger.parent
            if logger.handlers:
                outermost = logger
        outermost.addHandler(self._library_handler)


class _NodeLogHandler(logging.Handler):
    """Writes each record to the node's log."""

    def __init__(self, levels: LogLevelFilter) -> None:
        super().__init__()
        self._levels = levels

    def emit(self, record: logging.LogRecord) -> None:
        try:
            _write(record, record.getMessage(), self._levels.log)
        except Exception:  # noqa: BLE001 - as in every handler, a bad record must not break its caller
            self.handleError(record)


class _LibraryHandler(_NodeLogHandler):
    """Writes the records of the loggers that ``levels`` names, unless a real handler takes them."""

    def emit(self, record: logging.LogRecord) -> None:
        others = [handler for handler in handlers_of(logging.getLogger(record.name)) if handler is not self]
        if self._levels.is_named(record.name) and all(map(_discards, others)):
            super().emit(record)


class _Diversion:
    """The last filter of the application's ``handler``. It writes to the node's log in the handler's place."""

    def __init__(self, handler: logging.Handler, levels: LogLevelFilter) -> None:
        self._handler = handler
        self._levels = levels

    def __call__(self, record: logging.LogRecord) -> bool:
        if not writes_to_twisted_log(self._handler):
            return True  # It has been given another stream.
        try:
            _write(record, self._format(record), self._levels.log, log_is_requested=True)
        except Exception:  # noqa: BLE001 - as above
            self._handler.handleError(record)
        return False

    def _format(self, record: logging.LogRecord) -> str:
        """Return the text that the handler's formatter makes of ``record``, without the traceback."""
        bare = copy.copy(record)
        bare.exc_info = bare.exc_text = bare.stack_info = None
        text = self._handler.format(bare)
        # The default format of ``basicConfig`` would only repeat the entry's own level and name.
        return text.removeprefix(f"{record.levelname}:{record.name}:")


def _divert(handler: logging.Handler, levels: LogLevelFilter) -> None:
    """Make a diversion the last of the handler's filters, so that the application's filters still apply."""
    filters = handler.filters
    if not filters or not isinstance(filters[-1], _Diversion):
        # The list is replaced rather than changed, because another thread may be iterating over it.
        own_filters = [each for each in filters if not isinstance(each, _Diversion)]
        handler.filters = [*own_filters, _Diversion(handler, levels)]


def _discards(handler: logging.Handler) -> bool:
    return isinstance(handler, logging.NullHandler)


def _write(record: logging.LogRecord, message: str, settings: Log, **details: Any) -> None:
    """Write one entry to Twisted's log, unless that has the record's content already."""
    # An application may also forward Twisted's log to ``logging``, which must not result in a loop.
    is_from_twisted = type(record.msg).__module__.startswith("twisted.logger")
    if record.name == ERROR_LOGGER or is_from_twisted or getattr(_thread_state, "is_writing", False):
        return

    parts = []
    exception = record.exc_info[1] if record.exc_info else None
    if record.exc_info and exception is not None:
        parts = traceback.format_exception(*record.exc_info)
        details["log_failure"] = Failure(exception, record.exc_info[0], record.exc_info[2])  # for other observers
    elif record.exc_text:
        parts = [record.exc_text, "\n"]
    if record.stack_info:
        parts.append(record.stack_info)
    if settings.extra_fields:
        details["log_extra"] = _extra_fields(record)

    _thread_state.is_writing = True
    try:
        logger = Logger(namespace=record.name)
        logger.emit(_level_of(record), "{log_message}", log_message=message, log_traceback="".join(parts), **details)
    finally:
        _thread_state.is_writing = False


def _extra_fields(record: logging.LogRecord) -> dict[str, object]:
    """Return the attributes that the application has added to ``record``, except private ones such as structlog's."""
    added = {str(name): value for name, value in vars(record).items() if name not in _RECORD_ATTRIBUTES}
    return {name: value for name, value in added.items() if not name.startswith("_")}


def _level_of(record: logging.LogRecord) -> LogLevelConstant:
    return next((level for level, number in _NUMBER_BY_LEVEL.items() if record.levelno >= number), LogLevel.debug)
