"""The fault campaign's cluster: ``twistd relay`` processes, each in its own network namespace if possible.

Clients connect through Unix sockets, so network faults between the nodes do not affect them.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from relay.cli.raft_run import Reply
from relay.client.aio import Client, connect
from relay.client.events import History
from relay.client.options import ClientOptions
from relay.errors import RelayError
from relay.test.support.faults.network import Network
from relay.test.support.polling import holds_within
from relay.test.support.servers.node_process import inherited, merged, twistd_command
from relay.test.support.servers.server_process import ServerProcess
from relay.util.ports import free_port

PORT: Final = 7400
WAIT_S: Final = 90.0
"""The timeout for anything that must happen eventually. It is long because the machine may be loaded."""
LOOK_S: Final = 0.05
CLIENT: Final = ClientOptions(
    connect_timeout_s=2.0,
    connect_rounds_max=0,
    backoff_s_min=0.02,
    backoff_s_max=0.2,
    request_timeout_s=4.0,
    resume=False,
)
"""Options for a client that reconnects quickly and never gives up."""
ONCE: Final = ClientOptions(connect_timeout_s=2.0, request_timeout_s=2.0, resume=False)
CHANNELS: Final = ("kept.0", "kept.1", "kept.2")
QUEUES: Final = ("jobs.1", "jobs.2", "jobs.3")
"""The names hash to slots in different Raft groups, so that each group has one channel and one queue."""
MEMORY_CHANNELS: Final = ("recent.0", "recent.1", "recent.2")
GROUPS: Final = (1, 2, 3, 4)
"""The Raft groups. The first stores the keys, and the others store channels and queues."""
KEPT_MAX: Final = 100_000
"""More messages than a channel gets in one round."""
DAY_S: Final = 86_400
JWT_SECRET: Final = "the secret that signs the fault campaign's tokens"
_KEPT: Final = {"messages_max": KEPT_MAX, "bytes_max": 0, "age_s_max": DAY_S}
_QUEUE: Final = {"lease_s": 5, "absence_s": 1, "backoff_s_min": 0, "deliveries_max": 1000, "ttl_s": DAY_S}
_ALLOWED: Final = {name: ["**"] for name in ("publish", "subscribe", "push", "consume")}
RULES: Final = {
    "channels": [
        *(
            {"pattern": f"{prefix}.*", "history": {"kind": "durable", **_KEPT}}
            for prefix in ("kept", "still", "devices")
        ),
        {"pattern": "ballast.*", "history": {"kind": "durable", "messages_max": 1}},
        {"pattern": "recent.*", "history": {"kind": "memory", **_KEPT}},
    ],
    "history": {"recovery_messages_max": KEPT_MAX},
    "queues": [{"pattern": f"{prefix}.*", **_QUEUE} for prefix in ("jobs", "parked")],
    "auth": {
        "order": ["jwt", "anonymous"],
        "jwt": [{"algorithms": ["HS256"], "secret": JWT_SECRET}],
        "anonymous": {"permissions": {**_ALLOWED, "call": ["$admin.**", "$raft.**"]}},
    },
}
LISTENERS: Final = {"socket": "relay", "mqtt": "mqtt", "http": "http"}
"""The protocol of each Unix socket in a node's directory."""

T = TypeVar("T")


async def patiently(asking: Callable[[], Awaitable[T]]) -> T:
    """Retry an idempotent request until it succeeds or ``WAIT_S`` has passed.

    Even a healthy cluster transfers leadership, which can make a request fail.
    """
    until = time.monotonic() + WAIT_S
    while True:
        try:
            return await asking()
        except RelayError as error:
            if not (error.temporary or error.outcome == "unknown") or time.monotonic() > until:
                raise
        await asyncio.sleep(LOOK_S)


async def cancel(tasks: Iterable[asyncio.Task[None]]) -> None:
    """Cancel the tasks and wait for them. If one had failed, raise its exception."""
    tasks = list(tasks)
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result


async def read_history(client: Client, channel: str, *, after: int, before: int = 0, reaching: int = 0) -> History:
    """Read a history as soon as the node has confirmed its copy and has the offset ``reaching``.

    After ``WAIT_S``, return whatever the node has.
    """
    until_s = time.monotonic() + WAIT_S
    while True:
        page = await patiently(partial(client.history, channel, after=after, before=before, limit=KEPT_MAX))
        if (not page.stale and page.last >= reaching) or time.monotonic() > until_s:
            return page
        await asyncio.sleep(LOOK_S)


def rebuilds(log: str) -> list[str]:
    """Return the lines in which a node reports that a database file is damaged or has diverged."""
    return [line for line in log.splitlines() if "; rebuilding it" in line]


class FaultNode(ServerProcess):
    """One node's process and files.

    Attributes:
        change: Overrides that are merged into the configuration at the next start.
        environment: Variables that are added to the campaign's environment at the next start.
    """

    def __init__(self, cluster: FaultCluster, node: int) -> None:
        self.node = node
        self.cluster = cluster
        super().__init__("node", cluster.folder / f"n{node}")
        self.folder.mkdir()
        self.data = self.folder / "data"
        self.data.mkdir()
        self.port = PORT if cluster.network is not None else free_port()
        self.change: dict[str, Any] = {}
        self.environment: dict[str, str] = {}
        self.python = sys.executable
        """The interpreter of the installation that the next start uses."""
        self.outdated = False
        """Whether it was last started from another installation."""
        self._excused = 0

    @property
    def url(self) -> str:
        """The URL that clients connect to."""
        return f"unix:{self.folder}/socket"

    @property
    def address(self) -> str:
        """The endpoint string that other nodes connect to."""
        network = self.cluster.network
        return f"tcp:{network.address(self.node) if network is not None else '127.0.0.1'}:{self.port}"

    def mistakes(self) -> list[str]:
        """Return the first unhandled exception in its log, and the first rebuild that no injected damage explains.

        A rebuild repairs a replica that has diverged, which would otherwise hide the bug from all other checks.
        """
        log = self.log
        lines = [line for line in log.splitlines() if "Unhandled" in line][:1] + rebuilds(log)[self._excused :][:1]
        return [f"node {self.node} logged: {line[-600:]}" for line in lines]

    def excuse_rebuilds(self) -> None:
        """Attribute the rebuilds so far to injected damage."""
        self._excused = len(rebuilds(self.log))

    async def get(self, path: str) -> tuple[int, str]:
        """Return the status and body of an HTTP request, or 0 and the error if the node does not respond."""
        try:
            async with asyncio.timeout(CLIENT.request_timeout_s):
                reader, writer = await asyncio.open_unix_connection(self.folder / "http")
                with contextlib.closing(writer):
                    writer.write(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
                    head, _, body = (await reader.read()).decode().partition("\r\n\r\n")
        except OSError as error:
            return 0, repr(error)
        return (int(head.split()[1]), body) if head else (0, "the connection was closed")

    async def metric(self, name: str, label: str) -> float:
        """Return the sum of a metric's samples that have ``label``."""
        _, text = await self.get("/metrics")
        return sum(float(line.split()[-1]) for line in text.splitlines() if line.startswith(name) and label in line)

    def config(self) -> dict[str, Any]:
        """Return the configuration for the next start."""
        cluster = self.cluster
        interface = "0.0.0.0" if cluster.network is not None else "127.0.0.1"
        peers = [
            {"node": peer.node, "address": peer.address, "voter": peer.node in cluster.voters}
            for peer in cluster.nodes.values()
        ]
        base = {
            "data": str(self.data),
            "listeners": [
                {"name": name, "address": f"unix:{self.folder}/{name}", "protocols": [protocol]}
                for name, protocol in LISTENERS.items()
            ],
            "timing": {"drain_s": 0.2},
            "log": {"level": "info"},
            **RULES,
            "cluster": {
                "name": "faults",
                "node": self.node,
                "listen": f"tcp:{self.port}:interface={interface}",
                "peers": peers,
                "profile": cluster.profile,
                "secret": "the secret of the faults",
                # Small enough for snapshots and log compaction to occur within one round.
                "snapshot_log_bytes": cluster.snapshot_log_bytes,
            },
        }
        return merged(base, self.change)

    def start(self) -> None:
        """Start the process, without waiting until it is ready."""
        file = self.folder / "relay.json"
        file.write_text(json.dumps(self.config()))
        self.outdated = self.python != sys.executable
        argv = twistd_command(file, self.python)
        if self.cluster.network is not None:
            argv = self.cluster.network.inside(self.node, argv)
        environment = inherited() | self.environment
        if self.outdated:  # neither import this version's code, nor write to the other installation
            environment |= {"PYTHONPATH": "", "PYTHONDONTWRITEBYTECODE": "1"}
        self.spawn(argv, environment)

    def signal(self, number: int) -> None:
        """Send a signal to the process if it is running."""
        if self.running:
            self.send(number)

    async def ended(self, seconds: float = WAIT_S) -> int | None:
        """Wait for the process to exit, and return its status, or None if it is still running after ``seconds``."""
        assert self.process is not None
        await holds_within(seconds, lambda: not self.running, interval_s=LOOK_S)
        return self.process.poll()


class FaultCluster:
    """A cluster that starts with three voters. ``nodes`` maps node IDs to nodes."""

    def __init__(self, *, namespaces: bool, snapshot_log_bytes: int = 1 << 20, profile: str = "lan") -> None:
        self.profile = profile
        self.folder = Path(tempfile.mkdtemp(prefix="relay-faults-"))
        self.network = Network() if namespaces else None
        self.snapshot_log_bytes = snapshot_log_bytes
        self.voters: set[int] = {1, 2, 3}
        self.nodes: dict[int, FaultNode] = {}
        self.retired: list[FaultNode] = []
        try:
            for node in sorted(self.voters):
                self.add(node)
        except BaseException:
            self.close()
            raise

    def add(self, node: int) -> FaultNode:
        """Add a node, without starting it."""
        if self.network is not None:
            self.network.add(node)
        self.nodes[node] = server = FaultNode(self, node)
        return server

    def others(self, node: int) -> list[FaultNode]:
        """Return all nodes except ``node``."""
        return [server for server in self.nodes.values() if server.node != node]

    def start(self) -> None:
        """Start every node that is not running."""
        for server in self.nodes.values():
            if not server.running:
                server.start()

    async def status(self, node: int) -> Reply | None:
        """Return the node's view of the first Raft group, or None if it does not respond."""
        return await self._ask(node, "$raft.status")

    async def followed(self) -> bool:
        """Return whether every node reports that all Raft groups have adopted ``voters``."""
        for node in self.nodes:
            view = await self._ask(node, "$admin.cluster.show")
            if view is None or any(set(map(int, group["voters"])) != self.voters for group in view["groups"]):
                return False
        return True

    async def healthy(self) -> None:
        """Wait until every node is ready and ``cluster.status`` finds no problem. Raises ``TimeoutError``."""
        until_s = time.monotonic() + WAIT_S
        while True:
            answers = {node: await server.get("/readyz") for node, server in self.nodes.items()}
            problems = [
                f"node {node} is not ready: {text}" for node, (status, text) in answers.items() if status != 200
            ]
            if not problems:
                status = await self._ask(min(self.nodes), "$admin.cluster.status")
                if status is not None and status.get("well"):
                    return
                problems = ["no status"] if status is None else status["troubles"]
            if time.monotonic() > until_s:
                raise TimeoutError(f"the cluster is not healthy: {problems}")
            await asyncio.sleep(2 * LOOK_S)

    async def transfer(self, group: int, node: int) -> bool:
        """Try once to make ``node`` the leader of ``group``, and return whether it is."""
        view = await self._ask(node, "$admin.cluster.show") or {"groups": []}
        leader = next((int(entry.get("leader") or 0) for entry in view["groups"] if entry["group"] == group), 0)
        if leader == node or leader not in self.nodes:
            return leader == node
        return await self._ask(leader, "$admin.cluster.transfer", group=group, node=node) is not None

    async def _ask(self, node: int, procedure: str, /, **request: int) -> Reply | None:
        try:
            client = await asyncio.wait_for(connect(self.nodes[node].url, options=ONCE), ONCE.connect_timeout_s)
        except (RelayError, TimeoutError):
            return None
        try:
            answer: Reply = (await client.pull(procedure, request)).value
        except RelayError:
            return None
        finally:
            await client.close()
        return answer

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
            await asyncio.sleep(LOOK_S)

    def close(self) -> None:
        """Kill all nodes, and remove their mounts, network and files."""
        for server in (*self.nodes.values(), *self.retired):
            server.signal(signal.SIGCONT)
            server.kill()
            if os.path.ismount(server.data):
                subprocess.run(["umount", "--lazy", str(server.data)], check=False)
        if self.network is not None:
            self.network.close()
        shutil.rmtree(self.folder, ignore_errors=True)
