"""A ``twistd relay`` process of the fault campaign.

Clients connect through Unix sockets, so network faults do not affect them.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from relay.test.campaigns.faults.clients import CLIENT, LOOK_S, WAIT_S
from relay.test.campaigns.faults.settings import RULES
from relay.test.support.polling import holds_within
from relay.test.support.servers.node_process import inherited, merged, twistd_command
from relay.test.support.servers.server_process import ServerProcess
from relay.util.ports import free_port

if TYPE_CHECKING:
    from relay.test.campaigns.faults.deployment import Deployment

LISTENERS: Final = {"socket": "relay", "mqtt": "mqtt", "wamp": "wamp", "http": "http"}
"""The protocol of each Unix socket in a node's directory."""


def rebuilds(log: str) -> list[str]:
    """Return the lines in which a node reports that a database file is damaged or has diverged."""
    return [line for line in log.splitlines() if "; rebuilding it" in line]


class FaultNode(ServerProcess):
    """One node's process and files.

    Attributes:
        change: Overrides that are merged into the configuration at the next start or reload.
        environment: Variables that are added to the campaign's environment at the next start.
    """

    def __init__(self, deployment: Deployment, node: int) -> None:
        self.node = node
        self.deployment = deployment
        super().__init__("node", deployment.folder / f"n{node}")
        self.folder.mkdir()
        self.data = self.folder / "data"
        self.data.mkdir()
        self.port = free_port()
        self.change: dict[str, Any] = {}
        self.environment: dict[str, str] = {}
        self.python = deployment.options.nodes_python
        """The interpreter of the installation that the next start uses."""
        self.outdated = False
        """Whether it was last started from another installation."""
        self._excused = 0

    @property
    def url(self) -> str:
        """The URL that clients connect to."""
        return f"unix:{self.folder}/socket"

    def mistakes(self) -> list[str]:
        """Return the first unhandled exception in its log, and the first rebuild that no injected damage explains.

        A rebuild repairs a replica that has diverged, which would otherwise hide the bug from all other checks.
        """
        log = self.log
        errors = [line for line in log.splitlines() if any(word in line for word in self.deployment.error_words)]
        lines = errors[:1] + rebuilds(log)[self._excused :][:1]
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
        base = {
            "data": str(self.data),
            "listeners": [
                {"name": name, "address": f"unix:{self.folder}/{name}", "protocols": [protocol]}
                for name, protocol in LISTENERS.items()
            ],
            "timing": {"drain_s": 0.2},
            "log": {"level": "info"},
            **RULES,
        }
        plugins = []
        for settings in self.deployment.workload_settings:
            base = merged(base, settings)
            plugins += settings.get("handlers", {}).get("plugins", ())
        for settings in ({"handlers": {"plugins": plugins}}, self.deployment.settings_for(self), self.change):
            base = merged(base, settings)
        return base

    def write_config(self) -> Path:
        """Write the configuration file, and return its path."""
        file = self.folder / "relay.json"
        file.write_text(json.dumps(self.config()))
        return file

    def start(self) -> None:
        """Start the process, without waiting until it is ready."""
        file = self.write_config()
        self.outdated = self.python != sys.executable
        argv = twistd_command(file, self.python)
        if self.deployment.network is not None:
            argv = self.deployment.network.inside(self.node, argv)
        environment = inherited() | {"FAULT_NODE": str(self.node)}
        if self.outdated:  # neither import this version's code, nor write to the other installation
            environment |= {"PYTHONPATH": "", "PYTHONDONTWRITEBYTECODE": "1"}
        self.spawn(argv, environment | self.environment)

    def reload(self) -> None:
        """Rewrite the configuration file, and make the running node read it."""
        self.write_config()
        self.send(signal.SIGHUP)

    def signal(self, number: int) -> None:
        """Send a signal to the process if it is running."""
        if self.running:
            self.send(number)

    def pids(self) -> list[int]:
        """Return the IDs of the node's processes, starting with the first worker."""
        return [self.pid, *self.child_pids()]

    async def ended(self, seconds: float = WAIT_S) -> int | None:
        """Wait for the process to exit, and return its status, or None if it is still running after ``seconds``."""
        assert self.process is not None
        await holds_within(seconds, lambda: not self.running, interval_s=LOOK_S)
        return self.process.poll()
