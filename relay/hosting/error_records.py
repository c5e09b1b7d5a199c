"""Passes the application's exceptions to Python's ``logging``, where error trackers listen.

Each exception goes two ways. The node's log gets a throttled entry through Twisted, and ``logging`` gets a masked
record of every occurrence. A process may have connected the two logs in either direction, so this module also keeps
each from receiving the other's copy.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from twisted.logger import LoggingFile

ERROR_LOGGER: Final = "relay.application"
"""The name of the logger whose records are meant for error trackers."""

_FORWARDING_LOGGER: Final = "twisted"
"""The logger to which Twisted's ``STDLibLogObserver`` and ``PythonLoggingObserver`` write by default."""


def emit_error_record(owner: str, kind: str, source: str, masked: BaseException) -> None:
    """Log one error record. ``masked`` is the result of ``mask_exception``."""
    # The logger is created only now, because ``dictConfig`` disables the loggers that exist when it is called.
    logger = logging.getLogger(ERROR_LOGGER)
    if not logger.handlers:
        logger.addHandler(logging.NullHandler())  # Otherwise, ``logging.lastResort`` might print the record.

    exc_info = (masked.__class__, masked, masked.__traceback__)
    with _borrowing_forwarding_handlers(logger):
        handlers = [handler for handler in handlers_of(logger) if writes_to_twisted_log(handler)]
        with _filtering(handlers, lambda record: record.name != ERROR_LOGGER):
            logger.error("%s: the %s %s failed", owner, kind, source, exc_info=exc_info)


@contextmanager
def _borrowing_forwarding_handlers(logger: logging.Logger) -> Iterator[None]:
    """Add to ``logger`` the handlers that would otherwise miss an exception because of ``without_forwarding``."""
    forwarding = logging.root.manager.loggerDict.get(_FORWARDING_LOGGER)
    borrowed: set[logging.Handler] = set()
    if isinstance(forwarding, logging.Logger) and forwarding.isEnabledFor(logging.CRITICAL):
        borrowed = set(forwarding.handlers).difference(handlers_of(logger))
    for handler in borrowed:
        logger.addHandler(handler)
    try:
        yield
    finally:
        for handler in borrowed:
            logger.removeHandler(handler)


@contextmanager
def without_forwarding(exception: BaseException | None) -> Iterator[None]:
    """Keep the entries that this block writes to Twisted's log about ``exception`` from being passed to ``logging``.

    Use it for an exception that ``ErrorLog.report`` is given. A tracker would otherwise get it again, unmasked.
    """

    def is_about_something_else(record: logging.LogRecord) -> bool:
        return not record.exc_info or record.exc_info[1] is not exception

    is_in_use = _FORWARDING_LOGGER in logging.root.manager.loggerDict
    loggers = [logging.getLogger(_FORWARDING_LOGGER)] if is_in_use else []
    with _filtering(loggers, is_about_something_else):
        yield


def handlers_of(logger: logging.Logger) -> Iterator[logging.Handler]:
    """Yield the handlers that are offered the records of ``logger``."""
    current: logging.Logger | None = logger
    while current is not None:
        yield from current.handlers
        current = current.parent if current.propagate else None


def writes_to_twisted_log(handler: logging.Handler) -> bool:
    """Return whether ``handler`` writes to a standard stream that Twisted has redirected into its log."""
    return isinstance(handler, logging.StreamHandler) and isinstance(getattr(handler, "stream", None), LoggingFile)


@contextmanager
def _filtering(targets: Sequence[logging.Filterer], admits: Callable[[logging.LogRecord], bool]) -> Iterator[None]:
    for target in targets:
        target.addFilter(admits)
    try:
        yield
    finally:
        for target in targets:
            target.removeFilter(admits)
