"""Installs the ``Integration`` from the guide on custom protocols, and uses it through a real node and the CLI."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import DOCS, EXAMPLES
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import WAIT_S, NodeProcess


class InstalledIntegrationTests(SynchronousTestCase):
    def setUp(self):
        require("checkout")
        self.site_packages = Path(self.mktemp()).resolve()
        metadata = self.site_packages / "relay_line-1.0.dist-info"
        metadata.mkdir(parents=True)
        (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: relay-line\nVersion: 1.0\n")
        (metadata / "entry_points.txt").write_text("[relay.protocols]\nline = line_integration:INTEGRATION\n")

        guide = (DOCS / "guides" / "custom-protocols.md").read_text("utf-8")
        samples = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)
        [sample] = [sample for sample in samples if "INTEGRATION =" in sample]
        (self.site_packages / "line_integration.py").write_text(sample)
        shutil.copy(EXAMPLES / "line-protocol" / "relay_line.py", self.site_packages)

        self.node = NodeProcess()
        self.addCleanup(self.node.close)
        self.node.environment["PYTHONPATH"] = str(self.site_packages)

    def enable_protocol(self):
        address = f"tcp:{self.node.stream}:"
        [listener] = [listener for listener in self.node.config["listeners"] if address in listener["address"]]
        listener["protocols"] = ["http", "relay", "line"]
        self.node.write_config()

    def get_uptime(self, port):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/line/uptime", timeout=WAIT_S) as response:
            return float(response.read())

    def run_config_command(self, *arguments):
        command = [sys.executable, "-m", "relay", "config", *arguments]
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(self.site_packages)}
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)

    def test_route_reaches_the_running_service_only_on_listeners_with_the_protocol(self):
        self.enable_protocol()
        self.node.start()
        self.assertTrue(0 <= self.get_uptime(self.node.stream) < 600)
        with self.assertRaises(urllib.error.HTTPError, self.get_uptime, self.node.web) as response:
            self.assertEqual(response.code, 404)

    def test_reload_that_needs_a_new_service_asks_for_a_restart(self):
        self.node.start()
        self.enable_protocol()
        self.node.signal(signal.SIGHUP)
        self.node.wait_until(lambda: "protocol line has services that start with the node" in self.node.log)
        socket.create_connection(("127.0.0.1", self.node.stream), WAIT_S).close()  # the old listener is still open

    def announce(self, key):
        url = f"http://127.0.0.1:{self.node.stream}/line/announce"
        try:
            response = urllib.request.urlopen(urllib.request.Request(url, b"sale", {"X-Key": key}), timeout=WAIT_S)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status

    def test_route_publishes_with_the_key_from_its_settings(self):
        self.node.config["protocol_settings"] = {"line": {"announce_key": "right"}}
        self.enable_protocol()
        self.node.start()
        with socket.create_connection(("127.0.0.1", self.node.stream), WAIT_S) as line, line.makefile() as replies:
            line.sendall(b"HELLO\nSUB news\n")
            self.assertEqual([replies.readline(), replies.readline()], ["OK\n", "OK\n"])
            self.assertEqual([self.announce("wrong"), self.announce("right")], [403, 200])
            self.assertEqual(replies.readline(), "MSG news sale\n")

    def test_client_that_only_listens_stays_connected(self):
        self.node.config["timing"]["heartbeat_s"] = 1
        self.node.config["protocol_settings"] = {"line": {"announce_key": "right"}}
        self.enable_protocol()
        self.node.start()
        with socket.create_connection(("127.0.0.1", self.node.stream), WAIT_S) as line, line.makefile() as replies:
            line.sendall(b"HELLO\nSUB news\n")
            self.assertEqual([replies.readline(), replies.readline()], ["OK\n", "OK\n"])
            self.wait_for_silence_to_end_a_later_session()
            self.assertEqual(self.announce("right"), 200)
            self.assertEqual(replies.readline(), "MSG news sale\n")

    def wait_for_silence_to_end_a_later_session(self):
        with socket.create_connection(("127.0.0.1", self.node.stream), WAIT_S) as silent, silent.makefile() as frames:
            silent.sendall(b'{"kind":"hello"}\n')
            self.assertIn("welcome", frames.read())

    def save_sample(self, page, marker, name):
        samples = re.findall(r"```python\n(.*?)```", (DOCS / "guides" / f"{page}.md").read_text("utf-8"), re.DOTALL)
        [sample] = [sample for sample in samples if marker in sample]
        (self.site_packages / f"{name}.py").write_text(sample)

    def test_unit_test_from_the_manual_passes(self):
        self.save_sample("plugins", "class Shop", "shop")
        self.save_sample("testing", "Mock", "test_shop")

        command = [sys.executable, "-c", "import test_shop; test_shop.test_status_names_the_customer()"]
        subprocess.run(command, cwd=self.site_packages, timeout=120, check=True)

    def test_trial_tests_from_the_manual_pass(self):
        self.save_sample("plugins", "class Shop", "shop")
        self.save_sample("testing", "NodeTestCase", "test_node")

        command = [sys.executable, "-m", "twisted.trial", "test_node"]
        result = subprocess.run(
            command, cwd=self.site_packages, capture_output=True, text=True, timeout=120, check=False
        )
        self.assertIn("PASSED (successes=2)", result.stdout, result.stdout + result.stderr)

    def test_check_rejects_a_configuration(self):
        self.node.config["workers"] = 2
        self.enable_protocol()
        result = self.run_config_command("check", self.node.file)
        self.assertEqual(result.returncode, 2)
        self.assertIn("workers: the line protocol needs workers: 1", result.stderr)

    def test_importer_converts_a_file(self):
        old_file = self.site_packages / "line.json"
        old_file.write_text('{"port": 7000, "motd": "hello"}')
        result = self.run_config_command("import", "line", old_file)
        listener = {"address": "tcp:7000:interface=127.0.0.1", "protocols": ["line"]}
        self.assertEqual(yaml.safe_load(result.stdout), {"listeners": [listener]}, result.stderr)
        self.assertIn("# motd: not converted", result.stdout)
