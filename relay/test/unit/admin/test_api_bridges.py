"""Tests for listing the state and backlog of broker bridges."""

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.fanout.merge import merge_replies, set_origin
from relay.bridges.brokers.exclusive import ExclusiveSource
from relay.config import Config
from relay.config.bridges import Bridge, Sink, Source
from relay.node.assembly import service_classes
from relay.node.bridges.brokers import BridgeService
from relay.node.core import CoreService
from relay.node.health import HealthService
from relay.node.service import NodeServices
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.queue import QueueCore

BRIDGE = Bridge(
    kind="nats",
    servers=("127.0.0.1:4222",),  # The bridges are never started.
    sources=(Source(name="orders", topic="orders.>", channel="orders", realm="shop"),),
    sinks=(Sink(name="mail", queue="mails", topic="mail.out"),),
)


class BridgeListTests(SynchronousTestCase):
    def setUp(self):
        config = Config(data=self.mktemp(), bridges=(BRIDGE,))
        self.node = NodeServices(config, Core().clock, service_classes(config))
        self.core = self.node[CoreService]
        self.core.hub.resolve_collaborators()
        (self.sink,) = self.node[BridgeService]._sinks

    def page(self, realm="", **request):
        listing = self.core.dispatcher.execute_by_name("bridge.list", request, realm)
        return self.successResultOf(Deferred.fromCoroutine(listing))

    def test_sources_and_sinks_are_paged_by_name(self):
        first = self.page(limit=1)
        rows = first.bridges + self.page(after=first.next).bridges
        self.assertEqual([(row.bridge, row.direction) for row in rows], [("mail", "sink"), ("orders", "source")])

    def test_caller_sees_only_its_realm(self):
        self.assertEqual([row.bridge for row in self.page("shop").bridges], ["orders"])

    def test_backlog_of_a_queue_sink_is_its_queue(self):
        registry = self.core.router.queues.registry
        registry.open(QueueCore().queue_store, [])
        registry.get("default", "mails").waiting = 3
        self.assertEqual([row.waiting for row in self.page(search="MAIL").bridges], [3])

    def test_bridge_is_down_if_one_node_is_and_names_that_node(self):
        self.sink.up = True
        connected = set_origin(self.page(search="mail"), "1")
        self.sink.up = False
        self.sink.error = "connection refused"
        (row,) = merge_replies([connected, set_origin(self.page(search="mail"), "2")]).bridges
        self.assertEqual((connected.bridges[0].state, row.state, row.nodes), ("up", "down", ("1", "2")))
        self.assertEqual([(outage.node, outage.error) for outage in row.outages], [("2", "connection refused")])

    def test_waiting_retry_is_shown_instead_of_a_lost_connection(self):
        (source,) = self.node[BridgeService]._sources
        source.error = "connection lost"
        self.patch(source, "retry_reason", lambda: "Redis is down")
        (row,) = self.page(search="orders").bridges
        self.assertEqual((row.state, row.outages[0].error), ("stalled", "messages wait for a retry: Redis is down"))

    def test_lost_shared_session_points_to_the_other_nodes(self):
        sources = self.node[BridgeService]._sources
        source = sources[0] = ExclusiveSource(sources[0].config, sources[0].params, None, None, None, self.core.hub)
        source.error = "connection lost (Unspecified error)"
        self.assertIn("as when Redis is down", self.page(search="orders").bridges[0].outages[0].error)

    def ended_problems_after(self, outage_s):
        health = self.node[HealthService]
        health.tick(0)
        self.assertEqual(health.current_problems(), [])
        self.sink.mark_healthy()
        health.tick(outage_s)
        return [(problem.kind, problem.message) for problem in health.ended_problems()]

    def test_outage_is_listed_among_the_ended_problems(self):
        self.sink.error = "connection refused"
        self.assertEqual(self.ended_problems_after(20), [("bridge", "nats sink mail is down: connection refused")])

    def test_quick_reconnection_is_not_a_problem(self):
        self.sink.error = "connection lost"
        self.assertEqual(self.ended_problems_after(1), [])

    def test_first_connection_is_not_a_problem(self):
        self.assertEqual(self.ended_problems_after(20), [])
