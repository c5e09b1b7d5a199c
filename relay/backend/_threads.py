"""The threads in which a ``Worker`` runs blocking handlers.

They are daemon threads, because those of an executor would keep the process alive after ``shutdown_s``.
"""

from __future__ import annotations

from collections.abc import Callable
from queue import SimpleQueue
from threading import Thread


class FreshThreads:
    """Gives each job a new thread, so that no thread-local value passes to the next."""

    def __init__(self, name: str) -> None:
        self._name = name

    def submit(self, work: Callable[[], None]) -> None:
        """Call ``work`` in a thread."""
        Thread(target=work, name=self._name, daemon=True).start()

    def close(self) -> None:
        """Do nothing, since each thread ends with its job."""


class PooledThreads:
    """Reuses up to ``size`` threads. The caller must not have more jobs than that running at once."""

    def __init__(self, name: str, size: int) -> None:
        self._name = name
        self._size = size
        self._started_count = 0
        self._work: SimpleQueue[Callable[[], None] | None] = SimpleQueue()

    def submit(self, work: Callable[[], None]) -> None:
        """Call ``work``, which must not raise, in a thread."""
        if self._started_count < self._size:
            Thread(target=self._take_work, name=self._name, daemon=True).start()
            self._started_count += 1
        self._work.put(work)

    def close(self) -> None:
        """Let each thread end when it has finished its work."""
        for _ in range(self._started_count):
            self._work.put(None)

    def _take_work(self) -> None:
        for work in iter(self._work.get, None):
            work()
            del work  # An idle thread must not keep its last job.
