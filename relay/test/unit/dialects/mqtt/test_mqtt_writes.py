"""Tests which traffic of a persistent MQTT session is written to the store, and that the rest is safe to leave out."""

from twisted.trial.unittest import SynchronousTestCase

from relay.core.sessions.migration import fences
from relay.core.sessions.stored.replication import ReplicatedSessions
from relay.dialects.mqtt.session_state import SUBSCRIPTIONS
from relay.errors import Full
from relay.test.support.clusters.reachability import add_reachability
from relay.test.support.clusters.stored_session_case import StalledLinkCase, StoredSessionCase
from relay.test.support.fixtures.mqtt import MqttNode, ack, publish, subscribe, unsubscribe
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.samples.mqtt_codes import PUBACK

PINGREQ = b"\xc0\0"


def payloads_of(packets):
    return [packet.payload for packet in packets]


class SingleNodeTests(SynchronousTestCase):
    """``ann`` subscribes to ``zero`` and ``one`` with that QoS, and can have two messages in flight."""

    def setUp(self):
        self.disk = FakeSessionStore()
        self.node = MqttNode(self.disk, in_flight_max=2)
        self.ann = self.node.connected("ann", clean=False)
        self.ann.subscribe("zero", options=0)
        self.ann.subscribe("one", options=1)
        self.bob = self.node.connected("bob")

    def send(self, topic, *payloads, qos=1):
        for payload in payloads:
            self.bob.publish(topic, payload, qos)

    def receive_after_crash(self):
        _, *packets = MqttNode(self.disk).client("ann", clean=False).receive()
        return packets

    def test_qos_0_publication_is_not_written(self):
        self.disk.at_once = False
        self.send("one", b"a", qos=0)
        self.assertEqual(payloads_of(self.ann.receive()), [b"a"])
        self.assertEqual(self.disk.waiting, [])

    def test_qos_1_publication_to_a_qos_0_subscription_is_not_written(self):
        self.ann.subscribe("$share/group/zero", options=0)
        self.disk.at_once = False
        self.assertEqual(self.bob.publish("zero", b"a", 1), [(PUBACK, self.bob.id, 0)])
        self.assertEqual(payloads_of(self.ann.receive()), [b"a", b"a"])
        self.assertEqual(self.disk.waiting, [])

    def test_qos_0_subscription_queues_qos_1_publications_while_offline(self):
        self.ann.lose()
        self.send("zero", b"a")
        self.assertEqual(payloads_of(self.receive_after_crash()), [b"a"])

    def test_idle_device_is_not_written(self):
        self.disk.at_once = False
        for _ in range(10):
            self.node.core.pass_time(10)
            self.ann.exchange(PINGREQ)
        self.assertEqual(self.disk.waiting, [])

    def test_qos_1_publisher_is_not_written(self):
        self.disk.at_once = False
        self.assertEqual(self.ann.publish("other", b"a", 1), [(PUBACK, self.ann.id, 0)])
        self.assertEqual(self.disk.waiting, [])

    def test_qos_1_publisher_waits_for_the_write_of_a_subscriber(self):
        eve = self.node.connected("eve", clean=False)
        self.disk.at_once = False
        self.assertEqual(eve.publish("one", b"a", 1), [])
        self.disk.complete_writes()
        self.assertEqual(eve.receive(), [(PUBACK, eve.id, 0)])

    def test_qos_0_does_not_overtake_a_message_that_is_being_written(self):
        self.disk.at_once = False
        self.send("one", b"a")
        self.send("one", b"b", qos=0)
        self.assertEqual(self.ann.receive(), [])
        self.disk.complete_writes()
        self.assertEqual(payloads_of(self.ann.receive()), [b"a", b"b"])

    def test_qos_0_flows_after_a_batch_was_rejected_ahead_of_an_earlier_one(self):
        self.disk.at_once = False
        self.send("one", b"a", b"b")
        _, finish_second_batch = self.disk.waiting.pop()
        finish_second_batch(Full("the store is overloaded"))
        self.disk.complete_writes()
        self.node.connected("eve").publish("one", b"c")
        self.assertEqual(payloads_of(self.ann.receive()), [b"a", b"b", b"c"])

    def test_only_qos_1_is_resent(self):
        for payload in (b"a", b"b"):
            self.send("one", b"before", qos=0)
            self.send("one", payload)
            self.send("zero", b"after")
        self.assertEqual(payloads_of(self.receive_after_crash()), [b"a", b"b"])

        _, *packets = self.node.client("ann", clean=False).receive()
        self.assertEqual(payloads_of(packets), [b"a", b"b"])

    def test_qos_0_is_not_kept_in_memory(self):
        self.send("zero", b"a", b"b")
        session = self.node.core.hub.realms["default"].devices["", "ann"]
        self.assertEqual(session.unacked_bytes, 0)

    def test_unchanged_subscriptions_are_encoded_once(self):
        state = self.node.core.hub.realms["default"].devices["", "ann"].protocol_state
        encoded = state.dump()[SUBSCRIPTIONS]
        self.send("one", b"a")
        self.assertIs(state.dump()[SUBSCRIPTIONS], encoded)

    def test_write_does_not_grow_with_the_queue(self):
        self.send("one", *[b"a"] * 100)
        self.disk.at_once = False
        self.ann.exchange(ack(PUBACK, self.ann.receive()[0].id))
        [([change], _)] = self.disk.waiting
        self.assertLess(sum(map(len, change.parts.values())), 20)

    def test_queue_survives_a_crash(self):
        self.send("one", b"a", b"b", b"c")
        self.send("one", b"unreliable", qos=0)
        self.send("one", b"d")
        received = [(packet.payload, packet.again) for packet in self.receive_after_crash()]
        self.assertEqual(received, [(b"a", True), (b"b", True), (b"c", False), (b"d", False)])

    def test_queue_survives_an_unsubscription_and_a_crash(self):
        self.send("one", b"a", b"b", b"c")
        self.ann.exchange(unsubscribe(9, "one"))
        self.assertEqual(payloads_of(self.receive_after_crash()), [b"a", b"b", b"c"])

    def test_stored_message_that_overtook_the_queue_with_qos_0_is_not_repeated(self):
        self.ann.lose()
        self.send("one", b"a", b"b", b"c")
        self.send("zero", b"once")
        _, *packets = self.node.client("ann", clean=False).receive()
        self.assertEqual(payloads_of(packets), [b"a", b"b", b"once"])
        self.assertEqual(payloads_of(self.receive_after_crash()), [b"a", b"b", b"c"])


class ClusterTests(StoredSessionCase):
    """``ann`` subscribes with QoS 0 on node 1."""

    def setUp(self):
        self.begin()
        for node in self.all.cores:
            self.all.share_histories(node)
        self.ann = self.connected(1, "ann", clean=False)
        self.exchange(self.ann, subscribe(1, "t", "disk/t"))

    def test_qos_0_deliveries_are_not_written(self):
        persistence = self.all.cores[1].sessions.persistence
        last_batch = persistence.last_stored_batch
        self.exchange(self.bob, publish("t", b"a"), publish("t", b"b", 1, 1))
        self.assertEqual(payloads_of(self.ann.receive()), [b"a", b"b"])
        self.assertEqual(persistence.last_stored_batch, last_batch)

    def test_takeover_does_not_repeat_a_durable_message(self):
        self.exchange(self.bob, publish("disk/t", b"a", 1, 1))
        self.assertEqual(payloads_of(self.all.until(self.ann.receive)), [b"a"])
        self.all.kill(1)
        self.assertEqual(self.connected(3, "ann", clean=False).inbox, [])

    def test_node_that_is_cut_off_holds_back_what_an_adopted_copy_could_queue(self):
        self.connected(2, "cat", clean=False)  # In this fixture, only orphaned sessions reveal a partition.
        eve = self.connected(1, "eve")
        self.all.partition(1)
        self.all.run(1)
        self.exchange(eve, publish("t", b"a"), publish("t", b"b", 1, 1))
        self.assertEqual(payloads_of(self.ann.receive()), [b"a"])

    def partition_for(self, seconds):
        add_reachability(self.all.cores[1], self.all.messages.messages[1])
        self.all.partition(1)
        self.all.run(seconds)

    def test_message_just_after_a_partition_arrives_once(self):
        """The nodes compare their devices after a partition, but on Redis that is spread out over time."""
        self.patch(ReplicatedSessions, "check_ownership", lambda self, session: None)
        self.partition_for(8)
        self.assertEqual(len(self.holders("ann")), 2)
        self.all.messages.join(1)  # The Raft log, which tells of the adoption, lags behind.
        self.all.run(0.1)
        self.exchange(self.bob, publish("t", b"a", 1, 1))
        received = payloads_of(self.ann.receive())
        for other in (2, 3):
            self.all.slots.groups.restore_link(1, other)
        self.all.run(3)
        received += payloads_of(self.connected(3, "ann", clean=False).inbox)
        self.assertEqual(received, [b"a"])

    def test_session_that_has_outlasted_a_partition_is_written_only_once(self):
        self.partition_for(0.1)
        self.all.join(1)
        self.all.run(3)
        self.exchange(self.bob, publish("t", b"a", 1, 1))
        self.assertEqual(payloads_of(self.all.until(self.ann.receive)), [b"a"])
        self.test_qos_0_deliveries_are_not_written()


class StalledLinkTests(StalledLinkCase):
    """Node 1 has ``ann`` and ``eve``. It is cut off, and its links for messages keep their backlog."""

    def setUp(self):
        self.begin()
        for node in (2, 3):
            self.exchange(self.connected(node, f"listener-{node}"), subscribe(1, "t"))
        self.ann = self.connected(1, "ann", clean=False)
        self.exchange(self.ann, subscribe(1, "t"))
        self.eve = self.connected(1, "eve")

    def wait_for_adoption(self):
        """Return the node that adopts the session of ``ann``."""
        self.all.run(8)
        (adopter,) = set(self.holders("ann")) - {1}
        return adopter

    def assert_not_repeated(self, choose_node):
        self.cut_off()
        self.exchange(self.eve, publish("t", b"before"))
        self.assertEqual(payloads_of(self.ann.receive()), [b"before"])
        ann = self.connected(choose_node(self.wait_for_adoption()), "ann", clean=False)
        self.exchange(self.bob, publish("t", b"during"))
        self.mend()
        self.exchange(self.eve, publish("t", b"after"))
        self.assertEqual(payloads_of(ann.inbox + ann.receive()), [b"during", b"after"])

    def test_qos_0_is_not_repeated_on_the_adopting_node(self):
        self.assert_not_repeated(lambda adopter: adopter)

    def test_qos_0_is_not_repeated_on_a_third_node(self):
        self.assert_not_repeated(lambda adopter: 3 if adopter == 2 else 2)

    def test_qos_0_is_not_repeated_by_a_stalled_node_that_does_not_count_as_lost(self):
        stalled = self.all.messages.transports[2]
        stalled.held.add(3)
        self.exchange(self.bob, publish("t", b"before"))
        self.assertEqual(payloads_of(self.ann.receive()), [b"before"])
        self.all.kill(1)
        ann = self.connected(3, "ann", clean=False)
        stalled.held.remove(3)
        stalled.carry(3)
        self.all.run(0.5)
        self.exchange(self.bob, publish("t", b"after"))
        self.assertEqual(payloads_of(ann.inbox + ann.receive()), [b"after"])

    def test_qos_0_of_a_healthy_node_arrives_as_soon_as_the_client_has_continued(self):
        self.patch(fences, "POLL_S", 60)
        names = ("dan", "fay", "gus", "hal")
        for name in names:
            self.exchange(self.connected(1, name, clean=False), subscribe(1, "t"))
        self.all.kill(1)
        self.all.run(3)
        clients = [self.connected(self.holders(name)[0], name, clean=False) for name in names]
        for node in (2, 3):
            self.exchange(self.connected(node, f"publisher-{node}"), publish("t", b"%d" % node))
        self.assertEqual([payloads_of(client.receive()) for client in clients], [[b"2", b"3"]] * len(names))

    def test_qos_1_publication_in_the_backlog_reaches_the_adopted_session(self):
        self.cut_off()
        self.ann.lose()
        self.exchange(self.eve, publish("t", b"late", 1, 1))
        ann = self.connected(self.wait_for_adoption(), "ann", clean=False)
        self.mend()
        self.assertEqual(payloads_of(ann.receive()), [b"late"])

    def test_session_that_was_offline_gets_the_backlog(self):
        self.ann.lose()
        self.all.run(0.5)
        self.cut_off()
        self.exchange(self.eve, publish("t", b"late"))
        ann = self.connected(self.wait_for_adoption(), "ann", clean=False)
        self.mend()
        self.assertEqual(payloads_of(ann.receive()), [b"late"])
