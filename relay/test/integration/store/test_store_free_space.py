"""Tests for a full disk that SQLite does not report as full, using kernel errors injected by strace."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from twisted.trial.unittest import SynchronousTestCase

from relay.config.store import Store
from relay.interfaces.records import HistoryQuery
from relay.store.sqlite.store import SqliteStore
from relay.test.support.requirements import require

CHILD = """
import os, sys
from relay.config.store import Store
from relay.interfaces.records import HistoryAppend, Retention
from relay.store.sqlite.store import SqliteStore
store = SqliteStore(sys.argv[1], Store(), lambda: 1, os.urandom)
store.open()
for size in sys.stdin:
    batch = [HistoryAppend("r", "c", bytes(int(size)), 1, Retention())]
    store.history.append(batch, lambda _: None)
    store.run_once()
    print(batch[0].offset, type(batch[0].error).__name__, batch[0].error, flush=True)
"""
SHARED_MEMORY_BYTES = 20_000_000
"""The size of a publication whose log pages need more shared memory than the file starts with."""


class RoomTests(SynchronousTestCase):
    """Runs a store in a child process, which reads the sizes of publications from its input."""

    def setUp(self) -> None:
        require("strace")
        os.mkdir(directory := self.mktemp())
        self.path = os.path.join(os.path.realpath(directory), "relay.db")
        self.child = subprocess.Popen(
            [sys.executable, "-c", CHILD, self.path],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.addCleanup(self.kill_child)

    def kill_child(self) -> None:
        self.child.kill()
        self.child.communicate()

    def publish(self, size: int) -> str:
        """Publish ``size`` bytes, and return the line with the offset and the error."""
        assert self.child.stdin is not None and self.child.stdout is not None
        self.child.stdin.write(f"{size}\n")
        self.child.stdin.flush()
        return self.child.stdout.readline().strip()

    @contextmanager
    def failing_writes(self, error: str, *suffixes: str) -> Iterator[None]:
        """Make writes to the store's files with these suffixes fail during a ``with`` block."""
        paths = [word for suffix in suffixes for word in ("-P", self.path + suffix)]
        command = ["strace", "-f", "-o", os.devnull, *paths, "-e", f"inject=pwrite64:error={error}"]
        strace = subprocess.Popen([*command, "-p", str(self.child.pid)], stderr=subprocess.PIPE, text=True)
        assert strace.stderr is not None
        self.assertIn("attached", strace.stderr.readline())
        try:
            yield
        finally:
            strace.terminate()
            strace.communicate()

    def test_disk_quota_refuses_writes_until_freed(self) -> None:
        self.assertEqual(self.publish(10), "1 NoneType None")
        with self.failing_writes("EDQUOT", "-wal", ".room"):
            self.assertEqual(self.publish(10), "0 Full the store is full: its disk has no free space")
        self.assertEqual(self.publish(10), "2 NoneType None")
        self.assertNotIn("relay.db.room", os.listdir(os.path.dirname(self.path)))

    def test_disk_error_ends_process(self) -> None:
        self.assertEqual(self.publish(10), "1 NoneType None")
        with self.failing_writes("EIO", "-wal"):
            self.assertEqual(self.publish(10), "")
        self.assertRegex(self.child.communicate()[1], "StoreFailed: .*disk I/O error\n$")

    def test_no_space_for_log_index_is_not_fatal(self) -> None:
        """The rejected publication must not reappear after a crash, although all of it reached the log."""
        self.assertEqual(self.publish(10), "1 NoneType None")
        with self.failing_writes("ENOSPC", "-shm", ".room"):
            self.assertRegex(self.publish(SHARED_MEMORY_BYTES), "^0 Full ")
        self.kill_child()
        store = SqliteStore(self.path, Store(), lambda: 1, os.urandom)
        store.open()
        self.addCleanup(store.stop)
        self.assertEqual(store.reader.read(HistoryQuery("r", "c", limit=10)).last, 1)
