"""Tests when a message counts as having reached every node, and what the API and the broker sources do otherwise."""

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.messages import MessageOperations
from relay.admin.handlers.router_requests import RouterRequester
from relay.admin.schema import messages
from relay.bridges.brokers.from_broker import RecordImporter
from relay.bridges.brokers.interfaces import KINDS, BrokerRecord
from relay.config.bridges import Source
from relay.internode.reachability import REJOIN_S
from relay.test.support.clusters.reachability import FORGET_S, ReachabilityCluster
from relay.wire import kinds


class ReachabilityTestCase(SynchronousTestCase):
    """Node 1 sends. ``ann`` subscribes to ``news`` there, and ``bob`` on node 2."""

    def setUp(self):
        self.cluster = ReachabilityCluster()
        self.core = self.cluster.cores[1]
        self.reachability = self.core.hub.reachability
        self.ann = self.subscribe(1, "ann")
        self.bob = self.subscribe(2, "bob")

    def subscribe(self, node, user):
        client = self.cluster.connect(node, user)
        client.send(kinds.SUBSCRIBE, "news")
        self.cluster.settle(1)
        client.inbox.clear()
        return client

    def stall_link(self):
        self.cluster.transports[1].held.add(2)

    def resume_link(self):
        self.cluster.transports[1].held.clear()
        self.cluster.transports[1].carry(2)
        self.cluster.settle(1)


class CountTests(ReachabilityTestCase):
    def test_lost_peer_counts_until_it_returns(self):
        self.cluster.partition(2)
        self.assertEqual(self.reachability.count_unreachable(), 1)

        self.cluster.join(2)
        self.cluster.settle()
        self.assertEqual(self.reachability.count_unreachable(), 0)

    def test_crashed_peer_is_forgotten(self):
        self.cluster.kill(2)
        self.cluster.settle(FORGET_S + 1)
        self.assertEqual(self.reachability.count_unreachable(), 0)

    def test_stopped_peer_does_not_count(self):
        self.cluster.cores[2].hub.reachability.announce_departure()
        self.cluster.settle()
        self.cluster.kill(2)
        self.assertEqual(self.reachability.count_unreachable(), 0)

    def test_peer_is_awaited_after_a_long_outage(self):
        self.cluster.cut_off = {1, 2}
        self.cluster.partition(2)
        self.cluster.settle(2 * FORGET_S)
        self.cluster.cut_off = set()
        self.cluster.settle(FORGET_S - 2)
        self.assertEqual(self.reachability.count_unreachable(), 1)

    def test_peer_that_is_known_to_run_is_not_forgotten(self):
        self.cluster.messages[1].remote_nodes.is_partitioned = lambda: True
        self.cluster.partition(2)
        self.cluster.settle(2 * FORGET_S)
        self.assertEqual(self.reachability.count_unreachable(), 1)

    def test_node_that_was_cut_off_waits_briefly_for_unknown_peers(self):
        cluster = ReachabilityCluster(nodes=1)
        reachability = cluster.cores[1].hub.reachability
        cluster.cut_off = {1, 2}
        cluster.settle(2)
        cluster.cut_off = set()
        self.assertEqual(reachability.count_unreachable(), 1)

        cluster.settle(REJOIN_S + 1)
        self.assertEqual(reachability.count_unreachable(), 0)


class ApiTests(ReachabilityTestCase):
    def execute(self, operation, needs_all_nodes=False, **fields):
        dispatcher = AdminDispatcher(self.core.clock)
        MessageOperations(dispatcher, self.core.hub, self.core.router, RouterRequester(self.core.hub))
        caller = Caller(name="test", needs_all_nodes=needs_all_nodes)
        result = Deferred.fromCoroutine(dispatcher.execute(operation, operation.request(**fields), caller))
        self.cluster.settle(0.2)
        return result

    def test_complete_publication_is_not_marked(self):
        result = self.successResultOf(self.execute(messages.PUBLISH, channel="news"))
        self.assertEqual((result.reached, result.unsure), (2, 0))

    def test_partial_publication_is_marked(self):
        self.cluster.partition(2)
        result = self.successResultOf(self.execute(messages.PUBLISH, channel="news"))
        self.assertEqual((result.reached, result.unsure), (1, 1))

    def test_publication_that_a_full_link_drops_is_marked(self):
        self.stall_link()
        self.execute(messages.PUBLISH, channel="news", text="x" * 9000)
        result = self.successResultOf(self.execute(messages.PUBLISH, channel="news", text="x" * 9000))
        self.assertEqual(result.unsure, 1)

    def test_partial_broadcast_is_marked(self):
        self.cluster.partition(2)
        result = self.successResultOf(self.execute(messages.BROADCAST, channels=("news", "sport")))
        self.assertEqual(result.unsure, 2)

    def test_user_of_an_unreachable_node_is_not_reported_as_offline(self):
        self.cluster.partition(2)
        result = self.successResultOf(self.execute(messages.PUSH, name="note", user="bob"))
        self.assertEqual((result.addressed, result.unsure), (0, 1))

    def test_offline_user_is_reported(self):
        self.failureResultOf(self.execute(messages.PUSH, name="note", user="eve"), errors.NoReceiver)

    def test_outbox_sends_nothing_while_a_node_is_unreachable(self):
        self.cluster.partition(2)
        self.failureResultOf(self.execute(messages.PUBLISH, needs_all_nodes=True, channel="news"), errors.Unavailable)
        self.assertEqual(self.ann.inbox, [])

    def test_outbox_fails_if_the_link_breaks_under_the_message(self):
        self.stall_link()
        result = self.execute(messages.PUSH, needs_all_nodes=True, name="note", user="bob")
        self.cluster.partition(2)
        self.cluster.settle()
        self.failureResultOf(result, errors.Unavailable)

    def test_outbox_waits_for_a_slow_node(self):
        self.stall_link()
        result = self.execute(messages.PUBLISH, needs_all_nodes=True, channel="news")
        self.cluster.settle(3)
        self.assertNoResult(result)

        self.resume_link()
        self.successResultOf(result)


class BrokerSourceTests(ReachabilityTestCase):
    def deliver(self, value=b"1", **settings):
        config = Source(name="source", topic="t", **settings)
        importer = RecordImporter(config, 0, KINDS["nats"], self.core.hub, self.core.node, self.core.router)
        result = importer.deliver(BrokerRecord("t", value))
        self.cluster.settle(0.2)
        return result

    def test_publication_waits_for_an_unreachable_node(self):
        self.cluster.partition(2)
        self.assertRaises(errors.Unavailable, self.deliver, channel="news")
        self.assertEqual(self.ann.inbox, [])

    def test_push_without_an_inbox_waits_for_an_unreachable_node(self):
        self.cluster.partition(2)
        self.assertRaises(errors.Unavailable, self.deliver, user="bob", inbox=False)

    def test_core_nats_does_not_wait(self):
        self.cluster.partition(2)
        self.deliver(channel="news", jetstream=False)
        self.assertEqual(len(self.ann.inbox), 1)

    def test_core_nats_does_not_wait_for_a_slow_node(self):
        self.stall_link()
        self.assertIsNone(self.deliver(channel="news", jetstream=False))

    def test_publication_waits_for_a_congested_link(self):
        self.stall_link()
        self.deliver(b"x" * 6000, channel="news")
        self.assertRaises(errors.Unavailable, self.deliver, channel="news")

    def test_record_is_finished_once_it_has_arrived(self):
        self.stall_link()
        result = self.deliver(channel="news")
        self.assertNoResult(result)

        self.resume_link()
        self.successResultOf(result)
        self.assertEqual(len(self.bob.inbox), 1)

    def test_record_fails_if_the_link_breaks_and_returns(self):
        self.stall_link()
        result = self.deliver(channel="news")
        self.cluster.partition(2)
        self.cluster.join(2)
        self.resume_link()
        self.failureResultOf(result, errors.Unavailable)
