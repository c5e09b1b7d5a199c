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


class ThreadTests(Contract, TestCase):
    """With the threads, on the reactor."""

    def stores(self, **settings: Any) -> StoreFactory:
        """The stores of a node, not yet started."""
        self.directory = self.mktemp()
        stores = StoreFactory(Store(**settings), self.directory, reactor, lambda: self.now_ms / 1000)
        self.addCleanup(stores.stop)
        return stores

    async def test_writes_during_commit_join_the_next(self) -> None:
        """What comes during a commit goes into the next one; all complete in order, after their commit."""
        stores = self.stores()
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
        """Appends, puts, settlements and reads all at once, while the log is copied, with nothing lost."""
        stores = self.stores(wal_bytes=65_536, trim_interval_s=0.01)
        history, queues, presence = stores.history_durable, stores.queue_store, stores.presence
        stores.start()
        ends: list[Deferred[Any]] = []

        def ask(method: Callable[..., None], *arguments: Any) -> Deferred[Any]:
            answer: Deferred[Any] = Deferred()
            method(*arguments, answer.callback)
            return answer

        def settle(batch: Any) -> Deferred[Any]:
            presence.seen([("r", f"u{each.number}", each.number) for each in batch])
            return ask(queues.settle, [QueueSettlement("r", each.queue, each.number, ACKED) for each in batch])

        for n in range(200):
            ends.append(ask(history.append, [self.publication(bytes(500), f"c{n % 7}") for _ in range(10)]))
            ends.append(ask(queues.put, [self.message(bytes(200), f"q{n % 5}") for _ in range(10)]).addCallback(settle))
            ends.append(ask(history.read, HistoryQuery("r", f"c{n % 7}", limit=1000)))
        results = await gatherResults(ends)
        for page in results[2::3]:
            offsets = [each.offset for each in page.publications]
            self.assertEqual(offsets, list(range(1, len(offsets) + 1)))
        self.assertEqual([each.error for batch in results[1::3] for each in batch], [None] * 2000)
        pages = await gatherResults([ask(history.read, HistoryQuery("r", f"c{n}", limit=1000)) for n in range(7)])
        self.assertEqual(sum(len(page.publications) for page in pages), 2000)
        self.assertEqual(await ask(queues.states), [])
        await stores.stop()
        self.assertEqual(sorted(os.listdir(self.directory)), ["relay.db", "relay.db.lock", "relay.db.mark-0"])

    async def test_stop_stores_earlier_writes_and_rejects_later_ones(self) -> None:
        """What was submitted before the stop is stored; what comes after it is refused, and so are questions."""
        stores = self.stores()
        history, queues, presence = stores.history_durable, stores.queue_store, stores.presence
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
        again = SqliteStore(os.path.join(self.directory, "relay.db"), Store(), lambda: self.now_ms, os.urandom)
        again.open()
        self.addCleanup(again.stop)
        self.assertEqual(again.reader.read(HistoryQuery("r", "c", limit=1)).last, 100)
        self.assertEqual(again.reader.last_seen("r", "u"), 5)

    async def test_full_disk_is_logged_once(self) -> None:
        """While a disk has room for small things only, that is said once; and once that there is room for all."""
        told: list[str] = []
        self.patch(sqlite.log, "error", lambda text, **_: told.append("full"))
        self.patch(sqlite.log, "info", lambda text, **_: told.append("room"))
        store = SqliteStore(os.path.join(self.mktemp(), "relay.db"), Store(), lambda: self.now_ms, os.urandom)
        store.open()
        self.addCleanup(store.stop)
        for _ in range(4):
            store.writer.full = "the disk is full"
            store.writer.counters.full += 1
            store.complete([])
            store.writer.full = ""
            store.complete([])
            store.tick()
        self.assertEqual(told, ["full"])
        store.tick()
        store.tick()
        self.assertEqual(told, ["full", "room"])

    def log_bytes(self) -> int:
        """How large the log is."""
        return os.path.getsize(os.path.join(self.directory, "relay.db-wal"))

    async def test_log_size_stays_bounded(self) -> None:
        """The log is copied into the file while publications go on, and does not grow without end."""
        stores = self.stores(wal_bytes=65_536)
        history = stores.history_durable
        stores.start()
        sizes = []
        for _ in range(150):
            answer: Deferred[Any] = Deferred()
            history.append([self.publication(bytes(20_000)) for _ in range(5)], answer.callback)
            await answer
            sizes.append(self.log_bytes())
        self.assertTrue(max(sizes) < 5_000_000, max(sizes))

    async def test_fully_copied_log_is_not_checkpointed(self) -> None:
        """No copying of the log begins when all of it was copied: beside a commit, versions of SQLite lose pages by it.
        What changes nothing in the file does not count as something to copy."""
        copied: list[bool] = []

        class Watched(sqlite3.Connection):
            def execute(self, sql: str, *parameters: Any) -> sqlite3.Cursor:
                """When the keeper begins to copy, two numbers of the log's index say whether all is copied."""
                if "wal_checkpoint" in sql and threading.current_thread().name == "store-keeper":
                    head = os.pread(index, 100, 0)
                    copied.append(head[16:20] == head[96:100])
                return super().execute(sql, *parameters)

        real = sqlite3.connect
        self.patch(sqlite3, "connect", lambda *args, **named: real(*args, factory=Watched, **named))
        stores = self.stores(wal_bytes=65_536)
        history, queues = stores.history_durable, stores.queue_store
        stores.start()
        index = os.open(os.path.join(self.directory, "relay.db-shm"), os.O_RDONLY)
        self.addCleanup(os.close, index)
        self.addCleanup(stores.stop)  # before: closing a file gives up all locks that the process has on it
        for n in range(40):
            answer: Deferred[Any] = Deferred()
            history.append([self.publication(bytes(100_000)) for _ in range(5 * (n % 2))], answer.callback)
            await answer
            for _ in range(20):
                paused: Deferred[Any] = Deferred()
                queues.pause("r", "q", True, paused.callback)
                await paused
        self.assertEqual((any(copied), bool(copied)), (False, True))

    async def test_log_shrinks_after_reader_ends(self) -> None:
        """A log that grew beside a reader is told, and cut when the reader has ended."""
        told: list[dict[str, Any]] = []
        self.patch(sqlite.log, "warn", lambda text, **fields: told.append(fields))
        stores = self.stores(wal_bytes=65_536)
        history = stores.history_durable
        stores.start()
        told.clear()

        async def write(times: int) -> None:
            for _ in range(times):
                answer: Deferred[Any] = Deferred()
                history.append([self.publication(bytes(20_000)) for _ in range(5)], answer.callback)
                await answer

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
        self.assertEqual([each["size"] for each in told], [self.log_bytes()])
        reader.execute("COMMIT")
        await write(20)
        self.assertTrue(self.log_bytes() < 1_000_000, self.log_bytes())

    async def test_no_file_is_opened_without_durable_data(self) -> None:
        """A node that asks for nothing durable opens no file."""
        stores = self.stores()
        self.assertTrue(stores.history_memory)
        stores.start()
        await stores.stop()
        self.assertFalse(self.made())

    def made(self) -> bool:
        """Whether the directory is there."""
        return os.path.exists(self.directory)

    def garbage(self) -> Path:
        """A file that is no store, where the store would be."""
        os.makedirs(self.directory)
        path = Path(self.directory, "relay.db")
        path.write_bytes(b"garbage " * 1000)
        return path

    def refused(self, stores: StoreFactory) -> None:
        """The queue store cannot be had."""
        with self.assertRaises(ConfigError):
            stores.queue_store  # noqa: B018 - what it does is looked at

    async def test_store_opens_on_first_use_after_start(self) -> None:
        """What is asked for after the start is opened at once; what is refused then is told to whoever asks."""
        stores = self.stores()
        stores.start()
        path = self.garbage()
        self.refused(stores)
        os.remove(path)
        answer: Deferred[Any] = Deferred()
        stores.queue_store.put([self.message()], answer.callback)
        self.assertEqual((await answer)[0].number, 1)

    async def test_memory_kind_keeps_everything_in_memory(self) -> None:
        """With ``kind: memory`` everything is in memory, and trimmed once in a while."""
        clock = Clock()
        stores = StoreFactory(Store(kind="memory"), self.mktemp(), clock, lambda: self.now_ms / 1000)
        history = stores.history_durable
        self.assertTrue(stores.history_memory is history)
        stores.start()
        history.append([self.publication(retention=Retention(age_ms_max=1))], lambda _: None)
        self.now_ms += 10_000
        assert stores._memory is not None
        self.assertTrue(stores._memory.budget.bytes)
        clock.pump([1.0, 1.0])
        self.assertEqual(stores._memory.budget.bytes, 0)
        await stores.stop()
