"""Runs the callbacks of the stores' threads in the reactor. ``relay.util.thread_wakeup`` explains the pipe."""

from __future__ import annotations

import contextvars
import os
import weakref
from asyncio import AbstractEventLoop
from collections import deque
from collections.abc import Callable

from twisted.logger import Logger

_log = Logger()


class CompletionQueue:
    """A cheaper ``callFromThread``. Its calls keep their order, but not relative to those of ``callFromThread``.

    Each call answers an operation that a store has admitted, so the stores' own limits bound the queue.
    """

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._calls: deque[tuple[Callable[..., object], tuple[object, ...]]] = deque()
        self._is_woken = False
        self._read_end, self._write_end = os.pipe()
        loop.add_reader(self._read_end, self._run_calls)
        # A thread can outlive the loop, so the pipe stays open for as long as anyone can call ``add``.
        for descriptor in (self._read_end, self._write_end):
            finalizer = weakref.finalize(self, os.close, descriptor)
            finalizer.atexit = False

    def add(self, function: Callable[..., object], *args: object) -> None:
        """Have the reactor call ``function`` as soon as possible. This is safe in any thread."""
        self._calls.append((function, args))
        if not self._is_woken:
            self._is_woken = True
            os.write(self._write_end, b"\0")

    def _run_calls(self) -> None:
        # No call is left behind: one that is added after the flag is cleared wakes the loop again, and one that is
        # added before that is counted below. Later calls wait for the next iteration, so that they cannot starve input.
        os.read(self._read_end, 1)
        self._is_woken = False
        for _ in range(len(self._calls)):
            function, args = self._calls.popleft()
            try:
                contextvars.Context().run(function, *args)
            except BaseException:  # noqa: BLE001 - logged, as by Twisted's reactors
                _log.failure("while handling thread call")
