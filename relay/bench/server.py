"""Starts the servers under test, pins them to a core, and reads their CPU time and memory."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

from relay.config.auth import EVERYTHING
from relay.config.loader.schema import as_written
from relay.errors import ConfigError
from relay.util import platforms
from relay.util.ports import free_port

START_S: Final = 30.0
STOP_S: Final = 10.0
JWT_SECRET: Final = "bench-secret-of-thirty-two-bytes!!"
ECHO_PLUGIN: Final = "relay.bench.echo_server:plugin"


def divide_cores() -> tuple[set[int], set[int]]:
    """Return the set of CPU cores for the server and the set for the load generator.

    If the machine has at least two cores, each gets a different one.
    """
    if not hasattr(os, "sched_getaffinity"):
        return set(), set()  # no CPU affinity on this system, so pin does nothing
    usable = sorted(os.sched_getaffinity(0))
    return ({usable[0]}, {usable[1]}) if len(usable) > 1 else (set(usable), set(usable))


def pin_to_cores(to: set[int]) -> None:
    """Pin this process to the given cores. An empty set does nothing."""
    if to:
        os.sched_setaffinity(0, to)


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its live children. Raises ``OSError`` if it has ended."""
    with _inspecting(pid) as process:
        return _own_cpu_s(process) + sum(map(_own_cpu_s, process.children(recursive=True)))


def _own_cpu_s(process: psutil.Process) -> float:
    if platforms.HAS_PROCFS:
        # This is the process's clock, as from clock_getcpuclockid(3). On Linux, psutil has only 10 ms of resolution.
        return time.clock_gettime(~process.pid << 3 | 2)
    times = process.cpu_times()
    return float(times.user + times.system)


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process. Raises ``OSError`` if it has ended."""
    with _inspecting(pid) as process:
        return int(process.memory_info().rss)


@contextlib.contextmanager
def _inspecting(pid: int) -> Iterator[psutil.Process]:
    try:
        yield psutil.Process(pid)
    except psutil.Error as error:
        raise OSError(f"cannot measure process {pid}: {error}") from error


def is_open(address: str) -> bool:
    """Return whether a server accepts connections at a URL. UDP, KCP and QUIC URLs are assumed to be open."""
    scheme, _, rest = address.partition("?")[0].partition("://")
    if scheme in ("udp", "kcp", "quic"):
        return True
    family = socket.AF_UNIX if scheme == "unix" else socket.AF_INET
    host, _, port = rest.partition("/")[0].rpartition(":")
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(rest if scheme == "unix" else (host, int(port)))
        except OSError:
            return False
        return True


class Server:
    """A context manager that runs a server process, by default pinned to the server core.

    Attributes:
        addresses: Maps transport names to URLs. Entering the context waits until all accept connections.
        start_s: The time from starting the process to its first accepted connection.
    """

    def __init__(self, argv: Sequence[str], addresses: dict[str, str], directory: Path, pinned: bool = True) -> None:
        self.argv = list(argv)
        self.addresses = addresses
        self.directory = directory
        self.start_s = 0.0
        self._pinned = pinned
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """The server's process ID."""
        assert self._process is not None
        return self._process.pid

    def alive(self) -> bool:
        """Return whether the process is running."""
        return self._process is not None and self._process.poll() is None

    def log(self) -> str:
        """Return the server's standard output and standard error."""
        return (self.directory / "log").read_text("utf-8", "replace")

    def __enter__(self) -> Server:
        own_cores = divide_cores()[0]
        started_at = time.monotonic()
        with (self.directory / "log").open("wb") as log:
            self._process = subprocess.Popen(
                self.argv,
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=(lambda: pin_to_cores(own_cores)) if self._pinned else None,
            )

        for address in self.addresses.values():
            while not is_open(address):
                if self._process.poll() is not None or time.monotonic() - started_at > START_S:
                    self.__exit__()
                    raise ConfigError(f"{self.argv[0]} did not start: {self.log()[-1000:]}")
                time.sleep(0.005)
            self.start_s = self.start_s or time.monotonic() - started_at
        return self

    def __exit__(self, *_: object) -> None:
        process = self._process
        if process is not None and process.poll() is None:
            process.terminate()
            try:
                process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextlib.contextmanager
def temp_directory() -> Iterator[Path]:
    """Create a temporary directory for a server, and delete it afterwards."""
    path = Path(tempfile.mkdtemp(prefix="relay-bench-"))
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


def node_config(at: Path, reactor: str, jwt: bool = False) -> tuple[dict[str, Any], dict[str, str]]:
    """Return a node configuration with TCP, Unix and WebSocket listeners, and the URLs of those listeners."""
    stream, web = free_port(), free_port()
    local = "interface=127.0.0.1"
    config: dict[str, Any] = {
        "data": str(at / "data"),
        "reactor": reactor,
        "listeners": [
            {"name": "stream", "address": f"tcp:{stream}:{local}", "protocols": ["relay", "mqtt", "wamp"]},
            {"name": "unix", "address": f"unix:{at}/socket", "protocols": ["relay"]},
            {"name": "web", "address": f"tcp:{web}:{local}", "protocols": ["http", "websocket", "centrifuge", "wamp"]},
        ],
        "channels": [
            {"pattern": "durable.**", "history": {"kind": "durable", "messages_max": 10_000}},
            {"pattern": "memory.**", "history": {"kind": "memory", "messages_max": 0}},
        ],
        "handlers": {"plugins": [ECHO_PLUGIN], "discover": False},
        "limits": {"accepts_per_s_max": 1_000_000, "subscriptions_max": 1_000_000, "frame_bytes_max": 4_194_304},
        "slow": {"queue_bytes_max": 67_108_864},
        "timing": {"drain_s": 0.0, "close_timeout_s": 0.2},
        "log": {"level": "warn"},
    }
    if jwt:
        issuer = {"algorithms": ["HS256"], "secret": JWT_SECRET, "permissions": as_written(EVERYTHING)}
        config["auth"] = {"order": ["jwt"], "jwt": [issuer]}
    urls = {
        "tcp": f"tcp://127.0.0.1:{stream}",
        "unix": f"unix://{at}/socket",
        "ws": f"ws://127.0.0.1:{web}/ws",
        "centrifuge": f"ws://127.0.0.1:{web}/connection/websocket",
    }
    return config, urls


def add_transport(config: dict[str, Any], urls: dict[str, str], at: Path, name: str) -> None:
    """Add a separate listener for the transport ``name``, and add its URL to ``urls``.

    ``config`` and ``urls`` come from ``node_config``. Their existing listeners are left unchanged.

    For TLS and QUIC, this also creates a certificate and points RELAY_CA at it.
    """
    if name in urls:
        return
    port = free_port()
    tls = {}
    if name in ("tls", "quic"):
        from relay.bench.certificates import make_certificate  # imported lazily, as it loads cryptography

        certificate, key = make_certificate(str(at))
        os.environ["RELAY_CA"] = certificate
        tls = {"tls": {"certificate": certificate, "key": key}}

    stream = {"name": name, "address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["relay"]}
    datagrams = {"name": name, "address": f"udp:127.0.0.1:{port}"}
    listener, urls[name] = {
        "grpc": ({**stream, "protocols": ["grpc"]}, f"grpc://127.0.0.1:{port}"),
        "tls": ({**stream, **tls}, f"tls://127.0.0.1:{port}"),
        "secure": ({**stream, "secure": {}}, f"tcp://127.0.0.1:{port}?key=first-use"),
        "udp": ({**datagrams, "transport": "udp"}, f"udp://127.0.0.1:{port}"),
        "udps": ({**datagrams, "transport": "udp", "secure": {}}, f"udp://127.0.0.1:{port}?key=first-use"),
        "kcp": ({**datagrams, "transport": "kcp", "kcp": {"key": "bench"}}, f"kcp://127.0.0.1:{port}?key=bench"),
        "kcp-game": (
            {**datagrams, "transport": "kcp", "kcp": {"key": "bench", "profile": "game"}},
            f"kcp://127.0.0.1:{port}?key=bench&profile=game",
        ),
        "quic": ({**datagrams, "transport": "quic", **tls}, f"quic://127.0.0.1:{port}"),
    }[name]
    config["listeners"].append(listener)


@contextlib.contextmanager
def benchmark_node(
    reactor: str = "auto",
    jwt: bool = False,
    prepare: Callable[[Path], None] | None = None,
    transport: str = "tcp",
    source: Path | None = None,
    workers: int = 1,
    more: dict[str, object] | None = None,
    addresses: dict[str, str] | None = None,
) -> Iterator[Server]:
    """Run a relay node for the duration of a ``with`` block.

    Args:
        prepare: Called with the data directory's path before the node starts.
        transport: An additional transport to listen on.
        source: The directory of another checkout of relay, which is run instead of this installation.
        workers: The number of worker processes. With more than one, the node is not pinned to a core.
        more: Configuration sections that replace the defaults.
        addresses: The listener URLs, if ``more`` replaces the listeners.
    """
    with temp_directory() as directory:
        config, urls = node_config(directory, reactor, jwt)
        add_transport(config, urls, directory, transport)
        if prepare is not None:
            prepare(directory / "data")

        twistd = shutil.which("twistd", path=os.path.dirname(sys.executable)) or "twistd"
        argv = [sys.executable, twistd, "--nodaemon", "--pidfile=", "relay", f"--config={directory}/relay.json"]
        if source is not None:
            config["listeners"][0]["protocols"] = ["relay"]  # supported by every revision
            config["listeners"][2]["protocols"] = ["http", "websocket"]
            argv = ["env", f"PYTHONPATH={source}", *argv]
        if workers > 1:
            config["workers"] = workers

        (directory / "relay.json").write_text(json.dumps(config | (more or {})))
        with Server(argv, addresses or urls, directory, pinned=workers == 1) as server:
            while workers > 1 and not _ready(urls["ws"]):
                time.sleep(0.05)
            yield server


def _ready(websocket: str) -> bool:
    """Return whether all workers are ready."""
    try:
        with urllib.request.urlopen(f"http{websocket.removeprefix('ws').removesuffix('ws')}readyz") as answer:
            return bool(answer.status == 200)
    except OSError:
        return False


@contextlib.contextmanager
def running_process(argv: Iterable[str], addresses: dict[str, str]) -> Iterator[Server]:
    """Run an arbitrary server program in a temporary directory."""
    with temp_directory() as directory, Server(list(argv), addresses, directory) as server:
        yield server


@contextlib.contextmanager
def bare_echo(reactor: str = "uv") -> Iterator[Server]:
    """Run the bare TCP echo server from ``relay.bench.echo_server``."""
    port = free_port()
    argv = [sys.executable, "-m", "relay.bench.echo_server", reactor, str(port)]
    with running_process(argv, {"tcp": f"tcp://127.0.0.1:{port}"}) as server:
        yield server
