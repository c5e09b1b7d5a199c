"""Tests that paho-mqtt, mqtt.js, mosquitto_pub and mosquitto_sub interoperate with relay clients on a real node."""

from __future__ import annotations

import atexit
import functools
import os
import subprocess
import sys
import time

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.bench.certificates import make_certificate
from relay.test.support.fixtures.token import SECRET
from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.settings import ALL_PERMISSIONS
from relay.test.tools.check_vectors import BROWSER_MODULE
from relay.util.ports import free_port

AUTH = {
    "jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}],
    "order": ["static", "jwt", "anonymous"],
    "anonymous": {"names": True, "permissions": ALL_PERMISSIONS | {"subscribe": ["**", "$SYS.**"]}},
}
PROGRAM_S = 90


TLS = free_port()


@functools.cache
def node() -> NodeProcess:
    """Return the shared node, which also has an MQTT-only listener on the port ``TLS``."""
    server = NodeProcess({"auth": AUTH})
    certificate, key = make_certificate(str(server.folder))
    address = f"tcp:{TLS}:interface=127.0.0.1"
    tls = {"certificate": certificate, "key": key}
    server.config["listeners"].append({"name": "mqtts", "address": address, "protocols": ["mqtt"], "tls": tls})
    atexit.register(server.close)
    return server.start()


def ticket() -> str:
    return jwt.encode({"sub": "joe", "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256"))


class MqttClientTests(SynchronousTestCase):
    def assert_prints_ok(self, *command: str) -> None:
        result = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_S, env=os.environ)
        self.assertEqual(result.stdout.strip().splitlines()[-1:], ["ok"], result.stdout + result.stderr)

    def test_paho_interoperates(self) -> None:
        places = (f"tcp:{node().stream}", f"ws:{node().web}", f"tls:{TLS}")
        self.assert_prints_ok(sys.executable, "-m", "relay.test.interop.peers.mqtt_paho", node().tcp, ticket(), *places)

    def test_mqtt_js(self) -> None:
        require("npm")
        self.assert_prints_ok(
            "node",
            str(JS / "mqtt_node.mjs"),
            str(npm.packages(npm.MQTT)),
            str(BROWSER_MODULE.parent),
            node().websocket,
            ticket(),
            f"mqtt://127.0.0.1:{node().stream}",
            f"ws://127.0.0.1:{node().web}/mqtt",
        )

    def test_mosquitto_clients_interoperate(self) -> None:
        require("mosquitto-clients")
        self.assert_prints_ok(sys.executable, "-m", "relay.test.interop.peers.mqtt_mosquitto", str(node().stream))


class BacklogTests(SynchronousTestCase):
    def test_everything_arrives_once(self) -> None:
        """A short run of ``python -m relay.test.campaigns.mqtt_backlog``, with more than ``mqtt.waiting_max``."""
        command = [sys.executable, "-m", "relay.test.campaigns.mqtt_backlog", "--retained", "12000"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_S, env=os.environ)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)


class KilledNodeTests(SynchronousTestCase):
    def test_nothing_lost_nothing_twice(self) -> None:
        """A short run of ``python -m relay.test.campaigns.mqtt_crash``."""
        command = [sys.executable, "-m", "relay.test.campaigns.mqtt_crash", "--rounds", "1"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_S, env=os.environ)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
