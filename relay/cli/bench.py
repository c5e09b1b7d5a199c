"""``relay bench``: benchmarks a node."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from relay.bench.load import QUANTILES, Result, choose_generator, compiled_for, run_all
from relay.bench.measurement import QUEUE_RATE_MIN, Measurement
from relay.bench.plot import render_chart
from relay.bench.server import Server, benchmark_node, resident_bytes
from relay.bench.workloads import NAMES, loads_for_workload
from relay.cli.param_types import FiniteRange
from relay.cli.terminal import echo, echo_json, is_terminal, redraw_status
from relay.client.protocol.reconnect import parse
from relay.errors import ConfigError
from relay.util import platforms

TRANSPORTS = ("tcp", "unix", "ws", "tls", "secure", "udp", "udps", "kcp", "quic")
SCHEMES = ("tcp", "unix", "ws", "wss", "tls", "udp", "kcp", "quic")
DIALECTS = {"binary": "relay", "json": "relay-json"}
RAFT = "raft"
ENGINE = "engine"
CLUSTER_SHARE = 0.4
"""The duration of each measurement of ``relay bench cluster``, as a fraction of ``--seconds``.

That benchmark repeats a set of ten measurements ``--rounds`` times.
"""
IN_PROCESS_WORKLOADS = (
    "history",
    "recovery",
    "queues",
    "api",
    "proxy",
    "rooms",
    "turn",
    "tunnel",
    "files",
    "cluster",
    "dialects",
)
"""The workloads that are measured in this process instead of by a load generator.

The ``durable`` workload is also measured in this process if no ``--url`` is given.
"""
ECHO_ADVICE = 'the node needs "relay.bench.echo_server:plugin" in handlers.plugins (the workload rpc needs no plugin)'
DURABLE_NOTE = (
    "relay: these publications are stored only if the node has a rule such as "
    '{pattern: "durable.**", history: {kind: durable, messages_max: 10000}} under channels'
)
WORKLOADS = """\b
echo             calls to a handler in the node
fan-out[-paced]  one publisher, many subscribers (paced: 20 messages/s)
one-to-one       pushes between pairs of users
rpc              calls from client to client, through the router
connect, idle    sessions opened per second; memory of idle connections
channels         publications to many channels
queue            enqueue, deliver and acknowledge through a durable queue
durable          publications acknowledged once on disk; without --url,
                 compared with plain SQLite
history          the cost of in-memory history, measured in this process
recovery         replaying 10,000 publications to a reconnecting client
queues           start-up with 100,000 queues of one message each
api              HTTP and batch publishing versus the native protocol
proxy            the reverse proxy versus HAProxy and nginx; needs wrk
rooms            16 players: CPU time, and latency on a bad network
dialects         due, Teleport and Cable versus relay's own protocol
tunnel           bytes and requests through a tunnel with TLS; needs wrk
files            2 GiB from client to client, also with ten interruptions
turn             datagrams through TURN, memory of --connections allocations;
                 compared with coturn, if it is installed
engine           three nodes with their own links, on Redis and on NATS
mixed            echo, fan-out-paced and one-to-one at once
cluster          three nodes versus one node, and versus nats-server
raft             writes to a cluster of three, 1, 100 and 1000 (or --window)
                 outstanding, with fsync, versus etcd
"""


@click.command(epilog=WORKLOADS)
@click.argument("workload", type=click.Choice((*NAMES, *IN_PROCESS_WORKLOADS, RAFT, ENGINE)))
@click.option("--url", help="Client address of a running node. Default: start one.")
@click.option("--transport", type=click.Choice(TRANSPORTS), default="tcp", show_default=True)
@click.option("--form", type=click.Choice(list(DIALECTS)), default="binary", show_default=True)
@click.option("--reactor", default="auto", show_default=True, help="Event loop of the node that the command starts.")
@click.option("--connections", type=click.IntRange(1), help="Connections, subscribers or pairs.")
@click.option("--window", type=click.IntRange(1), help="Messages in flight: per connection (echo), or in total.")
@click.option("--rate", type=FiniteRange(0), help="Messages per second; latency counts from when each was due.")
@click.option("--channels", type=click.IntRange(1), help="Number of channels, for the workload channels.")
@click.option("--payload", type=click.IntRange(16), help="Size of a message's body in bytes.")
@click.option("--seconds", type=FiniteRange(0.1), default=5.0, show_default=True)
@click.option("--rounds", type=click.IntRange(1, 100), default=3, show_default=True, help="Rounds of a comparison.")
@click.option("--warmup", type=FiniteRange(0), default=1.0, show_default=True)
@click.option("--processes", type=click.IntRange(1, 64), default=1, show_default=True, help="Load processes.")
@click.option("--token", help="Bearer token for the sessions.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@click.option("--plot", type=click.Path(dir_okay=False), help="Write the latencies as an SVG.")
def bench(
    workload: str,
    url: str | None,
    transport: str,
    form: str,
    reactor: str,
    as_json: bool,
    plot: str | None,
    processes: int,
    rounds: int,
    **parameters: Any,
) -> None:
    """Run WORKLOAD against a node, and measure throughput, latency and CPU time.

    Without --url, this starts a node, and gives it its own CPU core if the machine has at least two. The transports
    "secure" and "udps" are TCP and UDP with the secure channel. To use --url with tls or quic, set RELAY_CA to the CA's
    PEM file. To use it with kcp, set RELAY_KCP_KEY to the key.

    With --url, echo and mixed need "relay.bench.echo_server:plugin" in the node's handlers.plugins, and durable needs a
    durable history on the channels "durable.**". If the node requires a login, pass a --token that may use the names
    that start with "bench" or "durable.bench". one-to-one and mixed choose their own user names, so they need a node
    without logins. The command fails if all requests of a load generator fail.

    The workloads history, recovery, queues, api, proxy, rooms, tunnel and files use only --reactor, --seconds and
    --json.
    """
    platforms.require_posix("relay bench")
    if workload == RAFT:
        _run_raft(reactor, rounds, as_json, parameters)
        return
    if workload == ENGINE:
        _run_engine(reactor, as_json, parameters)
        return
    if workload in IN_PROCESS_WORKLOADS or (workload == "durable" and url is None):
        if url is not None:
            raise ConfigError(f"{workload} starts its own node, so it does not accept --url")
        _run_in_process(workload, transport, reactor, as_json, parameters | {"rounds": rounds})
        return
    _run_with_generator(workload, url, transport, DIALECTS[form], reactor, processes, as_json, plot, parameters)


def _run_with_generator(
    workload: str,
    url: str | None,
    transport: str,
    dialect: str,
    reactor: str,
    processes: int,
    as_json: bool,
    plot: str | None,
    parameters: dict[str, Any],
) -> None:
    """Run a workload with the load generator, starting and stopping a node if there is no ``url``."""
    with contextlib.ExitStack() as stack:
        server = None
        if url is None:
            server = stack.enter_context(benchmark_node(reactor, transport=transport))
            address = server.addresses[transport]
        else:
            address = _validate_url(url)
            if workload == "durable":
                echo(DURABLE_NOTE, err=True)

        requested_loads = loads_for_workload(workload, address, processes, dialect=dialect, **parameters)
        fallback_reason = (
            choose_generator()[1] if compiled_for(address) else "the compiled one does not speak this transport"
        )
        if fallback_reason:
            echo(f"relay: the load comes from Python and may be the limit: {fallback_reason}", err=True)

        memory_before = resident_bytes(server.pid) if server is not None else 0
        rate_samples: list[tuple[float, float]] = []
        show_progress = is_terminal(err=True) and not as_json
        result = run_all(
            requested_loads, server.pid if server is not None else None, _progress_recorder(rate_samples, show_progress)
        )
        if show_progress:
            redraw_status("")

    bytes_per_connection = None
    if workload == "idle" and result.resident_bytes is not None:
        bytes_per_connection = (result.resident_bytes - memory_before) / sum(
            load.connections for load in requested_loads
        )
    measurements = _targeted_measurements(workload, result)

    if as_json:
        report = {
            "workload": workload,
            **result.as_json(),
            "figures": [measurement.as_json() for measurement in measurements],
            "bytes_per_connection": bytes_per_connection,
            "progress": rate_samples,
            "generator": "python" if fallback_reason else "go",
        }
        echo_json(report, ensure_ascii=True)
    else:
        _print_result(workload, result, bytes_per_connection)
        for measurement in measurements:
            echo(measurement.line())
    lacks_echo_plugin = workload in ("echo", "mixed") and "no provider" in result.total_failure
    result.raise_if_failed(ECHO_ADVICE if lacks_echo_plugin else "")
    if plot:
        Path(plot).write_text(_plot_latencies(workload, result), "utf-8")


def _run_raft(reactor: str, rounds: int, as_json: bool, parameters: dict[str, Any]) -> None:
    """Run the Raft benchmark, which starts its own clusters."""
    from relay.bench import raft

    outstanding = raft.OUTSTANDING if parameters["window"] is None else (parameters["window"],)
    payload = parameters["payload"] or raft.PAYLOAD_BYTES
    measurements = raft.measure(outstanding, payload, parameters["seconds"], parameters["warmup"], rounds, reactor)
    if as_json:
        echo_json({"workload": RAFT, **measurements}, ensure_ascii=True)
    else:
        echo("\n".join(raft.table(measurements)), multiline=True)


def _run_engine(reactor: str, as_json: bool, parameters: dict[str, Any]) -> None:
    """Run the cluster backend benchmark, which starts its own nodes."""
    from relay.bench import cluster_backends

    payload = parameters["payload"] or cluster_backends.PAYLOAD_BYTES
    measurements = cluster_backends.measure(parameters["seconds"], parameters["warmup"], payload, reactor)
    if as_json:
        echo_json({"workload": ENGINE, **measurements}, ensure_ascii=True)
    else:
        echo("\n".join(cluster_backends.table(measurements)), multiline=True)


def _run_in_process(workload: str, transport: str, reactor: str, as_json: bool, parameters: dict[str, Any]) -> None:
    """Run a workload that has its own module, and print its measurements with their targets."""
    # Imported lazily: the stores and the core take a third of a second to load, and other workloads do not need them.
    from relay.bench import api, files, history, proxy, recovery, rooms, tunnel

    seconds: float = parameters["seconds"]
    load_before = os.getloadavg()[0] if hasattr(os, "getloadavg") else None

    if workload == "history":
        measurements = history.measure(seconds)
    elif workload == "cluster":
        from relay.bench import cluster

        measurements = cluster.measure(reactor, seconds * CLUSTER_SHARE, parameters["rounds"])
    elif workload == "dialects":
        from relay.bench import dialects

        measurements = dialects.measure(
            reactor, seconds, parameters["rounds"], parameters["connections"] or dialects.CONNECTIONS
        )
    elif workload == "queues":
        measurements = recovery.queues(reactor)
    elif workload == "turn":
        from relay.bench import turn

        measurements = turn.measure(reactor, seconds, parameters["payload"], parameters["connections"])
    elif workload == "api":
        measurements = api.measure(reactor, seconds)
    elif workload == "tunnel":
        measurements = tunnel.measure(reactor, seconds)
    elif workload == "files":
        measurements = files.measure(reactor, lambda step: echo(f"relay: {step}", err=True))
    elif workload == "rooms":
        measurements = rooms.measure(reactor, seconds)
    elif workload == "proxy":
        measurements = proxy.measure(reactor, seconds)
    elif workload == "recovery":
        with benchmark_node(reactor) as server:
            measurements = recovery.recovery(server)
    else:
        with benchmark_node(reactor) as server:
            measurements = _measure_durable(server, transport, parameters)

    if as_json:
        report = {
            "workload": workload,
            "load": load_before,
            "figures": [measurement.as_json() for measurement in measurements],
        }
        echo_json(report, ensure_ascii=True)
        return
    for measurement in measurements:
        echo(measurement.line())
    if load_before is not None:
        echo(f"load average before the run: {load_before:.1f}")


def _measure_durable(server: Server, transport: str, parameters: dict[str, Any]) -> list[Measurement]:
    from relay.bench import durable

    overrides = {
        name: parameters[name] for name in ("connections", "window", "channels") if parameters[name] is not None
    }
    return durable.measure(server, transport, parameters["seconds"], parameters["payload"] or 200, **overrides)


def _targeted_measurements(workload: str, result: Result) -> list[Measurement]:
    """Return the workload's measurements that have a performance target."""
    if workload != "queue":
        return []
    measurements = [Measurement("put, delivered and acknowledged", result.rate, "/s", least=QUEUE_RATE_MIN)]
    if result.cpu_us:
        measurements.append(
            Measurement("the same in a second of the node's", 1e6 / result.cpu_us, "/s", least=QUEUE_RATE_MIN)
        )
    return measurements


def _validate_url(url: str) -> str:
    """Validate and return the ``--url`` of a running node. Raises ``ConfigError``."""
    if url.partition("://")[0] not in SCHEMES:
        raise ConfigError(f"--url: one of {', '.join(scheme + '://' for scheme in SCHEMES)} is expected")
    if not compiled_for(url):
        parse(url)
    return url


def _progress_recorder(samples: list[tuple[float, float]], display: bool) -> Callable[[float, float], None]:
    """Return a callback that appends the time and the rate to ``samples``, and prints them if ``display`` is true."""

    def progress(at_s: float, rate: float) -> None:
        samples.append((at_s, rate))
        if display:
            redraw_status(f"{at_s:5.0f} s  {rate:12,.0f}/s")

    return progress


def _print_result(workload: str, result: Result, per_connection: float | None) -> None:
    """Print the result as a table."""
    rows = [("workload", workload), ("measured", f"{result.seconds:.1f} s")]
    if workload == "idle":
        if per_connection is not None:
            rows.append(("memory", f"{per_connection / 1024:.1f} KiB per connection"))
    else:
        rows.append(("rate", f"{result.rate:,.0f}/s"))
        if result.load.rate == 0:
            rows.append(("ceiling", f"{result.ceiling:,.0f}/s of the generator"))
        if result.latency_us["max"]:
            rows.append(("latency", "  ".join(f"{name} {result.latency_us[name] / 1000:.3f} ms" for name in QUANTILES)))
    if result.cpu_us is not None:
        rows.append(("server", f"{result.cpu_us:.2f} µs of processor time each"))
    if result.errors:
        rows.append(("errors", f"{result.errors}: {result.first_error}"))
    for name, text in rows:
        echo(f"{name:9} {text}")
    if result.generator_is_limit:
        echo("the load generator was saturated, so the server can do more than this")


def _plot_latencies(workload: str, result: Result) -> str:
    """Plot latency against percentile as an SVG, with the tail on the right."""
    if not result.histogram_ns:
        raise ConfigError(f"{workload} measures no latency to plot")

    points = []
    total = sum(result.histogram_ns.values())
    cumulative_count = 0
    for latency_ns, count in sorted(result.histogram_ns.items()):
        cumulative_count += count
        # The x value is 1 / (the fraction that is slower), so 10 is the 90th percentile and 100 the 99th.
        points.append((total / max(total - cumulative_count, 0.5), max(latency_ns, 1) / 1e6))

    return render_chart(
        f"relay bench {workload}",
        "percentile as 1 / (1 - q): 100 is p99",
        "ms",
        {"latency": points},
        log_x=True,
        log_y=True,
    )
