"""Finds unreachable Raft members and interrupted bridges, for the list of ended problems.

They are not among a node's current problems, because those decide the result of ``cluster.status`` and appear in
``/readyz`` and the metrics.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from relay.admin.schema._bridges import NOT_CONNECTED_YET
from relay.node.core import CoreService
from relay.node.service import NodeServices

DURATION_S_MIN: Final = 2.0
"""Shorter outages are not reported, since an ordinary reconnection causes one."""


class Outage(NamedTuple):
    """An outage of ``subject``, which is a node's number or the name of a source or sink."""

    kind: str
    subject: str
    message: str


class OutageTracker:
    """Measures how long each of a node's outages lasts."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._started_s: dict[tuple[str, str], float] = {}
        self._latest: dict[tuple[str, str], Outage] = {}

    def collect_ended(self, now_s: float) -> list[tuple[Outage, float]]:
        """Return the outages that have ended since the last call, each with its duration in seconds."""
        outages = (*self._unreachable_members(), *self._interrupted_bridges())
        current = {(outage.kind, outage.subject): outage for outage in outages}
        for key in current:
            self._started_s.setdefault(key, now_s)

        ended = []
        for key in self._latest.keys() - current.keys():
            duration_s = now_s - self._started_s.pop(key)
            if duration_s >= DURATION_S_MIN:
                ended.append((self._latest[key], duration_s))
        self._latest = current
        return ended

    def _unreachable_members(self) -> Iterator[Outage]:
        cluster = self._node.deployment.cluster_backend(self._node)
        remote_nodes = self._node[CoreService].hub.remote_nodes
        if cluster is None or remote_nodes is None or not remote_nodes.startup.is_finished:
            return

        reachable = {peer.node for peer in remote_nodes.describe_peers() if peer.bit}
        for member in set(cluster.members()) - reachable - {remote_nodes.node_id}:
            yield Outage("missing-node", str(member), f"node {member} cannot be reached; check that it is running")

    def _interrupted_bridges(self) -> Iterator[Outage]:
        if not self._node.config.bridges:
            return

        # Imported lazily, because most nodes have no bridges.
        from relay.node.bridges.brokers import BridgeService

        for route in self._node[BridgeService].describe_routes():
            if route.kind == "postgres" and route.state == "down":
                continue  # The source reports this as a problem of its own.
            for outage in route.outages:
                if outage.error != NOT_CONNECTED_YET:
                    message = f"{route.kind} {route.direction} {route.bridge} is {route.state}: {outage.error}"
                    yield Outage("bridge", route.bridge, message)
