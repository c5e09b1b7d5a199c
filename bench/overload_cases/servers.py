"""Starts, restarts and observes the servers of one case. They listen on 127.0.0.1 and keep their default limits."""

from __future__ import annotations

import contextlib
import hashlib
import http.client
import itertools
import json
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import attrs
import credentials
import jwt
import peers
from deployments import LOCAL

from overload_cases.case import poll
from relay.bench.certificates import make_certificate
from relay.bench.load import LoadFailed
from relay.bench.server import JWT_SECRET, cpu_s, divide_cores, is_open, pin_to_cores, temp_directory
from relay.util.ports import free_port

API_KEY = "relay_" + "m" * 43
TIMEOUT_S = 120
SERVER_CORES, CLIENT_CORES = divide_cores()


class Testbed(contextlib.ExitStack):
    """Owns the processes and files of one run of a case.

    Attributes:
        source: The checkout of relay to run, or None for nats-server.
        baseline: The figures of the ``--beside`` revision by name, if it has already run this case.
    """

    def __init__(self, source: Path | None, baseline: dict[str, float] | None = None) -> None:
        super().__init__()
        self.source = source
        self.baseline = baseline or {}
        self.directory = self.enter_context(temp_directory())
        self.certificate, self.key = make_certificate(str(self.directory), "localhost")
        self.user_count = 0

    def spawn(self, argv: Sequence[object], on_cores: set[int], **options: Any) -> subprocess.Popen[Any]:
        """Start a process that is killed when the case ends."""
        process = subprocess.Popen(list(map(str, argv)), preexec_fn=lambda: pin_to_cores(on_cores), **options)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def start_server(self, **options: Any) -> Server:
        """Start a single server, and wait until it is ready. ``options`` are those of ``Relay``."""
        server = Nats(self) if self.source is None else Relay(self, **options)
        server.start()
        server.wait_until_ready()
        return server

    def start_cluster(self, size: int = 3, **options: Any) -> list[Relay]:
        """Start a cluster whose nodes may use all cores, and wait until it is ready."""
        ports = {number: free_port() for number in range(1, size + 1)}
        addresses = [{"node": number, "address": f"tcp:{LOCAL}:{port}"} for number, port in ports.items()]
        nodes = []
        for number, port in ports.items():
            cluster = {"node": number, "secret": JWT_SECRET, "listen": _endpoint(port), "peers": addresses}
            node = Relay(self, on_cores=set(), cluster=cluster, **options)
            node.start()
            nodes.append(node)
        for node in nodes:
            node.wait_until_ready()
        return nodes

    def frequent_warnings(self) -> list[tuple[str, int]]:
        """Return relay's most frequent warnings and errors with their counts, ignoring the numbers in them."""
        logs = (path.read_text().splitlines() for path in self.directory.glob("*/log"))
        counts: Counter[str] = Counter()
        for line in itertools.chain.from_iterable(logs):
            if re.search(r"Z (warn|error|crit)(?!.*advice)|cannot be resumed|^\S*Error", line):
                counts[re.sub(r"^\S+Z|session \S+-\w+|\d+", "#", line)[:200]] += 1
        return counts.most_common(5)


@attrs.define
class Cost:
    """What a server spent on one phase of a case. A stall of 0 means less than 20 ms, or that it is not relay."""

    seconds: float = 0.0
    cpu_s: float = 0.0
    stall_ms: int = 0


class Server:
    """A server process that can be restarted. Subclasses set ``argv`` and implement ``token``.

    Attributes:
        protocol: The value for ``crowd -proto``.
    """

    protocol: str
    ready_path: str
    argv: list[object]

    def __init__(self, testbed: Testbed, on_cores: set[int] = SERVER_CORES) -> None:
        self.testbed = testbed
        self.on_cores = on_cores
        self.directory = Path(tempfile.mkdtemp(dir=testbed.directory))
        self.ports = {scheme: free_port() for scheme in ("tcp", "ws", "wss")}
        self.has_tokens = True

    def url(self, scheme: str) -> str:
        """Return the URL for ``tcp``, ``ws`` or ``wss``."""
        path = "" if scheme == "tcp" else "/ws"
        return f"{scheme}://{LOCAL}:{self.ports[scheme]}{path}"

    def start(self) -> None:
        """Start the process, without waiting for it."""
        with (self.directory / "log").open("a") as log:
            self.process = self.testbed.spawn(self.argv, self.on_cores, cwd=self.directory, stdout=log, stderr=log)

    def wait_until_ready(self) -> None:
        """Wait until the server wants clients."""
        if not poll(self._is_ready, TIMEOUT_S):
            raise LoadFailed(f"the server was not ready after {TIMEOUT_S} s")

    def _is_ready(self) -> bool:
        self.check_running()
        return is_open(self.url("ws")) and self.request(self.ready_path)[0] == http.HTTPStatus.OK

    def check_running(self) -> None:
        """Raise ``LoadFailed`` if the process has ended."""
        if self.process.poll() is not None:
            log = (self.directory / "log").read_text()
            raise LoadFailed(f"the server ended with status {self.process.returncode}: {log[-500:]}")

    def stop(self, signal_number: int = signal.SIGTERM) -> None:
        """Stop the process, and wait until it has ended."""
        self.process.send_signal(signal_number)
        if not poll(lambda: self.process.poll() is not None, TIMEOUT_S):
            raise LoadFailed(f"the server had not stopped after {TIMEOUT_S} s")

    def restart(self) -> None:
        """Stop the server, start it again and wait until it is ready."""
        self.stop()
        self.start()
        self.wait_until_ready()

    def memory_mib(self, field: str = "VmRSS") -> float:
        """Return the resident memory, or its peak if ``field`` is ``VmHWM``."""
        self.check_running()
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.findall(rf"{field}:\s*(\d+)", status)[0]) / 1024

    def pop_longest_stall_ms(self) -> int:
        """Return the event loop's longest stall since the last call."""
        path = self.directory / "stalls"
        path.touch()
        stalls = path.read_text().split()
        path.write_text("")
        return max(map(int, stalls), default=0)

    def request(self, path: str, body: str | None = None) -> tuple[int, bytes]:
        """Send an HTTP request on a new connection, and return the status and the body."""
        method = "GET" if body is None else "POST"
        with contextlib.closing(http.client.HTTPConnection(LOCAL, self.ports["ws"], timeout=TIMEOUT_S)) as connection:
            connection.request(method, path, body, {"Authorization": f"Bearer {API_KEY}"})
            response = connection.getresponse()
            return response.status, response.read()

    @contextlib.contextmanager
    def measure(self) -> Iterator[Cost]:
        """Measure a ``with`` block. The result is filled in when the block ends."""
        cost = Cost()
        self.pop_longest_stall_ms()
        started_s = time.monotonic()
        started_cpu_s = cpu_s(self.process.pid)
        yield cost

        self.check_running()
        cost.seconds = time.monotonic() - started_s
        cost.cpu_s = cpu_s(self.process.pid) - started_cpu_s
        # A stall is recorded only once it is over.
        time.sleep(0.03)
        self.request("/healthz")
        cost.stall_ms = self.pop_longest_stall_ms()


class Relay(Server):
    """A node with default settings, apart from ``sections``.

    Args:
        memory_cap_mib: If not 0, the kernel refuses to give the process more memory than this.
    """

    protocol = "json"
    ready_path = "/readyz"

    def __init__(
        self,
        testbed: Testbed,
        has_tokens: bool = True,
        on_cores: set[int] = SERVER_CORES,
        memory_cap_mib: int = 0,
        **sections: Any,
    ) -> None:
        super().__init__(testbed, on_cores)
        self.has_tokens = has_tokens
        key_hash = "sha256$" + hashlib.sha256(API_KEY.encode()).hexdigest()
        tls = {"certificate": testbed.certificate, "key": testbed.key}
        config = {
            "data": "data",
            "handlers": {"plugins": ["relay_plugins:StallRecorder"]},
            "api": {"keys": [{"name": "bench", "role": "admin", "realm": "", "hash": key_hash}]},
            "listeners": [
                {"address": _endpoint(self.ports["tcp"]), "protocols": ["relay", "mqtt"]},
                {"address": _endpoint(self.ports["ws"]), "protocols": ["http", "websocket"]},
                {"address": _endpoint(self.ports["wss"]), "protocols": ["http", "websocket"], "tls": tls},
            ],
        }
        if has_tokens:
            readable = ["room.**", "user.{user}"]
            permissions = {"publish": ["room.**", "user.*"], "subscribe": readable, "presence": readable}
            config["auth"] = {"jwt": [{"algorithms": ["HS256"], "secret": JWT_SECRET, "permissions": permissions}]}
        (self.directory / "relay.json").write_text(json.dumps(config | sections))

        path = f"PYTHONPATH={testbed.source}:{peers.HERE / 'peers'}"
        self.argv = ["env", path, sys.executable, "-m", "relay", "run", "--config", "relay.json"]
        if memory_cap_mib:
            self.argv = ["prlimit", f"--data={memory_cap_mib << 20}", *self.argv]

    def token(self, user: str, realm: str = "default") -> str:
        """Return a token for ``user``."""
        claims = {"sub": user, "jti": user, "realm": realm, "iat": int(time.time()), "exp": credentials.expiry()}
        return jwt.encode(claims, jwt.Key.load(JWT_SECRET, "HS256"))

    def call_api(self, operation: str, **request: object) -> Any:
        """Call an operation of the admin API, and return its result."""
        status, body = self.request(f"/api/v1/{operation}", json.dumps(request))
        if status != http.HTTPStatus.OK:
            raise LoadFailed(f"{operation} failed: {body.decode()}")
        return json.loads(body)

    def metric(self, prefix: str) -> float:
        """Return the sum of the series that start with ``prefix``."""
        _, body = self.request("/metrics")
        return sum(float(line.split()[-1]) for line in body.decode().splitlines() if line.startswith(prefix))


class Nats(Server):
    """nats-server with default limits, except that a handshake may take 10 s, as in relay. It has no plain ``ws``."""

    protocol = "nats"
    ready_path = "/healthz"

    def __init__(self, testbed: Testbed) -> None:
        super().__init__(testbed)
        self._operator = credentials.NatsOperator()
        tls = f'cert_file: "{testbed.certificate}", key_file: "{testbed.key}", timeout: 10'
        lines = [
            f'listen: "{LOCAL}:{self.ports["tcp"]}"',
            f'http: "{LOCAL}:{self.ports["ws"]}"',
            f'websocket {{ listen: "{LOCAL}:{self.ports["wss"]}", tls {{ {tls} }} }}',
            "authorization { timeout: 10 }",
            self._operator.settings(jetstream=False),
        ]
        (self.directory / "nats.conf").write_text("\n".join(lines))
        self.argv = [peers.go_program("github.com/nats-io/nats-server/v2", peers.NATS), "-c", "nats.conf"]

    def token(self, user: str, realm: str = "default") -> str:
        """Return a token for ``user``. All realms share one account."""
        return self._operator.token(user)


def _endpoint(port: int) -> str:
    return f"tcp:{port}:interface={LOCAL}"
