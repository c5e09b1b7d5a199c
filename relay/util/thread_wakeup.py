"""Passes work between the reactor and the threads that sync files, without holding the GIL while it wakes them.

A queue, a lock and uvloop's ``call_soon_threadsafe`` all wake the other thread while the caller has the GIL. That
thread then runs only to sleep again until the GIL is free, and a write that arrives alone pays for this in both
directions. Writing to a pipe releases the GIL first.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Final

from twisted.internet.interfaces import IReactorFromThreads

READ_BYTES: Final = 4096


class ThreadWakeup:
    """Wakes one thread. A wake-up that precedes its wait is not lost, and several can count as one."""

    def __init__(self) -> None:
        self._read_end, self._write_end = os.pipe()
        self._is_closed = False

    def wake(self) -> None:
        """End the current or the next ``wait``. This does nothing after ``close``."""
        if not self._is_closed:
            os.write(self._write_end, b"\0")

    def wait(self) -> None:
        """Block until ``wake`` has been called."""
        os.read(self._read_end, READ_BYTES)

    def close(self) -> None:
        """Close the pipe. No other thread may use it any more, because its descriptors can be reused at once."""
        self._is_closed = True
        os.close(self._read_end)
        os.close(self._write_end)


def completion_scheduler(reactor: IReactorFromThreads) -> Callable[..., object]:
    """Return the function with which a store's threads have the reactor call something.

    It uses the ``completions`` of relay's reactor, and ``callFromThread`` on others. Call this in the reactor's thread.
    """
    completions = getattr(reactor, "completions", None)
    schedule: Callable[..., object] = reactor.callFromThread if completions is None else completions.add
    return schedule
