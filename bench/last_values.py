"""Measures last values and their views, by the processor time of the servers.

    bin/compile bench/last_values.py writes REVISION  publishing without a viewer, compared with that revision
    bin/compile bench/last_values.py viewers          200 views, compared with 200 subscriptions and NATS watches
    bin/compile bench/last_values.py load             one view of 10,000 and 100,000 values, compared with a NATS watch

The sides take turns, and a ratio is the median of those within each round. Above 1, the first side does more work in a
second of processor time.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import multiprocessing
import random
import statistics
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, contextmanager
from functools import partial
from multiprocessing.sharedctypes import Synchronized
from pathlib import Path
from typing import Any, Final

import beside
import deployments
from deployments import Deployment
from nats_watch import STREAM, NatsClient
from user_budget import Client as BlockingClient

from relay.bench.server import Server, cpu_s, resident_bytes
from relay.client.aio import Client, connect
from relay.wire import kinds
from relay.wire.message import Message

ROOT: Final = Path(__file__).resolve().parents[1]
BODY: Final = json.dumps({"text": "x" * 116}).encode()
IN_FLIGHT: Final = 100
WRITES: Final = 3000
WRITTEN_CHANNELS: Final = 1000
SETTLE_S: Final = 0.25
"""The time after a round in which the servers finish what they have postponed."""
VIEWERS: Final = 200
VIEWED_CHANNELS: Final = 100
CHANGES_PER_S: Final = 50
VIEWING_S: Final = 2
LOAD_S_MAX: Final = 60
WORKER_PREFIX_LENGTH: Final = 12

Put = Callable[[str], Awaitable[object]]
Round = Callable[[], Awaitable[object]]


@contextmanager
def on_redis(source: Path = ROOT) -> Iterator[Deployment]:
    """Run two nodes and their Redis."""
    with (
        deployments.redis_server() as redis,
        deployments.relay_on_redis(redis.servers[0], 2, production=False, history_messages=0, source=source) as nodes,
    ):
        yield nodes


DEPLOYMENTS: Final[dict[str, Callable[..., AbstractContextManager[Deployment]]]] = {
    "single": partial(deployments.relay, production=False),
    "workers": partial(deployments.relay, production=False, workers=2),
    "cluster": partial(deployments.relay, 3, production=False, data_groups=1),
    "redis": on_redis,
}
start_nats: Final = partial(deployments.nats, jetstream="", production=False, stream=STREAM)


def total_cpu_s(deployment: Deployment) -> float:
    """Return the processor time of a deployment's servers so far."""
    return sum(cpu_s(server.pid) for server in (*deployment.servers, *deployment.stores))


async def connect_to(stack: AsyncExitStack, deployment: Deployment, node: int = 0) -> Client:
    """Connect relay's client until ``stack`` is closed."""
    return await stack.enter_async_context(await connect(deployment.servers[node].addresses["tcp"]))


async def connect_to_nats(stack: AsyncExitStack, deployment: Deployment) -> NatsClient:
    """Connect a client of NATS until ``stack`` is closed."""
    client = await NatsClient.connect(deployment.servers[0].addresses["tcp"])
    stack.push_async_callback(client.close)
    return client


async def put_all(put: Put, names: Sequence[str]) -> None:
    """Write to each name, with ``IN_FLIGHT`` at once."""
    for start in range(0, len(names), IN_FLIGHT):
        await asyncio.gather(*map(put, names[start : start + IN_FLIGHT]))


async def compare(title: str, sides: Mapping[str, tuple[Deployment, Round]], rounds: int, count: int) -> None:
    """Print each side's cost for one of the ``count`` operations of a round, and the first side's ratio to it."""
    costs: dict[str, list[float]] = {name: [] for name in sides}
    for _ in range(rounds + 1):
        for name, (deployment, run_round) in random.sample(list(sides.items()), len(sides)):
            before_s = total_cpu_s(deployment)
            await run_round()
            await asyncio.sleep(SETTLE_S)
            costs[name].append(total_cpu_s(deployment) - before_s)

    print(title)
    _, *first = next(iter(costs.values()))
    for name, (_, *measured) in costs.items():  # The first round only warms up.
        ratio = statistics.median(other / own for own, other in zip(first, measured, strict=True))
        print(f"  {name:16} {1e6 * statistics.median(measured) / count:9.1f} µs  ({ratio:.2f})", flush=True)


# --- writes -----------------------------------------------------------------------------------------------------------


async def measure_writes(options: argparse.Namespace) -> None:
    """Compare acknowledged publications, spread over a node's workers, with those of another revision."""
    revision, folder = beside.sources(options.revision, ROOT / "bench" / ".build")
    names = [f"plain.{number % WRITTEN_CHANNELS}" for number in range(WRITES)]
    for kind in options.on:
        async with AsyncExitStack() as stack:
            writers = {}
            for side, source in (("this checkout", ROOT), (revision, folder)):
                deployment = stack.enter_context(DEPLOYMENTS[kind](source=source))
                writers[side] = deployment, await connect_to_each_worker(stack, deployment, 1 + (kind == "workers"))

            for title, flags in (("not retained", ()), ("retained", ("retained",))):
                sides = {
                    side: (deployment, partial(put_all, partial(publish, itertools.cycle(clients), flags), names))
                    for side, (deployment, clients) in writers.items()
                }
                await compare(f"{kind}, {title}", sides, options.rounds, WRITES)


async def connect_to_each_worker(stack: AsyncExitStack, deployment: Deployment, workers: int) -> list[Client]:
    """Return a client of each of the first node's workers."""
    clients: dict[str, Client] = {}
    while len(clients) < workers:
        client = await connect_to(stack, deployment)
        clients[client.welcome.session[:WORKER_PREFIX_LENGTH]] = client
    return list(clients.values())


async def publish(clients: Iterator[Client], flags: tuple[str, ...], name: str) -> None:
    """Publish a new body through the next client."""
    await next(clients).publish(name, BODY + random.randbytes(4), flags=flags)


# --- viewers ----------------------------------------------------------------------------------------------------------


async def measure_viewers(options: argparse.Namespace) -> None:
    """Compare what a change costs if ``VIEWERS`` clients view, subscribe or watch."""
    for kind in options.on:
        async with AsyncExitStack() as stack:
            sides = {}
            callbacks: Counter[str] = Counter()
            for side in ("views", "subscriptions"):
                deployment = stack.enter_context(DEPLOYMENTS[kind]())
                for _ in range(VIEWERS):
                    client = await connect_to(stack, deployment, -1)
                    follow = client.last_values_view if side == "views" else client.subscribe
                    await follow("plain.*", partial(count_callback, callbacks, side))
                put = partial(publish, itertools.repeat(await connect_to(stack, deployment)), ("retained",))
                sides[side] = deployment, partial(change_steadily, put)

            nats = stack.enter_context(start_nats())
            for _ in range(VIEWERS):
                await (await connect_to_nats(stack, nats)).watch("plain.*", partial(count_callback, callbacks, "NATS"))
            writer = await connect_to_nats(stack, nats)
            sides["NATS"] = nats, partial(change_steadily, partial(writer.put, value=BODY))
            await compare(f"{kind}, for each change", sides, options.rounds, CHANGES_PER_S * VIEWING_S)
            print(f"  callbacks: {dict(callbacks)}")


async def change_steadily(put: Put) -> None:
    """Make one round's changes at an even pace."""
    began_s = time.monotonic()
    for number in range(CHANGES_PER_S * VIEWING_S):
        await asyncio.sleep(began_s + number / CHANGES_PER_S - time.monotonic())
        await put(f"plain.{random.randrange(VIEWED_CHANNELS)}")


def count_callback(callbacks: Counter[str], side: str, *_: object) -> None:
    """Count a callback. That of a view can report several changes."""
    callbacks[side] += 1


# --- loading ----------------------------------------------------------------------------------------------------------


async def measure_loading(options: argparse.Namespace) -> None:
    """Measure the first view of a pattern, for which the node also has to build its log."""
    for kind, count in itertools.product(options.on, options.values):
        async with AsyncExitStack() as stack:
            names = [f"plain.{number}" for number in range(count)]
            deployment = stack.enter_context(DEPLOYMENTS[kind]())
            await put_all(partial(publish, itertools.repeat(await connect_to(stack, deployment)), ("retained",)), names)
            nats = stack.enter_context(start_nats())
            await put_all(partial((await connect_to_nats(stack, nats)).put, value=BODY), names)

            node = deployment.servers[-1]
            before_bytes = resident_bytes(node.pid)
            began_s = time.monotonic()
            async with AsyncExitStack() as viewing:
                await load_view(viewing, deployment, count)
                elapsed_s = time.monotonic() - began_s
                added_mb = (resident_bytes(node.pid) - before_bytes) / 1e6
            with watching_for_stalls(node) as longest_s:
                await once(load_view, deployment, count)

            title = f"{kind}, {count} values: {elapsed_s:.2f} s, {added_mb:.1f} MB, "
            title += f"longest stall {1000 * longest_s.get_obj().value:.0f} ms of processor time; for each value"
            sides = {
                "view": (deployment, partial(once, load_view, deployment, count)),
                "NATS": (nats, partial(once, load_watch, nats, count)),
            }
            await compare(title, sides, options.rounds, count)


async def once(load: Callable[..., Awaitable[None]], deployment: Deployment, count: int) -> None:
    """Load all values on a connection of its own."""
    async with AsyncExitStack() as stack:
        await load(stack, deployment, count)


async def load_view(stack: AsyncExitStack, deployment: Deployment, count: int) -> None:
    """Open a view, which must have ``count`` values."""
    view = await (await connect_to(stack, deployment, -1)).last_values_view("plain.*", timeout_s=LOAD_S_MAX)
    assert len(view) == count, len(view)


async def load_watch(stack: AsyncExitStack, deployment: Deployment, count: int) -> None:
    """Start a watch, and wait until it has had ``count`` values."""
    loaded = asyncio.Event()
    numbers = itertools.count(1)
    await (await connect_to_nats(stack, deployment)).watch("plain.*", lambda _: next(numbers) == count and loaded.set())
    await asyncio.wait_for(loaded.wait(), LOAD_S_MAX)


@contextmanager
def watching_for_stalls(node: Server) -> Iterator[Synchronized[float]]:
    """Find the most processor time that a node spends before it answers a client in another process."""
    longest_s: Any = multiprocessing.Value("d", 0.0)
    process = multiprocessing.get_context("fork").Process(target=ask_repeatedly, args=(node, longest_s))
    process.start()
    try:
        yield longest_s
    finally:
        process.kill()
        process.join()


def ask_repeatedly(node: Server, longest_s: Synchronized[float]) -> None:
    """Make small requests until the process is killed."""
    client = BlockingClient(node)
    node_clock = ~node.pid << 3 | 2  # See clock_getcpuclockid(3).
    while True:
        before_s = time.clock_gettime(node_clock)
        client.send([Message(kinds.PUBLISH, "nobody", seq=1)])
        client.receive(kinds.REPLY, 1)
        longest_s.get_obj().value = max(longest_s.get_obj().value, time.clock_gettime(node_clock) - before_s)
        time.sleep(0.002)


def main() -> None:
    """Run one of the measurements."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(required=True)

    def add_command(name: str, measure: Callable[..., Any], on: Sequence[str], rounds: int) -> argparse.ArgumentParser:
        command = commands.add_parser(name)
        command.add_argument("--on", nargs="+", choices=DEPLOYMENTS, default=on)
        command.add_argument("--rounds", type=int, default=rounds)
        command.set_defaults(measure=measure)
        return command

    add_command("writes", measure_writes, list(DEPLOYMENTS), rounds=15).add_argument("revision")
    add_command("viewers", measure_viewers, ["single"], rounds=7)
    load = add_command("load", measure_loading, ["single"], rounds=3)
    load.add_argument("--values", type=int, nargs="+", default=[10_000, 100_000])
    options = parser.parse_args()
    asyncio.run(options.measure(options))


if __name__ == "__main__":
    main()
