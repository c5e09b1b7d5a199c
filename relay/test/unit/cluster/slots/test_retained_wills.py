"""Tests that a retained will does not replace, in the cluster's log, a value that was published after it."""

from relay.core.last_values.table import LastValueTable
from relay.core.last_values.writes import WRITE_S, SharedValueWriter
from relay.test.support.clusters.stored_session_case import StoredSessionCase
from relay.test.support.fixtures.last_values import FakeLastValueStore
from relay.test.support.fixtures.mqtt import publish, subscribe
from relay.wire.binary import decode_frame


class RetainedWillTests(StoredSessionCase):
    """The will is published on node 1, whose writes the test completes. ``bob`` publishes on node 2."""

    def setUp(self):
        self.store = FakeLastValueStore()
        stores = iter((self.store, FakeLastValueStore(), FakeLastValueStore()))
        self.begin(last_values=lambda slots, hub: LastValueTable(hub, SharedValueWriter(hub, next(stores).keep)))

    def publish_will(self):
        self.connected(1, "ann", will=("status", b"offline", 1, True)).lose()
        self.all.run(WRITE_S / 4)

    def publish_birth(self):
        self.exchange(self.bob, publish("status", b"online", retain=True))

    def unfinished_writes(self):
        return [decode_frame(value.frame).body for batch, _ in self.store.waiting for value in batch]

    def test_will_is_written_at_once(self):
        self.publish_will()
        self.assertEqual(self.unfinished_writes(), [b"offline"])

    def test_will_that_passes_through_the_journal_is_written_at_once(self):
        for node in self.all.cores:
            self.all.share_journal(node)
        self.exchange(self.connected(3, "monitor", clean=False), subscribe(1, "status", options=1))
        self.all.run(1)
        self.publish_will()
        self.assertEqual(self.unfinished_writes(), [b"offline"])

    def test_value_that_arrives_during_the_write_follows_it(self):
        self.publish_will()
        self.publish_birth()
        self.assertEqual(self.unfinished_writes(), [b"offline", b"online"])

    def test_value_that_arrives_after_the_write_is_left_to_its_own_node(self):
        self.publish_will()
        self.store.complete_writes()
        self.publish_birth()
        self.all.run(2 * WRITE_S)
        self.assertEqual(self.unfinished_writes(), [])
