"""Tests for an in-memory store that has reached its limits."""

import gc

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.config.store import Store
from relay.errors import Full
from relay.interfaces.records import HistoryAppend, HistoryQuery, Retention
from relay.store.factory import StoreFactory
from relay.store.memory.history import ChannelLog
from relay.store.quota import OVERHEAD_BYTES
from relay.test.support.fixtures.history import core_with_history
from relay.wire import kinds
from relay.wire.message import Message

SIZE = 100_000
UNLIMITED = Retention()


def count_instances(cls):
    return sum(type(instance) is cls for instance in gc.get_objects())


class EvictionTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.create_store()

    def create_store(self, **settings):
        """Create a store with room for four publications."""
        options = Store(memory_bytes_max=4 * SIZE + SIZE // 2, **settings)
        self.stores = StoreFactory(options, "", self.clock, self.clock.seconds)
        self.history = self.stores.history_memory

    def publish(self, channel, realm="r", size=SIZE):
        self.clock.advance(1)
        now_ms = int(self.clock.seconds() * 1000)
        append = HistoryAppend(realm, channel, bytes(size - OVERHEAD_BYTES), now_ms, UNLIMITED)
        self.history.append([append], lambda batch: None)
        return append.error

    def offsets(self, channel, realm="r"):
        pages = []
        self.history.read(HistoryQuery(realm, channel, limit=100), pages.append)
        return [publication.offset for publication in pages[0].publications]

    def test_oldest_publications_of_largest_realm_are_evicted(self):
        self.publish("a", realm="small")
        for channel in "ababc":
            self.assertIsNone(self.publish(channel))
        self.assertEqual([self.offsets(channel) for channel in "abc"], [[2], [2], [1]])

        self.publish("a", realm="small")
        self.assertEqual(self.offsets("a", realm="small"), [1, 2])
        self.assertEqual([self.offsets(channel) for channel in "abc"], [[], [2], [1]])
        self.assertEqual(self.stores.evictions, 3)

    def test_emptied_channel_is_evicted_again_however_it_is_refilled(self):
        for refill in (
            lambda: self.publish("a"),
            lambda: self.history.keep("r", Message(kinds.EVENT, "a"), 1, UNLIMITED),
        ):
            refill()
            self.assertEqual(len(self.offsets("a")), 1)
            for _ in range(6):
                self.publish("b")
            self.assertEqual(self.offsets("a"), [])
            self.history.purge("r", "b", self.assertIsNone)

    def test_history_received_from_another_node_is_evicted(self):
        self.history = self.stores.transferable_history(self.clock.seconds)
        for _ in range(4):
            self.publish("a")
        chunks = list(self.history.export_chunks())

        self.create_store()
        received = self.stores.transferable_history(self.clock.seconds)
        for chunk in chunks:
            received.import_chunk(chunk)
        self.assertIsNone(self.publish("b"))
        self.history = received
        self.assertEqual(self.offsets("a"), [2, 3, 4])

    def test_publication_that_cannot_fit_evicts_nothing(self):
        for settings, size in (({}, 5 * SIZE), ({"realm_bytes_max": 2 * SIZE}, 4 * SIZE)):
            self.create_store(**settings)
            self.publish("a")
            self.assertIsInstance(self.publish("a", size=size), Full)
            self.assertEqual(self.offsets("a"), [1])

    def test_deleted_channels_are_released(self):
        self.publish("kept")
        before = count_instances(ChannelLog)
        for _ in range(50):
            self.publish("a")
            self.history.purge("r", "a", self.assertIsNone)
        self.assertLessEqual(count_instances(ChannelLog), before + 1)

    def test_refusals_are_freed_without_the_cycle_collector(self):
        self.create_store(realm_bytes_max=1)
        core = core_with_history()
        core.memory = self.history
        gc.disable()
        self.addCleanup(gc.enable)

        before = count_instances(Full)
        refusals = 0
        for flags in (0, 0, kinds.NO_ECHO):
            try:
                core.node.publish("default", Message(kinds.PUBLISH, "mem.a", flags=flags))
            except Full:
                refusals += 1
        self.assertEqual(refusals, 3)
        self.assertEqual(count_instances(Full), before)
