"""Tests that a store built from a replicated log is identical on every node, regardless of batching and restarts."""

from __future__ import annotations

import os
from typing import Any

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.config import Config
from relay.config.cluster import Cluster, ClusterPeer
from relay.config.store import Store
from relay.errors import ConfigError, Conflict
from relay.interfaces.records import (
    DEAD,
    HistoryAppend,
    HistoryQuery,
    HistoryResult,
    QueuePut,
    QueueSettlement,
    Retention,
)
from relay.interfaces.slot_commands import Command, ForgetKeys, Import, Operation, PurgeChannel, appends_of, encode
from relay.node.cluster.slot_stores import SlotStores, slots_directory
from relay.store.sqlite.replica.store import SqliteReplica
from relay.store.sqlite.replica.writer import EntryOp
from relay.store.sqlite.store import SqliteStore
from relay.store.sqlite.tools.export import held_by, messages_of, parts, paused_in

NOW_MS = 1_700_000_000_000


def append(frame: bytes, channel: str = "c", **fields: Any) -> HistoryAppend:
    """A publication."""
    return HistoryAppend("r", channel, frame, NOW_MS, Retention(5), **fields)


class Log:
    """Entries of two nodes' lives."""

    def __init__(self) -> None:
        self.entries: list[bytes] = []
        self.numbers = {1: 0, 2: 0}

    def add(self, operation: Operation, life: int = 1, number: int = 0) -> None:
        """The next command of a life, or that ``number``."""
        self.numbers[life] = number or self.numbers[life] + 1
        self.entries.append(encode(Command(life, self.numbers[life], operation)))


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

    def test_same_everywhere(self):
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

    def test_once_and_in_order(self):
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

    def test_keys(self):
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

    def test_full_disk(self):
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

    def test_another_start(self):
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
        view.copy()
        chunks = [*view.copied()]
        self.assertFalse(os.path.exists(f"{view.path}.copy"))
        first = Log()
        first.add(appends_of([append(b"else", "d")]), 2)
        self.apply(other, first)
        cut = [b"".join(chunks)[at : at + 1000] for at in range(0, sum(map(len, chunks)), 1000)]
        self.assertEqual(other.restore(iter(cut), 2, lambda: None), len(log.entries) + 1)
        for each in ("c", "c1"):
            self.assertEqual(self.page(other, each), self.page(view, each))
        self.assertEqual(self.page(other, "d").last, 0)
        log.add(appends_of([append(b"more")]))
        for each_view in (view, other):
            (entry,) = self.apply(each_view, log)
            self.assertEqual(entry.batch[0].offset, 21)
        self.assertEqual(other.restore(iter(cut), len(log.entries) + 1, lambda: None), len(log.entries) + 1)
        self.assertEqual(self.page(other).last, 21)

    def test_import_of_several(self):
        """What several nodes kept of one channel, each for itself, follows one another."""
        log, view = Log(), self.view()
        for body in (b"of one", b"of another"):
            data = self.mktemp()
            store = SqliteStore(os.path.join(data, "relay.db"), Store(), lambda: NOW_MS, os.urandom, on_fatal=self.fail)
            store.open()
            store.history.append([append(body)], lambda stored: None)
            store.run_once()
            store.stop()
            CliRunner().invoke(cli, ["store", "import", data], standalone_mode=False)
            for each in parts(str(slots_directory(data))):
                log.add(each)
        self.apply(view, log)
        found = [(each.offset, each.frame) for each in self.page(view).publications]
        self.assertEqual(found, [(1, b"of one"), (2, b"of another")])

    def test_standalone_data_is_imported_into_cluster(self):
        """What a node had before it joined: taken out by the command, the same in the cluster, and no more in its own
        store."""
        data = self.mktemp()
        path = os.path.join(data, "relay.db")
        store = SqliteStore(path, Store(), lambda: NOW_MS, os.urandom, on_fatal=self.fail)
        store.open()
        batch = [append(b"%d" % number, retained=number == 3) for number in range(20)]
        store.history.append([*batch, append(b"x", "d")], lambda stored: None)
        store.run_once()
        puts = [QueuePut("r", "jobs", b"%d" % number, NOW_MS) for number in range(3)]
        store.queues.put([*puts, QueuePut("r", "$webhook.told", b"x", NOW_MS)], lambda stored: None)
        store.queues.settle([QueueSettlement("r", "jobs", 2, DEAD, 7, reason="broken")], None)
        store.queues.pause("r", "idle", True, lambda error: None)
        store.tick()
        store.run_once()
        pages: list[HistoryResult] = []
        store.history.read(HistoryQuery("r", "c", limit=100), pages.append)
        store.run_once()
        store.stop()
        self.assertEqual(held_by(path), (2, 2))
        waits = "2 histories and 2 queues wait to be handed over; start the node\n"
        for text in (waits, f"{path} has no histories and no queues\n"):
            result = CliRunner().invoke(cli, ["store", "import", data], standalone_mode=False)
            self.assertEqual((result.output, result.exception), (text, None))
        self.assertEqual(held_by(path), (0, 0))
        self.assertIn("1 messages and 0 dead letters in 1 queues", self.check(path))
        log, view = Log(), self.view()
        found = [*parts(str(slots_directory(data)))]
        self.assertEqual([type(each) for each in found], [Import, Import])
        for each in (*found, *found):  # it may be asked for again
            log.add(each)
        log.add(appends_of([append(b"new")]))
        self.assertEqual(self.apply(view, log)[-1].batch[0].offset, 21)
        directory = str(slots_directory(data))
        self.assertEqual(paused_in(directory), [("r", "idle")])
        moved = [(put.frame, buried and (buried.deliveries, buried.reason)) for put, buried in messages_of(directory)]
        self.assertEqual(moved, [(b"0", None), (b"2", None), (b"1", (7, "broken"))])
        page = self.page(view)
        self.assertEqual((page.epoch, page.retained), (pages[0].epoch, pages[0].retained))
        self.assertEqual(page.publications[:-1], pages[0].publications)

    def check(self, path: str) -> str:
        """What `relay store check` says of a sound store."""
        result = CliRunner().invoke(cli, ["store", "check", path], standalone_mode=False)
        self.assertEqual(result.return_value, 0, result.output)
        return str(result.output)

    def test_node_refuses_to_hide_standalone_history(self):
        """A node of several does not start over histories that its clients would not see, and says what to do."""
        data = self.mktemp()
        store = SqliteStore(os.path.join(data, "relay.db"), Store(), lambda: NOW_MS, os.urandom, on_fatal=self.fail)
        store.open()
        store.history.append([append(b"1")], lambda stored: None)
        store.run_once()
        store.stop()
        peers = tuple(ClusterPeer(node=node, address="tcp:127.0.0.1:7400") for node in (1, 2, 3))
        config = Config(data=data, cluster=Cluster(name="c", node=1, listen="tcp:7400", peers=peers))
        error = self.assertRaises(ConfigError, SlotStores, config, None, lambda: 0.0, self.fail, self.fail, data)
        self.assertIn(f"`relay store import {data}`", str(error))
