"""Checks that work which involves several nodes leaves no reference cycles."""

from relay.test.support.clusters.stored_session_case import StoredSessionCase
from relay.test.support.repetitions.census import Census
from relay.test.support.repetitions.exemptions import is_exempt
from relay.wire import kinds


class CycleTests(StoredSessionCase):
    maxDiff = None

    def setUp(self):
        self.listeners = []
        self.begin()
        for node in self.all.cores:
            self.all.share_journal(node)
        self.census = self.enterContext(Census(caches=()))

    def connected(self, node, name, **more):
        client = super().connected(node, name, **more)
        self.listeners.append(client.node)  # Each client has its own listener, which must not become garbage.
        return client

    def assert_no_cycles(self):
        self.all.run(5)
        self.assertEqual([cycle for cycle in self.census.collect_cycles() if not is_exempt(cycle)], [])

    def test_claim_of_a_device(self):
        self.connected(1, "ann")
        self.assert_no_cycles()

    def test_query_of_presence(self):
        for node in (1, 2):
            client = self.all.messages.connect(node, f"user{node}")
            seq = client.send(kinds.SUBSCRIBE, "lobby", {"presence": True})
            self.all.run(0.5)
            self.assertIn(b"user1", client.reply_to(seq).body)
        self.assert_no_cycles()

    def test_stored_session_that_ends(self):
        self.subscribe_and_disconnect("ann", node=1)
        self.connected(1, "ann", clean=True)
        self.assert_no_cycles()

    def test_stored_session_that_moves(self):
        self.subscribe_and_disconnect("ann", node=1)
        self.connected(3, "ann", clean=False)
        self.all.until(lambda: not self.all.cores[1].hub.migrations.departed)
        self.assertEqual(self.holders("ann"), [3])
        self.assert_no_cycles()
