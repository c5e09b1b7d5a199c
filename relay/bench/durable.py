"""Benchmarks durable publishing through a node against plain SQLite on the same disk.

::

    node      publishers ─▶ sockets ─▶ core ─▶ store: one group commit ─▶ sync ─▶ acknowledgements
    baseline  BEGIN, one blob INSERT per message in the node's average commit, COMMIT (WAL, synchronous = FULL)

The baseline is plain SQLite. The node's commits are counted through ``/metrics``. Each round takes four measurements:

1. The node, with many publishers.
2. The baseline, with as many rows per commit as the node averaged in the first measurement.
3. The node, with one publisher.
4. The baseline, with one row per commit.

Ratios are computed from measurements in the same round, so that background load affects both sides equally.
"""

from __future__ import annotations

import os
import sqlite3
import statistics
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import attrs

from relay.bench.load import Result, run
from relay.bench.measurement import Measurement
from relay.bench.server import Server, divide_cores, pin_to_cores
from relay.bench.workloads import loads_for_workload

RATE_MIN: Final = 0.6
P50_MAX: Final = 1.5
MANY: Final = "durable publish, many publishers, rate relative to plain SQLite"
ONE: Final = "durable publish, one publisher, p50 relative to plain SQLite"
BARE_S: Final = 0.7
MANY_S: Final = 1.5
ONE_S: Final = 1.0
ROUND_S: Final = 4.0
"""The approximate duration of a round."""


@attrs.frozen
class BaselineResult:
    """Plain SQLite's rows per second, median commit latency and CPU time per row."""

    rate: float
    p50_ms: float
    cpu_us: float


@attrs.frozen
class Round:
    """The results of one round. ``batch`` is the average number of messages per commit in the node."""

    many: Result
    batch: float
    bare: BaselineResult
    one: Result
    bare_one: BaselineResult

    @property
    def rate_ratio(self) -> float:
        """The node's publications per second, divided by the baseline's rows per second.

        Both use the same batch size.
        """
        return self.many.rate / self.bare.rate

    @property
    def p50_ratio(self) -> float:
        """The node's median latency with one publisher, divided by the baseline's with one row per commit."""
        return self.one.latency_us["p50"] / 1000 / self.bare_one.p50_ms


class BaselineStore:
    """A SQLite file with a table of rowids and blobs."""

    def __init__(self, directory: Path, payload: int) -> None:
        self._body = os.urandom(payload)
        self._connection = sqlite3.connect(directory / "bare.db", isolation_level=None)
        for statement in (
            "PRAGMA journal_mode = WAL",
            "PRAGMA synchronous = FULL",
            "PRAGMA cache_size = -32768",
            "CREATE TABLE t (id INTEGER PRIMARY KEY, body BLOB)",
        ):
            self._connection.execute(statement)

    def commits(self, size: int, seconds: float) -> BaselineResult:
        """Measure back-to-back commits of ``size`` rows, on the CPU core that the node runs on."""
        execute, execute_many = self._connection.execute, self._connection.executemany
        rows = [(self._body,)] * size
        times = []
        with _pinned():
            started_at, cpu = time.perf_counter(), time.process_time()
            now = started_at
            while now - started_at < seconds:
                execute("BEGIN IMMEDIATE")
                execute_many("INSERT INTO t (body) VALUES (?)", rows)
                execute("COMMIT")
                before, now = now, time.perf_counter()
                times.append(now - before)
            cpu = time.process_time() - cpu
        done = len(times) * size
        return BaselineResult(done / (now - started_at), statistics.median(times) * 1000, cpu / done * 1e6)

    def close(self) -> None:
        """Close the file."""
        self._connection.close()


@contextmanager
def _pinned() -> Iterator[None]:
    usable = set(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else set()
    pin_to_cores(divide_cores()[0])
    try:
        yield
    finally:
        pin_to_cores(usable)


def read_commit_counts(server: Server) -> tuple[int, int]:
    """Return the node's total numbers of commits and committed messages."""
    url = server.addresses["ws"].replace("ws://", "http://").removesuffix("/ws") + "/metrics"
    metrics = {}
    with urllib.request.urlopen(url, timeout=10) as response:
        for line in response.read().decode().splitlines():
            name, _, value = line.partition(" ")
            metrics[name] = value
    return int(float(metrics["relay_store_commits_total"])), int(float(metrics["relay_store_messages_total"]))


def one_round(server: Server, bare: BaselineStore, transport: str, seconds: float, **options: object) -> Round:
    """Run the four measurements of one round."""
    counts: list[tuple[int, int]] = []
    address = server.addresses[transport]
    (load,) = loads_for_workload("durable", address, **{**options, "seconds": seconds, "warmup": 0.3})  # type: ignore[arg-type]  # by name
    many = run(load, server.pid, marked=lambda _: counts.append(read_commit_counts(server)))
    many.raise_if_failed()
    (commits, messages), (commits_after, messages_after) = counts
    batch = (messages_after - messages) / max(1, commits_after - commits)
    baseline = bare.commits(max(1, round(batch)), BARE_S)

    single_options = {**options, "seconds": ONE_S, "warmup": 0.1, "connections": 1, "window": 1, "channels": 1}
    (load,) = loads_for_workload("durable", address, **single_options)  # type: ignore[arg-type]  # by name, as above
    one = run(load, server.pid)
    one.raise_if_failed()
    return Round(many, batch, baseline, one, bare.commits(1, BARE_S))


def measure(server: Server, transport: str, seconds: float, payload: int, **options: object) -> list[Measurement]:
    """Run as many rounds as fit in ``seconds``, but at least three, and summarize them."""
    bare = BaselineStore(server.directory, payload)
    try:
        rounds = [
            one_round(server, bare, transport, MANY_S, payload=payload, **options)
            for _ in range(max(3, round(seconds / ROUND_S)))
        ]
    finally:
        bare.close()

    ratios = [result.rate_ratio for result in rounds]
    latency_ratios = [result.p50_ratio for result in rounds]
    rates = [result.many.rate for result in rounds]
    many = {
        "ratios": ratios,
        "rates": rates,
        "bare_rates": [result.bare.rate for result in rounds],
        "batches": [result.batch for result in rounds],
        "cpu_us": [result.many.cpu_us for result in rounds],
        "bare_cpu_us": [result.bare.cpu_us for result in rounds],
        "errors": sum(result.many.errors for result in rounds),
        "first_error": next((result.many.first_error for result in rounds if result.many.errors), ""),
    }
    one = {
        "ratios": latency_ratios,
        "p50_ms": [result.one.latency_us["p50"] / 1000 for result in rounds],
        "bare_p50_ms": [result.bare_one.p50_ms for result in rounds],
    }

    return [
        Measurement("durable publications acknowledged", _median(rates), "/s"),
        Measurement("messages per commit", _median([result.batch for result in rounds]), ""),
        Measurement("plain SQLite with the same commit size", _median([result.bare.rate for result in rounds]), "/s"),
        Measurement("node CPU time per publication", _median([result.many.cpu_us or 0.0 for result in rounds]), "µs"),
        Measurement(MANY, _median(ratios), "x", None, many, RATE_MIN),
        Measurement(ONE, _median(latency_ratios), "x", P50_MAX, one),
    ]


def _median(values: list[float]) -> float:
    return statistics.median(values)
