"""Creates a node's in-memory and durable stores on first use.

::

    history_memory ─────────────────────────▶ MemoryStore
    history_durable, queue_store, presence,
    last_values ────────────────────────────▶ the store selected by ``store.kind``

``start`` opens only the stores requested so far, so a node without durable data opens no file and does not import
SQLite. A store first requested after a configuration reload is opened immediately.
"""

from __future__ import annotations

import os
import os.path
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from relay.config.store import Store
from relay.interfaces import IHistory, ILastValues, IPresence, IQueueStore, ISessionStore
from relay.interfaces.capacity import Capacity
from relay.interfaces.problems import Problem
from relay.interfaces.storage import IHistoryCatalog
from relay.store.age_clock import AgeClock
from relay.store.memory.store import MemoryStore
from relay.util.beat import start_aligned
from relay.util.reactor_interface import IReactor
from relay.util.thread_wakeup import completion_scheduler

if TYPE_CHECKING:
    from relay.store.memory.eviction import EvictingQuota
    from relay.store.memory.history_transfer import TransferableHistory
    from relay.store.sqlite.store import SqliteStore

log = Logger()


class StoreFactory:
    """Owns a node's stores: creates, opens, periodically trims and closes them.

    Args:
        now_s: Returns Unix time in seconds. Called from any thread.
        steady_s: Returns monotonic time in seconds, from any thread. Pass None if ``now_s`` never jumps.
        on_fatal: Called from any thread when the disk fails. By default, the process ends.
    """

    def __init__(
        self,
        options: Store,
        data_directory: str,
        reactor: IReactor,
        now_s: Callable[[], float],
        random_bytes: Callable[[int], bytes] = os.urandom,
        steady_s: Callable[[], float] | None = None,
        on_fatal: Callable[[BaseException], object] | None = None,
    ) -> None:
        self._on_fatal = on_fatal
        self._options = options
        self._data_directory = data_directory
        self._reactor = reactor
        self._now_s = now_s
        self._random_bytes = random_bytes
        self._steady_ms = None if steady_s is None else lambda: int(steady_s() * 1000)
        self._age_clock = AgeClock(self._now_ms, self._steady_ms or self._now_ms)
        self._memory: MemoryStore | None = None
        self._sqlite: SqliteStore | None = None
        self._ticker: LoopingCall | None = None

    # --- the stores -----------------------------------------------------------------------------------------------

    @property
    def history_memory(self) -> IHistory:
        """The history store for channels whose publications may be lost when the node stops."""
        return self._memory_store().history

    @property
    def history_durable(self) -> IHistory:
        """The history store that writes publications to disk before acknowledging them. Raises ``ConfigError``."""
        return self._durable_store().history

    @property
    def queue_store(self) -> IQueueStore:
        """The durable store for queues. Raises ``ConfigError``."""
        return self._durable_store().queues

    @property
    def presence(self) -> IPresence:
        """The durable store for last-seen times. Raises ``ConfigError``."""
        return self._durable_store().presence

    @property
    def last_values(self) -> ILastValues | None:
        """The store for the last values (retained messages) of channels that have no history.

        It is None unless the store is SQLite. Raises ``ConfigError``.
        """
        store = self._durable_store()
        return None if isinstance(store, MemoryStore) else store.last_values

    @property
    def sessions(self) -> ISessionStore | None:
        """The store for persistent sessions, or None without SQLite. Raises ``ConfigError``."""
        store = self._durable_store()
        return None if isinstance(store, MemoryStore) else store.sessions

    def call_before_writes(self, function: Callable[[], object]) -> None:
        """Call ``function`` before each write to the SQLite store, if there is one."""
        store = self._durable_store()
        if not isinstance(store, MemoryStore):
            store.before_write = function

    def catalogs(self) -> list[IHistoryCatalog]:
        """Return the catalogs of the history stores that are in use."""
        return [store.history for store in (self._memory, self._sqlite) if store is not None]

    def transferable_history(self, now_s: Callable[[], float]) -> TransferableHistory:
        """Create an in-memory history that can be moved to another process.

        It shares the memory store's quota. The caller must call its ``sweep`` method periodically.

        Args:
            now_s: Returns the cluster's time. All nodes use that time for the timestamps of their publications, so it
                must also be used to expire them. The function returns 0 while the time is not known, and nothing
                expires during that period.
        """
        from relay.store.memory.history_transfer import TransferableHistory

        def now_ms() -> int:
            return int(now_s() * 1000)

        quota = self._memory_store().quota
        age_clock = AgeClock(now_ms, self._steady_ms or now_ms)
        return TransferableHistory(self._options, quota, now_ms, self._random_bytes, age_clock).seed_purge_counters()

    def _memory_store(self) -> MemoryStore:
        if self._memory is None:
            self._memory = MemoryStore(self._options, self._now_ms, self._random_bytes, self._age_clock)
        return self._memory

    def _durable_store(self) -> MemoryStore | SqliteStore:
        if self._options.kind == "memory":
            return self._memory_store()
        if self._sqlite is None:
            from relay.store.sqlite.file import end_process
            from relay.store.sqlite.store import SqliteStore

            on_fatal = self._on_fatal or end_process
            path = os.path.join(self._data_directory, self._options.file)
            store = SqliteStore(
                path, self._options, self._now_ms, self._random_bytes, age_clock=self._age_clock, on_fatal=on_fatal
            )
            if self._ticker is not None:
                self._open(store)
            self._sqlite = store
        return self._sqlite

    def _now_ms(self) -> int:
        return int(self._now_s() * 1000)

    @property
    def damage(self) -> str:
        """An error that names the store's file if corrupt data has been found in it, otherwise ""."""
        return "" if self._sqlite is None else self._sqlite.damage

    @property
    def evictions(self) -> int:
        """The number of publications that have been evicted because the in-memory store was full."""
        return 0 if self._memory is None else self._memory.quota.evictions

    @property
    def memory_quota(self) -> EvictingQuota | None:
        """The usage of the in-memory store, or None if that has not been needed yet."""
        return None if self._memory is None else self._memory.quota

    def statistics(self) -> dict[str, int]:
        """Return statistics of the stores in use. ``full`` is 1 while the disk is full."""
        stats = {"memory_bytes": 0}  # The metric must not depend on whether the store has been needed yet.
        if self._memory is not None:
            stats["memory_bytes"] = self._memory.quota.bytes
        if self._sqlite is not None:
            stats |= self._sqlite.statistics()
        return stats

    def capacities(self) -> Iterator[Capacity]:
        """Yield the limits that all realms share in the stores in use."""
        for store in (self._memory, self._sqlite):
            if store is not None:
                yield from store.capacities()

    def space_problems(self, reports_disk: bool) -> list[Problem]:
        """Return the problems of a SQLite store that is filling up its file and, if ``reports_disk``, its disk."""
        if self._sqlite is None:
            return []
        from relay.store.sqlite.store import space_problems

        return space_problems([self._sqlite], reports_disk)

    # --- lifecycle ------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Open the stores requested so far and start periodic trimming. Raises ``ConfigError``."""
        if self._sqlite is not None:
            self._open(self._sqlite)

        self._ticker = LoopingCall(self._tick)
        self._ticker.clock = self._reactor
        ticking = start_aligned(self._ticker, self._options.trim_interval_s)
        ticking.addErrback(lambda failure: log.failure("failed to trim the stores", failure))

    def stop(self) -> Deferred[None]:
        """Write pending data and close the stores. The Deferred fires when they are closed."""
        if self._ticker is None:
            return succeed(None)
        if self._ticker.running:
            self._ticker.stop()
        return self._sqlite.stop() if self._sqlite is not None else succeed(None)

    def _open(self, store: SqliteStore) -> None:
        store.open()
        store.start(completion_scheduler(self._reactor))

    def _tick(self) -> None:
        if self._memory is not None:
            self._memory.sweep()
        if self._sqlite is not None:
            from relay.store.sqlite.store import tick_together

            tick_together([self._sqlite])
