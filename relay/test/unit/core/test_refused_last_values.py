"""Tests that a last value for which the node's store has no room does not replace the stored one."""

from twisted.trial.unittest import SynchronousTestCase

from relay.errors import Full
from relay.interfaces.records import LastValue
from relay.test.support.fixtures.last_values import (
    FakeLastValueStore,
    core_with_last_values,
    publish_retained,
    request_last_values,
)
from relay.test.support.fixtures.views import Viewer
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message

NO_ROOM = "the store is full"


class RefusedValueTests(SynchronousTestCase):
    def setUp(self):
        self.disk = FakeLastValueStore()
        self.core = core_with_last_values(self.disk)
        self.table = self.core.router.last_values
        self.ann = self.core.connect("ann")
        self.retain("door", b"1")
        self.disk.complete_writes()
        self.viewer = Viewer(self.core.connect("bob"), "*")
        self.viewer.open()

    def retain(self, channel, body):
        publish_retained(self.core.connect("device"), channel, body)
        self.core.clock.advance(0)

    def assert_values(self, expected):
        self.viewer.ask(immediate=True)
        self.assertEqual(self.viewer.values, expected)
        self.assertEqual(request_last_values(self.core, self.ann, "*")[0], expected)

    def test_full_store_refuses_a_value_before_any_view_has_it(self):
        self.disk.lack_of_room = NO_ROOM
        publish_retained(self.ann, "door", b"2")
        (answer,) = self.ann.receive()
        self.assertIn(NO_ROOM.encode(), answer.body)
        self.assert_values({"door": b"1"})

    def test_full_store_accepts_a_deletion(self):
        self.disk.lack_of_room = NO_ROOM
        self.retain("door", b"")
        self.assert_values({})

    def test_failed_write_returns_to_the_stored_values(self):
        self.retain("door", b"2")
        self.retain("window", b"2")
        self.disk.complete_writes(Full(NO_ROOM))
        self.assert_values({"door": b"1"})

    def test_failed_write_keeps_an_equal_value_that_was_published_later(self):
        self.retain("door", b"2")
        _, done = self.disk.waiting.pop()
        self.retain("door", b"2")
        done(Full(NO_ROOM))
        self.assert_values({"door": b"2"})

    def write_for_another_worker(self, event, error):
        self.table.writer.keep([LastValue("default", event.name, encode_frame(event), 1)], lambda error: None)
        self.disk.complete_writes(error)

    def test_failed_write_of_another_worker_keeps_a_newer_value(self):
        self.retain("door", b"3")
        self.disk.waiting.clear()
        self.write_for_another_worker(Message(kinds.EVENT, "door", b"2"), Full(NO_ROOM))
        self.assert_values({"door": b"3"})

    def test_reverted_value_returns_when_another_worker_has_stored_it_after_all(self):
        self.retain("door", b"2")
        event = self.table.get("default", "door").event
        self.disk.complete_writes(Full(NO_ROOM))
        self.write_for_another_worker(event, None)
        self.assert_values({"door": b"2"})
