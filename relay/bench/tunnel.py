"""Benchmarks a TCP tunnel over TLS, compared with a direct connection and with frp if it is installed.

::

    wrk ─▶ the node ═ TLS ═▶ relay expose ─▶ nginx

wrk is an HTTP load generator, and frp is another tunnelling tool. The node has one CPU core to itself.

Each result is the median of the rounds. On two cores, the bottleneck is the core that wrk, ``relay expose`` and nginx
share. The benchmark therefore also reports the throughput divided by the node's CPU time, which estimates what the node
could handle with a whole core.
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import sys
from collections.abc import Iterator
from math import ceil
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from relay.bench.measurement import Measurement
from relay.bench.server import Server, benchmark_node, cpu_s, divide_cores, temp_directory
from relay.bench.wrk import LARGE_BYTES, running_nginx, start_wrk, wait_for_wrk
from relay.errors import ConfigError
from relay.nat.proxy.child_process import find_executable
from relay.util.ports import free_port

ROUNDS: Final = 3
RELAY: Final = (sys.executable, "-c", "from relay.cli.main import main; main()")


class TunnelLoad(NamedTuple):
    """A load for wrk, and the rate that relay should reach in ``unit``."""

    name: str
    wrk_arguments: tuple[str, ...]
    target: float
    unit: str = "k/s"
    units_per_request: float = 1e-3


LOADS: Final = (
    TunnelLoad("one stream", ("/large", "-c", "1"), target=2.9, unit="Gbit/s", units_per_request=LARGE_BYTES * 8 / 1e9),
    TunnelLoad("requests on 32 keep-alive connections", ("/",), target=10.0),
    TunnelLoad("requests with a new connection each", ("/", "-H", "Connection: close"), target=3.2),
)


class TunnelSetup(NamedTuple):
    """A tunnel's public port, and the process IDs of its server and client."""

    port: int
    pids: tuple[int, ...] = ()


def measure(reactor: str, seconds: float) -> list[Measurement]:
    """Measure each setup and load for ``seconds``. Raises ``ConfigError`` if a program is missing."""
    missing = [program for program in ("wrk", "nginx") if find_executable(program) is None]
    if missing:
        raise ConfigError(f"this benchmark needs {', '.join(missing)}: apt install wrk nginx-light")

    ports = (free_port(), free_port())
    with temp_directory() as directory, running_nginx(directory, ports), contextlib.ExitStack() as stack:
        setups = {"relay": stack.enter_context(_relay(reactor, ports[0])), "no tunnel": TunnelSetup(ports[0])}
        if find_executable("frps") and find_executable("frpc"):
            setups["frp"] = stack.enter_context(_frp(ports[0]))
        return [measurement for load in LOADS for measurement in _measure_load(load, setups, seconds)]


def _measure_load(load: TunnelLoad, setups: dict[str, TunnelSetup], seconds: float) -> Iterator[Measurement]:
    rounds_by_setup: dict[str, list[list[float]]] = {label: [] for label in setups}
    for _ in range(ROUNDS):
        for label, setup in setups.items():
            rounds_by_setup[label].append(_measure_rates(setup, ceil(seconds / ROUNDS), load.wrk_arguments))

    for label, rounds in rounds_by_setup.items():
        medians = [statistics.median(samples) for samples in zip(*rounds, strict=True)]
        rate, *per_core_rates = [median * load.units_per_request for median in medians]
        target = load.target if label == "relay" else None
        yield Measurement(f"{load.name}, {label}", rate, load.unit, least=target)
        for side, per_core_rate in zip(("server", "client"), per_core_rates, strict=False):
            yield Measurement(f"    tunnel {side} per core, by CPU time", per_core_rate, load.unit)


def _measure_rates(setup: TunnelSetup, seconds: int, arguments: tuple[str, ...]) -> list[float]:
    """Run wrk once. Return the requests per second, followed by the requests per CPU second of each process."""
    before = [cpu_s(pid) for pid in setup.pids]
    load = wait_for_wrk(start_wrk(setup.port, seconds, *arguments))
    if not load.requests:
        raise ConfigError(f"no request completed within {seconds} s: the machine is too busy; increase --seconds")
    if load.failed:
        raise ConfigError(f"{load.failed} of {load.requests} requests failed")
    spent = [max(cpu_s(pid) - cpu_before, 0.01) for pid, cpu_before in zip(setup.pids, before, strict=True)]
    return [load.requests / duration_s for duration_s in (load.seconds, *spent)]


@contextlib.contextmanager
def _client(argv: list[str], port: int) -> Iterator[Server]:
    """Run a tunnel client on the core for load generators, and wait until the tunnel is open."""
    with (
        temp_directory() as directory,
        Server(argv, {"tunnel": f"tcp://127.0.0.1:{port}"}, directory, pinned=False) as client,
    ):
        if divide_cores()[1]:
            for thread in psutil.Process(client.pid).threads():
                os.sched_setaffinity(thread.id, divide_cores()[1])
        yield client


@contextlib.contextmanager
def _relay(reactor: str, service: int) -> Iterator[TunnelSetup]:
    port = free_port()
    with benchmark_node(
        reactor, transport="tls", more={"tunnels": {"quota": {"ports": [port]}, "drain_s": 0}}
    ) as server:
        words = ["expose", "tcp", str(service), "--quiet", "--drain", "0", "--url", server.addresses["tls"]]
        with _client([*RELAY, *words], port) as client:
            yield TunnelSetup(port, (server.pid, client.pid))


@contextlib.contextmanager
def _frp(service: int) -> Iterator[TunnelSetup]:
    """Run an frp tunnel with its defaults: TLS and one multiplexed connection."""
    control = free_port()
    port = free_port()
    tunnel = {"name": "bench", "type": "tcp", "localPort": service, "remotePort": port}
    with temp_directory() as directory:
        argv = _write_config(directory, "frps", {"bindAddr": "127.0.0.1", "bindPort": control})
        with Server(argv, {"control": f"tcp://127.0.0.1:{control}"}, directory) as server:
            argv = _write_config(
                directory, "frpc", {"serverAddr": "127.0.0.1", "serverPort": control, "proxies": [tunnel]}
            )
            with _client(argv, port) as client:
                yield TunnelSetup(port, (server.pid, client.pid))


def _write_config(directory: Path, program: str, settings: dict[str, object]) -> list[str]:
    (directory / f"{program}.json").write_text(json.dumps(settings | {"log": {"level": "warn"}}))
    return [str(find_executable(program)), "-c", str(directory / f"{program}.json")]
