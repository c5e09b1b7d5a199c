"""Tests that a store built from a replicated log is identical on every node, regardless of batching and restarts."""

from __future__ import annotations

import os

from twisted.trial.unittest import SynchronousTestCase

from relay.config.store import Store
from relay.errors import Conflict
from relay.interfaces.last_runs import LAST_RUN_KEY
from relay.interfaces.records import (
    HistoryQuery,
    HistoryResult,
    QueuePut,
)
from relay.interfaces.slot_commands import (
    Command,
    ForgetKeys,
    Import,
    ImportedPublication,
    PurgeChannel,
    appends_of,
    encode,
    puts_of,
)
from relay.store.sqlite.replica.store import SqliteReplica
from relay.store.sqlite.replica.writer import EntryOp
from relay.test.support.fixtures.replica_log import NOW_MS, Log, append


class ViewTests(SynchronousTestCase):
    def view(self, path: str = "") -> SqliteReplica:
        view = SqliteReplica(path or os.path.join(self.mktemp(), "2.db"), Store(), lambda: NOW_MS, on_fatal=self.fail)
        view.open()
        self.addCleanup(view.stop)
        return view

    def apply(self, view: SqliteReplica, log: Log, per_commit: int = 1) -> list[EntryOp]:
        """Apply the entries that ``view`` lacks, ``per_commit`` in each transaction, and return the results."""
        results: list[EntryOp] = []
        for index, data in enumerate(log.entries, 2):
            if index > view.applied_index:
                view.apply(index, data, results.append)
                if not index % per_commit:
                    view.run_once()
        view.run_once()
        return results

    def page(self, view: SqliteReplica, channel: str = "c") -> HistoryResult:
        results: list[HistoryResult] = []
        view.history.read(HistoryQuery("r", channel, limit=100), results.append)
        view.run_once()
        return results[0]

    def log(self) -> Log:
        """Return a log with appends from two proposers, a purge and a retained publication."""
        log = Log()
        for number in range(20):
            log.add(appends_of([append(b"%d" % number), append(b"x", f"c{number % 3}")]), 1 + number % 2)
        log.add(PurgeChannel("r", "c1"))
        log.add(appends_of([append(b"after", "c1", retained=True)]), 2)
        return log

    def test_state_depends_only_on_log(self):
        log = self.log()
        views = [self.view() for _ in range(3)]
        for per_commit, view in zip((1, 7, 100), views, strict=True):
            self.apply(view, log, per_commit)
        for channel in ("c", "c0", "c1", "c2"):
            pages = [self.page(view, channel) for view in views]
            self.assertEqual(len({(page.epoch, page.last, page.forgotten, page.retained) for page in pages}), 1)
            self.assertEqual(pages[0].publications[-1], pages[1].publications[-1])
        self.assertEqual(self.page(views[0], "c1").last, 1)

    def test_duplicate_and_early_commands_are_skipped(self):
        log = Log()
        log.add(appends_of([append(b"1")]))
        log.add(appends_of([append(b"1")]), number=1)
        log.add(appends_of([append(b"3")]), number=3)
        log.add(appends_of([append(b"2")]), number=2)
        log.entries.append(b"\xff not a command")
        view = self.view()
        self.assertEqual([entry.was_executed for entry in self.apply(view, log)], [True, False, False, True, False])
        self.assertEqual([publication.frame for publication in self.page(view).publications], [b"1", b"2"])

    def test_key_expiry_follows_log_not_clock(self):
        log = Log()
        log.add(appends_of([append(b"1", key="k", digest=7)]))
        log.add(appends_of([append(b"1", key="k", digest=7), append(b"2", key="k", digest=8)]), 2)
        log.add(ForgetKeys(len(log.entries) + 1))
        log.add(appends_of([append(b"3", key="k", digest=9)]))

        view = self.view()
        (first,), (again, other), _, (later,) = (entry.batch for entry in self.apply(view, log))
        self.assertEqual((again.offset, again.repeated, later.offset), (first.offset, True, 2))
        self.assertIsInstance(other.error, Conflict)
        view.tick()
        view.run_once()
        self.assertEqual(view.key_count, 1)

    def test_last_run_of_a_schedule_outlasts_the_keys(self):
        due_s = NOW_MS // 1000
        run = puts_of([QueuePut("r", "jobs", b"x", NOW_MS, key=f"{LAST_RUN_KEY}nightly", digest=due_s)])
        earlier_key = puts_of([QueuePut("r", "jobs", b"x", NOW_MS, key=f"$schedule\nnightly\n{due_s}")])
        for first_puts in ([run], [earlier_key, run]):
            log = Log()
            for puts in first_puts:
                log.add(puts)
            log.add(ForgetKeys(len(log.entries) + 1))
            view = self.view()
            self.apply(view, log)
            view.tick()
            view.run_once()
            view.writer.keys.recount()
            self.assertEqual(view.key_count, 0, "a group that has keys never rests")

            log.add(run)
            (entry,) = self.apply(view, log)
            self.assertEqual([(put.repeated, put.number) for put in entry.batch], [(True, 1)])

    def test_committed_commands_wait_for_disk_space(self):
        log = self.log()
        view = self.view()
        connection = view.writer._connection
        pages = connection.execute("PRAGMA page_count").fetchone()[0]
        connection.execute(f"PRAGMA max_page_count = {pages}")
        log.entries.insert(0, encode(Command(3, 1, appends_of([append(bytes(100_000), "large")]))))
        full_reasons = []

        def wait(seconds: float) -> bool:
            full_reasons.append(view.writer.disk_full_error)
            connection.execute("PRAGMA max_page_count = 100000")
            return False

        self.patch(view.writer.stopping, "wait", wait)
        self.assertTrue(all(entry.was_executed for entry in self.apply(view, log)))
        self.assertEqual(len(full_reasons), 1)
        self.assertIn("is full", full_reasons[0])
        self.assertEqual((self.page(view, "large").last, self.page(view).last), (1, 20))

    def test_replica_resumes_or_rebuilds_at_start(self):
        log = self.log()
        view = self.view()
        self.apply(view, log)
        before = self.page(view)
        view.stop()

        again = self.view(view.path)
        self.assertEqual(again.applied_index, len(log.entries) + 1)
        self.assertEqual(self.apply(again, log), [])
        self.assertEqual(self.page(again), before)
        again.stop()

        with open(view.path, "r+b") as file:
            file.seek(4096)
            file.write(b"\xff" * 20_000)
        rebuilt = self.view(view.path)
        self.assertEqual(rebuilt.applied_index, 0)
        self.apply(rebuilt, log)
        self.assertEqual(self.page(rebuilt), before)

    def test_copy_replaces_store_unless_older(self):
        log = self.log()
        view, other = self.view(), self.view()
        self.apply(view, log)
        chunks = [*view.export(0)]
        self.assertFalse(any(".copy" in name for name in os.listdir(os.path.dirname(view.path))))

        first = Log()
        first.add(appends_of([append(b"else", "d")]), 2)
        self.apply(other, first)
        pieces = [b"".join(chunks)[at : at + 1000] for at in range(0, sum(map(len, chunks)), 1000)]
        self.assertEqual(other.restore(iter(pieces), 2), (len(log.entries) + 1, True))
        for name in ("c", "c1"):
            self.assertEqual(self.page(other, name), self.page(view, name))
        self.assertEqual(self.page(other, "d").last, 0)

        log.add(appends_of([append(b"more")]))
        for replica in (view, other):
            (entry,) = self.apply(replica, log)
            self.assertEqual(entry.batch[0].offset, 21)

        self.assertEqual(other.restore(iter(pieces), len(log.entries) + 1), (len(log.entries) + 1, False))
        self.assertEqual(self.page(other).last, 21)

    def test_import_commands_of_earlier_releases_are_applied(self):
        log = Log()
        view = self.view()
        for epoch, body in (("a", b"of one"), ("a", b"of one"), ("b", b"of another")):
            log.add(Import("r", "c", epoch, (5, 0, 0), 7, [ImportedPublication(7, NOW_MS, 0, body)]))
        self.apply(view, log)
        page = self.page(view)
        results = [(publication.offset, publication.frame) for publication in page.publications]
        self.assertEqual((page.epoch, results), ("a", [(7, b"of one"), (8, b"of another")]))
