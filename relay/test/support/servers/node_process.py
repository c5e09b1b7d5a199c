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

START_S = 60.0
STOP_S = 30.0
WAIT_S = 60.0


def merged(base: dict[str, Any], over: dict[str, Any]) -> dict[str, Any]:
    """``over`` laid over ``base``, section by section."""
    out = dict(base)
    for key, value in over.items():
        out[key] = merged(out[key], value) if isinstance(value, dict) and isinstance(out.get(key), dict) else value
    return out


def inherited() -> dict[str, str]:
    """The environment for a process of relay: without the settings of who runs the tests, and with ``RELAY_PURE``."""
    return {name: value for name, value in os.environ.items() if name == "RELAY_PURE" or not name.startswith("RELAY_")}


class Terminal:
    """What a node writes to a terminal. ``end`` is the node's side, closed with it."""

    def __init__(self) -> None:
        self._master, self.end = pty.openpty()
        self.text = ""
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        # At the end of the last writer Linux answers with an error.
        with contextlib.suppress(OSError):
            while data := os.read(self._master, 65536):
                self.text += data.decode("utf-8", "replace")
        os.close(self._master)


class NodeProcess:
    """``config`` is laid over a default with a web and a stream listener. ``log``: what the node wrote."""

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
        """Of the node, beside the test's own."""
        self.inside: Callable[[list[str]], list[str]] = list
        """The command line that starts it somewhere else: in a network namespace."""
        self.socket = ""
        """A Unix socket of the node; then it is ready when that takes connections."""

    @property
    def page(self) -> str:
        """The page's URL."""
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
        """What the node wrote so far."""
        if self._terminal is not None:
            return self._terminal.text
        return (self.folder / "log").read_text("utf-8", "replace")

    @property
    def pid(self) -> int:
        """The node's process."""
        assert self.process is not None
        return self.process.pid

    def on_terminal(self) -> NodeProcess:
        """Before the start: as somebody starts it by hand, on a terminal, with the lines that say where to go."""
        self._log.close()
        self._terminal = Terminal()
        self._log = os.fdopen(self._terminal.end, "wb")
        self.inside = lambda command: [*command, "--banner"]
        return self

    def write_config(self) -> None:
        """(Re)write the configuration file from ``config``."""
        self.file.write_text(json.dumps(self.config))

    def start(self) -> NodeProcess:
        """Start it and wait until it is ready."""
        self.write_config()
        script = shutil.which("twistd", path=os.path.dirname(sys.executable)) or "twistd"
        twistd = [sys.executable, script, "--nodaemon", "--pidfile=", "relay", f"--config={self.file}"]
        environment = inherited()
        environment["PYTHONPATH"] = str(self.folder)  # for plugins that a test writes there
        environment |= self.environment
        self.process = subprocess.Popen(
            self.inside(twistd), cwd=self.folder, env=environment,
            stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log,
        )  # fmt: skip
        deadline = time.monotonic() + START_S
        while not self.ready():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the node did not start:\n{self.log}")
            # Waiting for the process is waiting for its end, too: no sleep that a dead node would wait out.
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(0.05)
        return self

    def ready(self) -> bool:
        """Whether ``/readyz`` says so."""
        if self.socket:
            with socket.socket(socket.AF_UNIX) as probe:
                return probe.connect_ex(self.socket) == 0
        try:
            with urllib.request.urlopen(self.page + "readyz", timeout=2) as answer:
                return bool(answer.status == 200)
        except OSError:
            return False

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Until ``condition`` holds; an ``AssertionError`` with the log when it does not, or the node has ended."""
        assert self.process is not None
        deadline = time.monotonic() + WAIT_S
        while not condition():
            assert self.process.poll() is None and time.monotonic() < deadline, self.log
            time.sleep(0.01)

    def metrics(self) -> dict[str, float]:
        """All samples of ``/metrics``, by name with labels."""
        with urllib.request.urlopen(self.page + "metrics", timeout=10) as answer:
            lines = answer.read().decode().splitlines()
        pairs = (line.rpartition(" ") for line in lines if line and not line.startswith("#"))
        return {name: float(value) for name, _, value in pairs}

    def rss(self) -> int:
        """Resident memory in bytes."""
        return int(Path(f"/proc/{self.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def cpu_s(self) -> float:
        """User and system time so far."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def signal(self, number: int = signal.SIGTERM) -> None:
        """Send the node a signal."""
        assert self.process is not None
        self.process.send_signal(number)

    def stop(self) -> int:
        """SIGTERM; returns the exit status. Kills it when it does not end."""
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
        """Stop it, if it runs, and remove what it left."""
        if self.process is not None:
            self.stop()
        self._log.close()
        shutil.rmtree(self.folder, ignore_errors=True)


@contextlib.contextmanager
def running(config: dict[str, Any] | None = None, reactor: str = "auto") -> Iterator[NodeProcess]:
    """A node for the length of a ``with`` block."""
    node = NodeProcess(config, reactor)
    try:
        yield node.start()
    finally:
        node.close()


def report(figures: dict[str, Any], as_json: bool) -> int:
    """Print a campaign's figures; the exit status that its ``ok`` means."""
    if as_json:
        print(json.dumps(figures))
    else:
        for name, value in figures.items():
            print(f"{name:36} {value}")
    return 0 if figures["ok"] else 1


def run_campaign(node: NodeProcess, campaign: Callable[[], dict[str, Any]], as_json: bool) -> int:
    """Run ``campaign`` on a node that is started for it; its report, with the end of the node's log if it is not ok."""
    try:
        node.start()
        figures = campaign()
        if not figures["ok"]:
            print(node.log[-4000:], file=sys.stderr)
    finally:
        node.close()
    return report(figures, as_json)
