"""The threads in which a ``Worker`` runs blocking handlers.

They are daemon threads, because those of an executor would keep the process alive after ``shutdown_s``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from threading import Lock, Thread

_Inbox = SimpleQueue[Callable[[], None] | None]
"""The next work of one thread. None ends the thread."""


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
    """Reuses up to ``size`` threads. The caller must not have more jobs than that running at once.

    Work goes to the thread that became idle last. With one queue for all, each job would wake two threads, and run in
    the one that has left the processor's caches.
    """

    def __init__(self, name: str, size: int) -> None:
        self._name = name
        self._size = size
        self._started_count = 0
        self._lock = Lock()
        self._idle: list[_Inbox] = []
        self._backlog: deque[Callable[[], None] | None] = deque()

    def submit(self, work: Callable[[], None]) -> None:
        """Call ``work``, which must not raise, in a thread."""
        if not self._idle and self._started_count < self._size:
            Thread(target=self._take_work, name=self._name, daemon=True).start()
            self._started_count += 1
        self._hand_over(work)

    def close(self) -> None:
        """Let each thread end when it has finished its work."""
        for _ in range(self._started_count):
            self._hand_over(None)

    def _hand_over(self, work: Callable[[], None] | None) -> None:
        with self._lock:
            if self._idle:
                self._idle.pop().put(work)
            else:
                # A thread is still starting, or is cleaning up after a job whose end it has reported.
                self._backlog.append(work)

    def _take_work(self) -> None:
        inbox: _Inbox = SimpleQueue()
        while (work := self._wait_for_work(inbox)) is not None:
            work()
            del work  # An idle thread must not keep its last job.

    def _wait_for_work(self, inbox: _Inbox) -> Callable[[], None] | None:
        with self._lock:
            if self._backlog:
                return self._backlog.popleft()
            self._idle.append(inbox)
        return inbox.get()
