"""A node that is cut off acknowledges nothing that a new stored subscriber elsewhere would miss."""

from twisted.internet.task import LoopingCall

from relay.core.journal.freshness import GRACE_S
from relay.test.support.clusters.reachability import add_reachability
from relay.test.support.clusters.stored_session_case import StoredSessionCase
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.mqtt import PUBACK, SUBACK, publish, subscribe
from relay.wire import kinds


class FreshnessTests(StoredSessionCase):
    """``bob`` has a clean session on node 2."""

    def setUp(self):
        self.begin()
        for node, core in self.all.cores.items():
            self.all.share_queues(node)
            polls = LoopingCall(add_reachability(core, self.all.messages.messages[node]).poll)
            polls.clock = core.clock
            polls.start(1)
        self.all.run(1)

    def time_subscription(self):
        """Subscribe a stored session to a new topic, and return how long SUBACK takes."""
        ann = self.connected(1, "ann", clean=False)
        began_s = self.all.messages.clock.seconds()
        ann.send_raw(subscribe(1, "t", options=1))
        self.assertEqual(self.all.until(ann.receive), [(SUBACK, 1, 1)])
        return self.all.messages.clock.seconds() - began_s

    def is_acknowledged(self, client):
        return self.exchange(client, publish("t", b"x", 1, 1)) == [(PUBACK, 1, 0)]

    def test_subscription_is_quick_without_a_fault(self):
        self.assertLess(self.time_subscription(), 1)

    def test_node_that_is_cut_off_refuses_by_the_time_of_suback(self):
        self.all.partition(2)
        self.time_subscription()
        self.assertFalse(self.is_acknowledged(self.bob))

    def test_refusals_end_with_the_partition(self):
        self.all.partition(2)
        self.all.run(GRACE_S + 1)
        self.all.join(2)
        self.all.run(GRACE_S + 10)
        self.assertTrue(self.is_acknowledged(self.bob))

    def test_majority_goes_on(self):
        self.all.kill(1)
        for _ in range(15):
            self.all.run(1)
            self.assertTrue(self.is_acknowledged(self.bob))

    def test_client_that_learns_of_unsure_nodes_goes_on(self):
        carl = FakeClient(self.all.cores[2])
        carl.send(kinds.HELLO, "", {"user": "carl"}, seq=0)
        self.all.run(0.1)
        self.all.partition(2)
        self.all.run(GRACE_S + 1)
        self.assertEqual(carl.reply_to(carl.send(kinds.PUBLISH, "t", b"x")).kind, kinds.REPLY)

    def hold_synchronization(self, node):
        """Keep a node from confirming that its filters are current, until the returned list is emptied."""
        core = self.all.cores[node]
        synchronize = core.hub.shared_tables.synchronize
        holds = [node]

        async def synchronize_when_released():
            while holds:
                await core.hub.wheel.sleep(0.1)
            await synchronize()

        self.patch(core.hub.shared_tables, "synchronize", synchronize_when_released)
        return holds

    def test_node_that_returns_while_the_others_are_asked_is_asked_too(self):
        ann = self.connected(1, "ann", clean=False)
        self.all.partition(2)
        self.all.run(GRACE_S + 1)
        returning = self.hold_synchronization(2)
        slow = self.hold_synchronization(3)
        ann.send_raw(subscribe(1, "t", options=1))
        self.all.run(0.4)  # The question to node 3 must not time out.

        self.all.join(2)
        self.all.until(lambda: not self.all.cores[1].hub.reachability.count_unreachable())
        slow.clear()
        self.all.run(1)
        self.assertEqual(ann.receive(), [])

        returning.clear()
        self.assertEqual(self.all.until(ann.receive), [(SUBACK, 1, 1)])
