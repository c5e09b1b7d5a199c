"""Runs ``docs/examples/fleet`` in every deployment, with its pumps as processes and its page in Chromium."""

import asyncio
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.test.support.paths import EXAMPLES
from relay.test.support.polling import until
from relay.test.support.requirements import require
from relay.test.support.servers import browsers, npm
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.test.support.servers.redis_process import RedisProcess

EXAMPLE = EXAMPLES / "fleet"
PUMP_PASSWORD = "8c2fb3606cf295a225c23ba9d341d5a6"
SUMMARIES_COMPARED = 5
TIMEOUT_S = 300


class OwnTests(SynchronousTestCase):
    def test_examples_own_tests_pass(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        shutil.copytree(EXAMPLE, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("node_modules"))
        command = [sys.executable, "-m", "twisted.trial", "test_fleet"]
        result = subprocess.run(command, cwd=folder, env=inherited(), capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertIn("PASSED (successes=4)", result.stdout, result.stdout + result.stderr)


class FleetChecks:
    """The page uses the first of ``create_nodes``, and the pump the last."""

    def setUp(self):
        require("npm", "chromium")
        self.nodes = self.create_nodes()
        for node in self.nodes:
            self.addCleanup(node.close)
            self.install_example(node)
        with ThreadPoolExecutor() as pool:
            list(pool.map(NodeProcess.start, self.nodes))

    def install_example(self, node):
        others = shutil.ignore_patterns("node_modules", "relay-data")
        shutil.copytree(EXAMPLE, node.folder, dirs_exist_ok=True, ignore=others)
        library = "autobahn-browser"
        shutil.copytree(npm.packages(npm.AUTOBAHN) / library, node.folder / "web" / "node_modules" / library)
        text = (EXAMPLE / "relay.yaml").read_text("utf-8")
        node.config |= yaml.safe_load(text.replace(":8080", f":{node.web}").replace(":8000", f":{node.stream}"))
        node.config["plugin_settings"]["fleet"] |= {"summary_every_s": 0.2, "battery_low": 100}

    def start_pump(self):
        command = [sys.executable, EXAMPLE / "pump.py", "pump-1", PUMP_PASSWORD, str(self.nodes[-1].stream)]
        pump = subprocess.Popen(command)
        self.addCleanup(pump.wait)
        self.addCleanup(pump.kill)
        return pump

    def log_in(self, password):
        for name, text in (("user", "ann"), ("password", f"{password}\n")):
            field = self.tab.one(f"#login [name={name}]")
            field.clear()
            field.send_keys(text)

    def send_speed(self, speed, expected_answer):
        field = self.tab.one("#pump-1 input")
        field.clear()
        field.send_keys(f"{speed}\n")
        self.tab.wait(lambda: self.tab.one("#pump-1 output").text == expected_answer)

    def connect_as_ann(self, node):
        return connect(node.tcp, user="ann", password="fleet-demo")

    async def wait_for_readings(self, count):
        async with await self.connect_as_ann(self.nodes[-1]) as ann:
            readings = []
            await ann.subscribe("fleet.*.telemetry", readings.append)
            await until(lambda: len(readings) >= count)

    async def find_schedulers(self, node):
        """Return the sessions that publish the next few summaries."""
        async with await self.connect_as_ann(node) as ann:
            senders = []
            await ann.subscribe("fleet.summary", lambda event: senders.append(event.sender_session))
            await until(lambda: len(senders) >= SUMMARIES_COMPARED)
            return set(senders)

    def test_fleet(self):
        """This is one story, because starting the nodes and the browser takes most of the time."""
        pump = self.start_pump()
        asyncio.run(self.wait_for_readings(3))
        pump.kill()

        self.tab = tab = browsers.Tab()
        self.addCleanup(tab.close)
        tab.driver.get(self.nodes[0].page)
        self.log_in("wrong")
        tab.wait(lambda: "password" in tab.one("#status").text)
        self.log_in("fleet-demo")
        tab.wait(lambda: len(tab.texts("#pump-1 tbody tr")) >= 3)  # They can only have come from the history.
        batteries = [int(text.removesuffix("%")) for text in tab.texts("#pump-1 td:last-child")]
        self.assertEqual(batteries, sorted(set(batteries)))
        tab.wait(lambda: tab.one("#summary").text == "Devices: 1. Low battery: pump-1.")

        self.send_speed(90, "pump-1 runs at 80 at most")
        self.send_speed(50, "Queued.")
        self.start_pump()
        tab.wait(lambda: tab.texts("#pump-1 td:first-child")[0] == "50")

        self.assertEqual(len(asyncio.run(self.find_schedulers(self.nodes[0]))), 1)
        self.check_more()

    def check_more(self):
        pass


class SeveralNodesChecks(FleetChecks):
    def check_more(self):
        """Each node is restarted in turn, so the scheduler must have moved, and still runs only once."""
        before = asyncio.run(self.find_schedulers(self.nodes[0]))
        for node in self.nodes:
            self.assertEqual(node.stop(), 0)
            node.start()
        after = asyncio.run(self.find_schedulers(self.nodes[0]))
        self.assertEqual(len(after), 1)
        self.assertNotEqual(after, before)


class SingleNodeTests(FleetChecks, SynchronousTestCase):
    def create_nodes(self):
        return [NodeProcess()]


class WorkerTests(FleetChecks, SynchronousTestCase):
    def create_nodes(self):
        return [NodeProcess({"workers": 2})]


class ClusterTests(SeveralNodesChecks, SynchronousTestCase):
    def create_nodes(self):
        return list(ClusterProcesses(3).nodes.values())


class RedisTests(SeveralNodesChecks, SynchronousTestCase):
    def create_nodes(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        return [NodeProcess({"store": {"kind": "redis"}, "redis": {"address": redis.address}}) for _ in range(2)]
