"""Implements ``relay cluster status``, which prints tables of nodes, links and Raft groups, and a health verdict."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from datetime import timedelta

import msgspec

from relay.admin.schema.catalog import PREFIX
from relay.admin.schema.cluster import ClusterShown, NodeSeen
from relay.admin.schema.status import STATUS, ClusterStatus
from relay.cli.admin_run import format_table
from relay.cli.client_run import Options, run_command
from relay.cli.exit_codes import FAILED
from relay.cli.progress import format_size
from relay.cli.terminal import echo, echo_json
from relay.client.aio import Client

RETRY_S = 0.5
GRID_NODES_MAX = 8
"""The largest number of nodes for which the table of links is printed."""


def run(wait_s: float, options: Options) -> int:
    """Poll until the cluster is healthy or ``wait_s`` has passed, and return the exit status."""
    deadline = time.monotonic() + wait_s

    async def command(client: Client, options: Options) -> int:
        while True:
            reply = (await client.call(f"{PREFIX}.{STATUS.name}", {})).value
            status = msgspec.convert(reply, ClusterStatus)
            if status.well or time.monotonic() >= deadline:
                break
            await asyncio.sleep(RETRY_S)

        if options["as_json"]:
            echo_json(reply)
        else:
            echo("\n".join(lines(status)), multiline=True)
        return 0 if status.well else FAILED

    return run_command(command, {**options, "operates": True, "connect_wait_s": wait_s})


def lines(status: ClusterStatus) -> Iterator[str]:
    """Format the status as lines of text."""
    ordered = sorted(status.views, key=lambda view: _numeric_order(view.node))
    views = {view.node: view.sees for view in ordered}
    problem_lines = format_table([{"problems": problem} for problem in status.troubles])
    if all(view.by == "alone" for view in views.values()):
        yield "this node works on its own"
        yield from problem_lines
        return

    unresponsive = [missing.node for missing in status.missing]
    links = _link_rows(views, [*views, *unresponsive]) if len(views) + len(unresponsive) <= GRID_NODES_MAX else []
    for rows in (_node_rows(views, unresponsive), _health_rows(status), links, _group_rows(views)):
        if rows:
            yield from format_table(rows)
            yield ""
    yield from problem_lines or ["all is well"]


def _numeric_order(node: str) -> tuple[int, str]:
    return len(node), node


def _node_rows(views: dict[str, ClusterShown], unresponsive: list[str]) -> list[dict[str, object]]:
    rows: list[dict[str, object]] = []
    for node in (*views, *unresponsive):
        reports = [peer for view in views.values() for peer in view.nodes if peer.node == node]
        node_view = views.get(node, ClusterShown(by="alone"))
        reachable = [peer for peer in node_view.nodes if peer.up and not peer.here]
        rows.append(
            {
                "node": node,
                "answers": node in views,
                "role": next((peer.member for peer in reports if peer.member), ""),
                "address": next((peer.address for peer in reports if peer.address), ""),
                "reaches": f"{len(reachable)} of {len(views) + len(unresponsive) - 1}" if node in views else "",
                "through others": sum(bool(peer.via) for peer in reachable),
                "leads": [str(group.group) for group in node_view.groups if group.leader == node],
            }
        )
    return rows


def _health_rows(status: ClusterStatus) -> list[dict[str, object]]:
    rows: list[dict[str, object]] = []
    for view in sorted(status.views, key=lambda view: _numeric_order(view.node)):
        health = view.health
        rows.append(
            {
                "node": view.node,
                "name": view.health.name,
                "state": health.state,
                "problems": list(dict.fromkeys(problem.kind for problem in health.problems)),
                "version": health.version,
                "uptime": str(timedelta(seconds=health.uptime_s)),
                "sessions": str(health.sessions),
                "memory": format_size(health.resident_bytes),
                "disk free": format_size(health.disk_free_bytes) if health.disk_total_bytes else "",
            }
        )
    return rows


def _link_rows(views: dict[str, ClusterShown], nodes: list[str]) -> list[dict[str, object]]:
    rows: list[dict[str, object]] = []
    for node, view in views.items():
        peers = {peer.node: peer for peer in view.nodes}
        cells = {f"to {target}": _describe_link(peers.get(target)) for target in nodes}
        rows.append({"round trip from": node, **cells})
    return rows if len(nodes) > 1 else []


def _describe_link(peer: NodeSeen | None) -> str:
    if peer is None or not peer.up:
        return "no link"
    if peer.here:
        return "-"
    latency = f"{peer.round_trip_us / 1000:.1f} ms" if peer.round_trip_us else "linked"
    return f"{latency} via {', '.join(peer.via)}" if peer.via else latency


def _group_rows(views: dict[str, ClusterShown]) -> list[dict[str, object]]:
    rows: list[dict[str, object]] = []
    for number in sorted({replica.group for view in views.values() for replica in view.groups}):
        replicas = {node: replica for node, view in views.items() for replica in view.groups if replica.group == number}
        newest = max(replicas.values(), key=lambda replica: (replica.term, replica.committed))
        lag = {node: newest.committed - replica.applied for node, replica in replicas.items()}
        rows.append(
            {
                "group": number,
                "holds": f"{newest.slots} slots" if newest.slots else f"keys {newest.key_group}".strip(),
                "leader": newest.leader or "none",
                "term": newest.term,
                "entries": newest.committed,
                "voters": list(newest.voters),
                "learners": len(newest.learners),
                "lagging": [f"node {node}: {count}" for node, count in lag.items() if count > 0],
            }
        )
    return rows
