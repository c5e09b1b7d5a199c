"""Tests that backlogs, retained messages and presence lists are paced, so that a reading client is not disconnected."""

from __future__ import annotations

import json
import tracemalloc

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Limits, QueueRule, Slow
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.listener import ListenerHarness
from relay.test.support.fixtures.mqtt import PUBACK, MqttNode, Published, ack, subscribe
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.wire import kinds


def throttle(transport):
    """Make a transport behave like a slow link: it pauses its producer after each write."""
    write = transport.io.write

    def pausing(data):
        write(data)
        if transport.producer is not None:
            transport.producer.pauseProducing()

    transport.io.write = pausing


def drain(transport):
    """Let a transport that ``throttle`` has paused accept one more write."""
    if transport.producer is not None:
        transport.producer.resumeProducing()


class MqttPacingTests(SynchronousTestCase):
    def setUp(self):
        self.node = MqttNode(FakeSessionStore(), waiting_max=50)
        self.eve = self.node.core.connect("eve")

    def read(self, client, count):
        """Read and acknowledge over a slow link until ``count`` messages have arrived, and return their topics."""
        topics = []
        for _ in range(1000):
            drain(client.transport)
            self.node.core.clock.advance(0.13)
            packets = [packet for packet in client.receive() if isinstance(packet, Published)]
            topics += [packet.topic for packet in packets]
            client.send_raw(*[ack(PUBACK, packet.id) for packet in packets])
            if len(topics) >= count or client.ended:
                break
        self.assertFalse(client.ended)
        return topics

    def publish(self, count, size, flags=0):
        for number in range(count):
            self.eve.send(kinds.PUBLISH, f"cam.{number}", b"x" * size, flags=flags, seq=0)
        return [f"cam/{number}" for number in range(count)]

    def test_full_offline_queue(self):
        client = self.node.connected(clean=False)
        client.subscribe("cam/#", options=1)
        client.lose()
        topics = self.publish(104, 100_000)
        client = self.node.client(clean=False)
        throttle(client.transport)
        self.assertEqual(self.read(client, 104), topics)

    def test_messages_that_waited_for_the_store(self):
        client = self.node.connected(clean=False)
        client.subscribe("cam/#", options=1)
        throttle(client.transport)
        topics = self.publish(30, 100_000)
        self.assertEqual(self.read(client, 30), topics)

    def test_many_small_retained_messages(self):
        topics = self.publish(5000, 4, kinds.RETAINED)
        client = self.node.connected()
        client.send_raw(subscribe(1, "cam/#", options=1))
        self.assertEqual(sorted(self.read(client, 5000)), sorted(topics))

    def test_large_retained_messages_by_many_filters(self):
        """They exceed both the slow-consumer limit and what a persistent session can hold."""
        topics = self.publish(80, 200_000, kinds.RETAINED)
        client = self.node.connected(clean=False)
        throttle(client.transport)
        client.send_raw(subscribe(1, *topics, options=1))
        self.assertEqual(sorted(self.read(client, 80)), sorted(topics))

    def test_retained_messages_wait_for_a_disconnected_session(self):
        topics = self.publish(80, 200_000, kinds.RETAINED)
        client = self.node.connected(clean=False)
        client.exchange(subscribe(1, "cam/#", options=1))
        client.lose()
        self.node.core.pass_time(10)
        self.assertEqual(sorted(self.read(self.node.client(clean=False), 80)), sorted(topics))


class NativePacingTests(SynchronousTestCase):
    """A client of relay's own protocol, on a slow link with a small send queue."""

    def connect(self, core):
        self.core = core
        self.door = ListenerHarness("relay", slow=Slow(queue_bytes_max=10_000))
        self.door.listener_context.gate = core.gate
        self.client = self.door.connect()
        self.send({"kind": "hello", "body": {"user": "ann"}})
        self.door.turn()
        self.client.take()
        throttle(self.client)
        self.outbox = self.client.producer

    def send(self, *frames):
        self.client.feed("".join(json.dumps(frame) + "\n" for frame in frames).encode())

    def read(self):
        """Return all frames, and check that the backlog stays near one page."""
        frames = []
        for _ in range(60):
            self.core.clock.advance(0.13)
            self.assertLess(self.outbox.queued_bytes, 2 * self.core.config.history.page_bytes_max)
            drain(self.client)
            self.door.turn()
            frames += map(json.loads, self.client.take().splitlines())
        self.assertEqual(self.client.ended, "")
        return frames

    def test_queue_and_inbox(self):
        for queue, fields in (("jobs", {"queue": "jobs"}), ("$inbox", {"user": "ann"})):
            core = QueueCore(QueueRule(pattern="jobs"))
            eve = core.connect("eve")
            for _ in range(40):
                eve.send(kinds.PUSH, "job", b"x" * 50_000, level=1, **fields)
                core.turn()
            self.connect(core)
            self.send({"kind": "consume", "name": queue, "seq": 1, "credits": 100})
            self.assertEqual([frame["offset"] for frame in self.read() if frame["kind"] == "push"], list(range(1, 41)))

    def fill_channel(self, config=None):
        core = Core(config)
        for number in range(50):
            core.connect(f"user{number}").send(kinds.SUBSCRIBE, "hall", {"info": "x" * 900})
        self.connect(core)

    def test_presence_lists(self):
        self.fill_channel()
        self.send(*[{"kind": "presence", "name": "hall", "seq": seq} for seq in range(1, 31)])
        self.assertEqual([frame["seq"] for frame in self.read()], list(range(1, 31)))

    def test_presence_lists_in_replies_to_subscribe(self):
        self.fill_channel()
        body = {"presence": True}
        self.send(*[{"kind": "subscribe", "name": "hall", "seq": seq, "body": body} for seq in range(1, 31)])
        self.assertEqual([frame["seq"] for frame in self.read() if frame["kind"] == "reply"], list(range(1, 31)))

    def test_waiting_requests_are_bounded(self):
        self.fill_channel(Config(limits=Limits(subscriptions_max=5, pending_pulls_max=5)))
        self.send(*[{"kind": "presence", "name": "hall", "seq": seq} for seq in range(1, 31)])
        outbox = self.client.producer
        while outbox.queued_bytes:  # The connection closes after its backlog.
            outbox.resumeProducing()
        self.assertEqual(self.client.ended, "half")


class WaitingPresenceTests(SynchronousTestCase):
    """A client that has no capacity asks for the members of a channel, who are on another node."""

    def setUp(self):
        self.cluster = MessageCluster(2)
        for number in range(10):
            self.cluster.connect(2, f"user{number}").send(kinds.SUBSCRIBE, "hall", {"info": "x" * 900})
        self.client = self.cluster.connect(1, "eve")
        self.client.peer.queued_bytes = lambda: 1 << 30

    def assert_requests_keep_little(self, kind, body):
        count = 100
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for _ in range(count):
            self.client.send(kind, "hall", body)
            self.cluster.settle()
        held_bytes, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        self.assertEqual(len(self.client.connection.session.paced_senders), count)
        self.assertLess(held_bytes / count, 3000)

        self.client.peer.queued_bytes = lambda: 0
        self.cluster.settle(0.2)
        replies = [json.loads(reply.body) for reply in self.client.receive(kinds.REPLY)]
        self.assertEqual(len(replies), count)
        return replies

    def test_presence_requests_keep_neither_their_bodies_nor_a_list_each(self):
        replies = self.assert_requests_keep_little(kinds.PRESENCE, {"padding": "x" * 15_000})
        self.assertEqual({len(reply["members"]) for reply in replies}, {10})

    def test_subscribe_requests_do_not_keep_their_options(self):
        self.assert_requests_keep_little(kinds.SUBSCRIBE, {"presence": True, "tags": {"padding": "x" * 4000}})
