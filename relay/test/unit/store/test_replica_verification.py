"""Tests that corruption of a replica's file is always detected, and that a running replica can be replaced."""

import contextlib
import os
import sqlite3
from pathlib import Path
from queue import SimpleQueue

from twisted.trial.unittest import SynchronousTestCase

from relay.config.store import Store
from relay.errors import Unavailable
from relay.interfaces.records import DEAD, RETRY, HistoryQuery, QueuePut, QueueSettlement
from relay.interfaces.slot_commands import AdvanceTime, Audit, appends_of, puts_of, settles_of
from relay.store.sqlite.file import PAGE_BYTES
from relay.store.sqlite.replica.store import SqliteReplica
from relay.store.sqlite.replica.verification import digest_of, verify
from relay.test.support.fixtures.replica_log import NOW_MS, Log, append


class VerificationTests(SynchronousTestCase):
    def view(self, path):
        view = SqliteReplica(path, Store(), lambda: NOW_MS, on_fatal=self.fail)
        view.open()
        self.addCleanup(view.stop)
        return view

    def apply(self, view, log):
        for index, data in enumerate(log.entries, 2):
            if index > view.applied_index:
                view.apply(index, data, id)
        view.run_once()

    def test_no_lost_page_write_goes_unnoticed(self):
        """If any one page keeps its old contents, the file fails verification or has another digest."""
        log = Log()
        view = self.view(os.path.join(self.mktemp(), "2.db"))
        log.add(appends_of([append(b"%d" % number, f"c{number % 3}") for number in range(40)]))
        log.add(puts_of([QueuePut("r", "q", bytes(900), NOW_MS) for _ in range(10)]))
        log.add(Audit(NOW_MS))
        self.apply(view, log)
        view.stop()
        before = Path(view.path).read_bytes()

        log.add(appends_of([append(bytes(900), "c0") for _ in range(5)]))
        log.add(settles_of([QueueSettlement("r", "q", 1, RETRY, 2, NOW_MS), QueueSettlement("r", "q", 9, DEAD, 1)]))
        view = self.view(view.path)
        self.apply(view, log)
        digest = digest_of(view.writer.connection)
        view.stop()
        after = Path(view.path).read_bytes()

        pages = [slice(at, at + PAGE_BYTES) for at in range(0, len(before), PAGE_BYTES)]
        unnoticed = []
        for page in (page for page in pages if before[page] != after[page]):
            path = Path(self.mktemp())
            path.write_bytes(after[: page.start] + before[page] + after[page.stop :])
            with contextlib.closing(sqlite3.connect(path)) as connection, contextlib.suppress(sqlite3.Error):
                verify(connection)
                if digest_of(connection) == digest:
                    unnoticed.append(before[page])
        self.assertEqual(unnoticed, [])

    def test_dead_letters_do_not_depend_on_when_a_replica_trims(self):
        """A consumer rejects two messages, one of which expired while it was being processed."""
        log = Log()
        log.add(Audit(NOW_MS))
        log.add(puts_of([QueuePut("r", "q", b"job", NOW_MS, expires_ms=NOW_MS + ms) for ms in (1000, 55_000)]))
        log.add(AdvanceTime(NOW_MS + 60_000))
        log.add(settles_of([QueueSettlement("r", "q", number, DEAD, 1) for number in (1, 2)]))
        log.add(AdvanceTime(NOW_MS + 120_000))
        log.add(Audit(NOW_MS + 120_000))

        live, replaying = (self.view(os.path.join(self.mktemp(), "2.db")) for _ in range(2))
        for index, data in enumerate(log.entries, 2):
            live.apply(index, data, id)
            live.run_once()
        self.apply(replaying, log)
        self.assertEqual(live.digest, replaying.digest)
        self.assertEqual(replaying.writer.connection.execute("SELECT number FROM dead").fetchall(), [(2,)])

    def test_unusual_values_are_not_mistaken_for_damage(self):
        """Every replica would reject its file at the same time, and none could be rebuilt."""
        log = Log()
        view = self.view(os.path.join(self.mktemp(), "2.db"))
        frames = [b"", b"\0", b"\xff\xfe\0\xc3", bytes(range(256))]
        log.add(appends_of([append(frame, name) for frame in frames for name in ("c", 'é"\\\U0001f600')]))
        keys = ("", "a\0b", '"\\\x7f', "\U0001f600")
        log.add(
            puts_of([QueuePut("r", "q", frame, NOW_MS, 1 << 52, ordering_key=key) for frame in frames for key in keys])
        )
        log.add(settles_of([QueueSettlement("r", "q", 2, RETRY, 9, 1), QueueSettlement("r", "q", 6, DEAD, 1)]))
        log.add(Audit(NOW_MS))

        self.apply(view, log)
        view.verify()
        view.run_once()
        self.assertEqual((view.damage, view.digest[0]), ("", 5))

    def test_a_running_replica_is_replaced(self):
        log = Log()
        calls = SimpleQueue()
        log.add(appends_of([append(b"pay-100")]))
        sound, view = (self.view(os.path.join(self.mktemp(), "2.db")) for _ in range(2))
        for replica in (sound, view):
            self.apply(replica, log)
        view.writer.connection.execute("UPDATE publications SET frame = CAST('pay-900' AS BLOB)")
        view.start(lambda *call: calls.put(call))

        def wait(start):
            results = []
            start(lambda *result: results.append(result))
            while not results:
                function, *arguments = calls.get(timeout=30)
                function(*arguments)
            return results[0]

        def read():
            return wait(lambda done: view.history.read(HistoryQuery("r", "c", limit=9), done))[0]

        self.addCleanup(wait, lambda done: view.stop().addCallback(done))
        self.assertIsInstance(read().error, Unavailable)
        self.assertRaises(Unavailable, list, view.export(2))

        incoming = view.receive()
        for chunk in sound.export(2):
            incoming.write(chunk)
        self.assertEqual(view.restore([incoming.commit()], 2), (2, True))

        log.add(appends_of([append(b"next")]))
        wait(lambda done: view.apply(3, log.entries[1], done))
        self.assertEqual([publication.frame for publication in read().publications], [b"pay-100", b"next"])
