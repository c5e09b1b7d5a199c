"""Implements ``relay cluster status``, which prints tables of nodes, links and Raft groups, and a health verdict."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from datetime import timedelta

import msgspec

from relay.admin.schema.catalog import PREFIX
from relay.admin.schema.cluster import ClusterShown, NodeSeen
from relay.admin.schema.status import STATUS, ClusterStatus
from relay.cli.admin_run import table
from relay.cli.client_run import Options, run_command
from relay.cli.exit_codes import FAILED
from relay.cli.progress import size_text
from relay.client.aio import Client

RETRY_S = 0.5
GRID_NODES_MAX = 8
"""The largest number of nodes for which the table of links is printed."""


def run(wait_s: float, options: Options) -> int:
    """Poll until the cluster is healthy or ``wait_s`` has passed, and return the exit status."""

    async def command(client: Client, options: Options) -> int:
        now = asyncio.get_running_loop().time
        until = now() + wait_s
        while True:
            reply = (await client.call(f"{PREFIX}.{STATUS.name}", {})).value
            status = msgspec.convert(reply, ClusterStatus)
            if status.well or now() >= until:
                break
            await asyncio.sleep(RETRY_S)
        print(json.dumps(reply, ensure_ascii=False) if options["as_json"] else "\n".join(lines(status)))
        return 0 if status.well else FAILED

    return run_command(command, {**options, "operates": True})


def lines(status: ClusterStatus) -> Iterator[str]:
    """Format the status as lines of text."""
    views = {each.node: each.sees for each in sorted(status.views, key=lambda each: (len(each.node), each.node))}
    if all(each.by == "alone" for each in views.values()):
        yield "this node works on its own"
        yield from table([{"not well": each} for each in status.troubles])
        return
    silent = [each.node for each in status.missing]
    links = _links(views, [*views, *silent]) if len(views) + len(silent) <= GRID_NODES_MAX else []
    for rows in (_nodes(views, silent), _health(status), links, _groups(views)):
        if rows:
            yield from table(rows)
            yield ""
    yield from table([{"not well": each} for each in status.troubles]) or ["all is well"]


def _nodes(views: dict[str, ClusterShown], silent: list[str]) -> list[dict[str, object]]:
    rows: list[dict[str, object]] = []
    for node in (*views, *silent):
        seen = [each for view in views.values() for each in view.nodes if each.node == node]
        node_view = views.get(node, ClusterShown(by="alone"))
        others = [each for each in node_view.nodes if each.up and not each.here]
        rows.append(
            {
                "node": node,
                "answers": node in views,
                "role": next((each.member for each in seen if each.member), ""),
                "address": next((each.address for each in seen if each.address), ""),
                "reaches": f"{len(others)} of {len(views) + len(silent) - 1}" if node in views else "",
                "through others": sum(bool(each.via) for each in others),
                "leads": [str(each.group) for each in node_view.groups if each.leader == node],
            }
        )
    return rows


def _health(status: ClusterStatus) -> list[dict[str, object]]:
    return [
        {
            "node": view.node,
            "state": health.state,
            "problems": list(dict.fromkeys(each.kind for each in health.problems)),
            "version": health.version,
            "uptime": str(timedelta(seconds=health.uptime_s)),
            "sessions": str(health.sessions),
            "memory": size_text(health.resident_bytes),
            "disk free": size_text(health.disk_free_bytes) if health.disk_total_bytes else "",
        }
        for view in sorted(status.views, key=lambda each: (len(each.node), each.node))
        if (health := view.health).state  # Older versions do not report these.
    ]


def _links(views: dict[str, ClusterShown], nodes: list[str]) -> list[dict[str, object]]:
    rows: list[dict[str, object]] = []
    for node, view in views.items():
        seen = {each.node: each for each in view.nodes}
        rows.append({"round trip from": node, **{f"to {each}": _link(seen.get(each)) for each in nodes}})
    return rows if len(nodes) > 1 else []


def _link(seen: NodeSeen | None) -> str:
    if seen is None or not seen.up:
        return "no link"
    if seen.here:
        return "-"
    latency = f"{seen.round_trip_us / 1000:.1f} ms" if seen.round_trip_us else "linked"
    return f"{latency} via {', '.join(seen.via)}" if seen.via else latency


def _groups(views: dict[str, ClusterShown]) -> list[dict[str, object]]:
    rows: list[dict[str, object]] = []
    for number in sorted({each.group for view in views.values() for each in view.groups}):
        copies = {node: each for node, view in views.items() for each in view.groups if each.group == number}
        newest = max(copies.values(), key=lambda each: (each.term, each.committed))
        lag = {node: newest.committed - each.applied for node, each in copies.items()}
        rows.append(
            {
                "group": number,
                "holds": f"{newest.slots} slots" if newest.slots else "keys",
                "leader": newest.leader or "none",
                "term": newest.term,
                "entries": newest.committed,
                "voters": list(newest.voters),
                "learners": len(newest.learners),
                "lagging": [f"node {node}: {count}" for node, count in lag.items() if count > 0],
            }
        )
    return rows
