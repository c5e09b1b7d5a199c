"""Measures memory and the collector's pauses while a handler leaves cyclic garbage (see ``peers/prices.py``).

    bin/compile bench/garbage.py memory [--calls 8000]
    bin/compile bench/garbage.py pauses [--sessions 1000 15000]

The servers run on the Python that runs this script.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import platform
import sys
from collections.abc import Awaitable, Callable

import deployments
import rounds
from deployments import LOCAL, PEER_PROGRAMS, Deployment

from relay.bench.server import Server, cpu_s, resident_bytes, temp_directory
from relay.client.aio import connect
from relay.util.ports import free_port

IN_FLIGHT = 100
PARTS = 4
SAMPLE_S = 0.02
MB = 1_000_000
PLUGINS = {"plugins": ["prices:PricesPlugin", "relay_plugins:PauseRecorder"]}

Call = Callable[[], Awaitable[object]]


async def _peak_mb(server: Server, call: Call, count: int) -> float:
    """Make ``count`` calls, and return the server's largest resident memory in that time."""

    async def call_repeatedly() -> None:
        for _ in range(count // IN_FLIGHT):
            await call()

    callers = asyncio.gather(*(call_repeatedly() for _ in range(IN_FLIGHT)))
    peak_bytes = 0
    while not callers.done():
        await asyncio.sleep(SAMPLE_S)
        peak_bytes = max(peak_bytes, resident_bytes(server.pid))
    await callers
    return peak_bytes / MB


async def _measure_memory(name: str, server: Server, call: Call, count: int) -> None:
    """Print the warm size, which is the peak during the first ``IN_FLIGHT`` calls, and the growth beyond it."""
    idle_mb = resident_bytes(server.pid) / MB
    warm_mb = await _peak_mb(server, call, IN_FLIGHT)
    cpu_before_s = cpu_s(server.pid)
    peaks_mb = [await _peak_mb(server, call, count // PARTS) for _ in range(PARTS)]
    cpu_ms = (cpu_s(server.pid) - cpu_before_s) / count * 1000
    print(
        f"{name}: idle {idle_mb:.0f} MB, warm {warm_mb:.0f} MB, peak of each quarter {list(map(round, peaks_mb))}, "
        f"growth {max(peaks_mb) - warm_mb:.0f} MB; {cpu_ms:.2f} ms of CPU per call"
    )


async def compare_memory(count: int) -> None:
    """Run the handler in relay, and then in uvicorn."""
    with deployments.relay(production=False, handlers=PLUGINS) as relay:
        async with await connect(relay.address("tcp")) as client:
            await _measure_memory("relay", relay.servers[0], lambda: client.call("service.fetch"), count)

    port = free_port()

    async def request() -> None:
        reader, writer = await asyncio.open_connection(LOCAL, port)
        with contextlib.closing(writer):
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            response = await reader.read()
        assert response.startswith(b"HTTP/1.1 200"), response

    options = [f"--app-dir={PEER_PROGRAMS}", f"--port={port}", "--lifespan=off", "--log-level=warning"]
    command = [sys.executable, "-m", "uvicorn", *options, "prices:application"]
    with temp_directory() as directory, Server(command, {"http": f"http://{LOCAL}:{port}"}, directory) as uvicorn:
        await _measure_memory("uvicorn", uvicorn, request, count)


def _report_pauses(relay: Deployment, phase: str) -> None:
    """Print the longest pause since the last report."""
    log = relay.servers[0].directory / "gc-pauses"
    log.touch()
    pauses_ms = [json.loads(line)["ms"] for line in log.read_text().splitlines()]
    log.write_text("")
    print(f"    {phase}: the longest of {len(pauses_ms)} pauses took {max(pauses_ms, default=0):.0f} ms")


async def measure_pauses(sessions: int, count: int) -> None:
    """Open wss sessions, run the handler beside them, and then force a full collection."""
    print(f"{sessions:,} sessions")
    options = {"workload": "sessions", "connections": sessions, "users": sessions, "members": 10, "channel": "room"}
    with deployments.relay(handlers=PLUGINS) as relay, rounds.connected(relay, "wss", options):
        _report_pauses(relay, "while they connect")
        assert relay.issue is not None
        async with await connect(relay.address("tcp"), token=relay.issue("caller")) as client:
            await _measure_memory("    memory", relay.servers[0], lambda: client.call("service.fetch"), count)
            _report_pauses(relay, "while the handler runs")
            await client.call("service.collect")
            _report_pauses(relay, "in a forced full collection")


def main() -> None:
    """Run the measurement that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measurement", choices=["memory", "pauses"])
    parser.add_argument("--calls", type=int, default=8000)
    parser.add_argument("--sessions", type=int, nargs="+", default=[1000, 15_000])
    arguments = parser.parse_args()

    print(f"Python {platform.python_version()}")
    if arguments.measurement == "memory":
        asyncio.run(compare_memory(arguments.calls))
    else:
        for sessions in arguments.sessions:
            asyncio.run(measure_pauses(sessions, arguments.calls))


if __name__ == "__main__":
    main()
