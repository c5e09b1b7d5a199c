"""Measures what tracked jobs and their followers cost, and checks that the space of a result is freed.

    bin/compile bench/tracked_jobs.py cost REVISION [--rounds 15]
    bin/compile bench/tracked_jobs.py idle [REVISION] [--followers 3000] [--seconds 30]
    bin/compile bench/tracked_jobs.py space [--jobs 100000]

``cost`` runs all sides at the same time, with their nodes on one core and their clients on the other, so that the
machine's changing speed affects them alike. Each client enqueues and consumes, with its own revision's library.
``idle`` measures a node whose followers only wait. Its sides take turns, because one of them may fill the core.
``space`` exits with status 1 if more than a twentieth of the results' space is still in use after they have expired.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
import os
import shutil
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from relay.bench.server import Server, benchmark_node, cpu_s, divide_cores, pin_to_cores
from relay.client import Client, Delivery, connect
from relay.test.support.servers.redis_process import RedisProcess

ROOT: Final = Path(__file__).resolve().parents[1]
IN_FLIGHT: Final = 16
ROUND_S: Final = 2.0
BODY: Final = {"text": "x" * 117}
RESULT: Final = {"url": "x" * 90}
FOLLOWERS_PER_SESSION: Final = 20
ARRIVALS_PER_S: Final = 1000
FOLLOWERS_TIMEOUT_S: Final = 120
"""How long the followers may take to arrive and to get their results, in addition to the measured time."""
CLEANUP_S: Final = 120
"""How long a store may take to delete the results once the last one has expired."""


class Cost(NamedTuple):
    """The CPU time for one job, in µs."""

    node: float
    client: float


async def run_jobs(url: str, mode: str, in_flight: int, is_finished: Callable[[int], bool]) -> int:
    """Enqueue and run jobs that are ``untracked``, ``tracked`` or ``followed``, and return their number."""
    options = {} if mode == "untracked" else {"track": True}
    handled = asyncio.Semaphore(0)
    count = 0

    def handle(job: Delivery) -> object:
        handled.release()
        return RESULT

    async def produce() -> None:
        nonlocal count
        while not is_finished(count):
            count += 1
            job = await client.enqueue("jobs", BODY, **options)
            await handled.acquire()
            if mode == "followed":
                statuses = [status async for status in client.follow_job(job.handle)]
                assert statuses[-1].result == RESULT, statuses

    async with await connect(url) as client:
        await client.consume("jobs", handle, credits=in_flight, **options)
        await asyncio.gather(*(produce() for _ in range(in_flight)))
    return count


def generate_load(url: str, mode: str) -> None:
    """Run a round for each line of input, and print its number of jobs and this process's CPU time."""
    pin_to_cores(divide_cores()[1])
    for _ in sys.stdin:
        ends_at = time.monotonic() + ROUND_S
        cpu_before = time.process_time()
        count = asyncio.run(run_jobs(url, mode, IN_FLIGHT, lambda count, ends_at=ends_at: time.monotonic() > ends_at))
        print(count, time.process_time() - cpu_before, flush=True)


def measure_round(sides: dict[str, tuple[Server, subprocess.Popen[str]]]) -> dict[str, Cost]:
    """Run one round on all sides."""
    cpu_before = {name: cpu_s(node.pid) for name, (node, _) in sides.items()}
    for _, client in sides.values():
        print(file=client.stdin, flush=True)
    costs = {}
    for name, (node, client) in sides.items():
        assert client.stdout is not None
        count, client_s = map(float, client.stdout.readline().split())
        costs[name] = Cost(1e6 * (cpu_s(node.pid) - cpu_before[name]) / count, 1e6 * client_s / count)
    return costs


def measure_with_new_processes(plans: dict[str, tuple[Path, str]]) -> dict[str, Cost]:
    """Start a node and a client for each side, from its sources and in its mode, and measure one round."""
    with contextlib.ExitStack() as stack:
        sides = {}
        for side, (source, mode) in plans.items():
            node = stack.enter_context(benchmark_node(source=source))
            command = [sys.executable, __file__, "load", node.addresses["tcp"], mode]
            environment = os.environ | {"PYTHONPATH": str(source)}
            client = subprocess.Popen(
                command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            sides[side] = node, stack.enter_context(client)
        measure_round(sides)  # This one only warms up.
        return measure_round(sides)


def extract_revision(revision: str) -> tuple[str, Path]:
    """Return the short hash of ``revision``, and a directory in which it is built."""
    import beside  # Imported here, because it needs more than an earlier revision's package has.

    return beside.sources(revision, ROOT / "bench" / ".build")


def compare_costs(revision: str, rounds: int) -> None:
    """Print the median cost of each side, and the median of its ratios to the revision's."""
    name, folder = extract_revision(revision)
    plans = {name: (folder, "untracked"), f"{name} again": (folder, "untracked")}
    plans |= {mode: (ROOT, mode) for mode in ("untracked", "tracked", "followed")}
    # A process's luck and its place in the order are worth a few percent, so both change with each round.
    order = deque(plans.items())
    results = []
    for _ in range(rounds):
        results.append(measure_with_new_processes(dict(order)))
        order.rotate()

    for side in plans:
        columns = []
        for index, part in enumerate(Cost._fields):
            cost_us = statistics.median(costs[side][index] for costs in results)
            ratio = statistics.median(costs[side][index] / costs[name][index] for costs in results)
            columns.append(f"{part} {cost_us:5.0f} µs ({ratio:.3f})")
        print(f"{side:16}", *columns, sep="   ")


async def measure_idle_followers(url: str, node_pid: int, count: int, seconds: float) -> float:
    """Return the share of a core that the node uses while ``count`` followers wait, each for a job of its own."""
    arrived = asyncio.Semaphore(0)

    async def follow(client: Client, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        job = await client.enqueue("jobs", BODY, track=True)
        statuses = aiter(client.follow_job(job.handle))
        await anext(statuses)
        arrived.release()
        later = [status async for status in statuses]
        assert later and later[-1].result == RESULT, later

    async with asyncio.timeout(seconds + FOLLOWERS_TIMEOUT_S), contextlib.AsyncExitStack() as stack:
        sessions = math.ceil(count / FOLLOWERS_PER_SESSION)
        clients = [await stack.enter_async_context(await connect(url)) for _ in range(sessions)]
        async with asyncio.TaskGroup() as followers:
            for number in range(count):
                followers.create_task(follow(clients[number % sessions], number / ARRIVALS_PER_S))
            for _ in range(count):
                await arrived.acquire()

            began_at = time.monotonic()
            cpu_before = cpu_s(node_pid)
            await asyncio.sleep(seconds)
            share = (cpu_s(node_pid) - cpu_before) / (time.monotonic() - began_at)

            # A follower that has stopped listening would be cheap too, so each must now get its result.
            await clients[0].consume("jobs", lambda job: RESULT, credits=100, track=True)
    return share


def compare_idle_followers(revision: str | None, count: int, seconds: float) -> None:
    """Print the cost of idle followers on this checkout and on ``revision``, each with its own client."""
    sources = {"this checkout": ROOT}
    if revision is not None:
        name, folder = extract_revision(revision)
        sources[name] = folder
    for name, source in sources.items():
        with benchmark_node(source=source) as node:
            command = [sys.executable, __file__, "follow", node.addresses["tcp"], *map(str, (node.pid, count, seconds))]
            share = float(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(source)}))
        print(f"{name}: {count:,} idle followers take {share:.1%} of a core", flush=True)


def sqlite_bytes(node: Server) -> int:
    """Return the size of the pages in use. It reads a copy, because no other program may open a node's database."""
    with tempfile.TemporaryDirectory() as folder:
        for path in (node.directory / "data").glob("relay.db*"):
            shutil.copy(path, folder)
        with contextlib.closing(sqlite3.connect(Path(folder, "relay.db"))) as copy:
            query = "SELECT (page_count - freelist_count) * page_size"
            return int(
                copy.execute(f"{query} FROM pragma_page_count, pragma_freelist_count, pragma_page_size").fetchone()[0]
            )


def check_space(store: str, node: Server, used_bytes: Callable[[], int], jobs: int, ttl_s: float) -> bool:
    """Print the space that ``jobs`` results take before and after they expire, and return whether it was freed."""
    asyncio.run(run_jobs(node.addresses["tcp"], "followed", 1, bool))
    empty = used_bytes()
    began_at = time.monotonic()
    asyncio.run(run_jobs(node.addresses["tcp"], "tracked", 500, lambda count: count >= jobs))
    if time.monotonic() - began_at > ttl_s:
        raise SystemExit("the first results expired before the last were stored; raise --ttl")
    time.sleep(3)  # The last results may still be on their way to the store.
    full = used_bytes() - empty

    time.sleep(ttl_s + 15)
    deadline = time.monotonic() + CLEANUP_S
    while (left := used_bytes() - empty) > full / 20 and time.monotonic() < deadline:
        time.sleep(5)
    print(f"{store}: {full / 1e6:.1f} MB for {jobs} results, and {left / 1e6:.2f} MB after they have expired")
    return left <= full / 20


def check_stores(jobs: int, ttl_s: float) -> bool:
    """Check SQLite and Redis."""
    rules = {"queues": [{"pattern": "jobs", "result_ttl_s": ttl_s}]}
    with benchmark_node(more=rules) as node:
        is_freed = check_space("SQLite", node, partial(sqlite_bytes, node), jobs, ttl_s)
    with contextlib.closing(RedisProcess().start()) as redis:
        settings = {**rules, "redis": {"address": redis.address}, "store": {"kind": "redis"}}
        with benchmark_node(more=settings) as node:
            is_freed &= check_space("Redis", node, lambda: int(redis.info("INFO")["used_memory"]), jobs, ttl_s)
    return is_freed


def main() -> None:
    """Run the command that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    cost = commands.add_parser("cost")
    cost.add_argument("revision")
    cost.add_argument("--rounds", type=int, default=15)
    idle = commands.add_parser("idle")
    idle.add_argument("revision", nargs="?")
    idle.add_argument("--followers", type=int, default=3000)
    idle.add_argument("--seconds", type=float, default=30)
    space = commands.add_parser("space")
    space.add_argument("--jobs", type=int, default=100_000)
    space.add_argument("--ttl", type=float, default=90, help="the queue's result_ttl_s")
    load = commands.add_parser("load", help="a client of `cost`")
    load.add_argument("url")
    load.add_argument("mode")
    follow = commands.add_parser("follow", help="the client of `idle`")
    follow.add_argument("url")
    follow.add_argument("pid", type=int)
    follow.add_argument("followers", type=int)
    follow.add_argument("seconds", type=float)

    arguments = parser.parse_args()
    if arguments.command == "cost":
        compare_costs(arguments.revision, arguments.rounds)
    elif arguments.command == "load":
        generate_load(arguments.url, arguments.mode)
    elif arguments.command == "idle":
        compare_idle_followers(arguments.revision, arguments.followers, arguments.seconds)
    elif arguments.command == "follow":
        pin_to_cores(divide_cores()[1])
        print(asyncio.run(measure_idle_followers(arguments.url, arguments.pid, arguments.followers, arguments.seconds)))
    elif not check_stores(arguments.jobs, arguments.ttl):
        raise SystemExit(1)


if __name__ == "__main__":
    main()
