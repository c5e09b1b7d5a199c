"""Tests for the limits on a realm's sessions and deliveries (``relay.core.realm_limits``)."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Limits
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.listener import ListenerHarness, binary_stream, publication
from relay.wire import kinds
from relay.wire.binary import encode_stream
from relay.wire.handshake import Hello, write


class SessionLimitTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core(Config(limits=Limits(realm_sessions_max=1)))
        self.ann = self.core.connect("ann", device="phone")

    def test_further_session_is_refused(self):
        bob = FakeClient(self.core)
        bob.send(kinds.HELLO, body={"user": "bob"}, seq=0)
        self.assertEqual(bob.goodbye().reason, kinds.LIMIT)
        self.assertIn("limits.realm_sessions_max", bob.goodbye().text)

    def test_other_realm_is_not_affected(self):
        self.core.connect("bob", realm="other")
        self.assertEqual(len(self.core.hub.sessions), 2)

    def test_device_can_replace_its_session(self):
        self.core.connect("ann", device="phone")
        self.assertEqual(self.ann.goodbye().reason, kinds.REPLACED)


class DeliveryLimitTests(SynchronousTestCase):
    """One publication to three subscribers exceeds the realm's burst of two deliveries."""

    def setUp(self):
        self.core = Core(Config(limits=Limits(realm_deliveries_per_s_max=1, rate_burst_s=2)))
        self.ann, self.bob, eve = (self.core.connect(user) for user in ("ann", "bob", "eve"))
        for client in (self.ann, self.bob, eve):
            client.send(kinds.SUBSCRIBE, "room")

    def publish(self, client):
        return client.reply_to(client.send(kinds.PUBLISH, "room"))

    def test_limit_is_shared_by_the_realms_clients(self):
        self.assertEqual(self.publish(self.ann).get(kinds.REACHED), 3)
        error = self.publish(self.bob)
        self.assertEqual(error.get(kinds.ERROR_NAME), "limit")
        self.assertTrue(error.get(kinds.TEMPORARY))

    def test_rejected_publications_are_not_charged(self):
        for _ in range(10):
            self.publish(self.ann)
        self.core.pass_time(1.1)
        self.assertEqual(self.publish(self.ann).kind, kinds.REPLY)

    def test_other_realm_is_not_affected(self):
        self.publish(self.ann)
        self.assertEqual(self.publish(self.core.connect("joe", realm="other")).kind, kinds.REPLY)

    def test_broadcast_is_charged(self):
        self.ann.send(kinds.PUSH, "news", all=True)
        self.assertEqual(self.publish(self.ann).kind, kinds.ERROR)

    def test_run_does_not_bypass_the_limit(self):
        listener = ListenerHarness()
        listener.listener_context.gate = self.core.gate
        transport = listener.connect()
        transport.feed(binary_stream(write(kinds.HELLO, Hello(user="joe")), write(kinds.SUBSCRIBE, {}, 1, "room")))
        transport.feed(encode_stream(publication("room")) * 5)
        self.assertEqual(len(self.ann.receive(kinds.EVENT)), 1)
