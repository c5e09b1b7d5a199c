"""With a shared store, a shared subscription that has a stored member loses no acknowledged message."""

from relay import errors
from relay.core.channels.group_feeder import LEASE_MS
from relay.core.channels.group_queues import queue_of
from relay.core.journal.filters import SWEEP_S
from relay.dialects.mqtt.codec import EXPIRY, RECEIVE_MAX, SESSION_EXPIRY
from relay.dialects.mqtt.packets import V5
from relay.test.support.clusters.stored_session_case import StoredSessionCase
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.mqtt import PUBACK, SUBACK, Published, ack, publish, subscribe
from relay.wire import kinds
from relay.wire.message import Message

GROUP = "$group.g.t"
RETAIN_AS_PUBLISHED = 0x08


class GroupQueueTests(StoredSessionCase):
    """``bob`` publishes to the topic ``t`` on node 2."""

    def setUp(self):
        self.begin()
        for node in self.all.cores:
            self.all.share_queues(node)
        self.all.run(1)

    def log_in(self, node, name, expiry_s=3600, properties=()):
        properties = {SESSION_EXPIRY: expiry_s, **dict(properties)}
        return self.connected(node, name, level=V5, clean=False, properties=properties)

    def member(self, node, name, options=1, **login):
        client = self.log_in(node, name, **login)
        client.send_raw(subscribe(1, "$share/g/t", options=options, level=V5))
        while all(isinstance(packet, Published) for packet in client.inbox):  # Messages may precede SUBACK.
            client.inbox += self.all.until(client.receive)
        self.all.run(0.3)
        return client

    def absent_member(self, node, name):
        self.member(node, name).lose()
        self.all.run(0.2)

    def send(self, *payloads, **options):
        for payload in payloads:
            self.bob.send_raw(publish("t", payload, 1, payload[0], **options))
            self.assertEqual(self.all.until(self.bob.receive), [(PUBACK, payload[0], 0)])

    def packets(self, client, seconds=0.5):
        self.all.run(seconds)
        packets = client.inbox + client.receive()
        client.inbox = []
        return [packet for packet in packets if isinstance(packet, Published)]

    def unacknowledged(self, client, seconds=0.5):
        return [packet.payload for packet in self.packets(client, seconds)]

    def taken(self, client, seconds=0.5):
        """Acknowledge the messages that arrive, and return their payloads."""
        packets = self.packets(client, seconds)
        client.inbox = self.exchange(client, *(ack(PUBACK, packet.id) for packet in packets))
        return [packet.payload for packet in packets]

    def end_session(self, name):
        for core in self.all.cores.values():
            for session in list(core.hub.sessions.values()):
                if session.device == name:
                    core.sessions.close(session, kinds.KICKED)

    def count_queued(self):
        queues = (core.router.queues.registry.find("default", queue_of(GROUP)) for core in self.all.cores.values())
        return sum(queue.waiting for queue in queues if queue is not None)

    def test_members_take_turns_and_the_queue_empties(self):
        members = [self.member(node, f"member{node}") for node in (1, 2, 3)]
        self.send(b"1", b"2", b"3")
        self.assertEqual(self.count_queued(), 3)
        self.assertEqual(sorted(map(self.taken, members)), [[b"1"], [b"2"], [b"3"]])
        self.assertEqual(self.count_queued(), 0)

    def test_qos_2_is_lowered(self):
        ann = self.member(1, "ann", options=2)
        self.assertEqual(ann.inbox, [(SUBACK, 1, 1)])
        self.exchange(self.bob, publish("t", b"1", 2, 1))
        self.assertEqual([packet.qos for packet in self.packets(ann)], [1])

    def test_messages_during_the_crash_of_the_only_members_node(self):
        self.member(1, "ann")
        self.all.kill(1)
        self.send(b"1", b"2")
        self.assertEqual(self.taken(self.log_in(3, "ann"), 3), [b"1", b"2"])

    def test_unacknowledged_message_of_a_crashed_node_goes_to_another_member(self):
        ann = self.member(1, "ann")
        self.send(b"1")
        self.assertEqual(self.unacknowledged(ann), [b"1"])
        carl = self.member(3, "carl")
        self.all.kill(1)
        self.assertEqual(self.taken(carl, 15), [b"1"])

    def test_member_without_a_stored_session_is_settled_on_puback(self):
        self.absent_member(1, "ann")
        carl = self.member(3, "carl", expiry_s=0)
        self.send(b"1", b"2")
        first, _ = self.packets(carl)
        self.exchange(carl, ack(PUBACK, first.id))
        carl.lose()
        self.assertEqual(self.taken(self.log_in(1, "ann")), [b"2"])

    def test_client_of_relays_protocol_is_settled_on_its_receipt(self):
        self.absent_member(1, "ann")
        carl = FakeClient(self.all.cores[3])
        carl.send(kinds.HELLO, "", {"user": "carl"}, seq=0)
        self.all.run(0.1)
        carl.send(kinds.SUBSCRIBE, GROUP)
        self.send(b"1")
        (ping,) = self.all.until(lambda: carl.receive(kinds.PING))
        self.assertEqual(self.count_queued(), 1)
        carl.send(kinds.PONG, seq=ping.seq)
        self.all.until(lambda: not self.count_queued())

    def test_disconnections_make_no_dead_letter(self):
        self.absent_member(1, "ann")
        self.send(b"1")
        for _ in range(20):
            carl = self.member(3, "carl", expiry_s=0)
            self.assertEqual(self.unacknowledged(carl, 0), [b"1"])
            carl.lose()

    def test_slow_member_keeps_its_message(self):
        ann = self.member(1, "ann")
        self.send(b"1")
        carl = self.member(3, "carl")
        self.assertEqual((self.unacknowledged(ann, 2 * LEASE_MS / 1000), self.unacknowledged(carl)), ([b"1"], []))

    def test_member_gets_no_more_than_its_receive_maximum(self):
        ann = self.member(1, "ann", properties={RECEIVE_MAX: 1})
        self.send(b"1", b"2", b"3")
        carl = self.member(3, "carl")
        self.assertEqual((self.unacknowledged(ann), self.unacknowledged(carl)), ([b"1"], [b"2", b"3"]))

    def test_end_of_a_session_repeats_its_message_only_once(self):
        self.member(1, "ann")
        self.send(b"1")
        carl = self.member(1, "carl")
        self.end_session("ann")
        self.assertEqual(self.unacknowledged(carl), [b"1"])

    def test_retain_flag_and_remaining_time_to_live_are_kept(self):
        self.member(1, "ann", options=1 | RETAIN_AS_PUBLISHED).lose()
        publisher = self.connected(2, "dora", level=V5)
        for expiry_s in (1, 10):
            self.exchange(publisher, publish("t", b"x", 1, expiry_s, True, level=V5, properties={EXPIRY: expiry_s}))
        self.all.run(2)
        (packet,) = self.packets(self.log_in(1, "ann"))
        self.assertEqual((packet.retain, packet.properties[EXPIRY]), (True, 8))

    def test_publisher_is_not_acknowledged_without_the_queue(self):
        self.absent_member(1, "ann")
        self.all.partition(2)
        self.bob.send_raw(publish("t", b"1", 1, 1))
        self.all.until(lambda: self.bob.ended, 40)
        self.assertEqual(self.bob.receive(), [])

    def test_repetition_from_another_session_is_acknowledged_and_queued_once(self):
        self.absent_member(1, "ann")
        for node in (2, 3):
            sender = self.all.messages.connect(node, "carl")
            sender.send(kinds.PUBLISH, "t", b"1", idempotency_key="once")
            (reply,) = self.all.until(lambda sender=sender: sender.inbox)
            self.assertEqual(reply.kind, kinds.REPLY)
        self.assertEqual(self.count_queued(), 1)

    def test_plugin_waits_for_the_queue(self):
        self.absent_member(1, "ann")
        self.all.partition(2)
        published = self.all.cores[2].router.channels.publish_in_realm("default", Message(kinds.PUBLISH, "t", b"1"))
        self.all.run(25)
        self.failureResultOf(published, errors.Unavailable)

    def test_queue_is_emptied_and_reported_after_its_last_member(self):
        self.absent_member(1, "ann")
        self.send(b"1", b"2")
        self.end_session("ann")
        self.all.run(2 * SWEEP_S + 5)
        self.assertEqual(self.count_queued(), 0)
        self.assertEqual(self.all.cores[1].hub.losses.counts, {"session_ended": 2})
        self.assertEqual(self.all.cores[2].router.channels.journal.filters.groups_by_realm, {})

    def test_client_can_neither_consume_nor_fill_the_queue(self):
        eve = FakeClient(self.all.cores[3])
        eve.send(kinds.HELLO, "", {"user": "eve"}, seq=0)
        self.all.run(0.1)
        requests = [
            eve.send(kinds.CONSUME, queue_of(GROUP)),
            eve.send(kinds.QUEUE_KIND, queue_of(GROUP), {"op": "peek"}),
            eve.send(kinds.PUSH, "t", b"x", queue=queue_of(GROUP)),
        ]
        self.assertEqual([eve.reply_to(seq).get(kinds.ERROR_NAME) for seq in requests], ["denied"] * 3)
