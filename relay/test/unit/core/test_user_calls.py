"""Tests which session gets a call to a user who has sessions on several nodes."""

from relay.test.support.clusters.migration import MigratingClient, RaceTestCase
from relay.wire import kinds


class DisconnectedSessionTests(RaceTestCase):
    """The user has a disconnected session on node 1, and another session on node 2."""

    def setUp(self):
        super().setUp()
        self.other = MigratingClient(self.all, 2, "ann").client
        self.ann.disconnect()

    def call_from(self, node):
        caller = self.all.connect(node, "caller")
        self.all.settle(0.1)
        caller.send(kinds.PULL, "work", b"x", user="ann")
        self.all.settle(0.1)

    def assert_call_waits(self, caller_node):
        self.other.disconnect()
        self.call_from(caller_node)
        waiting = self.all.cores[1].hub.sessions[self.ann.welcome.session]
        self.assertEqual(len(waiting.incoming_calls), 1)

    def test_disconnected_local_session_is_passed_over(self):
        self.call_from(1)
        self.assertEqual(self.bodies(self.other, kinds.PULL), [b"x"])

    def test_disconnected_remote_session_is_passed_over(self):
        self.call_from(3)
        self.assertEqual(self.bodies(self.other, kinds.PULL), [b"x"])

    def test_call_waits_locally_if_no_session_is_connected(self):
        self.assert_call_waits(caller_node=1)

    def test_call_waits_remotely_if_no_session_is_connected(self):
        self.assert_call_waits(caller_node=3)
