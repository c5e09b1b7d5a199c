"""Runs a cluster of real node processes on free loopback ports. All calls block."""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from relay.cli.raft_run import Reply, call_raft
from relay.client.aio import Client, connect
from relay.errors import RelayError, Unavailable
from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import NodeProcess, merged
from relay.util.ports import free_port

LEADER_S = 60.0
CHANNELS = [f"kept.{number}" for number in range(8)]
"""Enough channel names that every Raft group has one."""
QUEUES = [f"jobs.{number}" for number in range(5)]
"""Enough queue names that every Raft group has one."""


class ClusterProcesses:
    """Node processes by ID. The first ``voters`` bootstrap the cluster, and ``settings`` apply to all of them."""

    def __init__(self, voters: int = 3, learners: int = 0, **settings: Any) -> None:
        self._settings = settings
        ports = {node: free_port() for node in range(1, voters + learners + 1)}
        peers = [
            {"node": node, "address": f"tcp:127.0.0.1:{port}", "voter": node <= voters} for node, port in ports.items()
        ]
        self.nodes = {node: NodeProcess(self.config(node, port, peers)) for node, port in ports.items()}

    def config(self, node: int, port: int, peers: list[dict[str, Any]]) -> dict[str, Any]:
        """Return one node's configuration."""
        listen = f"tcp:{port}:interface=127.0.0.1"
        cluster = {"name": "test", "node": node, "listen": listen, "peers": peers}
        return merged({"cluster": cluster | {"secret": "the secret of the tests"}}, self._settings)

    def url(self, node: int) -> str:
        """Return a node's client URL."""
        return self.nodes[node].tcp

    async def status(self, node: int) -> Reply | None:
        """Return a node's Raft status, or None if it is unreachable."""
        try:
            client = await connect(self.url(node))
            async with client:
                return await call_raft(client, "status")
        except RelayError:
            return None

    async def leader(self, *among: int) -> int:
        """Wait until the nodes in ``among`` (default: all running nodes) agree on a leader, and return it."""
        deadline = time.monotonic() + LEADER_S
        running = among or [node for node, server in self.nodes.items() if server.process is not None]
        while True:
            statuses = [await self.status(node) for node in running]
            leaders = {status["leader"] for status in statuses if status is not None and status["leader"]}
            if None not in statuses and len(leaders) == 1 and leaders <= set(running):
                return int(leaders.pop())
            if time.monotonic() > deadline:
                logs = "\n".join(server.log for server in self.nodes.values())
                raise RuntimeError(f"no leader: {statuses}\n{logs}")

    async def founded(self, *channels: str) -> None:
        """Wait until every node is ready to accept publications for these durable channels."""
        deadline = time.monotonic() + LEADER_S
        for node in self.nodes:
            async with await connect(self.url(node)) as client:
                for channel in channels:
                    while not await _has_leader(client, channel):
                        assert time.monotonic() < deadline, self.nodes[node].log
                        await asyncio.sleep(0.05)

    def close(self) -> None:
        """Stop all nodes and delete their files."""
        for node in self.nodes.values():
            node.close()


async def _has_leader(client: Client, channel: str) -> bool:
    """Return whether the channel has a leader. A read past the end succeeds only after consulting the leader."""
    try:
        await client.history(channel, after=1 << 40)
    except Unavailable:
        return False
    return True


def wait_for_balanced_leaders(*voters: NodeProcess) -> None:
    """Wait until a new cluster has no reason to transfer a leadership, which can fail a request that is under way."""

    def is_balanced() -> bool:
        prefix = "relay_cluster_group_leading{"
        leading = [[value for name, value in node.metrics().items() if name.startswith(prefix)] for node in voters]
        group_count = max(map(len, leading))
        led_counts = [sum(values) for values in leading]
        return sum(led_counts) == group_count and max(led_counts) <= math.ceil(group_count / len(voters))

    wait_until(is_balanced, "the cluster to balance its leaders", timeout_s=LEADER_S, interval_s=0.2)


@contextlib.contextmanager
def cluster(
    voters: int = 3, learners: int = 0, before: Callable[[ClusterProcesses], object] | None = None, **settings: Any
) -> Iterator[ClusterProcesses]:
    """Run a cluster's voters during a ``with`` block. ``before`` is called before they start."""
    processes = ClusterProcesses(voters, learners, **settings)
    try:
        if before is not None:
            before(processes)
        for node in range(1, voters + 1):
            processes.nodes[node].start()
        yield processes
    finally:
        processes.close()


def keep_logs(campaign: str, logs: Mapping[int, str]) -> None:
    """Save the nodes' logs from a failed campaign, and print their location."""
    directory = Path(tempfile.mkdtemp(prefix=f"relay-{campaign}-logs-"))
    for node, log in logs.items():
        (directory / f"n{node}.log").write_text(log)
    print(f"what the nodes wrote is in {directory}", file=sys.stderr)
