"""Shows nodes by name in the tables of admin commands, where their numbers would mean nothing to an operator."""

from __future__ import annotations

from typing import Any, Final

from relay.admin.schema.catalog import PREFIX
from relay.cli.terminal import echo
from relay.client.aio import Client
from relay.errors import Denied, RelayError

RANDOMLY_NUMBERED: Final = ("redis", "mesh", "bus")
"""The topologies in which a node's number changes whenever it starts."""


async def add_node_names(client: Client, operation_name: str, reply: dict[str, Any]) -> None:
    """Replace the node numbers in the rows of ``reply`` with names. A node without a known name keeps its number."""
    rows = _find_rows_with_nodes(reply)
    if operation_name.startswith("queue.") and reply.get("node"):  # The node that has answered.
        rows.append(reply)
    if not rows:
        return

    try:
        names = await fetch_names(client)
    except RelayError as error:
        if operation_name == "tunnel.list" and isinstance(error, Denied):
            return  # The owners of tunnels list them too, and should not need an operator's permissions.
        echo(f"relay: showing nodes by number, because their names are not available: {error}", err=True)
        return

    for row in rows:
        if operation_name == "cluster.show":  # Logs and JSON replies have only the number.
            row["name"] = names.get(row["node"], "")
        elif "nodes" in row:
            row["nodes"] = [names.get(node, node) for node in row["nodes"]]
        else:
            row["node"] = names.get(row["node"], row["node"])


def _find_rows_with_nodes(reply: dict[str, Any]) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    for field, value in reply.items():
        if field == "missing":  # A node that does not answer cannot report its name.
            continue
        candidates = value if isinstance(value, list) else [value]
        rows.extend(candidate for candidate in candidates if isinstance(candidate, dict))
    rows.extend(outage for bridge in reply.get("bridges", ()) for outage in bridge["outages"])
    rows.extend(place for part in reply.get("parts", ()) for place in (*part["instances"], *part["tasks"]))
    rows.extend(side for conversation in reply.get("conversations", ()) for side in conversation["sides"])
    return [row for row in rows if row.get("node") or row.get("nodes")]


async def fetch_names(client: Client) -> dict[str, str]:
    """Return the nodes' names by number, or none if the numbers are stable."""
    cluster = await client.call(f"{PREFIX}.cluster.show", {})
    if cluster.value["by"] not in RANDOMLY_NUMBERED:
        return {}

    status = await client.call(f"{PREFIX}.cluster.status", {})
    names = {}
    for view in status.value["views"]:
        name = view["health"].get("name")
        if name:
            names[view["node"]] = name
    return names
