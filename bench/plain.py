"""The plain case of ``bench/compare``: no TLS, tokens or rate limit, and each workload against many servers."""

# ruff: noqa: RUF001 - the tables use typographic symbols

from __future__ import annotations

import argparse
import contextlib
import datetime
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any

import attrs
import jwt
import peers
import report
import targets
from peers import Peer
from targets import Durable, Figures, middle, p, per_core, rate, ratios, short

from relay.bench import durable
from relay.bench import load as generator
from relay.bench.load import Load, LoadFailed, Result
from relay.bench.server import JWT_SECRET, Server, benchmark_node, resident_bytes
from relay.bench.workloads import loads_for_workload
from relay.compiled import describe_build

EVERYBODY = (
    "relay",
    "relay-ws",
    "relay-wamp",
    "relay-wamp-ws",
    "relay-mqtt",
    "relay-centrifuge",
    "relay-epoll",
    "nats",
    "mosquitto",
    "centrifugo",
    "crossbar",
    "crossbar-ws",
    "socketify",
    "socket.io",
)
USUAL = ("relay", "relay-ws", "relay-mqtt", "relay-centrifuge", "nats", "jetstream", "mosquitto", "centrifugo", "bare")
USUAL_ROWS = ("fan-out", "one-to-one", "rpc", "echo", "stored", "idle")
WARMUP_S = 0.2
IDLE_CONNECTIONS = 5000
IDLE_FIRST = 200


@attrs.frozen
class Row:
    """One workload, and the servers to run it against.

    Attributes:
        base: The server that ratios are relative to.
        longer: Multiplies the length of a round.
    """

    name: str
    title: str
    peers: tuple[str, ...]
    base: str
    load: Callable[[Peer], Load]
    longer: int = 1


def one(workload: str, **given: object) -> Callable[[Peer], Load]:
    """Return a function that builds a ``relay bench`` workload for any server."""
    return lambda peer: loads_for_workload(workload, peer.address, dialect=peer.dialect, **given)[0]


def sessions(peer: Peer) -> Load:
    """Return a workload that opens sessions as fast as possible, with a token if the server is relay."""
    if peer.dialect != peers.SDK:
        return loads_for_workload("connect", peer.address, dialect=peer.dialect)[0]
    # Disable resumption, or the node would keep the session of every dropped connection.
    token = jwt.encode({"sub": "u", "exp": int(time.time()) + 3600}, jwt.Key.load(JWT_SECRET, "HS256"))
    return loads_for_workload("connect", peer.address, dialect="relay", token=token)[0]


def one_way(peer: Peer) -> Load:
    """Return a workload of 1,000 pushes per second, or of echoes for the server that only echoes."""
    if peer.dialect == "bare":
        return Load("echo", peer.address, "bare", connections=50, rate=1000.0)
    return Load("push", peer.address, peer.dialect, connections=50, rate=1000.0)


ROWS = (
    Row("fan-out", "Fan-out to 1,000 subscribers, 20 publications per write", EVERYBODY, "nats", one("fan-out")),
    Row("paced", "Fan-out to 1,000 subscribers, 20 publications a second", EVERYBODY, "nats", one("fan-out-paced")),
    Row(
        "one-to-one",
        "One-to-one, 200 pairs, 50 in flight",
        tuple(each for each in EVERYBODY if "centrifug" not in each),
        "nats",
        one("one-to-one"),
    ),
    Row(
        "rpc",
        "RPC between clients, 64 in flight",
        ("relay", "relay-ws", "relay-wamp", "relay-wamp-ws", "relay-epoll", "nats", "crossbar", "crossbar-ws"),
        "nats",
        one("rpc"),
    ),
    Row(
        "echo",
        "Calls to a handler, 100 connections, one in flight each, 581 bytes",
        ("relay", "relay-ws", "relay-epoll", "bare"),
        "bare",
        one("echo"),
    ),
    # JetStream syncs each publication, and responds only after it has synced all that are waiting.
    Row(
        "stored",
        "durable publications of 200 bytes, each answered when it is synced; 100 publishers, 1000 in flight",
        ("relay", "jetstream"),
        "jetstream",
        one("durable", window=1000),
        3,
    ),
    Row("latency", "one way at 1000 messages a second", ("relay", "relay-epoll", "nats", "bare"), "bare", one_way),
    Row("sessions", "sessions accepted, WebSocket, HS256 JWT", ("relay-jwt", "autobahn"), "autobahn", sessions),
)
ALL_ROWS = (*(row.name for row in ROWS), "idle", "start", "durable")


def measure(
    row: Row, there: dict[str, Peer], rounds: int, seconds: float, missing: dict[str, str]
) -> dict[str, list[Result]]:
    """Run a row in interleaved rounds, and return each server's results. Failures are added to ``missing``."""
    found: dict[str, list[Result]] = {name: [] for name in row.peers if name in there}
    for number in range(rounds):
        for name in list(found):
            peer = there[name]
            asked = attrs.evolve(row.load(peer), seconds=seconds * row.longer, warmup=WARMUP_S)
            try:
                result = generator.run(asked, peer.server.pid)
            except LoadFailed as error:
                missing[f"{peer.name} in {row.name}"] = str(error)
                del found[name]
                continue
            if result.errors or not result.count:
                missing[f"{peer.name} in {row.name}"] = result.first_error or "nothing arrived"
                del found[name]
                continue
            found[name].append(result)
            cpu = f"{result.cpu_us:8.2f} µs" if result.cpu_us is not None else ""
            print(f"{row.name:12} {number + 1}/{rounds}  {peer.name:28} {result.rate:12,.0f}/s {cpu}", flush=True)
    return {name: results for name, results in found.items() if results}


def show(row: Row, found: dict[str, list[Result]], there: dict[str, Peer]) -> str:
    """Return the Markdown table for one workload."""
    base = found.get(row.base, [])
    lines = []
    for name, results in sorted(found.items(), key=lambda each: -statistics.median(map(per_core, each[1]))):
        limited = sum(each.generator_is_limit for each in results)
        lines.append(
            (
                there[name].name + (" *" if limited else ""),
                middle([each.rate for each in results]),
                middle([each.cpu_us or 0.0 for each in results]),
                middle(ratios(results, base, rate)) if base else "–",
                middle(ratios(results, base, per_core)) if base else "–",
                " / ".join(short(statistics.median(map(p(each), results)) / 1000) for each in ("p50", "p99")),
                short(statistics.median(each.ceiling for each in results)),
            )
        )
    name = there[row.base].name if row.base in there else row.base
    head = (
        "server",
        "a second",
        "µs of CPU each",
        f"rate ÷ {name}",
        "per CPU second ÷ it",
        "p50 / p99 ms",
        "generator's ceiling",
    )
    return f"### {row.title}\n\n{report.table(head, lines)}"


def idle_bytes(server: Server, transport: str, dialect: str) -> float:
    """Return the resident memory per idle connection on a fresh relay node."""
    address = server.addresses[transport]
    generator.run(Load("idle", address, dialect, connections=IDLE_FIRST, seconds=0.2, warmup=0.1), server.pid)
    before = resident_bytes(server.pid)
    load = Load("idle", address, dialect, connections=IDLE_CONNECTIONS, seconds=0.5, warmup=0.5)
    result = generator.run(load, server.pid)
    assert result.resident_bytes is not None
    return (result.resident_bytes - before) / IDLE_CONNECTIONS


def idle(there: dict[str, Peer], rounds: int) -> dict[str, list[float]]:
    """Return each server's resident bytes per idle connection. relay gets a fresh node in each round."""
    found: dict[str, list[float]] = {}
    for _ in range(min(rounds, 3)):
        with benchmark_node("uv") as server:
            found.setdefault("relay", []).append(idle_bytes(server, "ws", peers.SDK))
        with benchmark_node("uv") as server:
            found.setdefault("relay-centrifuge", []).append(idle_bytes(server, "centrifuge", "centrifuge"))
    for name in ("nats", "mosquitto", "centrifugo", "socketify", "socket.io"):
        if name in there:
            peer = there[name]
            before = resident_bytes(peer.server.pid)
            load = Load("idle", peer.address, peer.dialect, connections=IDLE_CONNECTIONS, seconds=0.5, warmup=0.5)
            with contextlib.suppress(LoadFailed):
                result = generator.run(load, peer.server.pid)
                found[name] = [((result.resident_bytes or 0) - before) / IDLE_CONNECTIONS]
    return found


def starts(rounds: int) -> list[float]:
    """Return the seconds from starting a node to its first accepted connection, for each round."""
    found = []
    for _ in range(rounds):
        with benchmark_node("uv") as server:
            found.append(server.start_s)
    return found


def durable_publish(rounds: int) -> Durable:
    """Compare durable 200-byte publications with bare SQLite commits of the same size."""
    with benchmark_node("uv") as server:
        found = durable.measure(server, "tcp", rounds * durable.ROUND_S, 200)
    by_name = {each.name: each for each in found}
    return by_name[durable.MANY], by_name[durable.ONE]


def method(asked: argparse.Namespace, busy: float) -> str:
    """Return the paragraph that describes the method and conditions."""
    command = f"bench/compare --rounds {asked.rounds} --seconds {asked.seconds:g}" + " --all" * asked.all
    command += "".join(f" --{name} {getattr(asked, name)}" for name in ("only", "peers") if getattr(asked, name))
    return (
        f"`{command}`, {datetime.date.today()}, {report.machine()}, "
        f"with relay {describe_build()}. "
        "Loopback, no TLS, bodies of 128 bytes; each server on one core, the compiled generator "
        "of `bench/load` on the other. Clients of relay's protocol behave as its SDKs do: their sessions can be "
        "resumed, they confirm what they have got, and each call has a deadline. nats-server is spoken to over TCP in "
        "all rows, and keeps nothing for a resume. JetStream has one stream on the disk and `sync_interval: always`, "
        "by which it syncs each publication; relay syncs all that wait at once. The durable channels have no members. "
        "Medians of interleaved rounds, with the smallest and largest; ratios are taken within a round. Where a rate "
        "and a ratio by processor time say different things, the server waited for the generator, the disk or its "
        f"core: the column per CPU second is what a busy core would give. All cores together were busy {busy:.0%} of "
        "the time. An asterisk: the generator was busy over 90 % of the time, and the rate may be its own."
    )


def run(asked: argparse.Namespace, wanted: Sequence[str]) -> dict[str, Any]:
    """Measure the rows in ``wanted`` and print their tables.

    Returns:
        The raw results. Under ``failed`` are the measurements that could not be taken on a server that was running.
    """
    missing: dict[str, str] = {}
    figures: Figures = {}
    tables = []
    usual = not (asked.peers or asked.all) and set(wanted) <= set(USUAL_ROWS)
    with contextlib.ExitStack() as stack:
        there = peers.started(stack, missing, USUAL if usual else asked.peers.split(",") if asked.peers else ())
        there = {name: peer for name, peer in there.items() if name in USUAL or not usual}
        unavailable = set(missing)
        busy = report.busy_share()
        for row in ROWS:
            if row.name in wanted:
                figures[row.name] = measure(row, there, asked.rounds, asked.seconds, missing)
                tables.append(show(row, figures[row.name], there))
        memory = idle(there, asked.rounds) if "idle" in wanted else {}
        versions = sorted({f"{peer.name.partition(' (')[0]} {peer.version}" for peer in there.values()})
    start = starts(asked.rounds) if "start" in wanted else []
    kept = durable_publish(asked.rounds) if "durable" in wanted else None
    now = report.busy_share()
    text = [
        "## relay and others",
        method(asked, (now[0] - busy[0]) / max(1, now[1] - busy[1])),
        f"Versions: {'; '.join(versions)}.",
        "### What must be reached",
        targets.ahead(figures, memory),
    ]
    if further := list(targets.further(figures, memory, start, kept)):
        text.append(report.table(("figure", "target", "measured", ""), further))
    text += tables
    if memory:
        lines = [(there[name].name, f"{statistics.median(values) / 1024:.1f}") for name, values in memory.items()]
        text += ["### Memory of an idle connection", report.table(("server", "KiB"), lines)]
        text.append(f"{IDLE_CONNECTIONS} connections; relay's are WebSockets with a session that can be resumed.")
    if missing:
        text += ["### Missing", *(f"- **{name}**: {reason}" for name, reason in missing.items())]
    page = "\n\n".join(text)
    print("\n" + page)
    raw = {row: {name: [each.as_json() for each in found[name]] for name in found} for row, found in figures.items()}
    failed = {name: reason for name, reason in missing.items() if name not in unavailable}
    return {"figures": raw, "memory": memory, "start": start, "failed": failed}
