"""Tests that the copy of a session on a node that was cut off does not replace the one that the majority has."""

from relay.test.support.clusters.stored_session_case import StalledLinkCase
from relay.test.support.fixtures.mqtt import MqttNode, publish, subscribe


class MigratingCopyTests(StalledLinkCase):
    """``ann`` leaves node 1 while that is cut off, continues on node 2, subscribes there, and leaves again."""

    def setUp(self):
        self.begin()
        ann = self.connected(1, "ann", clean=False)
        self.cut_off()
        self.all.run(1)
        ann.lose()
        (self.outdated,) = self.all.cores[1].hub.sessions.values()

        ann = self.connected(2, "ann", clean=False)
        self.exchange(ann, subscribe(1, "new", options=1))
        ann.lose()
        self.all.run(0.2)

    def assert_subscription_is_kept(self):
        self.exchange(self.bob, publish("new", b"kept", 1, 1))
        self.assertEqual(self.payloads(self.connected(2, "ann", clean=False)), [b"kept"])

    def test_copy_that_a_delayed_request_has_started_to_move(self):
        self.mend_messages()
        self.all.until(lambda: self.outdated.migration)
        self.mend_raft()
        self.all.run(8)
        self.assertEqual(self.holders("ann"), [2])
        self.assert_subscription_is_kept()

    def test_copy_that_has_left_while_one_of_its_writes_awaits_a_retry(self):
        self.mend_messages()
        self.all.run(3)
        ann = MqttNode(core=self.all.cores[3]).client("ann", clean=False)
        self.all.until(lambda: self.all.cores[1].hub.migrations.departed)

        # The retry falls after node 1 has learned of the adoption, and before it has released the copy.
        replicated = self.all.cores[1].sessions.persistence.replicated
        lost = []
        replicated._store.on_lost.append(lost.append)
        self.mend_raft()
        self.all.until(lambda: lost)
        self.outdated.persistent.rewrite()
        self.all.run(8)
        self.assertEqual(replicated._released, set())

        ann.lose()
        self.all.run(1)
        self.assert_subscription_is_kept()
