"""Tests which partitions of the store in Redis a node wakes, once they have all been checked."""

from twisted.internet.defer import Deferred, succeed
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.redis import Redis
from relay.config.store import Store
from relay.node.assembly import service_classes
from relay.node.redis import queues, state
from relay.node.service import NodeServices
from relay.redis.state import sessions
from relay.redis.state.poller import INTERVAL_S
from relay.test.support.fixtures.core import Core


class PartitionCase(SynchronousTestCase):
    def build_service(self):
        config = Config(data=self.mktemp(), store=Store(kind="redis"), redis=Redis())
        self.clock = Core().clock
        self.clock.getThreadPool = lambda: None
        service = NodeServices(config, self.clock, service_classes(config))[state.RedisStateService]
        service.processes.nodes = {service.processes.node}
        return service

    def rest(self, store):
        """Start only the shared timer, and record what it wakes."""
        self.partitions = list(store._maintainers)
        self.woken = []
        for partition, poller in store._maintainers.items():
            poller.wake = lambda partition=partition: self.woken.append(partition)
            self.successResultOf(Deferred.fromCoroutine(store._schedules[partition].run(lambda: succeed(None))))
        store.pollers[-1].start()
        self.clock.pump([INTERVAL_S] * 30)
        self.assertEqual(self.woken, [])

    def assert_woken(self, partitions, after_s=INTERVAL_S):
        self.clock.advance(after_s)
        self.assertEqual(self.woken, partitions)


class SessionPartitionTests(PartitionCase):
    def setUp(self):
        self.store = self.build_service()._session_store
        self.rest(self.store)

    def test_partition_with_a_session_is_woken(self):
        self.partitions[0].held.add(1)
        self.assert_woken(self.partitions[:1])

    def test_partition_with_an_unknown_holder_is_woken(self):
        self.store._with_strangers.add(self.partitions[0])
        self.assert_woken(self.partitions[:1])

    def test_all_are_woken_after_the_idle_interval(self):
        self.assert_woken(self.partitions, after_s=sessions.IDLE_INTERVAL_S)


class QueuePartitionTests(PartitionCase):
    def setUp(self):
        def build_routing(*arguments):
            self.routing = queues.RedisQueueRouting(*arguments)
            return self.routing

        self.patch(state, "RedisQueueRouting", build_routing)
        for partition in self.build_service().queues.partitions:
            partition.is_owned = True
            partition.trim_due_ms = float("inf")
        self.rest(self.routing)

    def test_used_partition_is_woken(self):
        self.partitions[0].trim_due_ms = 0
        self.assert_woken(self.partitions[:1])

    def test_released_partition_is_woken(self):
        self.partitions[0].release()
        self.assert_woken(self.partitions[:1])

    def test_all_are_woken_after_the_idle_interval(self):
        self.assert_woken(self.partitions, after_s=queues.IDLE_INTERVAL_S)
