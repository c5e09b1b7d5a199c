"""Tests that paho-mqtt, mqtt.js, mosquitto_pub and mosquitto_sub interoperate with relay clients on a real node."""

from __future__ import annotations

import atexit
import functools
import os
import subprocess
import sys

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.bench.certificates import make_certificate
from relay.bench.ports import free_port
from relay.test.support.fixtures.token import SECRET
from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.node_process import NodeProcess
from relay.test.tools.check_vectors import BROWSER_MODULE

AUTH = {
    "jwt": [{"algorithms": ["HS256"], "secret": SECRET}],
    "order": ["static", "jwt", "anonymous"],
    "anonymous": {"names": True},
}
PROGRAM_S = 90


TLS = free_port()


@functools.cache
def node() -> NodeProcess:
    """One for all of them; at ``TLS`` it speaks MQTT alone."""
    found = NodeProcess({"auth": AUTH})
    certificate, key = make_certificate(str(found.folder))
    address = f"tcp:{TLS}:interface=127.0.0.1"
    tls = {"certificate": certificate, "key": key}
    found.config["listeners"].append({"name": "mqtts", "address": address, "protocols": ["mqtt"], "tls": tls})
    atexit.register(found.close)
    return found.start()


def ticket() -> str:
    """What joe logs in with."""
    return jwt.encode({"sub": "joe"}, SECRET, "HS256")


class MqttClients(SynchronousTestCase):
    """Programs that say "ok"."""

    def program(self, *command: str) -> None:
        """One of them."""
        done = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_S, env=os.environ)
        self.assertEqual(done.stdout.strip().splitlines()[-1:], ["ok"], done.stdout + done.stderr)

    def test_paho_interoperates(self) -> None:
        """Every QoS, a burst, sessions, wills, tokens and properties, over TCP, WebSocket and TLS."""
        places = (f"tcp:{node().stream}", f"ws:{node().web}", f"tls:{TLS}")
        self.program(sys.executable, "-m", "relay.test.interop.peers.mqtt_paho", node().tcp, ticket(), *places)

    def test_mqtt_js(self) -> None:
        """Every QoS, tokens, aliases and identifiers, over TCP and WebSocket."""
        require("npm")
        self.program(
            "node",
            "--experimental-websocket",
            str(JS / "mqtt_node.mjs"),
            str(npm.packages(npm.MQTT)),
            str(BROWSER_MODULE.parent),
            node().websocket,
            ticket(),
            f"mqtt://127.0.0.1:{node().stream}",
            f"ws://127.0.0.1:{node().web}/mqtt",
        )

    def test_mosquitto_clients_interoperate(self) -> None:
        """The commands that everybody types, in each version and with each QoS."""
        require("mosquitto-clients")
        self.program(sys.executable, "-m", "relay.test.interop.peers.mqtt_mosquitto", str(node().stream))


class Backlog(SynchronousTestCase):
    """A client for which a lot is waiting."""

    def test_everything_arrives_once(self) -> None:
        """A short run of ``python -m relay.test.campaigns.mqtt_backlog``, with more than ``mqtt.waiting_max``."""
        command = [sys.executable, "-m", "relay.test.campaigns.mqtt_backlog", "--retained", "12000"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_S, env=os.environ)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)


class Killed(SynchronousTestCase):
    """A node that ends at any moment."""

    def test_nothing_lost_nothing_twice(self) -> None:
        """A share of ``python -m relay.test.campaigns.mqtt_crash``."""
        command = [sys.executable, "-m", "relay.test.campaigns.mqtt_crash", "--rounds", "1"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_S, env=os.environ)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
