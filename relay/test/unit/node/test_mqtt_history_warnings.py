"""Tests the warning about memory histories, which weaken MQTT's QoS 1 and 2 in a cluster."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.node.checks.warnings import notes

CLUSTER = {"node": 1, "peers": [{"node": node, "address": f"tcp:127.0.0.1:{7000 + node}"} for node in (1, 2, 3)]}


def is_warned(protocols=("mqtt",), mqtt=None, kind="memory", cluster=CLUSTER):
    settings = {
        "listeners": [{"address": "tcp:1883", "protocols": protocols, "mqtt": mqtt or {}}],
        "channels": [{"pattern": "lobby", "history": {"kind": kind}}],
        "cluster": cluster,
    }
    return any("the history of lobby has kind: memory" in text for text, _ in notes(msgspec.convert(settings, Config)))


class WarningTests(SynchronousTestCase):
    def test_listener_only_for_mqtt(self):
        self.assertTrue(is_warned())

    def test_no_warning_for_a_shared_listener_with_the_newer_defaults(self):
        self.assertFalse(is_warned(("relay", "mqtt"), {"packet_items_max": 1000}))

    def test_no_warning_if_mqtt_is_only_one_of_several_protocols(self):
        self.assertFalse(is_warned(("relay", "wamp", "mqtt")))

    def test_no_warning_without_persistent_sessions(self):
        self.assertFalse(is_warned(mqtt={"session_s_max": 0}))

    def test_no_warning_for_a_durable_history(self):
        self.assertFalse(is_warned(kind="durable"))

    def test_no_warning_on_a_single_node(self):
        self.assertFalse(is_warned(cluster=None))
