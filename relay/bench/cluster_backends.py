"""``relay bench engine``: compares relay's own links, Redis and NATS as ways of connecting three nodes.

Each of these is called an engine. Every engine is measured under three loads. The first two keep ``WINDOW`` requests in
flight at a time:

::

    events  a client of the first node publishes with ``WINDOW`` in flight; deliveries to one subscriber
            on each other node are counted
    calls   a client of the first node calls a provider on the second, with ``WINDOW`` in flight
    call    one call at a time, to measure latency

The Python clients run in this process, and on a small machine they are the bottleneck. That lowers the message rate,
but does not affect how much CPU time the nodes and the broker use per message.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from relay.bench.server import START_S, Server, cpu_s, node_config, temp_directory
from relay.client.aio import Client, connect
from relay.client.events import Event
from relay.errors import ConfigError
from relay.util.ports import free_port

NODES: Final = 3
WINDOW: Final = 100
PAYLOAD_BYTES: Final = 128
ENGINES: Final = {"cluster": "", "redis": "redis-server", "bus: redis": "redis-server", "bus: nats": "nats-server"}
"""Maps each engine to the external program that it needs."""
COLUMNS: Final = ("engine", "load", "a second", "nodes µs", "engine µs", "median ms", "p99 ms", "lost")

Row = dict[str, Any]


def measure(seconds: float, warmup: float, payload: int, reactor: str) -> dict[str, Any]:
    """Benchmark each installed engine.

    Returns:
        A dict with three keys. ``rows`` holds the results, ``missing`` lists the engines that are not installed, and
        ``ok`` is True if every engine ran without losing messages.
    """
    rows: list[Row] = []
    missing = []
    for engine, program in ENGINES.items():
        executable = shutil.which(program) or shutil.which(program, path="/usr/sbin") or ""
        if (program and not executable) or ("redis" in engine and find_spec("txredisapi") is None):
            missing.append(engine)
            continue
        with _running(engine, executable, reactor) as (nodes, broker):
            rows += [
                {"engine": engine} | row for row in asyncio.run(_run_loads(nodes, broker, seconds, warmup, payload))
            ]
    return {"rows": rows, "missing": missing, "ok": not missing and not any(row["lost"] for row in rows)}


def table(results: dict[str, Any]) -> Iterator[str]:
    """Format the results as lines of a text table."""
    lines = [COLUMNS, *([str(row[heading]) for heading in COLUMNS] for row in results["rows"])]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        yield "  ".join(text.ljust(width) for text, width in zip(line, widths, strict=True)).rstrip()
    for engine in results["missing"]:
        yield f"{engine}: skipped; it needs {ENGINES[engine]} (Redis also needs the redis extra)"
    yield "ok: no messages were lost" if results["ok"] else "NOT ok"


@contextlib.contextmanager
def _running(engine: str, program: str, reactor: str) -> Iterator[tuple[list[Server], Server | None]]:
    """Run the nodes and their broker, without pinning them to a core."""
    port, ports = free_port(), [free_port() for _ in range(NODES)]
    peers = [{"node": index + 1, "address": f"tcp:127.0.0.1:{link_port}"} for index, link_port in enumerate(ports)]
    with contextlib.ExitStack() as stack:
        broker = None
        if program:
            options = "--addr 127.0.0.1" if "nats" in engine else "--bind 127.0.0.1"
            argv, addresses = [program, *options.split(), "--port", str(port)], {"tcp": f"tcp://127.0.0.1:{port}"}
            broker = stack.enter_context(Server(argv, addresses, stack.enter_context(temp_directory()), pinned=False))

        nodes = []
        for index in range(NODES):
            directory = stack.enter_context(temp_directory())
            config, urls = node_config(directory, reactor)
            if engine == "cluster":
                config["cluster"] = {
                    "node": index + 1,
                    "listen": f"tcp:{ports[index]}:interface=127.0.0.1",
                    "peers": peers,
                }
            elif engine == "redis":
                config["redis"] = {"address": f"tcp:127.0.0.1:{port}"}
            else:
                config["bus"] = {"kind": engine.removeprefix("bus: "), "servers": [f"127.0.0.1:{port}"]}
            (directory / "relay.json").write_text(json.dumps(config))
            twistd = shutil.which("twistd", path=Path(sys.executable).parent) or "twistd"
            argv = [sys.executable, twistd, "--nodaemon", "--pidfile=", "relay", f"--config={directory}/relay.json"]
            nodes.append(stack.enter_context(Server(argv, urls, directory, pinned=False)))
        yield nodes, broker


async def _run_loads(
    nodes: Sequence[Server], broker: Server | None, seconds: float, warmup: float, payload: int
) -> list[Row]:
    first, *others = clients = [await connect(node.addresses["tcp"]) for node in nodes]
    body = bytes(payload)
    arrived = 0

    def count(event: Event) -> None:
        nonlocal arrived
        arrived += len(event.value) == payload

    await others[0].register("bench.far", lambda pull: pull.value)
    for client in others:
        await client.subscribe("bench", count)
    await _wait_until_linked(first)

    loads: dict[str, tuple[int, Callable[[], Awaitable[object]]]] = {
        "events": (WINDOW, lambda: first.publish("bench", body)),
        "calls": (WINDOW, lambda: first.pull("bench.far", body)),
        "call": (1, lambda: first.pull("bench.far", body)),
    }
    rows = []
    for name, (window, operation) in loads.items():
        warm = len(await _drive(operation, window, warmup))
        before, started_at = _cpu_times(nodes, broker), time.monotonic()
        times = sorted(await _drive(operation, window, seconds))
        elapsed_s, after = time.monotonic() - started_at, _cpu_times(nodes, broker)

        done = len(times) * (len(others) if name == "events" else 1)
        expected = done + warm * len(others) if name == "events" else 0
        for _ in range(int(START_S * 100)):
            if arrived < expected:
                await asyncio.sleep(0.01)

        nodes_us, engine_us = (round((b - a) / done * 1e6, 1) for a, b in zip(before, after, strict=True))
        median_ms, p99_ms = round(statistics.median(times) * 1000, 2), round(times[len(times) * 99 // 100] * 1000, 2)
        row = name, round(done / elapsed_s), nodes_us, engine_us, median_ms, p99_ms, max(0, expected - arrived)
        rows.append(dict(zip(COLUMNS[1:], row, strict=True)))

    for client in clients:
        await client.close()
    return rows


async def _wait_until_linked(client: Client) -> None:
    """Wait until the client's publications reach the subscribers on the other nodes."""
    end = time.monotonic() + START_S
    while (done := await client.publish("bench", b"")) is None or done.reached < NODES - 1:
        if time.monotonic() > end:
            raise ConfigError("the nodes did not discover each other")
        await asyncio.sleep(0.05)


async def _drive(operation: Callable[[], Awaitable[object]], window: int, seconds: float) -> list[float]:
    """Keep ``window`` requests in flight for ``seconds``, and return the latency of each."""
    times: list[float] = []
    end = time.monotonic() + seconds

    async def one() -> None:
        while (started_at := time.monotonic()) < end:
            await operation()
            times.append(time.monotonic() - started_at)

    await asyncio.gather(*(one() for _ in range(window)))
    return times


def _cpu_times(nodes: Sequence[Server], broker: Server | None) -> tuple[float, float]:
    return sum(cpu_s(node.pid) for node in nodes), 0.0 if broker is None else cpu_s(broker.pid)
