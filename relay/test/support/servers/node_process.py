"""Runs ``twistd relay`` as a child process, on free loopback ports and in its own directory.

End-to-end tests and campaigns use it. All calls block, so do not use it inside a running reactor.
"""

from __future__ import annotations

import contextlib
import json
import os
import pty
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from relay.bench.ports import free_port
from relay.interfaces.problems import PROBLEM_KINDS

START_S = 60.0
STOP_S = 30.0
WAIT_S = 60.0


def merged(base: dict[str, Any], over: dict[str, Any]) -> dict[str, Any]:
    """Return ``base`` recursively merged with ``over``, whose values take precedence."""
    out = dict(base)
    for key, value in over.items():
        out[key] = merged(out[key], value) if isinstance(value, dict) and isinstance(out.get(key), dict) else value
    return out


def inherited() -> dict[str, str]:
    """Return the environment for a relay process, without any ``RELAY_`` variables except ``RELAY_PURE``."""
    return {name: value for name, value in os.environ.items() if name == "RELAY_PURE" or not name.startswith("RELAY_")}


class Terminal:
    """A pseudo-terminal that captures a node's output. ``end`` is the node's side, and is closed with the node."""

    def __init__(self) -> None:
        self._master, self.end = pty.openpty()
        self.text = ""
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        # Linux raises an error once the last writer has closed the terminal.
        with contextlib.suppress(OSError):
            while data := os.read(self._master, 65536):
                self.text += data.decode("utf-8", "replace")
        os.close(self._master)


class NodeProcess:
    """A node process. ``config`` is merged over defaults that provide a web listener and a stream listener."""

    def __init__(self, config: dict[str, Any] | None = None, reactor: str = "auto") -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="relay-node-"))
        self.web, self.stream = free_port(), free_port()
        local, others = "interface=127.0.0.1", ["wamp", "mqtt"]
        web = ["http", "websocket", "centrifuge", *others]
        default = {
            "data": str(self.folder / "data"),
            "reactor": reactor,
            "listeners": [
                {"name": "web", "address": f"tcp:{self.web}:{local}", "protocols": web},
                {"name": "stream", "address": f"tcp:{self.stream}:{local}", "protocols": ["relay", *others]},
            ],
            "timing": {"drain_s": 0.2, "unready_s": 0},
        }
        self.config = merged(default, config or {})
        self.file = self.folder / "relay.json"
        self._log = (self.folder / "log").open("wb")
        self._terminal: Terminal | None = None
        self.process: subprocess.Popen[bytes] | None = None
        self.environment: dict[str, str] = {}
        """Extra environment variables for the node."""
        self.inside: Callable[[list[str]], list[str]] = list
        """Wraps the node's command line, for example to run it in a network namespace."""
        self.socket = ""
        """The path of a Unix listener. If set, the node counts as ready once that accepts connections."""

    @property
    def page(self) -> str:
        """The demo page's URL."""
        return f"http://127.0.0.1:{self.web}/"

    @property
    def websocket(self) -> str:
        """The WebSocket's URL."""
        return f"ws://127.0.0.1:{self.web}/ws"

    @property
    def tcp(self) -> str:
        """The stream listener's URL."""
        return f"tcp://127.0.0.1:{self.stream}"

    @property
    def log(self) -> str:
        """The node's output so far."""
        if self._terminal is not None:
            return self._terminal.text
        return (self.folder / "log").read_text("utf-8", "replace")

    @property
    def pid(self) -> int:
        """The node's process ID."""
        assert self.process is not None
        return self.process.pid

    def on_terminal(self) -> NodeProcess:
        """Make the node run on a terminal and print its banner, as if started by hand. Call this before ``start``."""
        self._log.close()
        self._terminal = Terminal()
        self._log = os.fdopen(self._terminal.end, "wb")
        self.inside = lambda command: [*command, "--banner"]
        return self

    def write_config(self) -> None:
        """(Re)write the configuration file from ``config``."""
        self.file.write_text(json.dumps(self.config))

    def start(self) -> NodeProcess:
        """Start the node and wait until it is ready."""
        self.write_config()
        script = shutil.which("twistd", path=os.path.dirname(sys.executable)) or "twistd"
        twistd = [sys.executable, script, "--nodaemon", "--pidfile=", "relay", f"--config={self.file}"]
        environment = inherited()
        environment["PYTHONPATH"] = str(self.folder)  # for plugins that a test writes there
        environment |= self.environment
        self.process = subprocess.Popen(
            self.inside(twistd),
            cwd=self.folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=self._log,
            stderr=self._log,
        )
        deadline = time.monotonic() + START_S
        while not self.ready():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the node did not start:\n{self.log}")
            # Wait on the process instead of sleeping, so that an early exit is noticed immediately.
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(0.05)
        return self

    def ready(self) -> bool:
        """Return whether the node serves clients, according to ``/readyz`` or its Unix socket.

        Problems are ignored, because tests start nodes that have them.
        """
        if self.socket:
            with socket.socket(socket.AF_UNIX) as probe:
                return probe.connect_ex(self.socket) == 0
        try:
            with urllib.request.urlopen(f"{self.page}readyz?exclude={','.join(PROBLEM_KINDS)}", timeout=2) as answer:
                return bool(answer.status == 200)
        except OSError:
            return False

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition()`` is true. On a timeout or if the node exits, raise ``AssertionError`` with the log."""
        assert self.process is not None
        deadline = time.monotonic() + WAIT_S
        while not condition():
            assert self.process.poll() is None and time.monotonic() < deadline, self.log
            time.sleep(0.01)

    def metrics(self) -> dict[str, float]:
        """Return the samples from ``/metrics``, keyed by name and labels."""
        with urllib.request.urlopen(self.page + "metrics", timeout=10) as answer:
            lines = answer.read().decode().splitlines()
        pairs = (line.rpartition(" ") for line in lines if line and not line.startswith("#"))
        return {name: float(value) for name, _, value in pairs}

    def rss(self) -> int:
        """Return the node's resident memory in bytes."""
        return int(Path(f"/proc/{self.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def cpu_s(self) -> float:
        """Return the node's user and system CPU time."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def signal(self, number: int = signal.SIGTERM) -> None:
        """Send the node a signal."""
        assert self.process is not None
        self.process.send_signal(number)

    def stop(self) -> int:
        """Stop the node with SIGTERM, or with SIGKILL after a timeout, and return its exit status."""
        assert self.process is not None
        if self.process.poll() is None:
            self.signal()
            try:
                self.process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        return self.process.returncode

    def close(self) -> None:
        """Stop the node if it is running, and delete its files."""
        if self.process is not None:
            self.stop()
        self._log.close()
        shutil.rmtree(self.folder, ignore_errors=True)


@contextlib.contextmanager
def running(config: dict[str, Any] | None = None, reactor: str = "auto") -> Iterator[NodeProcess]:
    """Run a node during a ``with`` block."""
    node = NodeProcess(config, reactor)
    try:
        yield node.start()
    finally:
        node.close()


def report(figures: dict[str, Any], as_json: bool) -> int:
    """Print a campaign's results, and return exit status 0 if their ``ok`` is true."""
    if as_json:
        print(json.dumps(figures))
    else:
        for name, value in figures.items():
            print(f"{name:36} {value}")
    return 0 if figures["ok"] else 1


def run_campaign(node: NodeProcess, campaign: Callable[[], dict[str, Any]], as_json: bool) -> int:
    """Start ``node``, run ``campaign`` and return the exit status. On failure, print the end of the node's log."""
    try:
        node.start()
        figures = campaign()
        if not figures["ok"]:
            print(node.log[-4000:], file=sys.stderr)
    finally:
        node.close()
    return report(figures, as_json)
