"""Tests for ``relay run`` and ``python -m relay``, as real processes with no ``twistd`` on the PATH."""

import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.bench.ports import free_port
from relay.test.support.servers.node_process import inherited

SCRIPT = [str(Path(sys.executable).with_name("relay"))]
MODULE = [sys.executable, "-m", "relay"]
WAIT_S = 60.0


class RunTests(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(tempfile.mkdtemp(prefix="relay-run-"))
        self.addCleanup(shutil.rmtree, self.directory)
        self.web, self.stream = free_port(), free_port()
        self.environment = inherited() | {"PATH": str(self.directory), "RELAY_TIMING__UNREADY_S": "0"}

    def configure(self, name="relay.yaml", **settings):
        listeners = [
            {"name": "web", "address": f"tcp:{self.web}:interface=127.0.0.1", "protocols": ["http", "websocket"]},
            {"name": "stream", "address": f"tcp:{self.stream}:interface=127.0.0.1"},
        ]
        (self.directory / name).write_text(json.dumps({"listeners": listeners, **settings}))  # JSON is valid YAML.

    def start(self, *command):
        with (self.directory / "output").open("wb") as output:
            self.process = subprocess.Popen(
                command,
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self.addCleanup(self.process.wait)
        self.addCleanup(self.process.kill)

    def finished(self, *command):
        return subprocess.run(
            command, cwd=self.directory, env=self.environment, capture_output=True, text=True, timeout=WAIT_S
        )

    @property
    def output(self):
        return (self.directory / "output").read_text()

    def wait_for(self, text):
        deadline = time.monotonic() + WAIT_S
        while text not in self.output:
            self.assertIsNone(self.process.poll(), self.output)
            self.assertLess(time.monotonic(), deadline, self.output)
            time.sleep(0.02)

    def stop(self, number=signal.SIGTERM):
        self.process.send_signal(number)
        self.assertEqual(self.process.wait(WAIT_S), 0, self.output)

    def test_run_uses_default_file(self):
        """It uses ./relay.yaml, prints the banner, reloads on SIGHUP, and leaves no pid file or log file."""
        self.configure()
        self.start(*SCRIPT, "run")
        self.wait_for(f"http://127.0.0.1:{self.web}/")
        self.configure(log={"level": "debug"})
        self.process.send_signal(signal.SIGHUP)
        self.wait_for("applied the changed configuration: log")
        self.assertEqual({each.name for each in self.directory.iterdir()}, {"relay.yaml", "relay-data", "output"})
        self.stop()

    def test_module_runs_with_defaults(self):
        """``python -m relay start`` runs with the defaults, and the command that its banner suggests works."""
        self.start(*MODULE, "start", "--port", str(self.web), f"--port=stream={self.stream}")
        self.wait_for(" publish room.1 hello")
        self.assertIn(f"http://127.0.0.1:{self.web}/", self.output)
        (line,) = (line for line in self.output.splitlines() if line.endswith(" publish room.1 hello"))
        done = self.finished(*shlex.split(line), "--url", f"tcp://127.0.0.1:{self.stream}")
        self.assertEqual(done.returncode, 0, done.stderr)
        self.stop(signal.SIGINT)

    def test_named_file_takes_precedence_and_starts_workers(self):
        """--config takes precedence over ./relay.yaml, and worker processes start and stop with the node."""
        (self.directory / "relay.yaml").write_text("not: a configuration")
        self.configure("other.json", workers=2)
        self.start(*SCRIPT, "run", "--no-banner", "-c", "other.json")
        self.wait_for("is running")
        deadline = time.monotonic() + WAIT_S
        while "\nrelay_workers 2" not in (metrics := self.metrics()):
            self.assertLess(time.monotonic(), deadline, metrics)
            time.sleep(0.05)
        (worker,) = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        self.stop()
        self.assertRaises(ProcessLookupError, os.kill, int(worker), 0)
        self.assertNotIn(" publish room.1 hello", self.output)

    def metrics(self):
        with urllib.request.urlopen(f"http://127.0.0.1:{self.web}/metrics", timeout=WAIT_S) as response:
            return response.read().decode()

    def test_empty_config_option_ignores_default_file(self):
        """An empty --config ignores ./relay.yaml; bin/run relies on this."""
        (self.directory / "relay.yaml").write_text("not: a configuration")
        self.start(*SCRIPT, "run", "--config=", f"--port={self.web}", f"--port=stream={self.stream}")
        self.wait_for(f"http://127.0.0.1:{self.web}/")
        self.stop()

    def assert_fails(self, arguments, message):
        done = self.finished(*SCRIPT, "run", *arguments)
        self.assertEqual((done.returncode, done.stdout, done.stderr.count("\n")), (1, "", 1), done.stderr)
        self.assertIn(message, done.stderr)

    def test_bad_input_prints_one_line(self):
        """As under twistd, a bad option or configuration prints one line and exits with status 1."""
        self.assert_fails(["--prot=1"], "relay: option --prot not recognized")
        self.configure(limts={})
        self.assert_fails([], "did you mean limits?")

    def test_broken_link_does_not_fall_back_to_defaults(self):
        """If ./relay.yaml is a broken link, the node does not fall back to the unauthenticated defaults."""
        (self.directory / "relay.yaml").symlink_to("missing.yaml")
        self.assert_fails([f"--port={self.web}", f"--port=stream={self.stream}"], "relay.yaml")

    def test_port_in_use_is_reported(self):
        self.configure()
        with socket.create_server(("127.0.0.1", self.web)):
            self.assert_fails([], f"port {self.web} is in use")

    def test_module_has_same_errors_and_exit_status(self):
        """``python -m relay`` reports errors under the name ``relay``, with the same exit status."""
        script, module = (self.finished(*command, "no-such-command") for command in (SCRIPT, MODULE))
        self.assertEqual((module.returncode, module.stderr), (2, script.stderr))
