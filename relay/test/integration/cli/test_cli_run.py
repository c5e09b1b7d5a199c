"""Tests for ``relay run`` and ``python -m relay``, as real processes with no ``twistd`` on the PATH."""

import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import inherited
from relay.test.support.servers.server_process import ServerProcess
from relay.util.ports import free_port

SCRIPT = [str(Path(sys.executable).with_name("relay"))]
MODULE = [sys.executable, "-m", "relay"]
WAIT_S = 60.0


class RunTests(SynchronousTestCase):
    def setUp(self):
        self.node = ServerProcess("node")
        self.addCleanup(self.node.close)
        self.directory = self.node.folder
        self.web = free_port()
        self.stream = free_port()
        self.environment = inherited() | {"PATH": str(self.directory), "RELAY_TIMING__UNREADY_S": "0"}

    def configure(self, name="relay.yaml", **settings):
        listeners = [
            {"name": "web", "address": f"tcp:{self.web}:interface=127.0.0.1", "protocols": ["http", "websocket"]},
            {"name": "stream", "address": f"tcp:{self.stream}:interface=127.0.0.1"},
        ]
        (self.directory / name).write_text(json.dumps({"listeners": listeners, **settings}))  # JSON is valid YAML.

    def start(self, *command):
        self.node.spawn(command, self.environment)

    def run_to_completion(self, *command):
        return subprocess.run(
            command, cwd=self.directory, env=self.environment, capture_output=True, text=True, timeout=WAIT_S
        )

    def wait_for(self, text):
        self.node.wait_until(lambda: text in self.node.log)

    def stop(self, number=signal.SIGTERM):
        self.node.send(number)
        self.assertEqual(self.node.process.wait(WAIT_S), 0, self.node.log)

    def test_run_uses_default_file(self):
        """It uses ./relay.yaml, prints the banner, reloads on SIGHUP, and leaves no pid file or log file."""
        self.configure()
        self.start(*SCRIPT, "run")
        self.wait_for(f"http://127.0.0.1:{self.web}/")
        self.configure(log={"level": "debug"})
        self.node.send(signal.SIGHUP)
        self.wait_for("applied the changed configuration: log")
        self.assertEqual({path.name for path in self.directory.iterdir()}, {"relay.yaml", "relay-data", "output"})
        self.stop()

    def test_module_runs_with_defaults(self):
        """``python -m relay start`` runs with the defaults, and the command that its banner suggests works."""
        self.start(*MODULE, "start", "--port", str(self.web), f"--port=stream={self.stream}")
        self.wait_for(" publish lobby hello")
        self.assertIn(f"http://127.0.0.1:{self.web}/", self.node.log)
        (line,) = (line for line in self.node.log.splitlines() if line.endswith(" publish lobby hello"))
        result = self.run_to_completion(*shlex.split(line), "--url", f"tcp://127.0.0.1:{self.stream}")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.stop(signal.SIGINT)

    def test_named_file_takes_precedence_and_starts_workers(self):
        (self.directory / "relay.yaml").write_text("not: a configuration")
        self.configure("other.json", workers=2)
        self.start(*SCRIPT, "run", "--no-banner", "-c", "other.json")
        self.wait_for("is running")
        wait_until(lambda: "\nrelay_workers 2" in self.metrics(), self.metrics, interval_s=0.05)
        (worker,) = self.node.child_pids()
        self.stop()
        self.assertRaises(ProcessLookupError, os.kill, worker, 0)
        self.assertNotIn(" publish lobby hello", self.node.log)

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
        result = self.run_to_completion(*SCRIPT, "run", *arguments)
        self.assertEqual(result.returncode, 1, result.stderr)
        self.assertEqual(result.stdout, "", result.stderr)
        self.assertEqual(result.stderr.count("\n"), 1, result.stderr)
        self.assertIn(message, result.stderr)

    def test_bad_input_prints_one_line(self):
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
        script, module = (self.run_to_completion(*command, "no-such-command") for command in (SCRIPT, MODULE))
        self.assertEqual((module.returncode, module.stderr), (2, script.stderr))
