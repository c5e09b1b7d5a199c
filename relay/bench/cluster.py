"""``relay bench cluster``: measures the overhead of a cluster compared with a single node.

There are three benchmarks:

::

    push        direct messages between two nodes, compared with one node and with two nats-server processes
    durable     publications synced by a majority of three nodes, compared with one node
    interest    sending ``CHANNELS`` subscriptions to a joining node (both nodes are simulated in this process)

All servers share one core, and the load generator has another. The configurations take turns for several rounds, and
the median of each is reported. CPU times are summed over all servers.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import sys
import time
from collections.abc import Iterator, Sequence
from statistics import median
from typing import Any, Final

import attrs

from relay.bench.load import NATS_VERSION, Load, LoadFailed, Result, choose_generator, go_program, run_all
from relay.bench.measurement import Measurement
from relay.bench.server import START_S, Server, benchmark_node, node_config, running_process, temp_directory
from relay.client.aio import connect
from relay.errors import Unavailable
from relay.internode.codec import interest_record, iter_records, join_records, read_interest
from relay.internode.directory import InterestDirectory, PeerInterest
from relay.internode.interest import CHANNEL, HERE, InterestCursor, LocalInterest
from relay.util.ports import free_port

NATS: Final = "github.com/nats-io/nats-server/v2"
CHANNELS: Final = 100_000
PAYLOAD: Final = 128
OUTSTANDING: Final = 3000
"""The total number of durable publications that the clients keep in flight."""
DURABLE_CHANNELS: Final = 12
"""The number of channels that each load generator publishes to. It is enough to cover every Raft group."""
PUSH_MORE_US_MAX: Final = 5.0
PUSH_LATER_MS_MAX: Final = 0.2
DURABLE_US_MAX: Final = 60.0
SYNC_S_MAX: Final = 0.5
STEP_MS_MAX: Final = 5.0

Servers = Sequence[Server]


def measure(reactor: str, seconds: float, rounds: int) -> list[Measurement]:
    """Run all cluster benchmarks, for ``seconds`` per measurement. Raises ``LoadFailed``."""
    reason = choose_generator()[1]
    if reason:
        raise LoadFailed(f"this benchmark needs the compiled generator: {reason}")
    with contextlib.ExitStack() as stack:
        setups = _start_nats(stack)
        setups |= {
            "one node": [stack.enter_context(benchmark_node(reactor))],
            "two nodes": stack.enter_context(nodes(reactor)),
        }
        return [
            *_measure_pushes(setups, seconds, rounds),
            *_measure_durable(setups, seconds, rounds),
            *_measure_interest(rounds),
        ]


# --- servers ----------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def nodes(reactor: str, count: int = 3) -> Iterator[Servers]:
    """Run a cluster with encrypted links and durable history."""
    ports = [free_port() for _ in range(count)]
    peers = [{"node": number, "address": f"tcp:127.0.0.1:{port}"} for number, port in enumerate(ports, 1)]
    twistd = shutil.which("twistd", path=os.path.dirname(sys.executable)) or "twistd"
    with contextlib.ExitStack() as stack:
        servers = []
        for number, port in enumerate(ports, 1):
            directory = stack.enter_context(temp_directory())
            config, urls = node_config(directory, reactor)
            listen = f"tcp:{port}:interface=127.0.0.1"
            config["cluster"] = {"name": "bench", "node": number, "listen": listen, "peers": peers, "secret": "b" * 32}
            config["timing"]["handover_s"] = 0.0
            (directory / "relay.json").write_text(json.dumps(config))
            argv = [sys.executable, twistd, "--nodaemon", "--pidfile=", "relay", f"--config={directory}/relay.json"]
            servers.append(stack.enter_context(Server(argv, urls, directory)))

        for server in servers:
            asyncio.run(_wait_for_leaders(server))
        yield servers


async def _wait_for_leaders(server: Server) -> None:
    """Wait until all Raft groups have a leader."""
    until_s = time.monotonic() + START_S
    async with await connect(server.addresses["tcp"]) as client:
        left = list(range(4 * DURABLE_CHANNELS))
        while left:
            try:
                await client.publish(f"durable.first.{left[-1]}", b"")
                left.pop()
            except Unavailable as error:
                if time.monotonic() > until_s:
                    raise LoadFailed(f"the cluster did not start: {error}") from None
                await asyncio.sleep(0.05)


def _start_nats(stack: contextlib.ExitStack) -> dict[str, Servers]:
    """Start one standalone nats-server and a two-node NATS cluster. Return {} if nats-server cannot be built."""
    try:
        program = str(go_program(NATS, NATS_VERSION))
    except LoadFailed as error:
        sys.stderr.write(f"relay: skipping nats-server: {error}\n")
        return {}
    routes = [f"nats://127.0.0.1:{free_port()}" for _ in range(2)]

    def start(*more: str) -> Server:
        port = free_port()
        argv = [program, "-a", "127.0.0.1", "-p", str(port), *more]
        return stack.enter_context(running_process(argv, {"tcp": f"tcp://127.0.0.1:{port}"}))

    pair = [start("--cluster_name", "bench", "--cluster", own, "--routes", ",".join(routes)) for own in routes]
    return {"one nats-server": [start()], "two nats-server": pair}


# --- measurements -----------------------------------------------------------------------------------------------------


def _run(loads: list[Load], servers: Servers) -> Result:
    result = run_all(loads, [server.pid for server in servers])
    if result.errors or not result.cpu_us:
        raise LoadFailed(f"{loads[0].workload}: {result.first_error or 'no messages arrived'}")
    return result


def _measure_pushes(setups: dict[str, Servers], seconds: float, rounds: int) -> list[Measurement]:
    costs: dict[str, list[float]] = {name: [] for name in setups}
    latencies: dict[str, list[float]] = {name: [] for name in setups}
    for round_number in range(rounds):
        for name, servers in setups.items():
            load = Load(
                "push",
                servers[0].addresses["tcp"],
                "nats" if "nats" in name else "relay",
                connections=200,
                window=50,
                payload=PAYLOAD,
                seconds=seconds,
                warmup=0.3,
                user=f"u{round_number}",
                receivers=servers[len(servers) > 1].addresses["tcp"],
            )
            costs[name].append(_run([load], servers).cpu_us or 0.0)
            paced = attrs.evolve(load, connections=10, rate=1000.0, user=f"p{round_number}")
            latencies[name].append(_run([paced], servers).latency_us["p50"] / 1000)

    def more(samples: dict[str, list[float]]) -> float:
        return median(two - one for one, two in zip(samples["one node"], samples["two nodes"], strict=True))

    return [
        *(Measurement(f"push, 50 in flight: {name}", median(costs[name]), "µs") for name in reversed(setups)),
        Measurement("  extra CPU time with two nodes", more(costs), "µs", PUSH_MORE_US_MAX),
        *(Measurement(f"push at 1000/s, p50: {name}", median(latencies[name]), "ms") for name in reversed(setups)),
        Measurement("  extra latency with two nodes", more(latencies), "ms", PUSH_LATER_MS_MAX),
    ]


def _measure_durable(setups: dict[str, Servers], seconds: float, rounds: int) -> list[Measurement]:
    """Measure durable publishing with three load generators, on one node and on a cluster of three."""
    cluster = setups["two nodes"]
    results: dict[int, list[Result]] = {1: [], len(cluster): []}
    for _ in range(rounds):
        for servers in (setups["one node"], cluster):
            loads = [
                Load(
                    "store",
                    servers[index % len(servers)].addresses["tcp"],
                    connections=DURABLE_CHANNELS,
                    window=OUTSTANDING // len(cluster),
                    payload=PAYLOAD,
                    seconds=seconds,
                    channels=DURABLE_CHANNELS,
                    channel=f"durable.bench{index}",
                )
                for index in range(len(cluster))
            ]
            results[len(servers)].append(_run(loads, servers))

    measurements = []
    for count, name, limit in ((1, "one node", None), (len(cluster), "three nodes", DURABLE_US_MAX)):
        cost = median(result.cpu_us or 0.0 for result in results[count])
        rate: dict[str, Any] = {"rate": median(result.rate for result in results[count])}
        measurements.append(
            Measurement(f"durable publication, {rate['rate']:,.0f} per second: {name}", cost, "µs", limit, rate)
        )
    return measurements


def _measure_interest(rounds: int) -> list[Measurement]:
    interest = LocalInterest(1)
    for number in range(CHANNELS):
        interest.put((CHANNEL, "default", f"room.number.{number}"), HERE)
    step_times = [_sync_interest(interest) for _ in range(rounds)]
    return [
        Measurement(f"time to send {CHANNELS:,} channels to a new node", median(map(sum, step_times)), "s", SYNC_S_MAX),
        Measurement("  longest single step", median(map(max, step_times)) * 1000, "ms", STEP_MS_MAX),
    ]


def _sync_interest(interest: LocalInterest) -> list[float]:
    """Send the subscriptions in ``interest`` to a simulated peer node.

    Return the CPU time of each send and receive step.
    """
    announcer = InterestCursor(interest, boot=0, version=0)
    peer = PeerInterest(1)
    directory = InterestDirectory(lambda key, occupied: None)

    steps = []
    while not announcer.is_caught_up:
        started_at = time.thread_time()
        version, changes, reset = announcer.next_changes()
        frame = join_records([interest_record(version, changes, reset=reset)])
        sent = time.thread_time()
        for _, _, start, end in iter_records(frame):
            directory.apply_changes(peer, *read_interest(frame, start, end), reset)
        steps += [sent - started_at, time.thread_time() - sent]
    if len(peer.flags_by_key) != CHANNELS:
        raise LoadFailed(f"only {len(peer.flags_by_key)} of {CHANNELS} channels arrived")
    return steps
