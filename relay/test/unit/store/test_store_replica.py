"""Tests that a store built from a replicated log is identical on every node, regardless of batching and restarts."""

from __future__ import annotations

import os

from twisted.trial.unittest import SynchronousTestCase

from relay.config.store import Store
from relay.errors import Conflict
from relay.interfaces.records import (
    HistoryQuery,
    HistoryResult,
)
from relay.interfaces.slot_commands import (
    Command,
    ForgetKeys,
    Import,
    ImportedPublication,
    PurgeChannel,
    appends_of,
    encode,
)
from relay.store.sqlite.replica.store import SqliteReplica
from relay.store.sqlite.replica.writer import EntryOp
from relay.test.support.fixtures.replica_log import NOW_MS, Log, append


class ViewTests(SynchronousTestCase):
    """Files, without threads."""

    def view(self, path: str = "") -> SqliteReplica:
        """One that is open."""
        view = SqliteReplica(path or os.path.join(self.mktemp(), "2.db"), Store(), lambda: NOW_MS, on_fatal=self.fail)
        view.open()
        self.addCleanup(view.stop)
        return view

    def apply(self, view: SqliteReplica, log: Log, together: int = 1) -> list[EntryOp]:
        """All that the view has not, so many entries in a transaction."""
        found: list[EntryOp] = []
        for index, data in enumerate(log.entries, 2):
            if index > view.place:
                view.apply(index, data, found.append)
                if not index % together:
                    view.run_once()
        view.run_once()
        return found

    def page(self, view: SqliteReplica, channel: str = "c") -> HistoryResult:
        """A channel's history."""
        found: list[HistoryResult] = []
        view.history.read(HistoryQuery("r", channel, limit=100), found.append)
        view.run_once()
        return found[0]

    def log(self) -> Log:
        """Some of everything."""
        log = Log()
        for number in range(20):
            log.add(appends_of([append(b"%d" % number), append(b"x", f"c{number % 3}")]), 1 + number % 2)
        log.add(PurgeChannel("r", "c1"))
        log.add(appends_of([append(b"after", "c1", retained=True)]), 2)
        return log

    def test_state_depends_only_on_log(self):
        """Epochs, offsets and contents follow from the log alone."""
        log = self.log()
        views = [self.view() for _ in range(3)]
        for together, view in zip((1, 7, 100), views, strict=True):
            self.apply(view, log, together)
        for channel in ("c", "c0", "c1", "c2"):
            pages = [self.page(view, channel) for view in views]
            self.assertEqual(len({(each.epoch, each.last, each.forgotten, each.retained) for each in pages}), 1)
            self.assertEqual(pages[0].publications[-1], pages[1].publications[-1])
        self.assertEqual(self.page(views[0], "c1").last, 1)

    def test_duplicate_and_early_commands_are_skipped(self):
        """A command that comes twice, or before the one before it, is passed over."""
        log = Log()
        log.add(appends_of([append(b"1")]))
        log.add(appends_of([append(b"1")]), number=1)
        log.add(appends_of([append(b"3")]), number=3)
        log.add(appends_of([append(b"2")]), number=2)
        log.entries.append(b"\xff not a command")
        view = self.view()
        self.assertEqual([each.taken for each in self.apply(view, log)], [True, False, False, True, False])
        self.assertEqual([each.frame for each in self.page(view).publications], [b"1", b"2"])

    def test_key_expiry_follows_log_not_clock(self):
        """A key stands for its publication until the log says otherwise, whatever the clocks are."""
        log = Log()
        log.add(appends_of([append(b"1", key="k", digest=7)]))
        log.add(appends_of([append(b"1", key="k", digest=7), append(b"2", key="k", digest=8)]), 2)
        log.add(ForgetKeys(len(log.entries) + 1))
        log.add(appends_of([append(b"3", key="k", digest=9)]))
        view = self.view()
        (first,), (again, other), _, (later,) = (each.batch for each in self.apply(view, log))
        self.assertEqual((again.offset, again.repeated, later.offset), (first.offset, True, 2))
        self.assertIsInstance(other.error, Conflict)
        view.tick()
        view.run_once()
        self.assertEqual(view.keys, 1)

    def test_committed_commands_wait_for_disk_space(self):
        """What was committed waits for room: nothing is refused, and nothing behind it is stored before."""
        log, view = self.log(), self.view()
        connection = view.writer._connection
        pages = connection.execute("PRAGMA page_count").fetchone()[0]
        connection.execute(f"PRAGMA max_page_count = {pages}")
        log.entries.insert(0, encode(Command(3, 1, appends_of([append(bytes(100_000), "large")]))))
        seen = []

        def wait(seconds: float) -> bool:
            seen.append(view.writer.full)
            connection.execute("PRAGMA max_page_count = 100000")
            return False

        self.patch(view.writer.stopping, "wait", wait)
        self.assertTrue(all(each.taken for each in self.apply(view, log)))
        self.assertEqual(len(seen), 1)
        self.assertIn("is full", seen[0])
        self.assertEqual((self.page(view, "large").last, self.page(view).last), (1, 20))

    def test_replica_resumes_or_rebuilds_at_start(self):
        """It knows how far it is; a damaged file is made anew from the log."""
        log = self.log()
        view = self.view()
        self.apply(view, log)
        before = self.page(view)
        view.stop()
        again = self.view(view.path)
        self.assertEqual(again.place, len(log.entries) + 1)
        self.assertEqual(self.apply(again, log), [])
        self.assertEqual(self.page(again), before)
        again.stop()
        with open(view.path, "r+b") as file:
            file.seek(4096)
            file.write(b"\xff" * 20_000)
        anew = self.view(view.path)
        self.assertEqual(anew.place, 0)
        self.apply(anew, log)
        self.assertEqual(self.page(anew), before)

    def test_copy_replaces_store_unless_older(self):
        """A copy makes another node's store the same, also one that is in use; an older one changes nothing."""
        log = self.log()
        view, other = self.view(), self.view()
        self.apply(view, log)
        chunks = [*view.export(0)]
        self.assertFalse(any(".copy" in each for each in os.listdir(os.path.dirname(view.path))))
        first = Log()
        first.add(appends_of([append(b"else", "d")]), 2)
        self.apply(other, first)
        cut = [b"".join(chunks)[at : at + 1000] for at in range(0, sum(map(len, chunks)), 1000)]
        self.assertEqual(other.restore(iter(cut), 2), (len(log.entries) + 1, True))
        for each in ("c", "c1"):
            self.assertEqual(self.page(other, each), self.page(view, each))
        self.assertEqual(self.page(other, "d").last, 0)
        log.add(appends_of([append(b"more")]))
        for each_view in (view, other):
            (entry,) = self.apply(each_view, log)
            self.assertEqual(entry.batch[0].offset, 21)
        self.assertEqual(other.restore(iter(cut), len(log.entries) + 1), (len(log.entries) + 1, False))
        self.assertEqual(self.page(other).last, 21)

    def test_import_commands_of_earlier_releases_are_applied(self):
        """The first node's history keeps its epoch and offsets, and another node's is appended to it."""
        log, view = Log(), self.view()
        for epoch, body in (("a", b"of one"), ("a", b"of one"), ("b", b"of another")):
            log.add(Import("r", "c", epoch, (5, 0, 0), 7, [ImportedPublication(7, NOW_MS, 0, body)]))
        self.apply(view, log)
        page = self.page(view)
        found = [(each.offset, each.frame) for each in page.publications]
        self.assertEqual((page.epoch, found), ("a", [(7, b"of one"), (8, b"of another")]))
