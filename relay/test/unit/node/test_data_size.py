"""Compares the estimate of relay's own data with the memory that the data really takes."""

import tracemalloc

from twisted.trial.unittest import SynchronousTestCase

from relay.node.process.data_size import DataSize
from relay.store.factory import StoreFactory
from relay.test.support.fixtures.history import core_with_history
from relay.wire import kinds

COUNT = 500
BODY = b"x" * 128


class EstimateTests(SynchronousTestCase):
    def setUp(self):
        self.core = core_with_history()
        self.stores = StoreFactory(self.core.config.store, self.mktemp(), self.core.clock, self.core.hub.unix_time)
        self.core.memory = self.stores.history_memory
        self.client = self.core.connect("ann")

    def assert_estimated(self, kind, name, body=None, **options):
        """Send many requests, and check that the estimate is within a factor of two of what they leave."""
        self.addCleanup(tracemalloc.stop)
        tracemalloc.start()
        for number in range(COUNT):
            self.client.send(kind, name.format(number), body, **options)
            self.client.receive()
        used_bytes, _ = tracemalloc.get_traced_memory()

        estimate = DataSize(self.core.hub, self.core.router.last_values, self.stores).total_bytes()
        self.assertGreater(estimate, used_bytes / 2)
        self.assertLess(estimate, used_bytes * 2)

    def test_subscriptions(self):
        self.assert_estimated(kinds.SUBSCRIBE, "room.{}")

    def test_patterns(self):
        self.assert_estimated(kinds.SUBSCRIBE, "site.{}.*.temperature")

    def test_histories(self):
        self.assert_estimated(kinds.PUBLISH, "mem.{}", BODY)

    def test_last_values(self):
        self.assert_estimated(kinds.PUBLISH, "devices.{}.state", BODY, flags=kinds.RETAINED)
