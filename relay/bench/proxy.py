"""Benchmarks each reverse proxy driver: the built-in proxy, HAProxy and nginx.

It measures the cost of a request, and counts the requests that fail while the routing table is changed ten times.

::

    wrk, 32 connections ─▶ the proxy, on its own core ─▶ nginx on wrk's core, returning 100 bytes

The drivers run in interleaved rounds, so that background load affects them equally, and each result is the median. Each
routing change replaces the pool's only backend.
"""

from __future__ import annotations

import contextlib
import json
import statistics
import sys
import time
import urllib.request
from collections.abc import Iterator
from math import ceil
from pathlib import Path
from typing import Final, NamedTuple

from relay.bench.measurement import Measurement
from relay.bench.server import START_S, Server, cpu_s, temp_directory
from relay.bench.wrk import LARGE_BYTES, WrkResult, running_nginx, start_wrk, wait_for_wrk
from relay.errors import ConfigError
from relay.nat.proxy.child_process import find_executable
from relay.util.ports import free_port

DRIVERS: Final = ("builtin", "haproxy", "nginx")
ROUNDS: Final = 3
CHANGES: Final = 10
CHANGE_S: Final = 1.1
"""The minimum time between routing changes. It is over a second because nginx is reloaded at most once a second."""
REQUESTS_MIN: Final = 60_000
RATIO_MIN: Final = 0.3

VARIED: Final = """\
count = 0
function request()
    count = count + 1
    return wrk.format("GET", "/items/" .. count, {["Accept"] = "*/*", ["Cookie"] = "visit=" .. count})
end
"""
"""A wrk script that makes every request unique, so that relay's cache of parsed headers does not help."""


class ProxyNode(NamedTuple):
    """A node, and the ports of its proxy and of its API."""

    server: Server
    port: int
    api: int


def measure(reactor: str, seconds: float) -> list[Measurement]:
    """Measure each driver and request type for ``seconds``. Raises ``ConfigError`` if a program is missing."""
    missing = [program for program in ("wrk", "nginx", "haproxy") if find_executable(program) is None]
    if missing:
        raise ConfigError(f"this benchmark needs {', '.join(missing)}: apt install wrk nginx-light haproxy")

    ports, round_s = (free_port(), free_port()), ceil(seconds / ROUNDS)
    with temp_directory() as directory, running_nginx(directory, ports), contextlib.ExitStack() as stack:
        nodes = {driver: stack.enter_context(_node(reactor, driver, ports[0])) for driver in DRIVERS}
        (directory / "varied.lua").write_text(VARIED)
        same = _measure_rounds(nodes, round_s, "/")
        varied = _measure_rounds(nodes, round_s, "/", "-s", str(directory / "varied.lua"))
        large = _measure_rounds(nodes, round_s, "/large", "-c", "2")
        changed = {driver: _measure_table_changes(nodes[driver], ports, same[driver][0]) for driver in DRIVERS}

    measurements = []
    for kind, rounds in (("identical requests", same), ("varied requests", varied)):
        for driver, (rate, cost_s) in rounds.items():
            measurements.append(Measurement(f"{kind}, {driver} ({cost_s * 1e6:.0f} µs each)", rate / 1000, "k/s"))
        ratio = rounds["nginx"][1] / rounds["builtin"][1]
        measurements.append(
            Measurement(f"{kind}, builtin relative to nginx, by CPU time", ratio, "times", least=RATIO_MIN)
        )
    for driver, (_, cost_s) in large.items():
        measurements.append(Measurement(f"16 MiB responses, {driver}, by CPU time", LARGE_BYTES / cost_s / 1e9, "GB/s"))
    for driver, load in changed.items():
        name = f"failures in {load.requests} requests during {CHANGES} table changes, {driver}"
        measurements.append(Measurement(name, load.failed, "requests", most=None if driver == "nginx" else 0))
    return measurements


def _measure_rounds(
    nodes: dict[str, ProxyNode], round_s: int, path: str, *arguments: str
) -> dict[str, tuple[float, float]]:
    """Return each driver's median requests per second and CPU seconds per request."""
    rounds: dict[str, list[tuple[float, float]]] = {driver: [] for driver in nodes}
    for _ in range(ROUNDS):
        for driver, node in nodes.items():
            before = cpu_s(node.server.pid)
            load = wait_for_wrk(start_wrk(node.port, round_s, path, *arguments))
            if load.failed or not load.requests:
                raise ConfigError(
                    f"{load.failed} of {load.requests} requests failed with {driver}: {node.server.log()}"
                )
            rounds[driver].append((load.requests / load.seconds, (cpu_s(node.server.pid) - before) / load.requests))
    return {
        driver: (statistics.median(rate for rate, _ in samples), statistics.median(cost for _, cost in samples))
        for driver, samples in rounds.items()
    }


def _measure_table_changes(node: ProxyNode, ports: tuple[int, int], rate: float) -> WrkResult:
    seconds = ceil(max((CHANGES + 2) * CHANGE_S, 1.5 * REQUESTS_MIN / rate))
    wrk, started_at = start_wrk(node.port, seconds, "/"), time.monotonic()
    try:
        for number in range(1, CHANGES + 1):
            time.sleep(max(0.0, started_at + number * seconds / (CHANGES + 2) - time.monotonic()))
            _set_backend(node.api, ports[number % 2])
    finally:
        load = wait_for_wrk(wrk)
    if load.requests < REQUESTS_MIN and not load.failed:
        # The machine has slowed down, so run for longer.
        return _measure_table_changes(node, ports, load.requests / load.seconds)
    return load


def _set_backend(api: int, service: int) -> None:
    body, kind = json.dumps({"table": _table(service)}).encode(), {"Content-Type": "application/json"}
    request = urllib.request.Request(f"http://127.0.0.1:{api}/api/v1/proxy.set", body, kind)
    urllib.request.urlopen(request, timeout=START_S).close()


def _table(port: int) -> dict[str, object]:
    return {"routes": [{"pool": "app"}], "pools": [{"name": "app", "backends": [{"address": f"127.0.0.1:{port}"}]}]}


@contextlib.contextmanager
def _node(reactor: str, driver: str, service: int) -> Iterator[ProxyNode]:
    port, api = free_port(), free_port()
    listeners = [{"address": f"tcp:{api}:interface=127.0.0.1", "protocols": ["http"]}]
    proxy = {"driver": driver, **_table(service)}
    if driver == "builtin":
        listeners.append({"address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["proxy"]})
    else:
        proxy["outside"] = {"listen": f"127.0.0.1:{port}"}

    with temp_directory() as directory:
        config = {
            "data": str(directory / "data"),
            "reactor": reactor,
            "listeners": listeners,
            "proxy": proxy,
            "api": {"this_machine": "admin"},
            "timing": {"drain_s": 0, "unready_s": 0},
            "log": {"level": "warn"},
        }
        (directory / "relay.json").write_text(json.dumps(config))
        twistd = str(Path(sys.executable).with_name("twistd"))
        command = [sys.executable, twistd, "--nodaemon", "--pidfile=", "relay", f"--config={directory}/relay.json"]
        with Server(command, {"http": f"http://127.0.0.1:{api}"}, directory) as server:
            _set_backend(api, service)  # returns once the driver has applied the table
            yield ProxyNode(server, port, api)
