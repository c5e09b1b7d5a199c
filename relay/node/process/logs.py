"""Log output: ``twisted.logger`` observers for text and JSON, and log levels that can change at run time.

    text   2025-01-02T03:04:05.678Z info  relay.core.sessions: session s1 begins
    json   {"time":"2025-…","level":"info","logger":"relay.core.sessions","message":"…","fields":{"session":"s1"}}

Each event is one line. To prevent log injection, control characters are escaped and traceback lines are indented. In
JSON, ``fields`` holds the event's values, converted to strings where necessary, and ``traceback`` holds any traceback.
Events about a traced message include the trace ID, at the end of a text line or as ``trace_id`` and ``span_id``.
"""

from __future__ import annotations

import io
import os
import stat
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final, TextIO

import msgspec
from twisted.logger import ILogFilterPredicate, ILogObserver, LogEvent, LogLevel, PredicateResult
from zope.interface import implementer

from relay.app.settings import Secret
from relay.config import Log
from relay.config.loader._secret_text import SecretText
from relay.config.types import WHOLE_MAX
from relay.core.observers import CURRENT_TRACE
from relay.errors import ConfigError
from relay.util import platforms
from relay.util.log_text import SYSLOG_SEVERITIES, format_log_message, format_log_traceback
from relay.util.redaction import MASK, is_secret_name, is_secret_number_name, redact, redact_repr
from relay.wire.trace_context import SPAN_ID, TRACE_ID

CACHED_NAMES_MAX: Final = 10_000
"""How many logger names have their level cached. Each module that logs normally has one logger name."""
FIELD_CHARACTERS_MAX: Final = 4096

LogLevelConstant = Any
"""A ``twisted.logger.LogLevel``. It is ``Any`` because the constantly library has no type annotations."""

_LEGACY_KEYS: Final = ("format", "message", "time", "system", "isError", "failure", "why")
_ESCAPES: Final = {
    **{code: f"\\x{code:02x}" for code in (*range(0x20), *range(0x7F, 0xA0))},
    ord("\n"): "\\n",
    ord("\r"): "\\r",
    ord("\t"): "\\t",
    # Line and paragraph separators, and the characters that change the direction of text.
    **{code: f"\\u{code:04x}" for code in (0x61C, 0x200E, 0x200F, *range(0x2028, 0x202F), *range(0x2066, 0x206A))},
}


class LevelOverride(msgspec.Struct, frozen=True):
    """A log level set at run time. It lasts until reactor time ``until_s``, or until shutdown if that is None."""

    level: str
    until_s: float | None = None


@implementer(ILogFilterPredicate)
class LogLevelFilter:
    """Filters log events by level.

    Levels are configured for prefixes of logger names, and the longest matching prefix applies. Prefixes match whole
    components: ``relay.core`` matches ``relay.core.sessions.manager`` but not ``relay.corex``.
    """

    def __init__(self, log: Log) -> None:
        self._cache: dict[str, LogLevelConstant] = {}
        self._levels: dict[str, LogLevelConstant] = {}
        self._level: LogLevelConstant = LogLevel.info
        self.overrides: dict[str, LevelOverride] = {}
        """Run-time overrides of the configured levels, by name prefix. The key "" overrides the default level."""
        self._watchers: list[Callable[[], None]] = []
        self.configure(log)

    def watch(self, on_change: Callable[[], None]) -> None:
        """Call ``on_change`` after each change of the levels."""
        self._watchers.append(on_change)

    def configure(self, log: Log) -> None:
        """Apply the configured levels in ``log``. Run-time overrides still take precedence."""
        self.log = log
        levels = {"": log.level, **log.levels, **{name: override.level for name, override in self.overrides.items()}}
        self._level = LogLevel.levelWithName(levels.pop(""))
        self._levels = {name: LogLevel.levelWithName(level) for name, level in levels.items()}

        # The cache is refilled rather than emptied, because ``names`` reads it.
        known_names = list(self._cache)
        self._cache = {}
        for name in known_names:
            self.level(name)
        for on_change in self._watchers:
            on_change()

    def change(self, name: str, level: str, until_s: float | None = None) -> None:
        """Override the level for the prefix ``name``, or remove the override if ``level`` is empty."""
        self.overrides.pop(name, None)
        if level:
            self.overrides[name] = LevelOverride(level, until_s)
        self.configure(self.log)

    def expire(self, now_s: float) -> None:
        """Remove the overrides that have expired by reactor time ``now_s``."""
        expired = [
            name
            for name, override in self.overrides.items()
            if override.until_s is not None and override.until_s <= now_s
        ]
        for name in expired:
            self.change(name, "")

    def names(self) -> list[str]:
        """Return the logger names of recent events, including filtered ones."""
        return sorted(filter(None, self._cache))

    def named_levels(self) -> Mapping[str, LogLevelConstant]:
        """Return the levels that are configured or overridden for a prefix, without the default level."""
        return self._levels

    def is_named(self, name: str) -> bool:
        """Return whether the logger ``name`` has a level of its own, or one of its parents has."""
        return bool(self._longest_prefix(name))

    def _longest_prefix(self, name: str) -> str:
        while name and name not in self._levels:
            name = name.rpartition(".")[0]
        return name

    def level(self, name: str) -> LogLevelConstant:
        """Return the minimum level that is written for the logger ``name``."""
        level = self._cache.get(name)
        if level is None:
            level = self._levels.get(self._longest_prefix(name), self._level)
            if len(self._cache) >= CACHED_NAMES_MAX:
                self._cache.clear()
            self._cache[name] = level
        return level

    def __call__(self, event: LogEvent) -> LogLevelConstant:
        """Return ``PredicateResult.no`` for an event below its logger's level, unless it is an audit line."""
        level = event.get("log_level")
        name = event.get("log_namespace") or ""
        if level is None or level >= self.level(name) or event.get("log_is_audit"):
            return PredicateResult.maybe
        # The default level does not hide the records that an application's own ``logging`` set-up asks for.
        if "log_is_requested" in event and not self.is_named(name):
            return PredicateResult.maybe
        return PredicateResult.no


def text_line(event: LogEvent) -> str:
    """Format an event as a newline-terminated line of text, followed by any traceback."""
    name = event.get("log_namespace") or "-"
    level = _level(event)
    trace = CURRENT_TRACE.get()[TRACE_ID]
    suffix = f" [trace {trace}]" if trace else ""
    lines = [f"{_format_time(event)} {level:<5} {name}: {_escape_controls(format_log_message(event))}{suffix}"]
    traceback = format_log_traceback(event)
    if traceback:
        lines += [f"    {line.translate(_ESCAPES)}" for line in traceback.splitlines()]
    return "\n".join(lines) + "\n"


def json_line(event: LogEvent) -> str:
    """Format an event as a newline-terminated JSON object."""
    return _entry_as_json(json_entry(event)) + "\n"


def json_entry(event: LogEvent) -> dict[str, Any]:
    """Convert an event to the object that the JSON format writes. Call this in the context that logged the event."""
    entry: dict[str, Any] = {
        "time": _format_time(event),
        "level": _level(event),
        "logger": event.get("log_namespace") or "",
        "message": format_log_message(event),
    }
    trace = CURRENT_TRACE.get()
    if trace:
        entry["trace_id"] = trace[TRACE_ID]
        entry["span_id"] = trace[SPAN_ID]

    hidden = _LEGACY_KEYS if event.get("log_namespace") == "log_legacy" else ()
    fields = {
        key: _json_scalar(value) for key, value in event.items() if not key.startswith("log_") and key not in hidden
    }
    for name, value in event.get("log_extra", {}).items():
        fields[redact(name)] = _extra_field(name, value)
    if fields:
        entry["fields"] = fields
    traceback = format_log_traceback(event)
    if traceback:
        entry["traceback"] = traceback
    return dict(_escape_surrogates(entry))


def _entry_as_json(entry: dict[str, Any]) -> str:
    return msgspec.json.encode(entry).decode()


def _entry_as_text(entry: dict[str, Any]) -> str:
    trace = f" [trace {entry['trace_id']}]" if "trace_id" in entry else ""
    traceback = f"\n{entry['traceback']}" if "traceback" in entry else ""
    return f"{entry['logger'] or '-'}: {entry['message']}{trace}{traceback}".translate(_ESCAPES)


FORMATS: Final[dict[str, Callable[[LogEvent], str]]] = {"text": text_line, "json": json_line}
SYSLOG_FORMATS: Final[dict[str, Callable[[dict[str, Any]], str]]] = {"text": _entry_as_text, "json": _entry_as_json}
"""The functions that format an entry as the one-line message of a syslog record.

The record's header already carries the time and the level.
"""


class LogFile:
    """An append-only log file that is reopened if it is renamed or removed, for example by logrotate.

    If the file has to be created again, it gets the mode of its predecessor.
    """

    def __init__(self, path: str) -> None:
        """Open the file, or raise ``ConfigError``."""
        self._path = Path(path).absolute()  # twistd changes its directory later
        self._mode: int | None = None
        self._lent: tuple[int, os.stat_result] | None = None  # A descriptor, and the file to which it was last set.
        try:
            self._file = self._open()
        except OSError as error:
            raise ConfigError(f"log.file: {path}: {error.strerror or error}") from None

    def write(self, text: str) -> None:
        """Append ``text``. May raise ``OSError``."""
        if self._was_rotated():
            self.close()
            self._file = self._open()
            self._redirect_lent_descriptor()
        # The file is unbuffered, so data from a failed write is not retried later.
        data = text.encode("utf-8", "backslashreplace")
        while data:
            written = self._file.write(data)
            data = data[written:]

    def close(self) -> None:
        """Close the file, and remember its mode."""
        if self._file.closed:
            return
        status = os.fstat(self._file.fileno())
        if stat.S_ISREG(status.st_mode):
            self._mode = stat.S_IMODE(status.st_mode)
        self._file.close()

    def lend_descriptor(self) -> int:
        """Return a descriptor that others may keep, and that follows the file when it is reopened."""
        self.write("")  # This reopens the file if necessary.
        descriptor = self._lent_descriptor()
        if descriptor is None:
            descriptor = os.dup(self._file.fileno())
            self._lent = (descriptor, os.fstat(descriptor))
        return descriptor

    def _redirect_lent_descriptor(self) -> None:
        descriptor = self._lent_descriptor()
        if descriptor is not None and descriptor != self._file.fileno():
            os.dup2(self._file.fileno(), descriptor, inheritable=False)
            self._lent = (descriptor, os.fstat(descriptor))
        else:
            self._lent = None

    def _lent_descriptor(self) -> int | None:
        """Return the lent descriptor, unless a borrower has closed it. Its number may then belong to any other file."""
        if self._lent is None:
            return None
        descriptor, status = self._lent
        try:
            return descriptor if os.path.samestat(os.fstat(descriptor), status) else None
        except OSError:
            return None

    def _open(self) -> io.FileIO:
        if self._mode is not None:
            self._create(self._mode)
        return open(self._path, "ab", buffering=0)

    def _create(self, mode: int) -> None:
        try:
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | platforms.O_BINARY, mode)
        except FileExistsError:
            return  # Whoever created it, such as logrotate, has chosen its mode.
        try:
            platforms.set_mode(descriptor, mode)  # twistd has changed the umask since the first file was opened.
        finally:
            os.close(descriptor)

    def _was_rotated(self) -> bool:
        if self._file.closed:
            return True
        try:
            path_stat = os.stat(self._path)
        except OSError:
            return True
        open_stat = os.fstat(self._file.fileno())
        return (path_stat.st_ino, path_stat.st_dev) != (open_stat.st_ino, open_stat.st_dev)


class _Stream:
    """A text stream such as standard output, flushed after each event."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> None:
        encoding = self._stream.encoding or "utf-8"
        self._stream.write(text.encode(encoding, "backslashreplace").decode(encoding))
        self._stream.flush()


@implementer(ILogObserver)
class LogWriter:
    """A log observer that writes the events that ``levels`` allows.

    If a write fails, for example on a full disk, the failure is reported to ``error_stream``. Further failures are not
    reported until a write has succeeded.

    Attributes:
        lost: The number of events that could not be written.
        file: The log file, or None if the log goes to standard output.
    """

    def __init__(
        self, line: Callable[[LogEvent], str], levels: LogLevelFilter, out: LogFile | _Stream, error_stream: TextIO
    ) -> None:
        self._format = line
        self._levels = levels
        self._out = out
        self._error_stream = error_stream
        self._failing = False
        self.lost = 0
        self.file = out if isinstance(out, LogFile) else None

    def __call__(self, event: LogEvent) -> None:
        if self._levels(event) is PredicateResult.no:
            return
        try:
            self._out.write(self._format(event))
        except (OSError, ValueError) as error:  # ValueError: the stream was closed
            self.lost += 1
            if not self._failing:
                with suppress(OSError, ValueError):
                    self._error_stream.write(f"relay: the log cannot be written: {error}\n")
                    self._error_stream.flush()
            self._failing = True
        else:
            self._failing = False

    def close(self) -> None:
        """Close the file; the next event opens it again. Standard output stays open."""
        if self.file is not None:
            self.file.close()


def create_log_observer(log: Log, levels: LogLevelFilter, default_file: str = "") -> LogWriter:
    """Create the log observer. It writes to ``log.file``, or else ``default_file``, or else standard output.

    The standard streams are captured now, because twistd later redirects them into the log.

    Raises:
        ConfigError: If the file cannot be opened.
    """
    path = log.file or default_file
    out: LogFile | _Stream = LogFile(path) if path else _Stream(sys.stdout)
    format_event = FORMATS[log.format]
    if not path and _is_journal(sys.stdout):
        format_event = partial(_with_priority, format_event)
    return LogWriter(format_event, levels, out, sys.stderr)


def _is_journal(stream: TextIO) -> bool:
    """Return whether ``stream`` is systemd's journal. A process with redirected output inherits the variable too."""
    if "JOURNAL_STREAM" not in os.environ:
        return False
    try:
        status = os.fstat(stream.fileno())
    except OSError, ValueError:  # The stream is closed, or is not a file.
        return False
    return os.environ["JOURNAL_STREAM"] == f"{status.st_dev}:{status.st_ino}"


def _with_priority(format_event: Callable[[LogEvent], str], event: LogEvent) -> str:
    """Format an event, and begin each line with the prefix from which the journal reads its priority."""
    priority = SYSLOG_SEVERITIES[_level(event)]
    lines = format_event(event).removesuffix("\n").split("\n")
    return "".join(f"<{priority}>{line}\n" for line in lines)


def _escape_controls(text: str) -> str:
    return text if text.isprintable() else text.translate(_ESCAPES)


def _format_time(event: LogEvent) -> str:
    """Format the event's time as ISO 8601 in UTC, with milliseconds."""
    moment = datetime.fromtimestamp(event.get("log_time", 0.0), UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _level(event: LogEvent) -> str:
    level = event.get("log_level")
    return "info" if level is None else str(level.name)


def _extra_field(name: str, value: object) -> object:
    """Like ``_json_scalar``, for one of the application's ``extra`` fields, which may hold any secret."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        if is_secret_number_name(name):
            return MASK
        # The encoder refuses subclasses, such as NumPy's.
        return _json_scalar(int(value) if isinstance(value, int) else float(value))
    if value is None or isinstance(value, bool):
        return value
    if is_secret_name(name) or isinstance(value, Secret | SecretText):
        return MASK
    return _masked_text(value, redact_repr)


def _json_scalar(value: object) -> object:
    """Return ``value`` if it is a JSON scalar, and otherwise its string form."""
    if isinstance(value, str):
        return redact(value)
    if value is None or isinstance(value, bool | float) or (isinstance(value, int) and abs(value) <= WHOLE_MAX):
        return value
    return _masked_text(value, redact)


def _masked_text(value: object, mask: Callable[[str], str]) -> str:
    try:
        return mask(str(value))[:FIELD_CHARACTERS_MAX]
    except Exception as error:  # noqa: BLE001 - a failing __str__ must not lose the log line
        return f"<{type(value).__name__} without text: {type(error).__name__}>"


def _escape_surrogates(value: Any) -> Any:
    """Escape the lone surrogates in ``value``, which UTF-8 cannot encode."""
    if isinstance(value, str):
        return value.encode("utf-8", "backslashreplace").decode()
    if isinstance(value, dict):
        return {_escape_surrogates(key): _escape_surrogates(item) for key, item in value.items()}
    return value
