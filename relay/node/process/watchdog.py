"""A thread that keeps working while the main thread of a stopping process is blocked.

Python runs signal handlers only in the main thread, and not while that is inside a C library such as a database driver.
The interpreter does write each signal's number to its *wake-up descriptor* at once. The watchdog therefore puts its own
socket in the place of the reactor's descriptor, and passes on what it reads.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import FrameType
from typing import Any, Final

from relay.util import platforms

POLL_S: Final = 0.05
INTERRUPT: Final = platforms.available_signals("SIGURG")
"""Gets the main thread out of a blocking call. It is ignored by default, so a late one cannot harm a restarted node."""


class Watchdog:
    """Counts the signals to stop, and calls ``check`` periodically once it is armed. Both callbacks run in its thread.

    Args:
        on_signal: Called with the number of such signals so far.
    """

    def __init__(self, check: Callable[[], None], on_signal: Callable[[int], None]) -> None:
        self._check = check
        self._on_signal = on_signal
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._thread = threading.Thread(target=self._run, name="relay-watchdog", daemon=True)
        self._handlers: dict[int, Any] = {}
        self._signal_count = 0
        self._reactor_descriptor: int | None = None
        self._is_armed = False
        self._interruption: Callable[[], None] | None = None

    def start(self) -> None:
        """Start the thread, unless it is running. Call this in the main thread."""
        if self._thread.ident is None:
            for number in INTERRUPT:
                signal.signal(number, self._interrupted)
            self._thread.start()

    def watch_signals(self, numbers: Iterable[int]) -> None:
        """Count these signals for as long as they keep their present handlers. Call this in the running reactor."""
        if not platforms.IS_POSIX:
            return
        self._handlers = {number: signal.getsignal(number) for number in numbers}
        previous = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        if previous >= 0:
            self._reactor_descriptor = os.dup(previous)  # The reactor closes its own when it stops.

    def arm(self) -> None:
        """Begin to call ``check``. This is safe in any thread or signal handler."""
        self._is_armed = True
        with suppress(BlockingIOError):  # The thread has enough to read.
            self._writer.send(b"\0")

    def interrupt_main_thread(self, function: Callable[[], None]) -> None:
        """Have the main thread call ``function`` in the midst of what it is doing. On Windows, nothing happens."""
        self._interruption = function
        for number in INTERRUPT:
            platforms.signal_main_thread(number)

    def _interrupted(self, number: int, frame: FrameType | None) -> None:
        function = self._interruption
        self._interruption = None
        if function is not None:
            function()

    def _run(self) -> None:
        while True:
            self._reader.settimeout(POLL_S if self._is_armed else None)
            try:
                numbers = self._reader.recv(256)
            except TimeoutError:
                self._check()
            else:
                self._handle_signals(numbers.replace(b"\0", b""))

    def _handle_signals(self, numbers: bytes) -> None:
        if numbers and self._reactor_descriptor is not None:
            with suppress(OSError):  # The reactor has stopped, or has wake-ups pending.
                os.write(self._reactor_descriptor, numbers)
        for number in numbers:
            if number in self._handlers and signal.getsignal(number) == self._handlers[number]:
                self._signal_count += 1
                self._on_signal(self._signal_count)
