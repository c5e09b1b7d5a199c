"""Runs the same MQTT clients against Mosquitto and against a node with the imported configuration."""

from __future__ import annotations

import socket
import subprocess
from contextlib import ExitStack

from twisted.trial.unittest import SynchronousTestCase

from relay.config.imports import mosquitto
from relay.test.support.fixtures.mqtt import V5, connect, publish, subscribe
from relay.test.support.fixtures.mqtt_socket import CONNACK, PUBACK, SUBACK, TIMEOUT_S, MqttSocket
from relay.test.support.servers.broker_process import MosquittoProcess
from relay.test.support.servers.node_process import NodeProcess

ACL = """
topic read news/#
user admin
topic #
user ann
topic write news/+
user bob
topic read news/#
topic read devices/+/state
topic deny news/secret
pattern devices/%u/#
pattern read end
"""
HASHES = {"admin": "sha512-pbkdf2", "ann": "sha512", "bob": "sha512-pbkdf2"}
TOPICS = ("news", "news/a", "news/secret", "news/a/b", "devices/ann", "devices/ann/state", "devices/bob/x", "other")
FILTER_SETS = ((*TOPICS, "end"), ("#",), ("news/+", "end"))
FAILURE = 0x80


class SecuredMosquitto(MosquittoProcess):
    def command(self):
        passwords = self.folder / "passwords"
        passwords.touch(0o600)
        for user, kind in HASHES.items():
            subprocess.run(["mosquitto_passwd", "-H", kind, "-b", str(passwords), user, f"{user}-secret"], check=True)
        text = (
            f"user root\nlistener {self.port} 127.0.0.1\nallow_anonymous true\nset_tcp_nodelay true\n"
            f"password_file {passwords}\nacl_file {self._file('acl', ACL)}"
        )
        return [self.program, "-c", self._file("mosquitto.conf", text)]


def admits(port, user, password):
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as client, client.makefile("rb") as replies:
        client.sendall(connect("probe", user=user, password=password))
        return replies.read(4) == bytes((CONNACK, 2, 0, 0))


def allowed(port, filters):
    """Return everything that the clients manage to do, as ``(user, action, detail)``."""
    logins = (("ann", b"ann-secret"), ("ann", b"wrong"), ("ann", None), ("eve", b"x"), ("eve", None), (None, None))
    successes = {(user, "login", password) for user, password in logins if admits(port, user, password)}
    with ExitStack() as stack:
        clients = {}
        for user in (*HASHES, None):
            password = user and f"{user}-secret".encode()
            client = clients[user] = stack.enter_context(MqttSocket(port, str(user), V5, user=user, password=password))
            for topic in TOPICS:
                kind, _, reason = client.request(publish(topic, b"x", 1, 1, level=V5))
                assert kind == PUBACK
                if reason < FAILURE:
                    successes.add((user, "publish", topic))
        admin = clients.pop("admin")
        for client in clients.values():
            assert client.request(subscribe(1, *filters, level=V5))[0] == SUBACK
        for topic in (*TOPICS, "end"):
            admin.request(publish(topic, b"x", 1, 1, level=V5))
        for user, client in clients.items():
            while (topic := client.receive().topic) != "end":
                successes.add((user, "receive", topic))
    return successes


class DifferentialTests(SynchronousTestCase):
    def test_node_allows_the_same(self):
        broker = SecuredMosquitto()
        self.addCleanup(broker.close)
        broker.start()
        original = {filters: allowed(broker.port, filters) for filters in FILTER_SETS}
        broker.end()
        config, _ = mosquitto.convert(str(broker.folder / "mosquitto.conf"))
        node = NodeProcess()
        self.addCleanup(node.close)
        config["listeners"][0]["address"] = f"tcp:{broker.secure_port}:interface=127.0.0.1"
        node.config |= config | {"listeners": node.config["listeners"] + config["listeners"]}
        node.start()
        for filters in FILTER_SETS:
            self.assertEqual(allowed(broker.secure_port, filters), original[filters], filters)
