"""Tests that pattern subscriptions skip the channels in ``deny``."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.credentials import ALL, Credentials, issuer, token
from relay.test.support.fixtures.mqtt import MqttNode
from relay.wire import kinds

WITH_DENY = {"subscribe": ["news.**"], "deny": {"subscribe": ["news.secret", "news.staff.**"]}}


class DeniedChannelTests(SynchronousTestCase):
    def setUp(self):
        self.credentials = Credentials(self.mktemp())
        self.core = self.credentials.core
        self.set_permissions(WITH_DENY)
        self.publisher = self.core.connect(token=token("editor", ALL))
        self.ann = self.core.connect(token=token("ann"))

    def set_permissions(self, permissions):
        self.credentials.reload(jwt=issuer(permissions=permissions))

    def publish(self, flags=0):
        for channel in ("news.open", "news.secret"):
            self.publisher.send(kinds.PUBLISH, channel, b"x", flags=flags)

    def received(self):
        return [event.name for event in self.ann.receive(kinds.EVENT)]

    def test_live_events_are_filtered(self):
        self.ann.send(kinds.SUBSCRIBE, "news.*")
        self.publish()
        self.assertEqual(self.received(), ["news.open"])

    def test_retained_messages_are_filtered(self):
        self.publish(kinds.RETAINED)
        self.ann.send(kinds.SUBSCRIBE, "news.*", {"retained": True})
        self.assertEqual(self.received(), ["news.open"])

    def test_subscriptions_that_cannot_be_filtered_are_rejected(self):
        for name in ("news.secret", "news.staff.*", "$group.g.news.*", "**"):
            reply = self.ann.reply_to(self.ann.send(kinds.SUBSCRIBE, name))
            self.assertEqual(reply.get(kinds.ERROR_NAME), "denied", name)

    def test_new_deny_applies_to_an_open_subscription(self):
        self.set_permissions(ALL)
        self.ann.send(kinds.SUBSCRIBE, "news.*")
        self.set_permissions(WITH_DENY)
        self.publish()
        self.assertEqual(self.received(), ["news.open"])

    def test_filtered_subscription_ends_with_its_permission(self):
        self.ann.send(kinds.SUBSCRIBE, "news.*")
        self.set_permissions({})
        self.assertEqual([message.name for message in self.ann.receive(kinds.UNSUBSCRIBE)], ["news.*"])

    def test_subscription_token_opens_denied_channels(self):
        self.ann.send(kinds.SUBSCRIBE, "news.*", {"token": token("ann", ALL)})
        self.publish()
        self.assertEqual(self.received(), ["news.open", "news.secret"])

    def test_mqtt_wildcard_is_narrowed_and_filtered(self):
        client = MqttNode(core=self.core).connected(user="ann", password=token("ann").encode())
        client.subscribe("#")
        self.publish()
        self.assertEqual([packet.topic for packet in client.receive()], ["news/open"])
