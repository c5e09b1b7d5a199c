"""Tests for the SQLite store's file: restarts, a full disk, corruption and older formats."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
from itertools import pairwise
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.trial.unittest import TestCase

from relay.config.store import Store
from relay.errors import Full, InternalError, Unavailable
from relay.interfaces.records import ACKED, DEAD, RETRY, HistoryAppend, QueuePut, QueueSettlement, Retention
from relay.store.quota import OVERHEAD_BYTES
from relay.store.sqlite.bulk_statements import INSERT, ROWS_MAX, BulkStatement
from relay.store.sqlite.file import EXIT_STATUS_FATAL
from relay.store.sqlite.retention import SHARE_MIN
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.check import find_inconsistencies
from relay.test.support.faults.sqlite_faults import Faulty, FileCase, error_with, io_error

CHILD = """
import os, sqlite3, sys
from twisted.internet import reactor
from relay.config.store import Store
from relay.interfaces.records import HistoryAppend, Retention
from relay.store.sqlite.store import SqliteStore
from relay.test.support.faults.sqlite_faults import Faulty, io_error
sqlite3.connect, real = (lambda *a, **k: real(*a, factory=Faulty, **k)), sqlite3.connect
store = SqliteStore(sys.argv[1], Store(), lambda: 1, os.urandom)
store.open()
store.start(reactor.callFromThread)
def told(batch):
    print("told", batch[0].error, flush=True)
def go():
    Faulty.fault = io_error
    store.history.append([HistoryAppend("r", "c", b"x", 1, Retention())], told)
reactor.callWhenRunning(go)
reactor.run()
"""


class RestartTests(FileCase):
    async def test_history_survives_restart(self) -> None:
        store = self.store()
        fields: dict[str, Any] = {"key": "k", "key_until_ms": self.now_ms + 1000, "retained": True}
        await self.append(store, *[self.publication(b"%d" % n) for n in range(5)], self.publication(**fields))
        before = await self.page(store)
        store = self.restarted(store)
        self.assertEqual(await self.page(store), before)
        self.assertEqual(await self.append(store, self.publication(**fields), self.publication()), [6, 7])

    async def test_offsets_continue_after_trimming_and_restart(self) -> None:
        store = self.store()
        await self.append(store, self.publication(retention=Retention(age_ms_max=5)))
        await self.append(store, self.publication(channel="d", expires_ms=self.now_ms + 5))
        await self.append(store, self.publication(bytes(9), channel="e", retention=Retention(bytes_max=2)))
        self.now_ms += 1000
        await self.trimmed(store)
        count = "SELECT count(*) FROM publications"
        self.assertEqual(store.writer._connection.execute(count).fetchone(), (0,))
        store = self.restarted(store)
        for channel in "cde":
            self.assertEqual(await self.append(store, self.publication(channel=channel)), [2])

    async def test_queues_survive_restart(self) -> None:
        store = self.store()
        await self.put(store, *[self.message(b"%d" % n) for n in range(4)])
        await self.settle(store, 4, ACKED)
        await self.settle(store, 2, DEAD, reason="why")
        await self.settle(store, 1, RETRY, deliveries=2, due_ms=5)
        await self.ask(store, store.queues.pause, "r", "q", True)
        before = await self.load(store), await self.load(store, dead=True), await self.states(store)
        store = self.restarted(store)
        self.assertEqual((await self.load(store), await self.load(store, dead=True), await self.states(store)), before)
        self.assertEqual(await self.put(store, self.message()), [5])

    async def test_realm_usage_is_recounted_at_start(self) -> None:
        store = self.store()
        await self.append(store, *[self.publication(bytes(10), retained=True) for _ in range(3)])
        await self.put(store, *[self.message(bytes(10)) for _ in range(3)], self.message(realm="s"))
        await self.settle(store, 2, DEAD)
        held = dict(store.writer.quota.realms)
        self.assertEqual(held, {"r": 7 * (OVERHEAD_BYTES + 10), "s": OVERHEAD_BYTES + 1})
        store = self.restarted(store)
        self.assertEqual(store.writer.quota.realms, held)

    async def test_large_purge_survives_restart(self) -> None:
        store = self.store(trim_rows=10)
        await self.append(store, *[self.publication() for _ in range(35)])
        await self.put(store, *[self.message() for _ in range(35)])
        await self.ask(store, store.history.purge, "r", "c")
        await self.ask(store, store.queues.purge, "r", "q", False)
        store = self.restarted(store, trim_rows=10)
        self.assertEqual((await self.page(store)).last, 0)
        self.assertEqual(await self.numbers(store), [])
        rows = "SELECT (SELECT count(*) FROM publications) + (SELECT count(*) FROM messages)"
        execute = store.writer._connection.execute
        left = [execute(rows).fetchone()[0]]
        store.tick()
        while store.has_work():
            store.writer.run(store.next_batch())
            left.append(execute(rows).fetchone()[0])
        self.assertEqual((left[0], left[-1]), (70, 0))
        self.assertTrue(all(0 <= before - after <= 10 for before, after in pairwise(left)), left)


class FullTests(FileCase):
    async def test_file_limit_rejects_writes_until_space_is_freed(self) -> None:
        store = self.store(file_bytes_max=1_048_576)
        numbers: list[int] = []
        refused: list[QueuePut] = []
        while not refused:
            batch = [self.message(bytes(5000)) for _ in range(20)]
            await self.ask(store, store.queues.put, batch)
            refused = [record for record in batch if record.error is not None]
            numbers += [record.number for record in batch if record.error is None]
        self.assertEqual(numbers, list(range(1, len(numbers) + 1)))
        self.assertIsInstance(refused[0].error, Full)
        store.writer.free_space.measure()
        used_bytes = store.writer.free_space.measurement.used_bytes
        self.assertTrue(0.9 < used_bytes / 1_048_576 < 1.1, used_bytes)
        publication = self.publication(bytes(100_000))
        await self.ask(store, store.history.append, [publication])
        self.assertIsInstance(publication.error, Full)
        settled = [QueueSettlement("r", "q", number, ACKED) for number in numbers[:50]]
        await self.ask(store, store.queues.settle, settled)
        self.assertEqual({settlement.error for settlement in settled}, {None})
        self.assertEqual(await self.put(store, self.message(bytes(5000))), [len(numbers) + 1])

    async def test_full_disk_assigns_no_offsets(self) -> None:
        """Operations that free space still succeed."""
        self.enable_faults()
        store = self.store()
        await self.append(store, self.publication())
        await self.put(store, self.message())

        def full(sql: str) -> None:
            if sql.startswith(f"{INSERT} publications"):
                raise error_with(sqlite3.SQLITE_FULL, "database or disk is full")

        Faulty.fault = full
        batch = [self.publication(), self.publication(channel="new", key="k", key_until_ms=self.now_ms + 99)]
        answers: list[Any] = []
        store.history.append(batch, answers.append)
        store.queues.settle([QueueSettlement("r", "q", 1, ACKED)], answers.append)
        store.run_once()
        self.assertEqual([type(record.error) for record in batch], [Full, Full])
        outcomes = [(record.error.temporary, record.error.outcome) for record in batch if record.error is not None]
        self.assertEqual(outcomes, [(True, "not_done")] * 2)
        self.assertEqual([record.offset for record in batch], [0, 0])
        self.assertEqual(answers[1][0].error, None)
        self.assertEqual(await self.numbers(store), [])
        self.assertEqual([store.statistics()[name] for name in ("refusals", "full", "waiting_bytes")], [1, 1, 0])
        self.assertEqual(len(self.flushLoggedErrors()), 0)
        Faulty.fault = None
        again = [self.publication(), self.publication(channel="new", key="k", key_until_ms=self.now_ms + 99)]
        self.assertEqual(await self.append(store, *again), [2, 1])
        self.assertEqual([record.repeated for record in again], [False, False])
        self.assertEqual([store.statistics()[name] for name in ("full", "messages")], [0, 7])
        held = dict(store.writer.quota.realms)
        self.assertEqual(self.restarted(store).writer.quota.realms, held)

    async def test_full_disk_at_commit_assigns_no_offsets(self) -> None:
        self.enable_faults()
        store = self.store()
        await self.append(store, self.publication())

        def full(sql: str) -> None:
            if sql == "COMMIT":
                raise error_with(sqlite3.SQLITE_FULL, "database or disk is full")

        Faulty.fault = full
        append = self.publication()
        put = self.message()
        settle = QueueSettlement("r", "q", 1, ACKED)
        store.history.append([append], lambda _: None)
        store.queues.put([put], lambda _: None)
        store.queues.settle([settle], None)
        purged: list[Any] = []
        store.history.purge("r", "c", purged.append)
        store.run_once()
        self.assertEqual([type(error) for error in (append.error, put.error, settle.error, *purged)], [Full] * 4)
        Faulty.fault = None
        self.assertEqual(await self.append(store, self.publication()), [2])

    async def test_locked_file_fails_temporarily(self) -> None:
        self.enable_faults()
        store = self.store()

        def busy(sql: str) -> None:
            if sql == "BEGIN IMMEDIATE":
                raise error_with(sqlite3.SQLITE_BUSY, "database is locked")

        Faulty.fault = busy
        append = self.publication()
        await self.ask(store, store.history.append, [append])
        self.assertIsInstance(append.error, Unavailable)
        Faulty.fault = None
        self.assertEqual(await self.append(store, self.publication()), [1])

    async def test_out_of_range_number_fails_only_its_batch(self) -> None:
        store = self.store()
        batches = [
            [self.publication()],
            [self.publication(), self.publication(expires_ms=2**64)],
            [self.publication()],
        ]
        for batch in batches:
            store.history.append(batch, lambda _: None)
        settle = QueueSettlement("r", "q", 2**64, ACKED)
        await self.put(store, self.message())
        await self.ask(store, store.queues.settle, [settle])
        self.assertEqual([record.offset for batch in batches for record in batch], [1, 0, 0, 2])
        error = batches[1][0].error
        self.assertIsInstance(error, InternalError)
        assert error is not None
        self.assertEqual(error.outcome, "not_done")
        self.assertIsInstance(settle.error, InternalError)
        self.assertEqual(await self.numbers(store, after=2**64), [])

    async def test_writes_over_waiting_limit_are_rejected(self) -> None:
        store = self.store(waiting_bytes_max=1000)
        order: list[int] = []
        batches = [[self.publication(bytes(400), context=n)] for n in range(5)]
        for batch in batches:
            store.history.append(batch, lambda batch: order.append(batch[0].context))
        self.assertEqual(order, [2, 3, 4])
        store.run_once()
        self.assertEqual(order, [2, 3, 4, 0, 1])
        self.assertEqual([type(batch[0].error) for batch in batches], [type(None), Full, Full, Full, Full])
        self.assertEqual(await self.append(store, self.publication(bytes(2000))), [2])


class FatalTests(FileCase):
    def test_failed_sync_exits_with_status_70(self) -> None:
        path = os.path.join(self.mktemp(), "relay.db")
        result = subprocess.run(
            [sys.executable, "-c", CHILD, path], capture_output=True, text=True, timeout=60, check=False
        )
        self.assertEqual((result.returncode, result.stdout), (EXIT_STATUS_FATAL, ""))
        self.assertRegex(result.stderr, r"\Arelay: fatal: store: .*disk I/O error\n\Z")

    def test_survived_fatal_error_fails_all_operations(self) -> None:
        """If the process is kept alive, writes in flight have an unknown outcome, and later ones are rejected."""
        self.enable_faults()
        path = os.path.join(self.mktemp(), "relay.db")
        errors: list[BaseException] = []
        store = SqliteStore(path, Store(), lambda: self.now_ms, os.urandom, on_fatal=errors.append)
        store.open()
        store.start(reactor.callFromThread)  # type: ignore[attr-defined]  # the reactor is a module to mypy
        Faulty.fault = io_error
        completed: Deferred[Any] = Deferred()
        store.history.append([self.publication()], completed.callback)

        def check(batch: list[HistoryAppend]) -> Deferred[None]:
            error = batch[0].error
            self.assertIsInstance(error, Unavailable)
            assert error is not None
            self.assertEqual((error.outcome, len(errors)), ("unknown", 1))
            later = self.publication()
            store.history.append([later], lambda _: None)
            self.assertIsInstance(later.error, Unavailable)
            assert later.error is not None
            self.assertEqual(later.error.outcome, "not_done")
            return store.stop()

        return completed.addCallback(check)  # type: ignore[return-value]  # trial waits for it


class TrimmingTests(FileCase):
    def row_counts(self, store: SqliteStore) -> list[int]:
        """Return each channel's row count, after checking the store's own counters."""
        connection = store.writer.connection
        self.assertEqual(find_inconsistencies(connection), [])
        return [count for (count,) in connection.execute("SELECT count(*) FROM publications GROUP BY realm, channel")]

    def publications_for(self, channel: str, count: int, most: int = 800) -> list[HistoryAppend]:
        """Return publications of varying sizes. A limit of 800 has a slack of 100."""
        retention = Retention(messages_max=most)
        return [self.publication(bytes(n % 7), channel, retention=retention) for n in range(count)]

    async def test_trimming_is_shared_by_surplus(self) -> None:
        """Once a channel exceeds its slack, ``trim_rows`` is divided by surplus. A small surplus waits for a tick."""
        store = self.store(trim_rows=200)
        await self.append(
            store, *self.publications_for("a", 900), *self.publications_for("b", 890), *self.publications_for("c", 810)
        )
        self.assertEqual(self.row_counts(store), [900, 890, 810])
        await self.append(store, *self.publications_for("a", 200))
        self.assertEqual(self.row_counts(store), [950, 840, 810])
        await self.trimmed(store)
        self.assertEqual(self.row_counts(store), [800] * 3)
        self.assertEqual([await self.offsets(store, name, limit=1) for name in "abc"], [[301], [91], [11]])

    async def test_channels_are_trimmed_in_turn(self) -> None:
        store = self.store(trim_rows=SHARE_MIN)
        large = [self.publication(bytes(1000), "c", retention=Retention(bytes_max=1000)) for _ in range(60)]
        await self.append(store, *self.publications_for("a", 500, 1), *self.publications_for("b", 500, 1), *large)
        for expected in ([450, 500, 60], [450, 450, 60], [450, 450, 10], [400, 450, 10]):
            self.assertEqual(self.row_counts(store), expected)
            store.writer.run([])

    async def test_expired_rows_do_not_count_as_trimmed(self) -> None:
        store = self.store()
        batch = self.publications_for("c", 800)
        for publication in batch[1:400]:
            publication.expires_ms = self.now_ms + 5
        await self.append(store, *batch)
        self.now_ms += 1000
        await self.trimmed(store)
        await self.append(store, *self.publications_for("c", 500))
        self.assertEqual((self.row_counts(store), await self.offsets(store, limit=1)), ([800], [501]))

    async def test_statement_count_is_independent_of_channels(self) -> None:
        """This matters because the writer thread waits for the event loop after each statement."""
        self.enable_faults()
        store = self.store()
        statements: list[str] = []
        Faulty.fault = statements.append
        await self.append(
            store, *[publication for n in range(20) for publication in self.publications_for(f"c{n}", 21, 1)]
        )
        self.assertEqual(sum("FROM publications" in sql for sql in statements), 2)
        self.assertEqual(self.row_counts(store), [1] * 20)


class RowsTests(TestCase):
    def test_any_number_of_rows_is_inserted_in_order(self) -> None:
        connection = sqlite3.connect(":memory:")
        connection.execute("CREATE TABLE t (a INTEGER PRIMARY KEY, b)")
        self.addCleanup(connection.close)
        write = BulkStatement("INSERT INTO t VALUES {rows}", 2)
        read = BulkStatement(
            "WITH w (a) AS (VALUES {rows}) SELECT group_concat((SELECT b FROM t WHERE t.a = w.a)) FROM w", 1
        )
        for count in (0, 1, 2, 3, 7, 64, ROWS_MAX - 1, ROWS_MAX, ROWS_MAX + 1, 3 * ROWS_MAX + 5):
            connection.execute("DELETE FROM t")
            rows = [(n, n * n) for n in range(count)]
            write.run(connection, rows)
            self.assertEqual(connection.execute("SELECT a, b FROM t ORDER BY a").fetchall(), rows)
            backwards = [(n,) for n in reversed(range(count))]
            self.assertEqual(read.query_items(connection, backwards), [str(n * n) for (n,) in backwards])
