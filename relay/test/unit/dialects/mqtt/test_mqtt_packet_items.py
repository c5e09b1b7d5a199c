"""Tests for ``mqtt.packet_items_max``."""

from twisted.trial.unittest import SynchronousTestCase

from relay.dialects.mqtt import codec
from relay.test.support.fixtures.mqtt import V5, MqttNode, subscribe, unsubscribe

PUBLISH = 0x30


class PacketItemTests(SynchronousTestCase):
    def assert_limited_to_two(self, build_packet):
        client = MqttNode(packet_items_max=2).connected(level=V5)
        client.exchange(build_packet("ab"), build_packet("cd"))
        self.assertFalse(client.ended)
        client.exchange(build_packet("abc"))
        self.assertTrue(client.ended)

    def test_filters_to_subscribe_to(self):
        self.assert_limited_to_two(lambda filters: subscribe(1, *filters, level=V5))

    def test_filters_to_unsubscribe_from(self):
        self.assert_limited_to_two(lambda filters: unsubscribe(1, *filters, level=V5))

    def test_user_properties(self):
        def publish(keys):
            properties = codec.properties({codec.USER_PROPERTY: [(key, "") for key in keys]})
            return codec.packet(PUBLISH, b"\0\1a", properties)

        self.assert_limited_to_two(publish)
