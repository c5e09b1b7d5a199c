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
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

from relay.compiled import UNIT, is_compiled
from relay.interfaces.problems import PROBLEM_KINDS
from relay.test.support.servers.server_process import ServerProcess
from relay.testing._process import responds_ok
from relay.testing.settings import merge as merged
from relay.util.ports import free_port

WAIT_S = 60.0
SCRAPE_INTERVAL_S = 0.1


def twistd_command(config_file: Path, python: str = sys.executable) -> list[str]:
    """Return the command that runs a node in the foreground, from the installation that ``python`` belongs to."""
    script = shutil.which("twistd", path=os.path.dirname(python)) or "twistd"
    return [python, script, "--nodaemon", "--pidfile=", "relay", f"--config={config_file}"]


def inherited() -> dict[str, str]:
    """Return the environment for a relay process, without any ``RELAY_`` variables."""
    return {name: value for name, value in os.environ.items() if not name.startswith("RELAY_")}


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


def mark_as_upgraded(data, node_id=""):
    """Make a new data directory look like that of an earlier release, so that the node's schedules catch up."""
    Path(data).mkdir(parents=True, exist_ok=True)
    Path(data, "node.id").write_text(f"{node_id or os.urandom(8).hex()}\n")


def backdate_schedules(data):
    """Make a stopped node's data directory say that the node was last running, with its schedules, a day ago."""
    yesterday_s = time.time() - 86_400
    times = {"since_s": yesterday_s, "runs_stored_since_s": yesterday_s}
    file = Path(data, "schedules.json")
    file.write_text(json.dumps([record | times for record in json.loads(file.read_text())]))
    Path(data, "schedule-progress.json").unlink()


class NodeProcess(ServerProcess):
    """A node process. ``config`` is merged over defaults that provide a web listener and a stream listener."""

    wait_s = WAIT_S

    def __init__(self, config: dict[str, Any] | None = None, reactor: str = "auto") -> None:
        super().__init__("node")
        self.web = free_port()
        self.stream = free_port()
        local = "interface=127.0.0.1"
        web = ["http", "websocket", "centrifuge", "wamp", "mqtt"]
        default = {
            "data": str(self.folder / "data"),
            "reactor": reactor,
            "listeners": [
                {"name": "web", "address": f"tcp:{self.web}:{local}", "protocols": web},
                {"name": "stream", "address": f"tcp:{self.stream}:{local}", "protocols": ["relay", "wamp", "mqtt"]},
            ],
            "timing": {"drain_s": 0.2, "unready_s": 0},
        }
        self.config = merged(default, config or {})
        self.file = self.folder / "relay.json"
        self._terminal: Terminal | None = None
        self.python = sys.executable
        """The interpreter whose installation of relay runs, from the next start."""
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
        return super().log

    def _open_log(self) -> IO[bytes]:
        if self._terminal is not None:
            return os.fdopen(self._terminal.end, "wb", closefd=False)
        return super()._open_log()

    def on_terminal(self) -> NodeProcess:
        """Make the node run on a terminal and print its banner, as if started by hand. Call this before ``start``."""
        self._terminal = Terminal()
        self.inside = lambda command: [*command, "--banner"]
        return self

    def write_config(self) -> None:
        """(Re)write the configuration file from ``config``."""
        self.file.write_text(json.dumps(self.config))

    def start(self) -> NodeProcess:
        """Start the node and wait until it is ready."""
        self.write_config()
        environment = inherited()
        environment["PYTHONPATH"] = str(self.folder)  # for plugins that a test writes there
        environment |= self.environment
        self.launch(self.inside(twistd_command(self.file, self.python)), self.ready, environment)
        # A wrapper would be the process instead of the node, and another path may lead to another release.
        if self.python == sys.executable and self.inside is list and "PYTHONPATH" not in self.environment:
            self._check_build()
        return self

    def _check_build(self) -> None:
        """Fail if the tests run compiled, but the node does not."""
        if is_compiled() and sys.platform == "linux":
            libraries = Path(f"/proc/{self.process.pid}/maps").read_text()
            assert UNIT.replace(".", "/") in libraries, "the tests are compiled, but this node is not"

    def ready(self) -> bool:
        """Return whether the node serves clients, according to ``/readyz`` or its Unix socket.

        Problems of today's nodes are ignored, because tests start nodes that have them.
        """
        if self.socket:
            with socket.socket(socket.AF_UNIX) as probe:
                return probe.connect_ex(self.socket) == 0
        # Another release may reject the names of today's kinds.
        query = "?exclude=" + ",".join(PROBLEM_KINDS) if self.python == sys.executable else ""
        return responds_ok(self.web, f"/readyz{query}")

    def metrics(self) -> dict[str, float]:
        """Return the samples from ``/metrics``, keyed by name and labels."""
        with urllib.request.urlopen(self.page + "metrics", timeout=10) as answer:
            lines = answer.read().decode().splitlines()
        pairs = (line.rpartition(" ") for line in lines if line and not line.startswith("#"))
        return {name: float(value) for name, _, value in pairs}

    def wait_for_metrics(self, condition: Callable[[], object]) -> None:
        """Wait for a lasting condition that reads the metrics. It polls slowly, because each scrape costs CPU time."""
        self.wait_until(condition, interval_s=SCRAPE_INTERVAL_S)

    def signal(self, number: int = signal.SIGTERM) -> None:
        """Send the node a signal."""
        self.send(number)

    def close(self) -> None:
        """Stop the node if it is running, and delete its files."""
        if self.process is not None:
            self.stop()
        if self._terminal is not None:
            os.close(self._terminal.end)
            self._terminal = None
        super().close()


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
