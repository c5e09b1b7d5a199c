"""Runs the demo's three nodes as child processes, on loopback ports and in a temporary directory."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import yaml

from relay.backend import Backend
from relay.cli import _config_generator as generator
from relay.cli._config_generator import LOOPBACK, ApiKeys, Node
from relay.errors import RelayError, Unavailable
from relay.testing import _process, watchdog

NODE_NAMES: Final = ("alpha", "beta", "gamma")
NODE_COUNT: Final = len(NODE_NAMES)
WAIT_S: Final = 120.0
POLL_S: Final = 0.05
LOG_TAIL_CHARACTERS: Final = 1000


async def wait_for(find_obstacle: Callable[[], str | None]) -> None:
    """Call ``find_obstacle`` in a thread until it returns None. Raise its last result if that takes too long."""
    deadline = time.monotonic() + WAIT_S
    while obstacle := await asyncio.to_thread(find_obstacle):
        if time.monotonic() > deadline:
            raise Unavailable(f"the demo gave up after {WAIT_S:g} s, perhaps because the machine is busy: {obstacle}")
        await asyncio.sleep(POLL_S)


class Cluster:
    """The nodes of the demo. Closing ``resources`` kills them and deletes their files.

    Attributes:
        directory: Holds the configuration, the data and the logs.
        secret: The secret that signs tokens.
    """

    def __init__(self, resources: ExitStack) -> None:
        self._resources = resources
        self._processes: dict[Node, subprocess.Popen[bytes]] = {}
        self.directory = Path(resources.enter_context(tempfile.TemporaryDirectory(prefix="relay-demo-")))
        self._process_group = resources.enter_context(self._watched_process_group())

        self.keys = ApiKeys()
        self.secret = generator.new_secret()
        self.tunnel_port = self._reserve_port()
        self.nodes = [
            Node(
                number=number,
                link_port=self._reserve_port(),
                web_port=self._reserve_port(),
                stream_port=self._reserve_port(),
                data=f"./n{number}",
            )
            for number in range(1, NODE_COUNT + 1)
        ]
        self._write_configuration()

    async def start(self) -> None:
        """Start the nodes that are not running, and wait until all are linked and have caught up."""
        for node in self.nodes:
            if node not in self._processes or self._processes[node].poll() is not None:
                self._spawn(node)
        for node in self.nodes:
            await self._wait_for_view(node, lambda members: sum(member["up"] for member in members) == NODE_COUNT)
        await self.find_leader()
        await wait_for(self._find_unready_node)

    async def find_leader(self) -> Node:
        """Wait until a running node is the leader, and return it."""
        running = {str(node.number): node for node in self._processes}

        def leaders(members: list[dict[str, Any]]) -> list[Node]:
            return [running[member["node"]] for member in members if member["leads"] and member["node"] in running]

        members = await self._wait_for_view(next(iter(self._processes)), leaders)
        return leaders(members)[0]

    def kill(self, node: Node) -> None:
        """Kill a node with SIGKILL, as if it had crashed."""
        process = self._processes.pop(node)
        process.kill()
        process.wait()

    def save_logs(self) -> Path:
        """Copy the logs to a directory that outlasts the demo, and return it. The data and secrets are left out."""
        target = Path(tempfile.mkdtemp(prefix="relay-demo-logs-"))
        for log in self.directory.glob("*.log"):
            shutil.copy(log, target)
        return target

    def _write_configuration(self) -> None:
        """Write what ``relay init --nodes 3`` would, with a durable channel, a port for tunnels and a plugin."""
        first = self.nodes[0]
        sections = [
            generator.node_sections(first),
            generator.access_sections(generator.quote(self.secret), self.keys, is_cluster=True),
            generator.cluster_section(first, self.nodes, generator.quote(generator.new_secret()), "demo"),
        ]
        settings = yaml.safe_load("\n".join(sections))
        settings["channels"].append({"pattern": "orders", "history": {"kind": "durable", "messages_max": 10_000}})
        settings["tunnels"] = {"host": LOOPBACK, "interface": LOOPBACK, "quota": {"ports": [self.tunnel_port]}}
        settings["handlers"] = {"plugins": ["relay.cli._demo.plugin:Billing"]}
        # The plugin's failing job is retried for as long as the demo runs. A dead letter would need attention.
        retries = {"deliveries_max": 1_000_000, "backoff_s_max": 30, "idempotency_s": 30 * 24 * 3600}
        settings["queues"] = [{"pattern": "invoices", **retries}]
        (self.directory / "relay.yaml").write_text(yaml.safe_dump(settings, sort_keys=False), "utf-8")

    def _spawn(self, node: Node) -> None:
        first = self.nodes[0]
        command = [sys.executable, "-m", "relay", "run", "--no-banner", *node.port_options(first)]
        # The user's own RELAY_ variables would override the file, and could point to real data or open a public port.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RELAY_")}
        environment |= node.variables(first)
        environment["RELAY_NODE_NAME"] = NODE_NAMES[node.number - 1]
        with self._log_path(node).open("ab") as log:
            self._processes[node] = _process.spawn(
                command, log, cwd=self.directory, env=environment, process_group=self._process_group
            )

    async def _wait_for_view(
        self, node: Node, is_expected: Callable[[list[dict[str, Any]]], object]
    ) -> list[dict[str, Any]]:
        """Ask ``node`` for the cluster's members until they are as expected, and return them."""
        members: list[dict[str, Any]] = []

        def find_obstacle() -> str | None:
            self._check_processes()
            try:
                with Backend(f"http://{LOOPBACK}:{node.web_port}", api_key=self.keys.operator) as backend:
                    members[:] = backend.request("cluster.show")["nodes"]
            except RelayError as error:
                return f"node {node.number} does not respond: {error}"
            return None if is_expected(members) else f"node {node.number} is missing a leader or another node"

        await wait_for(find_obstacle)
        return members

    def _find_unready_node(self) -> str | None:
        self._check_processes()
        for node in self.nodes:
            if not _process.responds_ok(node.web_port, "/readyz"):
                return f"node {node.number} is not ready"
        return None

    def _check_processes(self) -> None:
        for node, process in self._processes.items():
            if process.poll() is not None:
                log = self._log_path(node).read_text("utf-8", "replace")[-LOG_TAIL_CHARACTERS:]
                raise Unavailable(f"node {node.number} exited with status {process.returncode}; its log ends: {log}")

    def _log_path(self, node: Node) -> Path:
        return self.directory / f"n{node.number}.log"

    def _reserve_port(self) -> int:
        """Return a free port. Unlike ``relay.util.ports``, this leaves no lock file behind."""
        placeholder = self._resources.enter_context(socket.socket())
        placeholder.bind((LOOPBACK, 0))
        port: int = placeholder.getsockname()[1]
        if sys.platform == "linux":
            # A node can listen beside this socket, which keeps the kernel from handing the port out while it is down.
            placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            placeholder.close()
        return port

    @contextmanager
    def _watched_process_group(self) -> Iterator[int]:
        """Provide a process group for the nodes. Its leader cleans up if the demo itself is killed."""
        command = [sys.executable, "-I", "-S", watchdog.__file__, str(os.getpid()), str(self.directory)]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, process_group=0) as leader:
            try:
                yield leader.pid
            finally:
                # The data is about to be deleted, so a graceful shutdown would only take time.
                os.killpg(leader.pid, signal.SIGKILL)
                for process in self._processes.values():
                    process.wait()
