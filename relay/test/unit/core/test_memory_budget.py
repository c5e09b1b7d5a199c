"""Tests for what a node sheds when its buffers exceed the memory budget, and for spilling offline messages."""

from __future__ import annotations

import os

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, StoredSessions
from relay.core.overload import OverloadAction
from relay.core.sessions.memory_budget import INTERVAL_S, OUT_OF_MEMORY, MemoryBudget
from relay.core.sessions.spill import HOLDERS_MAX, SpilledMessage
from relay.errors import Full
from relay.test.support.clusters.migration import RaceTestCase
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.listener import ListenerHarness, binary_stream
from relay.test.support.fixtures.mqtt import MqttNode
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.wire import kinds
from relay.wire.handshake import write

BUDGET_BYTES = 1_000_000
BODY_BYTES = 100_000


class BudgetTestCase(SynchronousTestCase):
    def start_core(self, config=None):
        self.core = Core(config)
        self.core.hub.buffer_bytes_max = BUDGET_BYTES
        self.resident_bytes = BUDGET_BYTES
        MemoryBudget(self.core.gate, lambda: self.resident_bytes).start()

    def grow_process(self):
        self.resident_bytes += BUDGET_BYTES
        self.core.pass_time(0.25)

    def actions(self):
        return {action: count for action, count in self.core.hub.overload.counts.items() if count}


class SheddingTests(BudgetTestCase):
    def setUp(self):
        self.start_core()
        self.listener = ListenerHarness()
        self.listener.listener_context.gate = self.core.gate
        self.publisher = self.core.connect("publisher")

    def subscribe(self, channel, is_reading=False, features=()):
        transport = self.listener.connect()
        hello = write(kinds.HELLO, {"features": features})
        transport.feed(binary_stream(hello, write(kinds.SUBSCRIBE, {}, name=channel)))
        self.listener.turn()
        transport.clear()
        if not is_reading:
            transport.producer.pauseProducing()
        return transport

    def publish(self, channel, count):
        for _ in range(count):
            self.publisher.send(kinds.PUBLISH, channel, bytes(BODY_BYTES))
        self.listener.turn()

    def test_shed_client_gets_the_reason_instead_of_its_backlog(self):
        client = self.subscribe("a")
        self.publish("a", 11)
        self.grow_process()
        self.assertIn(OUT_OF_MEMORY.encode(), client.value())
        self.assertLess(len(client.value()), BODY_BYTES)
        self.assertEqual(self.actions(), {OverloadAction.DISCONNECTED: 1})

    def test_stalled_client_is_shed_before_a_larger_backlog(self):
        stalled = self.subscribe("a")
        self.publish("a", 4)
        self.grow_process()
        self.core.pass_time(1)

        lagging = self.subscribe("b")
        self.publish("b", 7)
        self.grow_process()
        self.assertEqual((stalled.ended, lagging.ended), ("half", ""))

    def test_stalled_client_is_shed_at_half_the_budget(self):
        client = self.subscribe("a")
        self.publish("a", 6)
        self.grow_process()
        self.assertEqual(client.ended, "")
        self.core.pass_time(1)
        self.assertEqual(client.ended, "half")

    def test_broadcast_is_counted_once(self):
        for _ in range(20):
            self.subscribe("a")
        self.publish("a", 8)
        self.grow_process()
        self.assertApproximates(self.core.hub.metrics.buffer_bytes, 8 * BODY_BYTES, BODY_BYTES / 5)
        self.assertEqual(self.actions(), {})

    def test_full_transport_is_aborted(self):
        client = self.subscribe("a")
        client.unsent = 2 * BUDGET_BYTES
        self.grow_process()
        self.assertEqual(client.ended, "aborted")

    def test_reading_client_loses_only_its_resume_buffer(self):
        clients = [self.subscribe(channel, is_reading=True, features=["resume"]) for channel in "ab"]
        self.publish("a", 6)
        self.publish("b", 6)
        self.grow_process()
        self.assertEqual([client.ended for client in clients], ["", ""])
        self.assertEqual(self.actions(), {OverloadAction.RESUME_BUFFER_DROPPED: 1})

    def test_largest_detached_session_ends(self):
        for channel in "ab":
            self.subscribe(channel, features=["resume"]).lose()
        self.publish("a", 4)
        self.publish("b", 8)
        self.grow_process()
        self.assertEqual(list(self.core.hub.realms["default"].channels), ["a"])

    def test_buffers_are_measured_even_if_the_process_does_not_grow(self):
        self.grow_process()
        client = self.subscribe("a")
        self.publish("a", 11)
        self.core.pass_time(INTERVAL_S)
        self.assertEqual(client.ended, "half")

    def test_mqtt_client_that_does_not_acknowledge_is_shed(self):
        node = MqttNode(core=self.core, in_flight_max=1)
        client = node.connected("device")
        client.subscribe("a", options=1)
        publisher = node.connected("backend")
        for _ in range(15):
            publisher.publish("a", bytes(BODY_BYTES), qos=1)
        self.grow_process()
        self.assertEqual((client.ended, publisher.ended), (True, False))


class SpillTests(BudgetTestCase):
    def setUp(self):
        self.directory = self.mktemp()
        os.mkdir(self.directory)
        self.store = FakeSessionStore()
        self.start_node()
        self.add_offline_device("device", "own", "all")

    def start_node(self):
        self.start_core(Config(data=self.directory, stored_sessions=StoredSessions(session_bytes_max=2_050_000)))
        self.node = MqttNode(self.store, core=self.core)
        self.publisher = self.node.connected("backend")

    def add_offline_device(self, name, *topics):
        device = self.node.connected(name, clean=False)
        device.subscribe(*topics, options=1)
        device.lose()

    def publish(self, numbers, topic="own", size=BODY_BYTES):
        for number in numbers:
            self.publisher.publish(topic, bytes([number]) * size, qos=1)

    def count_spilled(self):
        session = self.core.hub.realms["default"].devices["", "device"]
        return sum(isinstance(message, SpilledMessage) for message in session.unacked)

    def assert_device_receives(self, numbers):
        _connack, *publications = self.node.client("device", clean=False).receive()
        self.assertEqual([publication.payload[0] for publication in publications], list(numbers))

    def test_spilled_and_later_messages_arrive_in_order(self):
        self.publish(range(12))
        self.grow_process()
        self.publish([12])
        self.assertEqual(self.count_spilled(), 12)
        self.assert_device_receives(range(13))

    def test_broadcast_stays_in_memory_and_keeps_its_place(self):
        for number in range(HOLDERS_MAX):
            self.add_offline_device(f"other{number}", "all")
        self.publish([0], size=10)
        self.publish([1], topic="all")
        self.publish(range(2, 14))
        self.grow_process()
        self.assertEqual(self.count_spilled(), 13)
        self.assert_device_receives(range(14))

    def test_session_limit_counts_spilled_messages(self):
        for numbers in (range(12), range(12, 24)):
            self.publish(numbers)
            self.grow_process()
        self.assertEqual(self.count_spilled(), 20)
        self.assert_device_receives(range(4, 24))

    def test_messages_are_spilled_during_a_restart(self):
        self.publish(range(12))
        self.start_node()
        self.assertEqual(self.count_spilled(), 12)
        self.assert_device_receives(range(12))

    def test_rewriting_a_session_stores_its_spilled_messages(self):
        self.publish(range(12))
        self.grow_process()
        self.store.failing = Full("the disk is full")
        self.publish([12])
        self.store.failing = None
        self.publisher = self.node.connected("backend")  # The failure has disconnected it.
        self.publish([13])

        self.start_node()
        self.assert_device_receives(range(14))

    def test_messages_stay_in_memory_if_the_disk_fails(self):
        os.rmdir(self.directory)
        self.publish(range(12))
        self.grow_process()
        self.assertEqual(self.actions(), {OverloadAction.SPILL_FAILED: 1})
        self.assert_device_receives(range(12))

    def test_sessions_that_are_adopted_separately_share_a_broadcast(self):
        self.add_offline_device("other", "all")
        self.publish([1], topic="all")
        records = self.store.take()
        for record in records:
            # A cluster and Redis read a copy of the frame for each session.
            record.messages[:] = [(position, bytes(bytearray(frame))) for position, frame in record.messages]

        self.store = FakeSessionStore()
        self.start_node()
        first, second = map(self.core.sessions.persistence.restore, records)
        self.assertIs(first.unacked[-1], second.unacked[-1])


class MigratingSessionTests(RaceTestCase):
    """Ann is disconnected, and her resume buffer exceeds the budget of node 1."""

    def setUp(self):
        super().setUp()
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room")
        self.ann.disconnect()
        self.body = bytes(50_000)
        self.ask(self.bob, kinds.PUBLISH, "room", self.body)

    def apply_budget(self):
        core = self.all.cores[1]
        core.hub.buffer_bytes_max = len(self.body) // 2
        MemoryBudget(core.gate, lambda: BUDGET_BYTES).start()
        self.all.settle(0.5)

    def test_waiting_session_is_shed(self):
        self.apply_budget()
        self.assertFalse(self.ann.resume_on(2).resumed)

    def test_migrating_session_is_not_shed(self):
        release_marker = self.stall_link(3, 1)
        client = self.start_resume(2)
        self.apply_budget()
        release_marker()
        self.assertEqual(self.resumed(client), [True])
        self.assertEqual(self.ann.bodies(), [self.body])
