"""The standard output of commands.

``show_result`` writes one result. ``Output`` is for what may be given up only when somebody has it: it waits for a slow
reader without holding the event loop (a client that does not run loses its session), and at a pipe until the line was
read: a pipe has room for a thousand messages of which `head -1` shows one.

    write ─▶ room in the file, terminal or pipe ─▶ written ─▶ read from the pipe ─▶ returns
"""

from __future__ import annotations

import array
import asyncio
import fcntl
import json
import os
import select
import stat
import sys
import termios
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

from relay.errors import RelayError
from relay.util.backoff import Backoff

PIECE_BYTES: Final = 512
"""A pipe that has any room takes so much at once (POSIX, PIPE_BUF)."""
TURNS: Final = 20
"""A reader that waits takes a line within so many turns of the event loop; after them there are pauses."""
PAUSE_S_MIN: Final = 0.0005
PAUSE_S_MAX: Final = 0.05


_CONTROLS: Final = (*range(0x20), *range(0x7F, 0xA0))
IN_TEXT: Final = {code: f"\\x{code:02x}" for code in _CONTROLS if chr(code) not in "\t\n"}
"""What would move the cursor of a terminal, or worse, is shown as what it is: the text may be anybody's."""
IN_JSON: Final = {code: f"\\u{code:04x}" for code in _CONTROLS}


class CannotWrite(RelayError):
    """The standard output takes no more."""

    label = "output"


def cannot_write(error: OSError) -> OSError | CannotWrite:
    """``error`` of the standard output as it ends a command. A reader that has gone (`relay sub … | head`) is no
    failure: that error stays what it is."""
    if isinstance(error, BrokenPipeError):
        return error
    return CannotWrite(f"cannot write to the standard output: {error.strerror}")


def show_result(as_json: bool, result: dict[str, Any], line: str) -> None:  # Any: what JSON can hold
    """Write one result: as a JSON object, or as ``line``. Raises ``BrokenPipeError``, ``CannotWrite``."""
    text = json.dumps(result, ensure_ascii=False) if as_json else line
    if sys.stdout.isatty():
        text = text.translate(IN_JSON if as_json else IN_TEXT)
    encoding = sys.stdout.encoding or "utf-8"
    try:
        print(text.encode(encoding, "backslashreplace").decode(encoding), flush=True)
    except OSError as error:
        raise cannot_write(error) from None


def one_line(text: str) -> str:
    """``text`` of somebody else for a line on a terminal, which it cannot end to begin another."""
    return text.replace("\r", "\\r").replace("\n", "\\n") if sys.stdout.isatty() else text


def show_bytes(data: bytes) -> None:
    """Write ``data`` as it is. Raises as :func:`show_result`."""
    try:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()
    except OSError as error:
        raise cannot_write(error) from None


def abandon() -> None:
    """Nobody reads the standard output, or it is full: Python must not try again when it ends."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


class Output:
    """Lines for the standard output, one after the other."""

    def __init__(self) -> None:
        self._file = sys.stdout.fileno()
        self._is_pipe = stat.S_ISFIFO(os.fstat(self._file).st_mode)
        self._encoding = sys.stdout.encoding
        self._poll = select.poll()
        self._poll.register(self._file, select.POLLOUT)
        self._turn = asyncio.Lock()

    async def write(self, line: str) -> None:
        """Returns when ``line`` is written, and read where that can be seen. Raises as :func:`show_result`: then a part
        of it may have been written."""
        if sys.stdout.isatty():
            line = line.translate(IN_TEXT)
        data = memoryview(f"{line}\n".encode(self._encoding, "backslashreplace"))
        async with self._turn:
            try:
                while data:
                    await self._until(self._has_room)
                    data = data[os.write(self._file, data[:PIECE_BYTES]) :]
                if self._is_pipe:
                    await self._until(self._was_read)
            except OSError as error:
                raise cannot_write(error) from None

    async def _until(self, is_so: Callable[[], bool]) -> None:
        backoff = Backoff(PAUSE_S_MIN, PAUSE_S_MAX)
        for turn in range(sys.maxsize):
            if is_so():
                return
            await asyncio.sleep(0 if turn < TURNS else backoff.next_s())

    def _has_room(self) -> bool:
        return bool(self._poll.poll(0))  # also when nobody reads: writing says so

    def _was_read(self) -> bool:
        left = array.array("i", [0])
        fcntl.ioctl(self._file, termios.FIONREAD, left)
        if left[0] and any(state & select.POLLERR for _, state in self._poll.poll(0)):
            raise BrokenPipeError
        return not left[0]


def utc(at_ms: int) -> str:
    """A time as programs read it."""
    return datetime.fromtimestamp(at_ms / 1000, UTC).isoformat("T", "milliseconds")


def local(at_ms: int) -> str:
    """A time as whoever sits there reads it."""
    return datetime.fromtimestamp(at_ms / 1000).astimezone().isoformat(" ", "seconds")
