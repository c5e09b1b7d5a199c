"""Starts the servers that relay is compared with, or reports why one is unavailable."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import attrs

from relay.bench import load
from relay.bench.server import Server, bare_echo, benchmark_node, running_process, temp_directory
from relay.errors import RelayError
from relay.util.ports import free_port
from relay.util.version import installed_version

HERE = Path(__file__).parent
BUILD = (HERE / ".build").resolve()  # In the compiled copy, it is a link.
VENV = BUILD / "venv" / "bin"
PYTHON_PEERS = BUILD / "python-peers"
REQUIREMENTS = HERE / "peers" / "requirements.txt"
NPM = BUILD / "npm" / "node_modules" / "socket.io"
SBIN = "/usr/sbin:/usr/local/sbin"
FAILED_MAX = 200
CENTRIFUGO = "v6.9.1"
NATS = load.NATS_VERSION
"""The release of nats-server that the figures in the manual were measured with."""
SDK = "relay-sdk"
"""The generator's dialect for relay's binary encoding, as the SDKs use it."""
STREAM = {"name": "durable", "subjects": ["durable.>"], "storage": "file", "max_msgs": 100_000}
"""JetStream's stream, which keeps as many messages as the workload's ten channels do in relay."""


class Missing(Exception):
    """A server is unavailable. The message gives the reason."""


@attrs.frozen
class Peer:
    """A running server, with the ``dialect`` and ``transport`` that the generator uses for it."""

    name: str
    version: str
    server: Server
    dialect: str
    transport: str = "tcp"

    @property
    def address(self) -> str:
        """The URL that the generator connects to."""
        return self.server.addresses[self.transport]


def executable(name: str) -> str:
    """Return the path of an installed program. Raises ``Missing``."""
    found = shutil.which(name) or shutil.which(name, path=SBIN)
    if found is None:
        raise Missing(f"{name} is not installed")
    return found


def output(*argv: str) -> str:
    """Run a command, and return its standard output and error."""
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60, cwd="/tmp")
    return (done.stdout + done.stderr).strip()


def venv() -> Path:
    """Return the ``bin`` directory of a virtual environment with crossbar and socketify, creating it on first use."""
    if not (VENV / "python").exists():
        subprocess.run([sys.executable, "-m", "venv", str(VENV.parent)], check=True)
    if not (VENV / "crossbar").exists():
        subprocess.run([VENV / "pip", "install", "-q", "crossbar", "socketify"], check=False, stdout=subprocess.DEVNULL)
    return VENV


@functools.cache
def python_for_peers() -> str:
    """Return an interpreter of the same build as this one that has ``REQUIREMENTS``. Raises ``Missing``."""
    python = PYTHON_PEERS / "bin" / "python"
    if not python.exists() or not python.samefile(sys.executable):
        subprocess.run([sys.executable, "-m", "venv", "--clear", PYTHON_PEERS], check=True)
    pip = subprocess.run([python, "-m", "pip", "install", "-q", "-r", REQUIREMENTS], capture_output=True, text=True)
    if pip.returncode:
        raise Missing(f"pip cannot install {REQUIREMENTS}: {pip.stderr[-FAILED_MAX:]}")
    return str(python)


def required_version(name: str) -> str:
    """Return the version of a package in ``REQUIREMENTS``."""
    versions = dict(line.split("==") for line in REQUIREMENTS.read_text().split())
    return versions[name.lower()]


@contextlib.contextmanager
def nats() -> Iterator[Peer]:
    """Run nats-server, built from its Go module."""
    program = go_program("github.com/nats-io/nats-server/v2", NATS)
    port = free_port()
    with running_process(
        [str(program), "-a", "127.0.0.1", "-p", str(port)], {"tcp": f"tcp://127.0.0.1:{port}"}
    ) as server:
        yield Peer("nats-server", NATS, server, "nats")


@contextlib.contextmanager
def jetstream() -> Iterator[Peer]:
    """Run nats-server with a file stream that acknowledges each publication once it is synced."""
    program = go_program("github.com/nats-io/nats-server/v2", NATS)
    port = free_port()
    with temp_directory() as at:
        stored = f'jetstream {{ store_dir: "{at}", sync_interval: always }}'
        (at / "conf").write_text(f'listen: "127.0.0.1:{port}"\n{stored}\n')
        with Server([str(program), "-c", str(at / "conf")], {"tcp": f"tcp://127.0.0.1:{port}"}, at) as server:
            body = json.dumps(STREAM)
            with socket.create_connection(("127.0.0.1", port), 30) as line:
                asked = f"PUB $JS.API.STREAM.CREATE.{STREAM['name']} made {len(body)}\r\n{body}"
                line.sendall(f'CONNECT {{"verbose":false}}\r\nSUB made 1\r\n{asked}\r\n'.encode())
                answer = next((each for each in line.makefile() if each.startswith("{")), '{"error": "no answer"}')
            if error := json.loads(answer).get("error"):
                raise Missing(f"JetStream makes no stream: {error}")
            yield Peer("JetStream", NATS, server, "nats")


@contextlib.contextmanager
def mosquitto() -> Iterator[Peer]:
    """Run the distribution's Mosquitto, for QoS 0."""
    program = executable("mosquitto")
    port = free_port()
    with temp_directory() as at:
        conf = at / "mosquitto.conf"
        conf.write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\nlog_type error\nset_tcp_nodelay true\n")
        conf.chmod(0o644)
        at.chmod(0o755)
        with Server([program, "-c", str(conf)], {"tcp": f"tcp://127.0.0.1:{port}"}, at) as server:
            yield Peer("mosquitto", mosquitto_version(program), server, "mqtt")


def mosquitto_version(program: str) -> str:
    """Return the version number from Mosquitto's help text."""
    version = re.search(r"\d+\.\d+\.\d+", output(program, "-h"))
    return version.group() if version else "?"


@contextlib.contextmanager
def crossbar() -> Iterator[Peer]:
    """Run crossbar from PyPI, serving WAMP with JSON over RawSocket and WebSocket."""
    port, web = free_port(), free_port()
    config = json.loads((HERE / "peers" / "crossbar.json").read_text())
    for transport, its in zip(config["workers"][0]["transports"], (port, web), strict=True):
        transport["endpoint"]["port"] = its
    with crossbar_server(config, {"tcp": f"tcp://127.0.0.1:{port}", "ws": f"ws://127.0.0.1:{web}/ws"}) as server:
        yield Peer("crossbar", package("crossbar"), server, "wamp")


@contextlib.contextmanager
def crossbar_server(config: object, addresses: dict[str, str]) -> Iterator[Server]:
    """Run crossbar with a configuration that listens on ``addresses``."""
    program = venv() / "crossbar"
    if not program.exists():
        raise Missing("crossbar cannot be installed from PyPI here")
    with temp_directory() as at:
        (at / "config.json").write_text(json.dumps(config))
        argv = [str(program), "start", "--cbdir", str(at), "--loglevel", "warn"]
        with Server(argv, addresses, at) as server:
            yield server


def go_program(module: str, version: str) -> Path:
    """Return the path of a Go module's program, building it on first use. Raises ``Missing``."""
    try:
        return load.go_program(module, version)
    except load.LoadFailed as error:
        raise Missing(str(error)) from None


@contextlib.contextmanager
def centrifugo() -> Iterator[Peer]:
    """Run Centrifugo, built from its Go module, for JSON over WebSocket."""
    program = go_program("github.com/centrifugal/centrifugo/v6", CENTRIFUGO)
    port = free_port()
    with temp_directory() as at:
        (at / "config.json").write_text(
            json.dumps(
                {
                    "http_server": {"address": "127.0.0.1", "port": port},
                    "log": {"level": "error"},
                    "client": {"insecure": True, "allowed_origins": ["*"]},
                    "usage_stats": {"disabled": True},
                }
            )
        )
        addresses = {"ws": f"ws://127.0.0.1:{port}/connection/websocket"}
        with Server([str(program), "-c", str(at / "config.json")], addresses, at) as server:
            yield Peer("centrifugo", CENTRIFUGO, server, "centrifuge", "ws")


def package(name: str) -> str:
    """Return the version of a package in the peers' virtual environment."""
    return output(str(VENV / "python"), "-c", f"import importlib.metadata as m; print(m.version({name!r}))")


@contextlib.contextmanager
def socketify() -> Iterator[Peer]:
    """Run uWebSockets, through socketify from PyPI."""
    python = venv() / "python"
    if subprocess.run([python, "-c", "import socketify"], capture_output=True).returncode:
        raise Missing("socketify cannot be imported: " + output(str(python), "-c", "import socketify")[-FAILED_MAX:])
    port = free_port()
    argv = [str(python), str(HERE / "peers" / "topics_server.py"), str(port)]
    with running_process(argv, {"ws": f"ws://127.0.0.1:{port}/ws"}) as server:
        yield Peer("uWebSockets (socketify)", package("socketify"), server, "topics", "ws")


@contextlib.contextmanager
def socket_io() -> Iterator[Peer]:
    """Run Socket.IO from npm."""
    program = executable("node")
    if not NPM.is_dir():
        NPM.parent.parent.mkdir(parents=True, exist_ok=True)
        subprocess.run(
            [executable("npm"), "install", "--silent", "--prefix", str(NPM.parent.parent), "socket.io"], check=False
        )
    if not NPM.is_dir():
        raise Missing("socket.io cannot be installed from npm here")
    port = free_port()
    os.environ["SOCKETIO"] = str(NPM)
    argv = [program, str(HERE / "peers" / "socketio_server.js"), str(port)]
    with running_process(argv, {"ws": f"ws://127.0.0.1:{port}/socket.io/?EIO=4&transport=websocket"}) as server:
        version = json.loads((NPM / "package.json").read_text())["version"]
        yield Peer("socket.io", f"{version} on node {output(program, '--version')}", server, "socketio", "ws")


@contextlib.contextmanager
def relay(reactor: str, transport: str = "tcp", jwt: bool = False) -> Iterator[Peer]:
    """Run a node from this checkout."""
    with benchmark_node(reactor, jwt) as server:
        yield Peer(f"relay ({reactor}, {transport})", installed_version(), server, SDK, transport)


@contextlib.contextmanager
def bare() -> Iterator[Peer]:
    """Run a server that only echoes, on relay's reactor."""
    with bare_echo("uv") as server:
        yield Peer("bare echo (uv)", installed_version(), server, "bare")


@contextlib.contextmanager
def autobahn() -> Iterator[Peer]:
    """Run a server that only performs Autobahn's WebSocket handshake, on relay's reactor."""
    port = free_port()
    argv = [sys.executable, str(HERE / "peers" / "handshake_server.py"), "uv", str(port)]
    with running_process(argv, {"ws": f"ws://127.0.0.1:{port}/ws"}) as server:
        version = output(sys.executable, "-c", "import importlib.metadata as m; print(m.version('autobahn'))")
        yield Peer("Autobahn's handshake (uv)", version, server, "websocket", "ws")


def go_module(path: str) -> None:
    """Raise ``Missing`` with the reason why Teleport (erpc) or due cannot be measured: Go's error, or no driver."""
    with temp_directory() as at:
        go = shutil.which("go") or "/usr/local/go/bin/go"
        if not Path(go).exists():
            raise Missing("Go is not installed")
        subprocess.run([go, "mod", "init", "peers"], cwd=at, capture_output=True)
        got = subprocess.run([go, "get", f"{path}@latest"], cwd=at, capture_output=True, text=True, timeout=120)
        if got.returncode:
            # Keep the module server's response, but not its address.
            words = " ".join(got.stderr.rpartition("server response:")[2].split())
            raise Missing(f"go get {path}@latest failed: {words[-FAILED_MAX:]}")
    raise Missing("the module is to be had, but there is no driver for it yet")


def started(stack: contextlib.ExitStack, missing: dict[str, str], only: Sequence[str] = ()) -> dict[str, Peer]:
    """Start all servers, or relay and those in ``only``. For each that cannot start, add the reason to ``missing``."""
    found: dict[str, Peer] = {}
    wanted = {
        "relay": lambda: relay("uv"),
        "relay-epoll": lambda: relay("epoll"),
        "nats": nats,
        "jetstream": jetstream,
        "mosquitto": mosquitto,
        "crossbar": crossbar,
        "centrifugo": centrifugo,
        "socketify": socketify,
        "socket.io": socket_io,
        "bare": bare,
        "autobahn": autobahn,
        "relay-jwt": lambda: relay("uv", "ws", jwt=True),
    }
    for name, start in wanted.items():
        if only and name not in ("relay", *only):
            continue
        try:
            found[name] = stack.enter_context(start())
        except (Missing, RelayError, OSError) as error:
            missing[name] = str(error)
    if "relay" in found:
        found["relay-ws"] = attrs.evolve(found["relay"], name="relay (uv, WebSocket)", transport="ws")
        found["relay-centrifuge"] = attrs.evolve(
            found["relay"], name="relay (uv, Centrifuge)", dialect="centrifuge", transport="centrifuge"
        )
        found["relay-wamp"] = attrs.evolve(found["relay"], name="relay (uv, WAMP)", dialect="wamp")
        found["relay-wamp-ws"] = attrs.evolve(found["relay-ws"], name="relay (uv, WAMP, WebSocket)", dialect="wamp")
        found["relay-mqtt"] = attrs.evolve(found["relay"], name="relay (uv, MQTT)", dialect="mqtt")
    if "crossbar" in found:
        found["crossbar-ws"] = attrs.evolve(found["crossbar"], name="crossbar (WebSocket)", transport="ws")
    for name, path in (("Teleport/erpc", "github.com/andeya/erpc/v7"), ("due", "github.com/dobyte/due/v2")):
        if only:
            break
        try:
            go_module(path)
        except (Missing, subprocess.TimeoutExpired) as error:
            missing[name] = str(error)
    return found
