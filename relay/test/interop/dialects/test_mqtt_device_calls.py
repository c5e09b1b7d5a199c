"""The manual's devices, written with paho and MQTT.js, answer calls in a cluster."""

import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor

import yaml

from relay.backend import Backend
from relay.errors import NoProvider, ProviderLost
from relay.test.support.doc_samples import with_ports
from relay.test.support.doubts import DoubtCase, Program, sample_with
from relay.test.support.paths import EXAMPLES
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, inherited

PASSWORD = "8c2fb3606cf295a225c23ba9d341d5a6"
PERSISTENT = "clean: false, properties: { sessionExpiryInterval: 3600 }"


class DeviceCallTests(DoubtCase):
    def setUp(self):
        require("checkout", "npm")
        fleet = yaml.safe_load((EXAMPLES / "fleet" / "relay.yaml").read_text("utf-8"))
        cluster = ClusterProcesses(2, auth=fleet["auth"], api={"this_machine": "publish"}, cluster={"profile": "wan"})
        self.addCleanup(cluster.close)
        self.nodes = list(cluster.nodes.values())
        for node in self.nodes:
            node.config["listeners"][1]["mqtt"] = fleet["listeners"][1]["mqtt"]
        with ThreadPoolExecutor() as pool:
            list(pool.map(NodeProcess.start, self.nodes))
        self.backend = self.enterContext(Backend(self.nodes[0].page))

    def paho(self, target):
        return [sys.executable, "-u", str(EXAMPLES / "fleet" / "pump.py"), "pump-1", PASSWORD, str(target.stream)]

    def mqtt_js(self, target):
        """With a persistent session, MQTT.js does not subscribe again when it reconnects."""
        code = with_ports(sample_with("reference/mqtt.md", 'from "mqtt"').code, target)
        return ["node", "--input-type=module", "--eval", code.replace("...login", f"...login, {PERSISTENT}")]

    def start_device(self, command):
        device = Program(command, inherited() | {"PASSWORD": PASSWORD})
        self.addCleanup(device.close)
        (device.folder / "node_modules").symlink_to(npm.packages(npm.MQTT))
        device.start()
        return device

    def blink(self, seconds):
        """Return the device's answer, or None if it is absent."""
        with contextlib.suppress(NoProvider, ProviderLost):
            return self.backend.request("call", name="fleet.pump-1.blink", body={"seconds": seconds})["body"]

    def assert_answers(self, device, seconds):
        self.assertEqual(wait_until(lambda: self.blink(seconds), lambda: device.log), {"speed": 0})
        device.expect(f"blinking for {seconds} seconds")

    def test_devices_answer_through_reconnections_and_on_either_node(self):
        """This is one story, because starting the nodes takes most of the time."""
        network = self.network_to(self.nodes[1])
        for library in (self.paho, self.mqtt_js):
            device = self.start_device(library(network))
            self.assert_answers(device, 1)
            with network.silent():
                pass
            self.assert_answers(device, 2)

            # The device restarts and connects to the caller's node, while the other still has its old connection.
            with network.silent():
                device.kill()
                device = self.start_device(library(self.nodes[0]))
                self.assert_answers(device, 3)
            device.kill()
            wait_until(lambda: self.blink(4) is None)
