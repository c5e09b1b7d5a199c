"""Compares relay's stores with bare SQLite group commit, in the same run and on the same disk.

    python bench/store.py [--rounds 7] [--commits 150] [--directory .] [--body-bytes 200]

For batches of 1, 16, 128 and 1000 publications, each round runs these variants in turn:

- bare: the baseline. It inserts blobs with one executemany per transaction, in WAL mode with synchronous=FULL.
- writer: the store's transaction, run in the calling thread.
- threads: the same through the writer thread, with one batch in flight. It includes the completion callback.
- single: one publication per submission, with a batch's worth in flight, so that group commit merges them.

It prints the median and range of the rate, the median commit time, and the ratio to ``bare`` at the same batch size.
One line each follows for queues (put, deliver, acknowledge), reading 10,000 publications in pages, starting with
100,000 queues of one message each, and the in-memory store.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from queue import SimpleQueue
from time import perf_counter, process_time
from typing import Any

from relay.config.store import Store
from relay.interfaces.records import ACKED, HistoryAppend, HistoryQuery, QueuePut, QueueSettlement, Retention
from relay.store.memory.store import MemoryStore
from relay.store.sqlite.store import SqliteStore
from relay.util.gil import shorten_switch_interval

SIZES = (1, 16, 128, 1000)
NAMES = ("bare", "writer", "threads", "single")
RETENTION = Retention(messages_max=10_000)
QUEUES = 100_000
START = """
import os, sys, time
from relay.config.store import Store
from relay.store.sqlite.store import SqliteStore
began = time.perf_counter()
store = SqliteStore(sys.argv[1], Store(), lambda: 1, os.urandom)
store.open()
states = []
store.queues.states(states.extend)
store.run_once()
took = time.perf_counter() - began
with open("/proc/self/status") as file:
    peak = next(line for line in file if line.startswith("VmHWM"))
print(len(states), round(took, 2), int(peak.split()[1]) // 1024)
"""


def now_ms() -> int:
    """Return the Unix time in milliseconds, as the stores' clock."""
    return int(time.time() * 1000)


class Loop:
    """A stand-in for the reactor, which queues calls from other threads until ``run`` executes them."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[Callable[..., object], tuple[Any, ...]]] = SimpleQueue()

    def call(self, function: Callable[..., object], *arguments: Any) -> None:
        """Queue a call, like ``reactor.callFromThread``."""
        self._calls.put((function, arguments))

    def run(self, until: Callable[[], bool]) -> None:
        """Run queued calls until ``until()`` is true."""
        while not until():
            function, arguments = self._calls.get()
            function(*arguments)


class Bench:
    """The four variants. ``threads`` and ``single`` share a database file, and the others have one each."""

    def __init__(self, directory: str, body_bytes: int) -> None:
        self.body = os.urandom(body_bytes)
        self.bare_file = sqlite3.connect(os.path.join(directory, "bare.db"), isolation_level=None)
        for each in (
            "PRAGMA journal_mode = WAL", "PRAGMA synchronous = FULL", "PRAGMA cache_size = -32768",
            "CREATE TABLE t (id INTEGER PRIMARY KEY, body BLOB)",
        ):  # fmt: skip
            self.bare_file.execute(each)
        self.plain = self._store(os.path.join(directory, "writer.db"))
        self.loop = Loop()
        self.threaded = self._store(os.path.join(directory, "threads.db"))
        self.threaded.start(self.loop.call)

    @staticmethod
    def _store(path: str) -> SqliteStore:
        store = SqliteStore(path, Store(), now_ms, os.urandom)
        store.open()
        return store

    def close(self) -> None:
        """Close the databases, and stop the threads."""
        self.bare_file.close()
        self.plain.stop()
        stopped = []
        self.threaded.stop().addCallback(lambda _: stopped.append(True))
        self.loop.run(lambda: bool(stopped))

    def batch(self, size: int) -> list[HistoryAppend]:
        """Return ``size`` publications, spread over ten channels."""
        at_ms = now_ms()
        return [HistoryAppend("default", f"c{n % 10}", self.body, at_ms, RETENTION) for n in range(size)]

    def bare(self, size: int, commits: int) -> list[float]:
        """Return the duration of each commit with bare SQLite."""
        execute = self.bare_file.execute
        times = []
        for _ in range(commits):
            rows = [(self.body,)] * size
            began = perf_counter()
            execute("BEGIN IMMEDIATE")
            self.bare_file.executemany("INSERT INTO t (body) VALUES (?)", rows)
            execute("COMMIT")
            times.append(perf_counter() - began)
        return times

    def writer(self, size: int, commits: int) -> list[float]:
        """Return the duration of each commit with the store's writer in this thread."""
        times = []
        done: list[Any] = []
        for n in range(commits):
            batch = self.batch(size)
            began = perf_counter()
            self.plain.history.append(batch, done.append)
            self.plain.run_once()
            times.append(perf_counter() - began)
            if self.plain.writer.logged_bytes > self.plain.options.wal_bytes:
                self.plain.writer.checkpoint()
                self.plain.writer.logged_bytes = 0
            if n % 100 == 0:
                self.plain.tick()
        return times

    def threads(self, size: int, commits: int) -> list[float]:
        """Return the duration of each commit through the writer thread."""
        times = []
        for _ in range(commits):
            batch = self.batch(size)
            done: list[Any] = []
            began = perf_counter()
            self.threaded.history.append(batch, done.append)
            self.loop.run(lambda done=done: bool(done))  # type: ignore[misc]  # mypy sees no type in a default
            times.append(perf_counter() - began)
        self.threaded.tick()
        return times

    def single(self, size: int, commits: int) -> list[float]:
        """Submit publications one by one with ``size`` in flight. Return the mean time per ``size``, once per commit.
        """
        batches = [[each] for each in self.batch(size * commits)]
        answers: list[Any] = []
        submitted = 0
        began = perf_counter()
        while len(answers) < len(batches):
            while submitted < len(batches) and submitted - len(answers) < size:
                self.threaded.history.append(batches[submitted], answers.append)
                submitted += 1
            seen = len(answers)
            self.loop.run(lambda seen=seen: len(answers) > seen)  # type: ignore[misc]  # untyped default
        assert not [each for each in batches if each[0].error]
        took = perf_counter() - began
        self.threaded.tick()
        return [took / commits] * commits


def queues(bench: Bench, messages: int, size: int) -> float:
    """Return the messages per second that are enqueued and acknowledged, in overlapping batches of ``size``."""
    store = bench.threaded
    left = messages
    open_batches = 0

    def put() -> None:
        nonlocal left, open_batches
        left -= size
        open_batches += 1
        store.queues.put([QueuePut("default", f"q{n % 50}", bench.body, now_ms()) for n in range(size)], stored)

    def stored(batch: Any) -> None:
        store.queues.settle([QueueSettlement("default", each.queue, each.number, ACKED) for each in batch], settled)

    def settled(batch: Any) -> None:
        nonlocal open_batches
        assert not [each for each in batch if each.error]
        open_batches -= 1
        if left:
            put()

    began = perf_counter()
    for _ in range(8):
        put()
    bench.loop.run(lambda: not left and not open_batches)
    return messages / (perf_counter() - began)


def reading(bench: Bench, page: int) -> float:
    """Return the milliseconds that it takes to read 10,000 publications in pages of ``page``."""
    store = bench.threaded
    found = 0
    for _ in range(10):
        done: list[Any] = []
        batch = [HistoryAppend("default", "long", bench.body, now_ms(), Retention()) for _ in range(1000)]
        store.history.append(batch, done.append)
        bench.loop.run(lambda done=done: bool(done))  # type: ignore[misc]  # untyped default
    ended = False

    def took(answer: Any) -> None:
        nonlocal found, ended
        found += len(answer.publications)
        if found >= 10_000:
            ended = True
        else:
            after = answer.publications[-1].offset
            store.history.read(HistoryQuery("default", "long", after=after, limit=page), took)

    began = perf_counter()
    store.history.read(HistoryQuery("default", "long", limit=page), took)
    bench.loop.run(lambda: ended)
    return (perf_counter() - began) * 1000


def start(directory: str) -> str:
    """Measure opening a store with many queues in a new process, and return a line for the report."""
    path = os.path.join(directory, "queues.db")
    store = Bench._store(path)
    for place in range(0, QUEUES, 10_000):
        batch = [QueuePut("default", f"$user.{place + n}", os.urandom(200), now_ms()) for n in range(10_000)]
        store.queues.put(batch, lambda _: None)
        store.run_once()
    store.stop()
    found = subprocess.run([sys.executable, "-c", START, path], capture_output=True, text=True, check=True)
    count, seconds, rss = found.stdout.split()
    return f"start with {count} queues: open and states() {seconds} s, peak RSS {rss} MB"


def memory(body: bytes) -> float:
    """Return the CPU microseconds per publication for the in-memory store, with channels that are being trimmed."""
    store = MemoryStore(Store(), now_ms, os.urandom)
    retention = Retention(1000, 10_000_000, 60_000)
    best = 9e9
    for _ in range(7):
        batches = [(HistoryAppend("default", f"c{n % 10}", body, 10**12, retention),) for n in range(20_000)]
        began = process_time()
        for each in batches:
            store.history.append(each, _nothing)
        best = min(best, process_time() - began)
    return best / 20_000 * 1e6


def _nothing(_: object) -> None:
    pass


def main() -> None:
    shorten_switch_interval()  # as in a node
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--commits", type=int, default=150)
    parser.add_argument("--directory", default=".")
    parser.add_argument("--body-bytes", type=int, default=200)
    options = parser.parse_args()
    directory = tempfile.mkdtemp(dir=options.directory)
    try:
        bench = Bench(directory, options.body_bytes)
        for size in SIZES:
            rates: dict[str, list[float]] = {name: [] for name in NAMES}
            times: dict[str, list[float]] = {name: [] for name in NAMES}
            for _ in range(options.rounds):
                for name in NAMES:
                    took = getattr(bench, name)(size, options.commits)
                    times[name] += took
                    rates[name].append(size * len(took) / sum(took))
            bare = statistics.median(rates["bare"])
            for name in NAMES:
                found = sorted(rates[name])
                rate = statistics.median(found)
                p50 = statistics.median(times[name])
                ratio = f"{rate / bare:5.2f} x bare; p50 {p50 / statistics.median(times['bare']):5.2f} x bare"
                print(
                    f"batch {size:4}  {name:8} {rate:9.0f}/s ({found[0]:.0f} to {found[-1]:.0f})  "
                    f"p50 {p50 * 1e3:7.3f} ms  {ratio}",
                    flush=True,
                )
        print(f"queues: put, deliver, ack: {queues(bench, 40_000, 100):.0f}/s in batches of 100")
        print(f"reading 10 000 publications in pages of 1000: {reading(bench, 1000):.1f} ms")
        bench.close()
        print(start(directory))
        print(f"in memory: {memory(bench.body):.2f} us of CPU a publication")
    finally:
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()
