"""Runs real service registries on free loopback ports: etcd, ZooKeeper and Consul. All calls block.

etcd and ZooKeeper come from Debian, and Consul from conda-forge.
"""

from __future__ import annotations

import base64
import json
import socket
import tempfile
import urllib.request
from pathlib import Path
from typing import Any, Final

from relay.test.support.requirements import require
from relay.test.support.servers.conda import conda_prefix
from relay.test.support.servers.server_process import ServerProcess
from relay.util.ports import free_port

CONSUL: Final = "consul=1.7.3"


class Server(ServerProcess):
    """A registry server. Calling ``start`` after ``kill`` reuses the port, but only ZooKeeper keeps its data."""

    wait_s = 120.0
    kind = ""
    requirement = ""
    """The entry of ``REQUIREMENTS`` without which tests of this server are skipped."""

    def __init__(self) -> None:
        self.program = require(self.requirement)
        super().__init__(self.kind)
        self.port = free_port()
        self.second = free_port()
        self.third = free_port()
        self.address = f"http://127.0.0.1:{self.port}"

    def command(self, data: Path) -> list[str]:
        """Return the command that starts the server, with ``data`` as its data directory."""
        raise NotImplementedError

    def answers(self) -> bool:
        """Return whether the server is ready. May raise ``OSError``."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the server and wait until it is ready."""
        command = self.command(Path(tempfile.mkdtemp(dir=self.folder)))
        self.launch(command, self._is_ready)

    def _is_ready(self) -> bool:
        try:
            return self.answers()
        except OSError:
            return False  # It is not listening yet.

    def ask(self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None) -> Any:
        """Send an HTTP request and return the decoded JSON. Raise ``OSError`` on failure."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        request = urllib.request.Request(self.address + path, data, headers or {}, method=method)
        with urllib.request.urlopen(request, timeout=30) as response:
            return json.loads(response.read() or "null")

    def put(self, key: str, value: bytes) -> None:
        """Set a key, as another program would."""
        raise NotImplementedError


class EtcdServer(Server):
    """A single-member etcd cluster."""

    kind = "etcd"
    requirement = "etcd"

    def command(self, data: Path) -> list[str]:
        peer = f"http://127.0.0.1:{self.second}"
        return [
            "etcd",
            f"--data-dir={data}",
            f"--listen-client-urls={self.address}",
            f"--listen-peer-urls={peer}",
            f"--advertise-client-urls={self.address}",
            f"--initial-advertise-peer-urls={peer}",
            "--bcrypt-cost=4",
            f"--initial-cluster=default={peer}",
            "--heartbeat-interval=20",
            "--election-timeout=200",
        ]

    def answers(self) -> bool:
        return "header" in self.ask("POST", "/v3/kv/range", {"key": "AA=="})

    def put(self, key: str, value: bytes) -> None:
        pair = {"key": base64.b64encode(key.encode()).decode(), "value": base64.b64encode(value).decode()}
        self.ask("POST", "/v3/kv/put", pair)


class ConsulServer(Server):
    """A Consul agent in development mode, which acts as its own server."""

    kind = "consul"
    requirement = "micromamba"

    def command(self, data: Path) -> list[str]:
        ports = f"http={self.port} serf_lan={self.second} server={self.third} serf_wan=-1 dns=-1 grpc=-1"
        return [
            str(conda_prefix(CONSUL) / "bin" / "consul"),
            "agent",
            "-dev",
            "-bind=127.0.0.1",
            "-node=test",
            "-log-level=warn",
            f"-hcl=ports {{ {ports} }}",
            "-hcl=disable_update_check=true",
            "-hcl=connect { enabled=false }",
        ]

    def answers(self) -> bool:
        return bool(self.ask("GET", "/v1/health/service/consul?passing=true"))

    def put(self, key: str, value: bytes) -> None:
        self.ask("PUT", f"/v1/kv/{key}", value)


class ZooKeeperServer(Server):
    """A standalone ZooKeeper server."""

    kind = "zookeeper"
    requirement = "zookeeper"

    def __init__(self) -> None:
        super().__init__()
        self.address = f"127.0.0.1:{self.port}"

    def command(self, data: Path) -> list[str]:
        file = self.folder / "zoo.cfg"
        file.write_text(
            f"dataDir={self.folder}\nclientPort={self.port}\nclientPortAddress=127.0.0.1\ntickTime=500\n"
            "maxSessionTimeout=3600000\nadmin.enableServer=false\npreAllocSize=64\n"
        )
        java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx64m", "-Dzookeeper.jmx.log4j.disable=true"]
        return [*java, "-cp", self.program, "org.apache.zookeeper.server.ZooKeeperServerMain", str(file)]

    def answers(self) -> bool:
        with socket.create_connection(("127.0.0.1", self.port), 5) as connection:
            connection.sendall(b"srvr")
            return b"Zookeeper version" in connection.recv(100)
