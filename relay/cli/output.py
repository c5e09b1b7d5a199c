"""Writes command results to standard output, as text or as JSON.

``show_result`` prints one result. ``Output`` prints queue messages, which must not be acknowledged until the program
that reads the output has received them. It waits for a slow reader asynchronously, because the session would time out
if the event loop were blocked.

If standard output is a pipe, ``Output`` also waits until each line has been read from it. Otherwise, a command piped to
``head -1`` could acknowledge a thousand messages that are still in the pipe's buffer, although only the first is ever
shown.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import stat
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

from relay.cli.terminal import echo, echo_bytes, is_terminal
from relay.errors import RelayError
from relay.util import platforms
from relay.util.backoff import Backoff
from relay.util.escaping import escape

PIECE_BYTES: Final = 512
"""The number of bytes that can be written to a writable pipe without blocking (POSIX PIPE_BUF)."""
IMMEDIATE_POLLS: Final = 20
"""How many times ``Output`` polls standard output without a delay, before it starts to sleep between polls.

It polls once per event loop iteration. A reader that is already waiting for input consumes the line within that time.
"""
PAUSE_S_MIN: Final = 0.0005
PAUSE_S_MAX: Final = 0.05


class CannotWrite(RelayError):
    """Writing to standard output failed."""

    label = "output"


def cannot_write(error: OSError) -> OSError | CannotWrite:
    """Convert a write error to ``CannotWrite``. A broken pipe (``relay subscribe … | head``) is returned as it is."""
    if isinstance(error, BrokenPipeError):
        return error
    return CannotWrite(f"cannot write to the standard output: {error.strerror}")


def show_result(as_json: bool, result: dict[str, Any], line: str, *, multiline: bool = False) -> None:
    """Print ``result`` as JSON, or else print ``line``. Raises ``BrokenPipeError`` or ``CannotWrite``."""
    _show(json.dumps(result, ensure_ascii=False) if as_json else line, as_json, multiline)


def _show(text: str, as_json: bool, multiline: bool = False) -> None:
    try:
        echo(text, multiline=multiline, as_json=as_json)
    except OSError as error:
        raise cannot_write(error) from None


def show_bytes(data: bytes) -> None:
    """Write a raw value. Raises the same errors as :func:`show_result`."""
    try:
        echo_bytes(data)
    except OSError as error:
        raise cannot_write(error) from None


class LogOutput(logging.Handler):
    """Prints log records on standard error. The client's warnings can quote what others have sent."""

    def emit(self, record: logging.LogRecord) -> None:
        """Print one record."""
        try:
            echo(self.format(record), err=True, multiline=record.exc_info is not None)
        except OSError:
            self.handleError(record)


class Output:
    """Writes lines to standard output in order, without blocking the event loop."""

    def __init__(self) -> None:
        self._fd = sys.stdout.fileno()
        self._is_pipe = stat.S_ISFIFO(os.fstat(self._fd).st_mode)
        self._encoding = sys.stdout.encoding
        self._lock = asyncio.Lock()

    async def write(self, line: str, as_json: bool = False) -> None:
        """Write ``line`` and, on a pipe, wait until it has been read.

        Raises the same errors as :func:`show_result`, possibly after a partial write.
        """
        if is_terminal():
            if not platforms.IS_POSIX:
                _show(line, as_json)  # A Windows console would decode the bytes with a legacy code page.
                return
            line = escape(line, as_json=as_json)
        data = memoryview(f"{line}\n".encode(self._encoding, "backslashreplace"))
        async with self._lock:
            try:
                while data:
                    await self._wait_until(platforms.is_writable)
                    written = os.write(self._fd, data[:PIECE_BYTES])
                    data = data[written:]
                if self._is_pipe:
                    await self._wait_until(platforms.is_pipe_drained)
            except OSError as error:
                raise cannot_write(error) from None

    async def _wait_until(self, condition: Callable[[int], bool]) -> None:
        backoff = Backoff(PAUSE_S_MIN, PAUSE_S_MAX)
        for attempt in range(sys.maxsize):
            if condition(self._fd):
                return
            await asyncio.sleep(0 if attempt < IMMEDIATE_POLLS else backoff.next_s())


def format_utc(at_ms: int) -> str:
    """Format a timestamp as ISO 8601 in UTC."""
    return datetime.fromtimestamp(at_ms / 1000, UTC).isoformat("T", "milliseconds")


def format_local_time(at_ms: int) -> str:
    """Format a timestamp in the local time zone."""
    return datetime.fromtimestamp(at_ms / 1000).astimezone().isoformat(" ", "seconds")
