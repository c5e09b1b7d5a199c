"""The thread pools for relay's own blocking work.

The reactor's pool and the asyncio loop's default executor belong to the application, which may fill them at any time.
``test_thread_rules`` checks that relay does not use them. Work that is slow for different reasons has different pools,
so that neither a silent DNS server nor a long document can delay the renewal of a lease.

The pools in ``SHARED_POOLS`` belong to the process, like the reactor. They create threads on demand.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from functools import partial
from threading import Thread
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorFromThreads
from twisted.internet.threads import deferToThreadPool
from twisted.python.threadpool import ThreadPool

FULL_AFTER_S: Final = 2.0
"""A pool counts as full once some work has waited this long for a thread."""


class OwnThreadPool(ThreadPool):
    """A pool for one kind of work, which can tell when it is full.

    Its threads are daemons, so that one which hangs does not keep the process alive. Whoever starts work that must be
    finished has to wait for it.

    Args:
        purpose: Completes the phrase "the threads that ...".
        advice: Tells an operator what to do if the pool is full.
    """

    threadFactory: Any = staticmethod(partial(Thread, daemon=True))  # noqa: N815 - Twisted's name

    def __init__(self, name: str, count_max: int, purpose: str, advice: str) -> None:
        super().__init__(0, count_max, name)
        self._purpose = purpose
        self._advice = advice
        self._waiting_since_s: deque[float] = deque()

    def run[T](
        self, reactor: IReactorFromThreads, function: Callable[..., T], /, *args: Any, **kwargs: Any
    ) -> Deferred[T]:
        """Call ``function`` in a thread, and return a Deferred that fires with its result in the reactor's thread."""
        return deferToThreadPool(reactor, self, function, *args, **kwargs)

    def callInThreadWithCallback(  # noqa: N802 - Twisted's name
        self,
        onResult: Callable[[bool, Any], object] | None,
        func: Callable[..., Any],
        *args: Any,
        **kw: Any,
    ) -> None:
        """Queue a call, as ``ThreadPool`` does, and note how long it waits."""

        def begin() -> Any:
            self._waiting_since_s.popleft()  # The threads take their work in order.
            return func(*args, **kw)

        self._waiting_since_s.append(time.monotonic())
        super().callInThreadWithCallback(onResult, begin)

    def describe_backlog(self) -> str:
        """Return the cause and the remedy if the pool is full, and otherwise ""."""
        try:
            waited_s = time.monotonic() - self._waiting_since_s[0]
        except IndexError:  # A thread can take the last entry at any time, so there is no point in testing first.
            return ""
        if waited_s < FULL_AFTER_S:
            return ""
        return f"all {self.max} threads that {self._purpose} are busy, and more work is waiting; {self._advice}"

    def end_threads(self) -> None:
        """Let each thread end as soon as it is idle. Later work, such as another node's, gets new threads."""
        for _ in range(self.workers):
            self.stopAWorker()
        self.threads[:] = [thread for thread in self.threads if thread.is_alive()]


def _shared_pool(name: str, count_max: int, purpose: str, advice: str) -> OwnThreadPool:
    pool = OwnThreadPool(name, count_max, purpose, advice)
    pool.start()
    return pool


KEY_WRITES: Final = _shared_pool("relay-keys", 10, "store keys and leases", "check the speed of the disk")
BULK_FILES: Final = _shared_pool(
    "relay-bulk", 10, "read backups, imports and config_sources", "check the disks and mounts that hold them"
)
PARSING: Final = _shared_pool(
    "relay-parsing", 4, "parse documents for $config", "write fewer or shorter documents, or use JSON"
)
LOOKUPS: Final = _shared_pool("relay-lookups", 32, "look up host names", "check the DNS servers")
BLOCKING_CLIENTS: Final = _shared_pool(
    "relay-clients", 10, "wait for syslog, ZooKeeper or PostgreSQL", "check that those servers respond"
)
COLLECTORS: Final = _shared_pool(
    "relay-metrics", 4, "run the application's Prometheus collectors", "give those collectors timeouts"
)
SHARED_POOLS: Final = (KEY_WRITES, BULK_FILES, PARSING, LOOKUPS, BLOCKING_CLIENTS, COLLECTORS)
