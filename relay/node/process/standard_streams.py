"""Makes ``sys.stdout`` and ``sys.stderr`` complete files, after Twisted has redirected them into the log.

    print, write, buffer.write     ─▶ one masked log entry for each line
    fileno: children, faulthandler ─▶ the process's own descriptor; in a daemon, which has none, the log file

The descriptor is deliberately no pipe into the log. Nobody would read a pipe when the process has crashed or hangs,
which is when ``faulthandler`` writes, and a child that outlived the node would get SIGPIPE.

After the log file has been rotated, ``faulthandler`` writes to the new file, but a child that is still running writes
to the old one.
"""

from __future__ import annotations

import codecs
import io
import os
import sys
from typing import Any, Final, TextIO

from twisted.logger import LoggingFile

from relay.node.process.logs import LogFile

PENDING_CHARACTERS_MAX: Final = 1 << 20
"""A line that goes on beyond this length, as a progress bar may, is logged in parts."""


class LogStream(LoggingFile):
    """A text stream that logs each line.

    ``flush`` leaves an unfinished line where it is, because half a credential would not be recognized and masked. The
    stream has no lock, which a forked child could inherit while another thread holds it.

    Args:
        redirected: Twisted's stream, which this replaces.
        original: The stream with which the process started, if it had one.
    """

    errors = "backslashreplace"
    line_buffering = True

    def __init__(self, redirected: LoggingFile, original: TextIO | None, log_file: LogFile | None) -> None:
        super().__init__(redirected.log, redirected.level, redirected.encoding)
        self.buffer = _LogBuffer(self)
        self._original = original
        self._log_file = log_file
        self._decoder = codecs.getincrementaldecoder(self.encoding)(self.errors)
        self._pending = ""

    def write(self, message: str | bytes) -> int:  # type: ignore[override]  # Files return a count.
        """Log the lines that ``message`` completes. Like Twisted's stream, this also accepts bytes."""
        text = self._decoder.decode(message) if isinstance(message, bytes) else message
        if len(self._pending) > PENDING_CHARACTERS_MAX and "\n" not in text:
            self._pending = _break_before_last_word(self._pending)
        lines, newline, self._pending = (self._pending + text).rpartition("\n")
        super().write(lines + newline)
        return len(message)

    def discard_unfinished_line(self) -> None:
        """Forget the text that has not been logged yet."""
        self._decoder.reset()
        self._pending = ""

    def fileno(self) -> int:  # type: ignore[override]  # Twisted's always raises.
        """Return a descriptor for output that cannot pass through Python."""
        if self._original is None:
            raise io.UnsupportedOperation("the process was started without this stream; write to a file instead")
        descriptor = self._original.fileno()
        if self._log_file is not None and _is_null_device(descriptor):
            return self._log_file.lend_descriptor()
        return descriptor

    def reconfigure(self, **options: object) -> None:
        """Accept the options of ``TextIOWrapper.reconfigure``. None applies, since the log takes lines of any text."""

    def readable(self) -> bool:
        """Return False."""
        return False

    def seekable(self) -> bool:
        """Return False."""
        return False

    def writable(self) -> bool:
        """Return True."""
        return True


class _LogBuffer(io.BufferedIOBase):
    """The binary side of a ``LogStream``."""

    mode = "wb"

    def __init__(self, stream: LogStream) -> None:
        self._stream = stream
        self.name = stream.name

    def write(self, data: Any) -> int:
        return self._stream.write(memoryview(data).tobytes())

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._stream.fileno()

    def close(self) -> None:
        """Stay open. A library's ``TextIOWrapper`` closes its buffer when it is discarded."""


def complete_standard_streams(log_file: LogFile | None) -> None:
    """Replace the standard streams that Twisted has redirected. Call this before any plugin is imported."""
    for name, original in (("stdout", sys.__stdout__), ("stderr", sys.__stderr__)):
        stream = getattr(sys, name)
        if type(stream) is LoggingFile:
            setattr(sys, name, LogStream(stream, original, log_file))


def discard_unfinished_lines() -> None:
    """Keep a forked child from logging the lines that its parent has begun."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, LogStream):
            stream.discard_unfinished_line()


def _break_before_last_word(text: str) -> str:
    """End the line before its last word, which may be the start of a token or a URL, unless that word is too long."""
    start, _, word = text.rpartition(" ")
    return f"{start}\n{word}" if len(word) < PENDING_CHARACTERS_MAX // 2 else f"{text}\n"


def _is_null_device(descriptor: int) -> bool:
    status = os.fstat(descriptor)
    # On Windows, which has no daemons, all devices and pipes have the number 0.
    return status.st_ino != 0 and os.path.samestat(status, os.stat(os.devnull))
