"""Keeps the most recent log lines in memory, for operators without shell access to the host."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from twisted.logger import ILogObserver, LogEvent
from zope.interface import implementer

from relay.admin.schema.node import LineShown
from relay.util.log_text import format_log_message, format_log_traceback

LINE_CHARS_MAX: Final = 4096
"""The maximum length of an entry, including its traceback. A thousand entries then take a few MB at most."""
LEVELS: Final = ("debug", "info", "warn", "error", "critical")


@implementer(ILogObserver)
class LogBuffer:
    """A log observer that keeps the last ``count_max`` events for which ``admits`` returns True.

    ``mask`` removes the application's secrets from a line.
    """

    def __init__(self, count_max: int, admits: Callable[[LogEvent], bool], mask: Callable[[str], str] = str) -> None:
        self._mask = mask
        self._predicate = admits
        self._lines: deque[LineShown] = deque(maxlen=count_max)
        self.count = 0

    def resize(self, count_max: int) -> None:
        """Change the number of lines to keep."""
        if count_max != self._lines.maxlen:
            self._lines = deque(self._lines, maxlen=count_max)

    def __call__(self, event: LogEvent) -> None:
        """Format and store a log event. This may be called from any thread."""
        if not self._predicate(event):
            return

        level = event.get("log_level")
        traceback = format_log_traceback(event)
        text = format_log_message(event)
        if traceback:
            text = f"{text}\n{traceback}"
        text = self._mask(text)
        if len(text) > LINE_CHARS_MAX:
            # Cut out the middle, because the end of a traceback names the error.
            text = f"{text[: LINE_CHARS_MAX // 2]}\n…\n{text[-LINE_CHARS_MAX // 2 :]}"

        self.count += 1
        self._lines.append(
            LineShown(
                number=self.count,
                at_ms=int(event.get("log_time", 0.0) * 1000),
                text=text,
                level="info" if level is None else str(level.name),
                logger=event.get("log_namespace") or "",
            )
        )

    def find(self, level: str, search: str, after: int, limit: int) -> tuple[LineShown, ...]:
        """Return the last ``limit`` matching lines, oldest first.

        A line matches if it is at ``level`` or above, has a sequence number greater than ``after``, and contains
        ``search``.
        """
        levels = LEVELS[LEVELS.index(level) :]
        search = search.casefold()

        matches: deque[LineShown] = deque()
        for line in reversed(self._lines.copy()):  # Another thread may log meanwhile.
            if line.number <= after or len(matches) == limit:
                break
            if line.level in levels and (not search or search in f"{line.logger}: {line.text}".casefold()):
                matches.appendleft(line)
        return tuple(matches)
