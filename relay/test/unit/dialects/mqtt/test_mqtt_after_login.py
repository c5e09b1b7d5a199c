"""Tests for the MQTT subscriptions that depend on the result of the login."""

from __future__ import annotations

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import Permit
from relay.core.system_topics import SystemTopics
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.mqtt import (
    CONFIG,
    V3,
    MqttClient,
    MqttNode,
    Published,
    connect,
    publish,
    subscribe,
    unsubscribe,
)
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.samples.mqtt_codes import CONNACK, PUBACK, SUBACK, UNSPECIFIED_ERROR, UNSUBACK

VERSION = Published("$SYS/broker/version", b"relay version 1", retain=True)


def start_node(disk=None, readable=("home.**", "$SYS.**")):
    node = MqttNode(disk, core=Core(CONFIG, Permit(subscribe=readable, publish=("**",))))
    node.core.hub.system_channels["$SYS"] = SystemTopics(node.core.hub, lambda: "1", {}).subscribe
    return node


def log_in_slowly(node, *packets):
    """Send ``packets`` during a slow login, and return everything that the client receives."""
    waiting = Deferred()
    identify_at_once = node.core.identify

    async def identify(hello, peer):
        await waiting
        return identify_at_once(hello, peer)

    node.core.identify = identify
    client = MqttClient(node, V3)
    client.exchange(connect("a", clean=False), *packets)
    waiting.callback(None)
    return client.receive()


class EarlySubscribeTests(SynchronousTestCase):
    def test_filter_is_narrowed(self):
        received = log_in_slowly(start_node(), subscribe(1, "#"), publish("secret", b"1"), publish("home/a", b"2"))
        self.assertEqual(received, [(CONNACK, 0, 0), (SUBACK, 1, 0), Published("home/a", b"2")])

    def test_packets_keep_their_order(self):
        before, during, after = (publish("home/a", body) for body in (b"1", b"2", b"3"))
        received = log_in_slowly(start_node(), before, subscribe(1, "#"), during, unsubscribe(2, "#"), after)
        self.assertEqual(received[1:], [(SUBACK, 1, 0), Published("home/a", b"2"), (UNSUBACK, 2)])

    def test_refusal_is_not_confused_with_the_reply_to_a_publication(self):
        node = start_node()
        node.connected("a", clean=False)
        received = log_in_slowly(node, subscribe(1, "secret"), publish("home/a", b"1", 1, 5))
        self.assertEqual(received[1:], [(SUBACK, 1, UNSPECIFIED_ERROR), (PUBACK, 5, 0)])


class StoredSystemTopicsTests(SynchronousTestCase):
    def setUp(self):
        self.disk = FakeSessionStore()
        start_node(self.disk).connected("a", clean=False).subscribe(VERSION.topic)

    def test_restored_after_a_restart(self):
        self.assertEqual(start_node(self.disk).client("a", clean=False).receive(), [(CONNACK, 1, 0), VERSION])

    def test_restored_after_a_slow_login(self):
        self.assertEqual(log_in_slowly(start_node(self.disk)), [(CONNACK, 1, 0), VERSION])

    def test_not_restored_without_permission(self):
        self.assertEqual(log_in_slowly(start_node(self.disk, readable=("**",))), [(CONNACK, 1, 0)])
