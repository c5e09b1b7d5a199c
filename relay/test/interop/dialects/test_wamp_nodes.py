"""Runs ``force_reregister``, disclosure and the meta API across two real nodes."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.wamp_socket import WampSocket
from relay.test.support.samples.wamp_codes import CALL, EVENT, INVOCATION, PUBLISH, REGISTER, REGISTERED, SUBSCRIBE
from relay.test.support.servers.cluster_processes import cluster
from relay.test.support.servers.redis_process import linked, sharing

HISTORY = {"channels": [{"pattern": "news", "history": {}}]}


class TwoNodesMixin:
    def join(self, node):
        client = WampSocket(node.stream)
        self.addCleanup(client.close)
        client.join()
        return client

    def test_monitor_sees_a_callee_that_is_then_replaced_from_the_other_node(self):
        first, second = self.start_nodes()
        monitor = self.join(first)
        monitor.ask(SUBSCRIBE, {}, "wamp.registration.on_register")

        old = self.join(second)
        old.ask(REGISTER, {}, "add")
        event = monitor.receive()
        session, registration = event[4]
        self.assertEqual((event[0], session), (EVENT, old.session))
        self.assertEqual(monitor.ask(CALL, {}, "wamp.registration.list_callees", [registration])[3], [[old.session]])

        new = self.join(first)
        self.assertEqual(new.ask(REGISTER, {"force_reregister": True}, "add")[0], REGISTERED)
        self.join(second).send(CALL, 1, {}, "add")
        self.assertEqual(new.receive()[0], INVOCATION)

    def test_publisher_is_disclosed_on_a_channel_with_history(self):
        first, second = self.start_nodes()
        subscriber = self.join(first)
        subscriber.ask(SUBSCRIBE, {}, "news")
        publisher = self.join(second)
        publisher.ask(PUBLISH, {"acknowledge": True, "disclose_me": True}, "news")
        self.assertEqual(subscriber.receive()[3].get("publisher"), publisher.session)


class RedisTests(TwoNodesMixin, SynchronousTestCase):
    def start_nodes(self):
        _, nodes = self.enterContext(sharing(2, {"store": {"kind": "redis"}, **HISTORY}))
        return nodes


class ClusterTests(TwoNodesMixin, SynchronousTestCase):
    def start_nodes(self):
        first, second = self.enterContext(cluster(2, **HISTORY)).nodes.values()
        first.wait_until(lambda: linked(first) == linked(second) == 1)
        return first, second
