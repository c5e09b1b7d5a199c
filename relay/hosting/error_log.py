"""Remembers the recent exceptions of the application's code, for operators.

Exceptions are stored as masked text, so that the log keeps neither frames nor secrets alive. Repeats of an error share
one entry, and each plugin or component has its own limit. A noisy error therefore does not push out the others.

``ErrorLog.report`` also passes an exception to Python's ``logging``, for error trackers.

An error that answers a client or ends a job is not kept: a ``RelayError`` from a handler, a room or a hook that can
reject, a component's ``ApplicationError``, ``RetryJob`` and ``FailJob``. The same error is kept if nobody can receive
it, as in ``tick`` or for a push that has been acknowledged. An error in importing a plugin is only logged.
"""

from __future__ import annotations

import itertools
import traceback
from collections.abc import Callable, Hashable, Iterator
from enum import StrEnum
from typing import Final

import msgspec
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.hosting.error_records import emit_error_record
from relay.hosting.masked_exceptions import mask_exception
from relay.util.bounded_table import BoundedTable
from relay.util.error_text import format_message
from relay.util.redaction import mask_values, redact

ENTRIES_PER_OWNER_MAX: Final = 50
SOURCE_CHARS_MAX: Final = 200
MESSAGE_CHARS_MAX: Final = 1000
TRACEBACK_CHARS_MAX: Final = 8000
TRACEBACKS_PER_S_MAX: Final = 5
"""Formatting is slow, so an error's further repeats within a second keep the traceback, and say so."""
EARLIER_TRACEBACK: Final = "The error repeats often, and this traceback is that of an earlier repeat.\n"

log = Logger()


class ErrorKind(StrEnum):
    """The kind of code that raised an exception."""

    START = "start"
    HANDLER = "handler"
    HOOK = "hook"
    CONSUMER = "consumer"
    CALLBACK = "callback"
    TASK = "task"
    COMPONENT = "component"
    ROOM = "room"


class ErrorEntry(msgspec.Struct):
    """An error and its repeats. The message is that of the latest.

    Attributes:
        owner: The name of the plugin or component.
        source: The procedure, hook, queue or task.
        number: Identifies the entry within its log.
    """

    owner: str
    kind: ErrorKind
    source: str
    first_at: float
    last_at: float
    number: int = 0
    count: int = 0
    message: str = ""
    traceback: str = ""
    counted_since: float = 0.0
    recent_count: int = 0


class ErrorLog:
    """The recent errors of one process.

    Args:
        mask: Removes the application's own secrets from a text. Recognizable credentials are always removed.
    """

    def __init__(self, unix_time: Callable[[], float], mask: Callable[[str], str] = str) -> None:
        self._unix_time = unix_time
        self._mask = mask
        self._numbers = itertools.count(1)
        self._entries: dict[str, dict[Hashable, ErrorEntry]] = {}  # by owner, the least recent first
        self._totals: dict[str, int] = {}
        self._is_logging_broken = False

    def __iter__(self) -> Iterator[ErrorEntry]:
        return (entry for entries in self._entries.values() for entry in entries.values())

    def total(self, owner: str) -> int:
        """Return how many errors ``owner`` has had, including those that have been forgotten."""
        return self._totals.get(owner, 0)

    def record(self, owner: str, kind: ErrorKind, source: str, error: BaseException | Failure, *secrets: str) -> None:
        """Remember an error. ``secrets`` are masked in it too, such as the password that was being checked."""
        exception, frames = _unpack(error)
        now = self._unix_time()
        source = source[:MESSAGE_CHARS_MAX]
        key = kind, source, type(exception), frames[-1] if frames else None
        entry = self._entries.get(owner, {}).pop(key, None)
        if entry is None:
            entry = ErrorEntry(owner, kind, self.clean(source, SOURCE_CHARS_MAX), now, now, next(self._numbers))

        if abs(now - entry.counted_since) >= 1:
            entry.counted_since = now
            entry.recent_count = 0
        entry.recent_count += 1
        entry.message = self.clean(mask_values(describe_exception(exception), *secrets), MESSAGE_CHARS_MAX)
        if entry.recent_count <= TRACEBACKS_PER_S_MAX:
            text = mask_values(_format_traceback(exception, frames), *secrets)
            entry.traceback = self.clean(text, TRACEBACK_CHARS_MAX)
        elif not entry.traceback.startswith(EARLIER_TRACEBACK):
            entry.traceback = self.clean(EARLIER_TRACEBACK + entry.traceback, TRACEBACK_CHARS_MAX)
        entry.count += 1
        entry.last_at = now
        self._store(key, entry, 1)

    def report(self, owner: str, kind: ErrorKind, source: str, error: BaseException | Failure, *secrets: str) -> None:
        """Remember an unexpected exception, as ``record`` does, and emit a masked record of it to ``logging``.

        Call this once for each exception, in the context of the code that raised it. The record is not throttled, and
        does not appear in the node's log.
        """
        self.record(owner, kind, source, error, *secrets)

        def mask(text: str) -> str:
            return self.clean(mask_values(text, *secrets), TRACEBACK_CHARS_MAX)

        try:
            emit_error_record(owner, kind.value, mask(source[:MESSAGE_CHARS_MAX]), mask_exception(error, mask))
        except Exception as problem:  # noqa: BLE001 - the application's handlers and filters may raise anything
            if not self._is_logging_broken:
                log.error("a handler or filter of logging failed: {error}", error=mask(describe_exception(problem)))
            self._is_logging_broken = True
        else:
            self._is_logging_broken = False

    def restore(self, entry: ErrorEntry) -> None:
        """Add an entry that an earlier process has recorded."""
        entry.number = next(self._numbers)
        self._store(entry.number, entry, entry.count)

    def clean(self, text: str, chars_max: int = MESSAGE_CHARS_MAX) -> str:
        """Return ``text`` masked, shortened, and without lone surrogates, which no reply could encode."""
        # Masking comes first, because half a secret would not be recognized.
        text = redact(self._mask(text)).encode(errors="backslashreplace").decode()
        if len(text) <= chars_max:
            return text
        half = (chars_max - 3) // 2
        return f"{text[:half]} … {text[-half:]}"  # The end of a traceback names the error.

    def _store(self, key: Hashable, entry: ErrorEntry, new_errors: int) -> None:
        self._totals[entry.owner] = self.total(entry.owner) + new_errors
        entries = self._entries.setdefault(entry.owner, BoundedTable(ENTRIES_PER_OWNER_MAX))
        entries[key] = entry


def describe_exception(error: BaseException) -> str:
    """Return an exception's type and message, even if its ``__str__`` fails."""
    text = format_message(error)
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


_Frame = tuple[str, int, str]
"""A file name, a line number and a function name."""


def _unpack(error: BaseException | Failure) -> tuple[BaseException, list[_Frame]]:
    exception = error.value if isinstance(error, Failure) else error
    assert exception is not None
    # A failure that has waited in a Deferred has given up its traceback, and kept only a summary.
    if isinstance(error, Failure) and exception.__traceback__ is None:
        return exception, [(file, line, function) for function, file, line, *_ in error.frames]
    steps = traceback.walk_tb(exception.__traceback__)
    return exception, [(frame.f_code.co_filename, line, frame.f_code.co_name) for frame, line in steps]


def _format_traceback(error: BaseException, frames: list[_Frame]) -> str:
    summary = traceback.TracebackException.from_exception(error)
    if not summary.stack:
        summary.stack = traceback.StackSummary.from_list([traceback.FrameSummary(*frame) for frame in frames])
    return "".join(summary.format())
