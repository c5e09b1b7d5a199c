"""Measures relay's memory per session, its garbage collection pauses, its cost at rest and its start-up time."""

from __future__ import annotations

import functools
import json
import resource
import statistics
import time
from pathlib import Path

import beside
import deployments
import peers
import rounds
from deployments import Deployment
from figures import Figure, Target

from relay.bench.load import LoadFailed
from relay.bench.server import Server, cpu_s, resident_bytes, temp_directory
from relay.util.ports import free_port

SESSIONS = 15_000
SETTLE_S = 1.0
REST_S = 2.0
DEFAULT_PROTOCOLS = {
    "web": ["http", "websocket", "wamp", "mqtt", "centrifuge", "grpc"],
    "stream": ["relay", "wamp", "mqtt", "grpc"],
}
"""The listeners of a default node, which the start-up measurement moves to free ports."""


def sessions(relay: Deployment, nats: Deployment, count: int) -> list[Figure]:
    """Open and close ``count`` wss sessions on fresh servers. relay must have the ``PauseRecorder`` plugin."""
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < count + 100:
        raise LoadFailed(f"{count:,} sessions need a higher limit on open files (ulimit -Hn), or use --sessions")
    log = relay.servers[0].directory / "gc-pauses"
    log.write_text("")  # discard the collections during start-up
    ours = kib_per_session(relay, count)
    time.sleep(SETTLE_S)
    pauses = sorted(map(json.loads, log.read_text().splitlines()), key=lambda pause: -pause["ms"])
    theirs = kib_per_session(nats, count)
    return [
        Figure(
            "session-memory",
            "Memory per idle wss session",
            [ours],
            Target(28, at_most=True),
            baseline=nats.name,
            baseline_measured=f"{theirs:.1f} KiB",
            unit="KiB",
            details={"sessions": count, "nats_kib": theirs},
        ),
        Figure(
            "gc-pause",
            f"Longest GC pause as {count:,} sessions open and close",
            [pauses[0]["ms"] if pauses else 0],
            Target(50, at_most=True),
            f"{len(pauses)} collections",
            unit="ms",
            details={"longest": pauses[:10]},
        ),
    ]


def kib_per_session(deployment: Deployment, count: int) -> float:
    """Return the growth in resident memory for each session that has a token and a subscription."""
    pid = deployment.servers[0].pid

    def resident_with(connections: int) -> int:
        options = {"workload": "sessions", "connections": connections, "users": connections}
        with rounds.connected(deployment, "wss", {**options, "members": 10, "channel": "room"}):
            time.sleep(SETTLE_S)
            return resident_bytes(pid)

    # The first sessions load code and fill caches, which later ones share.
    before = resident_with(20)
    return (resident_with(count) - before) / count / 1024


def resting(name: str, title: str, relay: Deployment, peer: Deployment, count: int) -> Figure:
    """Measure ``count`` times what share of a core all nodes use without clients. A shared Redis does not count."""
    ours, theirs = [], []
    time.sleep(REST_S)
    for _ in range(count):
        began = time.monotonic()
        ours_before, theirs_before = _nodes_cpu_s(relay), _nodes_cpu_s(peer)
        time.sleep(REST_S)
        elapsed_s = time.monotonic() - began
        ours.append(100 * (_nodes_cpu_s(relay) - ours_before) / elapsed_s)
        theirs.append(100 * (_nodes_cpu_s(peer) - theirs_before) / elapsed_s)
    peer_share = f"{statistics.median(theirs):.2f}%"
    return Figure(name, title, ours, None, baseline=peer.name, baseline_measured=peer_share, unit="% of a core")


def _nodes_cpu_s(deployment: Deployment) -> float:
    return sum(cpu_s(server.pid) for server in deployment.servers)


def start_up(revision: str, count: int) -> list[Figure]:
    """Start a default node ``count`` times, alternately from this checkout and from ``revision``."""
    name, older = beside.sources(revision, peers.BUILD)
    # The first start of each compiles its bytecode, and is discarded.
    pairs = [(_seconds_until_ready(deployments.ROOT), _seconds_until_ready(older)) for _ in range(count + 1)][1:]
    now, then = (statistics.median(each) for each in zip(*pairs, strict=True))
    return [
        Figure(
            "start-up",
            "Start-up time",
            [ours / theirs for ours, theirs in pairs],
            Target(0.5, at_most=True),
            f"{now:.2f} s",
            name,
            f"{then:.2f} s",
            kind="revision",
            details={"seconds": pairs},
        )
    ]


def _seconds_until_ready(source: Path) -> float:
    ports = {name: free_port() for name in DEFAULT_PROTOCOLS}
    listeners = [
        {"name": name, "address": f"tcp:{port}:interface={deployments.LOCAL}", "protocols": DEFAULT_PROTOCOLS[name]}
        for name, port in ports.items()
    ]
    web = f"http://{deployments.LOCAL}:{ports['web']}"
    with temp_directory() as directory:
        config = directory / "relay.json"
        config.write_text(json.dumps({"listeners": listeners, "data": "data", "timing": {"unready_s": 0.0}}))
        began = time.monotonic()
        with Server(deployments.relay_command(source, config), {"web": web}, directory):
            deployments.wait_until(functools.partial(deployments.responds, f"{web}/readyz"), "relay to be ready")
            return time.monotonic() - began
