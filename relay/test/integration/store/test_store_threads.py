"""Tests for the SQLite store's threads on a real reactor, and for how a node chooses its stores."""

from __future__ import annotations

import os
import sqlite3
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import Clock
from twisted.trial.unittest import TestCase

from relay.config.store import Store
from relay.errors import ConfigError, Unavailable
from relay.interfaces.records import ACKED, HistoryQuery, QueueSettlement, Retention
from relay.store.factory import StoreFactory
from relay.store.sqlite import store as sqlite
from relay.store.sqlite.store import SqliteStore
from relay.test.support.models.store_contract import Contract

# Two fields in the header of SQLite's WAL index.
FRAMES_WRITTEN = slice(16, 20)
FRAMES_COPIED = slice(96, 100)


def submit(method: Callable[..., None], *arguments: Any) -> Deferred[Any]:
    """Call a store's method, and return a Deferred for the value that it passes to its callback."""
    result: Deferred[Any] = Deferred()
    method(*arguments, result.callback)
    return result


class ThreadTests(Contract, TestCase):
    def create_stores(self, **settings: Any) -> StoreFactory:
        self.directory = self.mktemp()
        stores = StoreFactory(Store(**settings), self.directory, reactor, lambda: self.now_ms / 1000)
        self.addCleanup(stores.stop)
        return stores

    async def test_writes_during_commit_join_the_next(self) -> None:
        stores = self.create_stores()
        history = stores.history_durable
        stores.start()
        order: list[int] = []
        last: Deferred[None] = Deferred()

        def done(batch: Any) -> None:
            order.append(batch[0].offset)
            if len(order) == 3000:
                last.callback(None)

        for _ in range(3000):
            history.append([self.publication()], done)
        await last
        self.assertEqual(order, list(range(1, 3001)))
        assert stores._sqlite is not None
        self.assertTrue(stores._sqlite.writer.counters.commits < 300)

    async def test_concurrent_operations_lose_nothing(self) -> None:
        stores = self.create_stores(wal_bytes=65_536, trim_interval_s=0.01)
        history = stores.history_durable
        queues = stores.queue_store
        presence = stores.presence
        stores.start()

        def settle(batch: Any) -> Deferred[Any]:
            presence.seen([("r", f"u{put.number}", put.number) for put in batch])
            return submit(queues.settle, [QueueSettlement("r", put.queue, put.number, ACKED) for put in batch])

        appends = []
        settlements = []
        reads = []
        for number in range(200):
            channel = f"c{number % 7}"
            jobs = [self.message(bytes(200), f"q{number % 5}") for _ in range(10)]
            appends.append(submit(history.append, [self.publication(bytes(500), channel) for _ in range(10)]))
            settlements.append(submit(queues.put, jobs).addCallback(settle))
            reads.append(submit(history.read, HistoryQuery("r", channel, limit=1000)))

        await gatherResults(appends)
        for page in await gatherResults(reads):
            offsets = [publication.offset for publication in page.publications]
            self.assertEqual(offsets, list(range(1, len(offsets) + 1)))
        settled_batches = await gatherResults(settlements)
        self.assertEqual([settlement.error for batch in settled_batches for settlement in batch], [None] * 2000)

        pages = await gatherResults([submit(history.read, HistoryQuery("r", f"c{n}", limit=1000)) for n in range(7)])
        self.assertEqual(sum(len(page.publications) for page in pages), 2000)
        self.assertEqual(await submit(queues.states), [])
        await stores.stop()
        self.assertEqual(sorted(os.listdir(self.directory)), ["relay.db", "relay.db.lock", "relay.db.mark-0"])

    async def test_stop_stores_earlier_writes_and_rejects_later_ones(self) -> None:
        stores = self.create_stores()
        history = stores.history_durable
        queues = stores.queue_store
        presence = stores.presence
        stores.start()
        answers: list[Any] = []
        for _ in range(100):
            history.append([self.publication()], answers.append)
        presence.seen([("r", "u", 5)])

        stopped = stores.stop()
        late = self.publication()
        history.append([late], lambda _: None)
        self.assertIsInstance(late.error, Unavailable)
        states: list[Any] = []
        queues.states(states.append)
        self.assertIsInstance(states[0], Unavailable)

        await stopped
        self.assertEqual([batch[0].offset for batch in answers], list(range(1, 101)))
        reopened = SqliteStore(os.path.join(self.directory, "relay.db"), Store(), lambda: self.now_ms, os.urandom)
        reopened.open()
        self.addCleanup(reopened.stop)
        self.assertEqual(reopened.reader.read(HistoryQuery("r", "c", limit=1)).last, 100)
        self.assertEqual(reopened.reader.last_seen("r", "u"), 5)

    async def test_full_disk_is_logged_once(self) -> None:
        """Small writes may succeed while the disk is nearly full, so recovery is logged only once it lasts."""
        logged: list[str] = []
        self.patch(sqlite.log, "error", lambda text, **_: logged.append("full"))
        self.patch(sqlite.log, "info", lambda text, **_: logged.append("room"))
        store = SqliteStore(os.path.join(self.mktemp(), "relay.db"), Store(), lambda: self.now_ms, os.urandom)
        store.open()
        self.addCleanup(store.stop)

        for _ in range(4):
            store.writer.disk_full_error = "the disk is full"
            store.writer.counters.disk_full_errors += 1
            store.complete_writes([])
            store.writer.disk_full_error = ""
            store.complete_writes([])
            store.tick()
        self.assertEqual(logged, ["full"])

        store.tick()
        store.tick()
        self.assertEqual(logged, ["full", "room"])

    def log_bytes(self) -> int:
        return os.path.getsize(os.path.join(self.directory, "relay.db-wal"))

    async def test_log_size_stays_bounded(self) -> None:
        stores = self.create_stores(wal_bytes=65_536)
        history = stores.history_durable
        stores.start()
        sizes = []
        for _ in range(150):
            await submit(history.append, [self.publication(bytes(20_000)) for _ in range(5)])
            sizes.append(self.log_bytes())
        self.assertTrue(max(sizes) < 5_000_000, max(sizes))

    async def test_fully_copied_log_is_not_checkpointed(self) -> None:
        """Some SQLite versions lose pages if such a checkpoint runs during a commit.

        A commit that changes nothing does not count as something to copy.
        """
        copied: list[bool] = []

        class Watched(sqlite3.Connection):
            def execute(self, sql: str, *parameters: Any) -> sqlite3.Cursor:
                """At the start of each checkpoint, record whether the log's index says that everything is copied."""
                if "wal_checkpoint" in sql and threading.current_thread().name == "store-keeper":
                    header = os.pread(index, FRAMES_COPIED.stop, 0)
                    copied.append(header[FRAMES_WRITTEN] == header[FRAMES_COPIED])
                return super().execute(sql, *parameters)

        real = sqlite3.connect
        self.patch(sqlite3, "connect", lambda *args, **named: real(*args, factory=Watched, **named))
        stores = self.create_stores(wal_bytes=65_536)
        history = stores.history_durable
        queues = stores.queue_store
        stores.start()
        index = os.open(os.path.join(self.directory, "relay.db-shm"), os.O_RDONLY)
        self.addCleanup(os.close, index)
        self.addCleanup(stores.stop)  # closing a file would release all of the process's locks on it

        for n in range(40):
            await submit(history.append, [self.publication(bytes(100_000)) for _ in range(5 * (n % 2))])
            for _ in range(20):
                await submit(queues.pause, "r", "q", True)  # changes nothing after the first time

        self.assertEqual(set(copied), {False})

    async def test_log_shrinks_after_reader_ends(self) -> None:
        warnings: list[dict[str, Any]] = []
        self.patch(sqlite.log, "warn", lambda text, **fields: warnings.append(fields))
        stores = self.create_stores(wal_bytes=65_536, trim_interval_s=3600)  # Only the test ticks.
        history = stores.history_durable
        stores.start()
        warnings.clear()

        async def write(times: int) -> None:
            for _ in range(times):
                await submit(history.append, [self.publication(bytes(20_000)) for _ in range(5)])

        await write(1)
        reader = sqlite3.connect(os.path.join(self.directory, "relay.db"), isolation_level=None)
        self.addCleanup(reader.close)
        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM publications").fetchone()
        await write(20)
        self.assertTrue(self.log_bytes() > 2_000_000)
        self.assertEqual(stores.statistics()["log_bytes"], self.log_bytes())

        stores._tick()
        stores._tick()
        self.assertEqual([warning["size"] for warning in warnings], [self.log_bytes()])

        reader.execute("COMMIT")
        # The store's own background reads also hold checkpoints back, so the log can grow again at any moment.
        for _ in range(200):
            await write(1)
            size = self.log_bytes()
            if size < 1_000_000:
                break
        self.assertLess(size, 1_000_000)

    async def test_no_file_is_opened_without_durable_data(self) -> None:
        stores = self.create_stores()
        self.assertTrue(stores.history_memory)
        stores.start()
        await stores.stop()
        self.assertFalse(self.directory_exists())

    def directory_exists(self) -> bool:
        return os.path.exists(self.directory)

    def write_corrupt_file(self) -> Path:
        os.makedirs(self.directory)
        path = Path(self.directory, "relay.db")
        path.write_bytes(b"garbage " * 1000)
        return path

    def assert_queue_store_fails(self, stores: StoreFactory) -> None:
        with self.assertRaises(ConfigError):
            stores.queue_store  # noqa: B018 - what it does is looked at

    async def test_store_opens_on_first_use_after_start(self) -> None:
        stores = self.create_stores()
        stores.start()
        path = self.write_corrupt_file()
        self.assert_queue_store_fails(stores)
        os.remove(path)
        (put,) = await submit(stores.queue_store.put, [self.message()])
        self.assertEqual(put.number, 1)

    async def test_memory_kind_keeps_everything_in_memory(self) -> None:
        clock = Clock()
        stores = StoreFactory(Store(kind="memory"), self.mktemp(), clock, lambda: self.now_ms / 1000)
        history = stores.history_durable
        self.assertTrue(stores.history_memory is history)
        stores.start()
        history.append([self.publication(retention=Retention(age_ms_max=1))], lambda _: None)
        self.now_ms += 10_000
        assert stores._memory is not None
        self.assertTrue(stores._memory.quota.bytes)
        clock.pump([1.0, 1.0])
        self.assertEqual(stores._memory.quota.bytes, 0)
        await stores.stop()
