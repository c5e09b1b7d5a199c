"""The deployment of three nodes that replicate their data with Raft."""

from __future__ import annotations

import argparse
import asyncio
import time
from typing import Any, ClassVar, Final

from relay.test.campaigns.faults.clients import LOOK_S, WAIT_S
from relay.test.campaigns.faults.deployment import POLL_S, NetworkedDeployment
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.raft_logs import log_differences

FOUNDERS: Final = 3
SNAPSHOT_LOG_BYTES: Final = 1 << 20
"""Small enough for snapshots and log compaction to occur within one round under a heavy load."""
SMALL_LOG_BYTES: Final = 256 << 20
"""The lowest ``cluster.log_bytes_max`` that a node accepts."""


class RaftCluster(NetworkedDeployment):
    """A cluster that starts with three voters."""

    parts: ClassVar = {"node", "disk", "peers", "raft"}
    workloads = (*NetworkedDeployment.workloads, "terms")
    groups: ClassVar = (1, 2, 3, 4)
    """The Raft groups. The first stores the keys, and the others store channels and queues."""

    def __init__(self, options: argparse.Namespace, *, namespaces: bool) -> None:
        super().__init__(options, namespaces=namespaces)
        self.voters = set(range(1, FOUNDERS + 1))

    def settings_for(self, node: FaultNode) -> dict[str, Any]:
        peers = [
            {"node": peer.node, "address": f"tcp:{self._host_of(peer)}:{peer.port}", "voter": peer.node in self.voters}
            for peer in self.nodes.values()
        ]
        cluster = {
            "name": "faults",
            "node": node.node,
            "listen": f"tcp:{node.port}:interface={self._host_of(node)}",
            "peers": peers,
            "profile": self.options.profile,
            "secret": "the secret of the faults",
            "snapshot_log_bytes": SNAPSHOT_LOG_BYTES,
        }
        return {"cluster": cluster}

    def _host_of(self, node: FaultNode) -> str:
        return "127.0.0.1" if self.network is None else self.network.address(node.node)

    def cut(self, node: FaultNode, ways: str = "both") -> None:
        for other in self.others(node.node):
            if ways != "out":
                self.network.cut(node.node, other.node)
            if ways != "in":
                self.network.cut(other.node, node.node)

    def cut_half(self, node: FaultNode, peer: FaultNode) -> None:
        self.network.cut(node.node, peer.node)
        self.network.cut(peer.node, node.node)

    def check_files(self) -> list[str]:
        return log_differences({number: node.data / "cluster" / "log" for number, node in self.nodes.items()})

    async def _find_troubles(self) -> list[str]:
        status = await self._ask(min(self.nodes), "$admin.cluster.status")
        if status is None:
            return ["no status"]
        return status.get("troubles", [])

    async def followed(self) -> bool:
        """Return whether every node reports that all Raft groups have adopted ``voters``."""
        for node in self.nodes:
            view = await self._ask(node, "$admin.cluster.show")
            if view is None or any(set(map(int, group["voters"])) != self.voters for group in view["groups"]):
                return False
        return True

    async def lead(self, node: FaultNode) -> None:
        """Make a node the leader of every group. Nodes that balance leadership undo that after a while."""
        until = time.monotonic() + WAIT_S
        for group in self.groups:
            while not await self.transfer(group, node.node):
                if time.monotonic() > until:
                    raise TimeoutError(f"node {node.node} does not become the leader of group {group}")
                await asyncio.sleep(LOOK_S)

    async def transfer(self, group: int, node: int) -> bool:
        """Try once to make ``node`` the leader of ``group``, and return whether it is."""
        view = await self._ask(node, "$admin.cluster.show") or {"groups": []}
        leader = next((int(entry.get("leader") or 0) for entry in view["groups"] if entry["group"] == group), 0)
        if leader == node or leader not in self.nodes:
            return leader == node
        return await self._ask(leader, "$admin.cluster.transfer", group=group, node=node) is not None

    async def leader(self, *among: int) -> int:
        """Wait until the nodes ``among`` (default: all) agree on a leader, and return it. Raises ``TimeoutError``."""
        until = time.monotonic() + WAIT_S
        candidates = among or tuple(self.nodes)
        while True:
            statuses = [await self.status(node) for node in candidates]
            leaders = {(status["leader"], status["term"]) for status in statuses if status is not None}
            if (
                None not in statuses
                and len(leaders) == 1
                and leaders <= {(n, t) for n in candidates for _, t in leaders}
            ):
                return int(leaders.pop()[0])
            if time.monotonic() > until:
                raise TimeoutError(f"no leader: {statuses}")
            await asyncio.sleep(POLL_S)


class DiscoveredCluster(RaftCluster):
    """A cluster whose nodes find each other without ``peers``."""

    parts: ClassVar = {"node", "peers", "discovery"}

    def settings_for(self, node: FaultNode) -> dict[str, Any]:
        settings = super().settings_for(node)
        find = [f"{self._host_of(peer)}:{peer.port}" for peer in self.nodes.values()]
        settings["cluster"] |= {"peers": [], "size": FOUNDERS, "find": find, "look_s": 0.5}
        return settings


class OneGroupCluster(RaftCluster):
    """A cluster that keeps all channels and queues in one Raft group."""

    groups: ClassVar = (1, 2)

    def settings_for(self, node: FaultNode) -> dict[str, Any]:
        settings = super().settings_for(node)
        settings["cluster"]["data_groups"] = 1
        return settings


class ColocatedCluster(RaftCluster):
    """A cluster that keeps all leaders on one node. It counts as recovered only once they have gathered again."""

    parts: ClassVar = {*RaftCluster.parts, "colocation"}

    def settings_for(self, node: FaultNode) -> dict[str, Any]:
        settings = super().settings_for(node)
        settings["cluster"]["leaders"] = "colocated"
        return settings

    async def _find_troubles(self) -> list[str]:
        troubles = await super()._find_troubles()
        if not troubles and await self._count_leading_nodes() != 1:
            return ["the leaders are not on one node"]
        return troubles

    async def wait_for_placement(self, *, is_colocated: bool) -> None:
        """Wait until the leaders are on one node, or on several. Raises ``TimeoutError``."""
        async with asyncio.timeout(WAIT_S):
            while True:
                count = await self._count_leading_nodes()
                if count and (count == 1) == is_colocated:
                    return
                await asyncio.sleep(POLL_S)

    async def _count_leading_nodes(self) -> int:
        """Return the number of nodes that lead a group, or 0 if some group's leader is unknown."""
        view = await self._ask(min(self.nodes), "$admin.cluster.show") or {"groups": []}
        leaders = {int(group.get("leader") or 0) for group in view["groups"]}
        return 0 if 0 in leaders else len(leaders)


class SmallLog(RaftCluster):
    """A cluster with the smallest log. Its groups take snapshots as rarely as they do when they hold gigabytes."""

    parts: ClassVar = {"small log"}

    def settings_for(self, node: FaultNode) -> dict[str, Any]:
        settings = super().settings_for(node)
        settings["cluster"] |= {"log_bytes_max": SMALL_LOG_BYTES, "snapshot_log_bytes": SMALL_LOG_BYTES // 4}
        return settings
