"""The interface of a deployment under test, and the deployments that consist of one node."""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, ClassVar, Final

from relay.cli.raft_run import Reply
from relay.client.aio import connect
from relay.errors import RelayError
from relay.test.campaigns.faults.clients import ONCE, WAIT_S
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.settings import MEMORY_CHANNELS
from relay.test.support.faults.network import Network, run
from relay.test.support.polling import until
from relay.test.support.requirements import missing
from relay.util.ports import free_port

POLL_S: Final = 0.2


class Deployment:
    """The servers of one campaign. Each node has its own network namespace if ``namespaces`` is true.

    Attributes:
        parts: What can fail. A fault applies if the deployment has the part that the fault targets.
        workloads: The names of the workloads whose promises the deployment makes.
        takeover_s: How long a node must be silent before the others have certainly taken over its work.
        unseen_leaderless_s: How long it takes to replace a failed leader of the keys, if writes succeed without one.
            It is 0 with Raft, where the first acknowledged write shows that there is a leader again.
        error_words: What no node may log.
        epochs_may_change: Whether this round's fault is one after which durable histories get new epochs.
        clocks_may_be_wrong: Whether this round's fault sets a node's clock.
        is_calm: Whether this round has no fault.
    """

    parts: ClassVar[set[str]]
    workloads = (
        "keys",
        "key_groups",
        "messages",
        "mqtt",
        "receivers",
        "retries",
        "schedules",
        "locks",
        "holders",
        "presence",
        "patterns",
        "broadcasts",
        "jobs",
        "tracked",
        "retained",
        "documents",
    )
    size = 3
    takeover_s = 0.0
    unseen_leaderless_s = 0.0
    memory_channels: tuple[str, ...] = MEMORY_CHANNELS
    error_words: tuple[str, ...] = ("Unhandled",)

    def __init__(self, options: argparse.Namespace, *, namespaces: bool) -> None:
        self.options = options
        self.folder = Path(tempfile.mkdtemp(prefix="relay-faults-"))
        self.network = Network() if namespaces and "peers" in self.parts else None
        self.nodes: dict[int, FaultNode] = {}
        self.retired: list[FaultNode] = []
        self.workload_settings: list[dict[str, Any]] = []
        self.epochs_may_change = False
        self.clocks_may_be_wrong = False
        self.is_calm = False
        self._services: dict[int, Callable[..., Awaitable[None]]] = {}
        self._listeners: list[asyncio.Server] = []

    async def prepare(self) -> None:
        """Create the nodes, and start the servers that they need."""
        for number in range(1, self.size + 1):
            await self.add(number)

    async def add(self, number: int) -> FaultNode:
        """Add a node, without starting it."""
        self.nodes[number] = FaultNode(self, number)
        if self.network is not None:
            self.network.add(number)
            for port, handler in self._services.items():
                await self._listen(self.network.listen(number, port), handler)
        return self.nodes[number]

    async def serve(self, handler: Callable[..., Awaitable[None]]) -> int:
        """Accept the connections of all present and future nodes on a loopback port, and return its number."""
        port = free_port()
        self._services[port] = handler
        if self.network is None:
            await self._listen(socket.create_server(("127.0.0.1", port)), handler)
        else:
            for number in self.nodes:
                await self._listen(self.network.listen(number, port), handler)
        return port

    async def _listen(self, listener: socket.socket, handler: Callable[..., Awaitable[None]]) -> None:
        self._listeners.append(await asyncio.start_server(handler, sock=listener))

    def settings_for(self, node: FaultNode) -> dict[str, Any]:
        """Return the settings that make ``node`` part of this deployment."""
        return {}

    @property
    def urls(self) -> dict[int, str]:
        """The URL of each node."""
        return {number: node.url for number, node in self.nodes.items()}

    def others(self, node: int) -> list[FaultNode]:
        """Return all nodes except ``node``."""
        return [server for server in self.nodes.values() if server.node != node]

    def start(self) -> None:
        """Start every node that is not running."""
        for server in self.nodes.values():
            if not server.running:
                server.start()

    async def status(self, node: int) -> Reply | None:
        """Return the node's view of the key-value log, or None if it does not respond."""
        return await self._ask(node, "$raft.status")

    async def leader(self) -> int:
        """Wait until a node leads the key-value log, and so expires the leases, and return it."""
        return await until(self._find_leader, "a leader", timeout_s=WAIT_S, interval_s=POLL_S)

    async def _find_leader(self) -> int | None:
        for number in self.nodes:
            status = await self.status(number)
            if status is not None and status["leading"]:
                return number
        return None

    async def lead(self, node: FaultNode) -> None:
        """Make ``node`` responsible for all data, if the deployment lets an operator choose."""

    async def healthy(self) -> None:
        """Wait until every node is ready and in touch with the others. Raises ``TimeoutError``."""
        until_s = time.monotonic() + WAIT_S
        while problems := await self._find_unready() or await self._find_troubles():
            if time.monotonic() > until_s:
                raise TimeoutError(f"the deployment is not healthy: {problems}")
            await asyncio.sleep(POLL_S)

    async def _find_unready(self) -> list[str]:
        answers = {number: await node.get("/readyz") for number, node in self.nodes.items()}
        return [f"node {number} is not ready: {text}" for number, (status, text) in answers.items() if status != 200]

    async def _find_troubles(self) -> list[str]:
        return []

    def check_files(self) -> list[str]:
        """Return the problems in the files of the stopped nodes."""
        return []

    async def _ask(self, node: int, procedure: str, /, **request: int) -> Reply | None:
        try:
            client = await asyncio.wait_for(connect(self.nodes[node].url, options=ONCE), ONCE.connect_timeout_s)
        except RelayError, TimeoutError:
            return None
        try:
            answer: Reply = (await client.pull(procedure, request)).value
        except RelayError:
            return None
        finally:
            await client.close()
        return answer

    def close(self) -> None:
        """Kill all nodes, and remove their mounts, network and files."""
        for listener in self._listeners:
            listener.close()
        for server in (*self.nodes.values(), *self.retired):
            server.signal(signal.SIGCONT)
            server.kill()
            if os.path.ismount(server.data):
                subprocess.run(["umount", "--lazy", str(server.data)], check=False)
        if self.network is not None:
            self.network.close()
        shutil.rmtree(self.folder, ignore_errors=True)


class SingleNode(Deployment):
    """One process with a SQLite store."""

    parts: ClassVar = {"node", "disk", "own clock"}
    workloads = (*Deployment.workloads, "wills")
    size = 1

    async def prepare(self) -> None:
        """Give the node a disk that can be filled. Data that is moved there later would count as a restored backup."""
        await super().prepare()
        if not missing("mount"):
            run("mount", "-t", "tmpfs", "tmpfs", str(self.nodes[1].data))


class Workers(SingleNode):
    """One node with two workers. Whichever is free accepts a client."""

    parts: ClassVar = SingleNode.parts | {"workers"}

    def settings_for(self, node: FaultNode) -> dict[str, Any]:
        return {"workers": 2}


class NetworkedDeployment(Deployment):
    """Several nodes. These methods need network namespaces, and ``mend`` undoes them."""

    workloads = (*Deployment.workloads, "absent_members", "memory_topics", "roaming_sessions")

    def cut(self, node: FaultNode, ways: str = "both") -> None:
        """Drop a node's incoming packets, its outgoing packets or both. ``ways`` is ``in``, ``out`` or ``both``."""
        raise NotImplementedError

    def cut_half(self, node: FaultNode, peer: FaultNode) -> None:
        """Silence the connections over which ``node`` hears from ``peer``, and leave its other ones working."""
        raise NotImplementedError

    def mend(self) -> None:
        """Repair the network."""
        self.network.mend()
