"""Runs three nodes with ``store.kind: redis`` on a Redis Cluster while nodes and primaries are killed and slots move.

    python -m relay.test.campaigns.redis_store [--publications N] [--jobs N] [--replacements N] [--failovers N]

The nodes wait for one replica. A killed node is replaced by one with an empty data directory. Each primary is cut off
from its replica shortly before it is killed, so it really loses writes. Producers retry with idempotency keys, and
continue until they have reached their totals and all faults are over.

Every acknowledged publication must be stored once and in order, every job must be delivered, first deliveries must be
in order for each ordering key, and a schedule that is due whenever a node starts must fire once. Another schedule
must fire once in every minute. Progress is printed to standard error.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import shutil
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from relay.client.aio import connect
from relay.errors import RelayError
from relay.redis.cluster import slot_of
from relay.redis.state.keyspace import partition_of
from relay.redis.state.queues import PARTITIONS
from relay.test.campaigns.redis_cluster import slot_of_channel, stored_payloads
from relay.test.support.polling import TIMEOUT_S, holds_within, until
from relay.test.support.servers.node_process import NodeProcess, report
from relay.test.support.servers.redis_cluster import RedisClusterProcesses


def slot_of_queue(queue):
    partition = partition_of(f"default\0{queue}", PARTITIONS)
    return slot_of(f"q{partition}")


def choose_names(prefix, count, slot_of_name):
    """Return ``count`` names. A quarter of them are in the lowest slots, which are the ones that move."""
    candidates = [f"{prefix}.{number}" for number in range(1000)]
    moving = sorted(candidates[count:], key=slot_of_name)[: count // 4]
    return candidates[: count - len(moving)] + moving


NODES = 3
CHANNELS = choose_names("kept", 60, slot_of_channel)
QUEUES = choose_names("jobs", 8, slot_of_queue)
JOB_STREAMS = {f"{queue}/{number}": queue for queue in QUEUES for number in range(3)}
PAUSE_S = 0.2
"""The least delay before a retry, and between the bursts of a producer that has reached its total."""
STALL_S = 2 * TIMEOUT_S
SLOW_S = 15
"""A new longest wait above this is printed with its failed attempts."""
CUT_OFF_S = 0.5
SLOTS_PER_MOVE = 300
"""Moving this many slots can take a minute on a busy machine, during which no primary is killed."""
MUST_BE_ZERO = ("channels that differ", "jobs lost", "jobs out of order", "minutes without exactly one run")


class Fault(NamedTuple):
    """A fault that is injected once ``share_of_load`` of all messages have been acknowledged."""

    share_of_load: float
    description: str
    inject: Callable[[], None]


class Load:
    """Sends the numbers 0, 1, 2 and so on to each channel and job stream, through all nodes in turn.

    They are sent in bursts. Each position in a burst stands for one publisher of the channel, or for one ordering key,
    so the numbers at the same position must stay in order.
    """

    def __init__(self, clients, burst=1):
        self.clients = clients
        self.acknowledged = Counter()
        self.delivered = defaultdict(list)
        self.retries = 0
        self.last_error = None
        self.longest_wait_s = 0.0
        self.faults_are_over = False
        self._clients_by_attempt = {}
        # With half as large bursts, the jobs reach their default total together with the publications.
        self._bursts = dict.fromkeys(CHANNELS, burst) | dict.fromkeys(JOB_STREAMS, max(1, burst // 2))

    async def produce(self, name, total):
        while self.acknowledged[name] < total or not self.faults_are_over:
            first = self.acknowledged[name]
            numbers = range(first, first + self._bursts[name])
            await asyncio.gather(*(self._send(name, number) for number in numbers))
            self.acknowledged[name] += len(numbers)
            if self.acknowledged[name] >= total:
                await asyncio.sleep(PAUSE_S)

    async def _send(self, name, number):
        started = time.monotonic()
        failures = []
        while not await self._try_to_send(name, number):
            failures.append(f"after {time.monotonic() - started:.1f} s: {self.last_error!r}")
            assert time.monotonic() < started + STALL_S, f"cannot send to {name}: {self.last_error}"
            self.retries += 1
            await asyncio.sleep(max(PAUSE_S, (time.monotonic() - started) / 4))

        waited_s = time.monotonic() - started
        if int(waited_s) > max(SLOW_S, self.longest_wait_s):
            print(f"{name} waited for {waited_s:.1f} s", *failures, sep="\n  ", file=sys.stderr)
        self.longest_wait_s = max(self.longest_wait_s, waited_s)

    async def abandon_disconnected_attempts(self):
        """Make producers try another node when theirs is killed.

        Each client knows only one node, so it would keep a request until the replacement had started.
        """
        while not self.faults_are_over:
            await asyncio.sleep(PAUSE_S)
            for attempt, client in self._clients_by_attempt.items():
                if client.state != "ready" and not attempt.expired():
                    attempt.reschedule(0)

    async def _try_to_send(self, name, number):
        burst_number, position = divmod(number, self._bursts[name])
        ready = [client for client in self.clients if client.state == "ready"] or self.clients
        client = ready[burst_number % len(ready)]
        key = f"{name} {number}"
        try:
            async with asyncio.timeout(None) as attempt:
                self._clients_by_attempt[attempt] = client
                if name in JOB_STREAMS:
                    queue = JOB_STREAMS[name]
                    await client.enqueue(queue, [name, number], ordering_key=f"{name}/{position}", idempotency_key=key)
                else:
                    await client.publish(name, number, idempotency_key=key)
        except (RelayError, TimeoutError) as error:
            self.last_error = error
            return False
        finally:
            del self._clients_by_attempt[attempt]
        return True

    def count_out_of_order(self, name, numbers):
        """Count the numbers that do not directly follow the previous one of their publisher or ordering key."""
        burst = self._bursts[name]
        expected = list(range(burst))
        count = 0
        for number in numbers:
            count += number != expected[number % burst]
            expected[number % burst] = number + burst
        return count

    def job_received(self, job):
        name, number = job.value
        self.delivered[name].append(number)

    def count_missing_jobs(self):
        return sum(len(set(range(self.acknowledged[name])) - set(self.delivered[name])) for name in JOB_STREAMS)

    async def wait_for_jobs(self):
        """Wait until all jobs have been delivered, or until deliveries have stopped."""
        while missing := self.count_missing_jobs():
            if not await holds_within(TIMEOUT_S, lambda: self.count_missing_jobs() < missing, interval_s=1):
                return

    async def wait_for_progress(self):
        before = self.acknowledged.copy()
        names = [*CHANNELS, *JOB_STREAMS]
        await until(
            lambda: all(self.acknowledged[name] > before[name] for name in names), "all producers", timeout_s=STALL_S
        )


def replace(node):
    node.kill()
    shutil.rmtree(node.config["data"])
    node.start()


def kill_primary(cluster, shard):
    cluster.cut_off_replica(shard)
    time.sleep(CUT_OFF_S)
    cluster.fail_over(shard)


def plan_node_faults(nodes, options):
    for number in range(options.replacements):
        node = number % NODES
        yield Fault(number / options.replacements, f"replaced node {node}", partial(replace, nodes[node]))


def plan_redis_faults(cluster, options):
    for number in range(options.failovers):
        shard = number % len(cluster.primaries)
        inject = partial(kill_primary, cluster, shard)
        yield Fault(number / options.failovers, f"killed the primary of shard {shard}", inject)
    for moved in range(0, options.slots, SLOTS_PER_MOVE):
        count = min(SLOTS_PER_MOVE, options.slots - moved)
        inject = partial(cluster.reshard, source=0, target=1, slots=count)
        yield Fault(moved / options.slots, f"moved {count} slots", inject)


async def inject_faults(cluster, nodes, load, options):
    """Spread the faults evenly over the load. Those of the nodes can overlap with those of Redis."""
    started = time.monotonic()

    async def inject_in_turn(faults):
        for fault in sorted(faults, key=attrgetter("share_of_load")):
            await load.wait_for_progress()
            while load.acknowledged.total() < fault.share_of_load * (options.publications + options.jobs):
                await load.wait_for_progress()
            injected_at = time.monotonic()
            await asyncio.to_thread(fault.inject)
            outcome = f"{fault.description} in {time.monotonic() - injected_at:.1f} s"
            progress = f"{time.monotonic() - started:4.0f} s, {load.acknowledged.total():7} acknowledged"
            print(f"{progress}, longest wait {load.longest_wait_s:.1f} s: {outcome}", file=sys.stderr)

    plans = plan_node_faults(nodes, options), plan_redis_faults(cluster, options)
    await asyncio.gather(*map(inject_in_turn, plans))
    await load.wait_for_progress()
    load.faults_are_over = True


async def count_schedule_errors(client, first_minute):
    """Return the number of minutes since ``first_minute``, and in how many the schedule did not fire exactly once."""
    minutes = range(first_minute, int(time.time() // 60) + 1)
    fired = {}

    def record(job):
        fired[job.offset] = job.accepted_at // 60_000

    await client.consume("minutely", record)
    await holds_within(TIMEOUT_S, lambda: set(minutes) <= set(fired.values()))
    await asyncio.sleep(PAUSE_S)  # A duplicate of the last run would follow it.
    runs = Counter(fired.values())
    return len(minutes), sum(runs[minute] != 1 for minute in minutes)


async def exercise(cluster, nodes, options):
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(await connect(node.tcp, user="load")) for node in nodes]
        load = Load(clients, options.burst)
        scheduled = set()
        first_minute = int(time.time() // 60) + 1
        for client in clients:
            await client.consume("cron", lambda job: scheduled.add(job.offset))
            for queue in QUEUES:
                await client.consume(queue, load.job_received, credits=options.burst)

        await asyncio.gather(
            inject_faults(cluster, nodes, load, options),
            load.abandon_disconnected_attempts(),
            *(load.produce(name, options.publications / len(CHANNELS)) for name in CHANNELS),
            *(load.produce(name, options.jobs / len(JOB_STREAMS)) for name in JOB_STREAMS),
        )
        await load.wait_for_jobs()

        counts = Counter({"jobs lost": load.count_missing_jobs(), "schedule runs": len(scheduled)})
        counts["minutes"], counts["minutes without exactly one run"] = await count_schedule_errors(
            clients[0], first_minute
        )
        for name in CHANNELS:
            counts["publications"] += load.acknowledged[name]
            stored = await stored_payloads(clients[0], name)
            is_complete = sorted(stored) == list(range(load.acknowledged[name]))
            counts["channels that differ"] += not is_complete or load.count_out_of_order(name, stored) > 0
        for name in JOB_STREAMS:
            first_deliveries = list(dict.fromkeys(load.delivered[name]))
            counts["jobs"] += load.acknowledged[name]
            counts["jobs out of order"] += load.count_out_of_order(name, first_deliveries)
            counts["jobs delivered again"] += len(load.delivered[name]) - len(first_deliveries)

    is_ok = len(scheduled) == 1 and not any(counts[name] for name in MUST_BE_ZERO)
    return {**counts, "retries": load.retries, "longest wait, s": round(load.longest_wait_s, 1), "ok": is_ok}


def campaign(options):
    """Run the campaign with its own cluster and nodes, and return the figures."""
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(contextlib.closing(RedisClusterProcesses(valkey=options.valkey))).start()
        cron = time.strftime("%M %H * * *", time.gmtime())
        config = {
            "store": {"kind": "redis"},
            "redis": {"address": cluster.primaries[0].address, "wait_replicas": options.wait_replicas},
            "workers": options.workers,
            "channels": [{"pattern": "kept.*", "history": {"kind": "durable", "messages_max": 0, "bytes_max": 0}}],
            "schedules": [
                {"name": "once", "cron": cron, "queue": "cron", "missed_s": 36_000},
                {"name": "minutely", "cron": "* * * * *", "queue": "minutely"},
            ],
        }
        nodes = [stack.enter_context(contextlib.closing(NodeProcess(config))).start() for _ in range(NODES)]
        try:
            figures = asyncio.run(exercise(cluster, nodes, options))
        except AssertionError as error:
            raise AssertionError(f"{error}\n{nodes[0].log[-4000:]}") from error
        for node in nodes:
            assert "Traceback" not in node.log, node.log[node.log.find("Traceback") :][:4000]
        return figures


def parse_options(arguments):
    parser = argparse.ArgumentParser(
        prog="python -m relay.test.campaigns.redis_store", description=__doc__.split("\n")[0]
    )
    parser.add_argument("--publications", type=int, default=500_000)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--replacements", type=int, default=30, help="nodes to kill and replace")
    parser.add_argument("--failovers", type=int, default=5, help="primaries to kill")
    parser.add_argument("--slots", type=int, default=2000, help="slots to move")
    parser.add_argument("--burst", type=int, default=40, help="publications in flight for each channel")
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--wait-replicas", type=int, default=1, help="with 0, the campaign should find losses")
    parser.add_argument("--valkey", action="store_true", help="use Valkey from conda-forge instead of Redis")
    parser.add_argument("--json", action="store_true")
    return parser.parse_args(arguments)


if __name__ == "__main__":
    parsed = parse_options(sys.argv[1:])
    sys.exit(report(campaign(parsed), parsed.json))
