"""Runs a cluster of real node processes on free loopback ports. All calls block."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from relay.bench.ports import free_port
from relay.cli.raft_run import Answer, call_raft
from relay.client.aio import Client, connect
from relay.errors import RelayError, Unavailable
from relay.test.support.servers.node_process import NodeProcess, merged

LEADER_S = 60.0


class ClusterProcesses:
    """Node processes by ID, of which the first ``voters`` bootstrap the cluster. ``settings`` override each one's
    configuration.
    """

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

    async def status(self, node: int) -> Answer | None:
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
        running = among or tuple(node for node, each in self.nodes.items() if each.process is not None)
        while True:
            found = [await self.status(node) for node in running]
            leaders = {each["leader"] for each in found if each is not None and each["leader"]}
            if None not in found and len(leaders) == 1 and leaders <= set(running):
                return int(leaders.pop())
            if time.monotonic() > deadline:
                raise RuntimeError(f"no leader: {found}\n" + "\n".join(each.log for each in self.nodes.values()))

    async def founded(self, *channels: str) -> None:
        """Wait until every node is ready to accept publications for these durable channels."""
        deadline = time.monotonic() + LEADER_S
        for node in self.nodes:
            async with await connect(self.url(node)) as client:
                for channel in channels:
                    while not await _is_led(client, channel):
                        assert time.monotonic() < deadline, self.nodes[node].log
                        await asyncio.sleep(0.05)

    def close(self) -> None:
        """Stop all nodes and delete their files."""
        for each in self.nodes.values():
            each.close()


async def _is_led(client: Client, channel: str) -> bool:
    """Return whether the channel has a leader. A read past the end succeeds only after consulting the leader."""
    try:
        await client.history(channel, after=1 << 40)
    except Unavailable:
        return False
    return True


@contextlib.contextmanager
def cluster(
    voters: int = 3, learners: int = 0, before: Callable[[ClusterProcesses], object] | None = None, **settings: Any
) -> Iterator[ClusterProcesses]:
    """Run a cluster's voters during a ``with`` block. ``before`` is called before they start."""
    found = ClusterProcesses(voters, learners, **settings)
    try:
        if before is not None:
            before(found)
        for node in range(1, voters + 1):
            found.nodes[node].start()
        yield found
    finally:
        found.close()


def keep_logs(campaign: str, logs: Mapping[int, str]) -> None:
    """Save the nodes' logs from a failed campaign, and print their location."""
    kept = Path(tempfile.mkdtemp(prefix=f"relay-{campaign}-logs-"))
    for node, log in logs.items():
        (kept / f"n{node}.log").write_text(log)
    print(f"what the nodes wrote is in {kept}", file=sys.stderr)
