"""Tests which member of a shared subscription gets a message when the members are on several nodes."""

from relay.core.sessions.migration.outgoing import OutgoingMigration
from relay.dialects.mqtt.codec import EXPIRY, RECEIVE_MAX, SESSION_EXPIRY
from relay.dialects.mqtt.packets import V5
from relay.test.support.clusters.stored_session_case import StoredSessionCase
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.mqtt import PUBACK, MqttNode, Published, publish, subscribe
from relay.wire import audience, kinds
from relay.wire.audience import Audience, AudienceList
from relay.wire.message import Message

GROUP = "$group.g.t"
RETAIN_AS_PUBLISHED = 0x08
BRIEF_S = 3
"""A session expiry that is too short for the session to be stored."""


class GroupCase(StoredSessionCase):
    """``bob`` publishes to the topic ``t`` on node 2."""

    def setUp(self):
        self.begin()

    def member(self, node, name, expiry_s=3600, options=2, properties=()):
        properties = {SESSION_EXPIRY: expiry_s, **dict(properties)}
        client = self.connected(node, name, level=V5, clean=False, properties=properties)
        self.exchange(client, subscribe(1, "$share/g/t", options=options, level=V5))
        return client

    def disconnect(self, client):
        client.lose()
        self.all.run(0.1)

    def end_session(self, name):
        for core in self.all.cores.values():
            for session in list(core.hub.sessions.values()):
                if session.device == name:
                    core.sessions.close(session, kinds.KICKED)

    def crash_node_of(self, name):
        (node,) = self.holders(name)
        self.all.kill(node)
        self.all.until(lambda: self.holders(name))

    def send(self, *payloads, qos=1):
        self.exchange(self.bob, *(publish("t", payload, qos, payload[0]) for payload in payloads))

    def received(self, client):
        packets = client.inbox + self.exchange(client)
        client.inbox = []
        return [packet.payload for packet in packets if isinstance(packet, Published)]


class PreferenceTests(GroupCase):
    def test_connected_members_take_turns(self):
        members = [self.member(node, f"member{node}") for node in (1, 2, 3)]
        self.send(b"1", b"2", b"3")
        self.assertEqual([len(self.received(member)) for member in members], [1, 1, 1])

    def test_disconnected_member_on_another_node_is_skipped(self):
        ann = self.member(1, "ann")
        self.disconnect(self.member(3, "carl"))
        self.send(b"1", b"2")
        self.assertEqual(self.received(ann), [b"1", b"2"])

    def test_disconnected_member_on_the_node_of_the_publisher_is_skipped(self):
        ann = self.member(1, "ann")
        self.disconnect(self.member(2, "carl"))
        self.send(b"1", b"2")
        self.assertEqual(self.received(ann), [b"1", b"2"])

    def test_node_is_skipped_once_its_last_connected_member_has_left(self):
        ann = self.member(1, "ann")
        self.disconnect(self.member(3, "carl"))
        self.member(3, "dora")
        self.end_session("dora")
        self.all.run(0.1)
        self.send(b"1", b"2")
        self.assertEqual(self.received(ann), [b"1", b"2"])

    def test_adopted_member_is_skipped(self):
        self.member(1, "carl")
        self.crash_node_of("carl")
        ann = self.member(2 if self.holders("carl") == [3] else 3, "ann")
        self.bob = self.connected(*self.holders("ann"), "bob")
        self.send(b"1", b"2")
        self.assertEqual(self.received(ann), [b"1", b"2"])

    def test_member_whose_migration_has_failed_is_skipped(self):
        ann = self.member(2, "ann")
        self.member(1, "carl")
        (session,) = self.all.cores[1].hub.sessions.values()
        self.patch(OutgoingMigration, "_try_leave", lambda migration: None)
        MqttNode(core=self.all.cores[3]).client("carl", V5, clean=False)
        self.all.until(lambda: session.migration)
        self.all.kill(3)
        self.all.until(lambda: session.migration is None)
        self.send(b"1", b"2")
        self.assertEqual(self.received(ann), [b"1", b"2"])

    def test_returning_member_gets_its_turn_again(self):
        self.member(1, "ann")
        self.disconnect(self.member(3, "carl"))
        carl = self.connected(3, "carl", level=V5, clean=False, properties={SESSION_EXPIRY: 3600})
        self.send(b"1", b"2")
        self.assertEqual(len(self.received(carl)), 1)

    def test_messages_wait_if_no_member_is_connected(self):
        homes = {"ann": 1, "carl": 2}
        for name, node in homes.items():
            self.disconnect(self.member(node, name))
        self.send(b"1", b"2")
        members = [self.connected(node, name, level=V5, clean=False) for name, node in homes.items()]
        self.assertEqual(sorted(map(self.received, members)), [[b"1"], [b"2"]])

    def test_publisher_without_echo_is_no_candidate(self):
        self.disconnect(self.member(1, "ann"))
        publisher = FakeClient(self.all.cores[2])
        publisher.send(kinds.HELLO, "", {"user": "carl"}, seq=0)
        self.all.run(0.1)
        publisher.send(kinds.SUBSCRIBE, GROUP)
        for payload in (b"1", b"2"):
            publisher.send(kinds.PUBLISH, "t", payload, flags=kinds.NO_ECHO)
        self.all.run(0.1)
        self.assertEqual(self.received(self.connected(1, "ann", level=V5, clean=False)), [b"1", b"2"])

    def test_empty_group_leaves_nothing_in_the_routing_tables(self):
        self.disconnect(self.member(1, "ann"))
        self.end_session("ann")
        self.all.run(0.1)
        announced = self.all.messages.messages[1].interest.flags_by_key
        self.assertEqual([name for _, _, name in announced if name == GROUP], [])


class SeparateStoreTests(GroupCase):
    def setUp(self):
        super().setUp()
        self.all.cores[2].hub.stores.has_separate_queues = True
        self.member(1, "ann")

    def test_publisher_waits_for_the_node_of_the_member(self):
        self.assertEqual(self.exchange(self.bob, publish("t", b"1", 1, 1)), [(PUBACK, 1, 0)])
        self.all.messages.transports[2].held.add(1)
        self.assertEqual(self.exchange(self.bob, publish("t", b"2", 1, 2)), [])
        self.all.kill(1)
        self.all.until(lambda: self.bob.ended)


class RetainAsPublishedTests(GroupCase):
    def retain_flags(self, node, options):
        member = self.member(node, "ann", options=options)
        self.exchange(self.bob, publish("t", b"1", retain=True), publish("t", b"2"))
        return [packet.retain for packet in member.receive()]

    def test_member_on_the_node_of_the_publisher(self):
        self.assertEqual(self.retain_flags(2, RETAIN_AS_PUBLISHED), [True, False])

    def test_member_on_another_node(self):
        self.assertEqual(self.retain_flags(1, RETAIN_AS_PUBLISHED), [True, False])

    def test_member_without_the_option(self):
        self.assertEqual(self.retain_flags(1, options=0), [False, False])


class RedeliveryTests(GroupCase):
    def publish_restricted_event(self):
        everybody_else = Audience(lists=(AudienceList(audience.USER, wanted=False, values=frozenset(["eve"])),))
        publication = Message(kinds.PUBLISH, "t", b"secret", fields={kinds.AUDIENCE: everybody_else})
        self.all.cores[1].router.channels.publish_in_realm("default", publication)
        self.all.run(0.1)

    def test_expired_session_hands_its_share_to_another_node(self):
        self.disconnect(self.member(1, "ann", expiry_s=BRIEF_S))
        self.send(b"1", b"2")
        carl = self.member(3, "carl")
        self.all.until(lambda: not self.holders("ann"))
        self.assertEqual(self.received(carl), [b"1", b"2"])

    def test_connected_member_elsewhere_inherits_before_a_disconnected_neighbour(self):
        self.disconnect(self.member(1, "ann"))
        self.send(b"1", b"2")
        self.disconnect(self.member(1, "dora"))
        carl = self.member(3, "carl")
        self.end_session("ann")
        self.assertEqual(self.received(carl), [b"1", b"2"])

    def send_to_a_member_that_takes_two(self, expiry_s=3600):
        """Leave the messages 1 and 2 in flight, the second with QoS 2. The third has not been sent."""
        ann = self.member(1, "ann", expiry_s, properties={RECEIVE_MAX: 2})
        self.send(b"1")
        self.send(b"2", b"3", qos=2)
        self.assertEqual(self.received(ann), [b"1", b"2"])

    def test_only_a_begun_qos2_delivery_stays_with_the_session(self):
        self.send_to_a_member_that_takes_two(BRIEF_S)
        carl = self.member(3, "carl")
        self.end_session("ann")
        self.assertEqual(self.received(carl), [b"1", b"3"])

    def test_stored_session_hands_qos2_to_a_neighbour(self):
        self.send_to_a_member_that_takes_two()
        carl = self.member(1, "carl")
        self.end_session("ann")
        self.assertEqual(self.received(carl), [b"1", b"3"])

    def test_adopted_session_hands_its_qos1_share_on(self):
        self.send_to_a_member_that_takes_two()
        self.send(b"4")
        self.crash_node_of("ann")
        carl = self.member(3, "carl")
        self.end_session("ann")
        self.assertEqual(self.received(carl), [b"1", b"4"])

    def test_outdated_copy_hands_nothing_on(self):
        self.disconnect(self.member(1, "ann"))
        self.send(b"1")
        carl = self.member(3, "carl")
        self.all.partition(1)
        self.all.until(lambda: len(self.holders("ann")) == 2)
        self.all.join(1)
        self.all.until(lambda: len(self.holders("ann")) == 1)
        self.assertEqual(self.received(carl), [])

    def test_message_keeps_its_expiry(self):
        self.disconnect(self.member(1, "ann"))
        publisher = self.connected(2, "dora", level=V5)
        for expiry_s in (1, 10):
            self.exchange(
                publisher, publish("t", b"%d" % expiry_s, 1, expiry_s, level=V5, properties={EXPIRY: expiry_s})
            )
        carl = self.member(3, "carl")
        self.all.run(2)
        self.end_session("ann")
        (packet,) = self.exchange(carl)
        self.assertEqual((packet.payload, packet.properties[EXPIRY]), (b"10", 8))

    def test_restricted_event_is_not_handed_to_another_node(self):
        self.disconnect(self.member(1, "ann"))
        self.publish_restricted_event()
        carl = self.member(3, "carl")
        self.end_session("ann")
        self.assertEqual(self.received(carl), [])

    def test_restricted_event_is_handed_to_a_neighbour_in_its_audience(self):
        self.disconnect(self.member(1, "ann"))
        self.publish_restricted_event()
        carl = self.member(1, "carl")
        self.end_session("ann")
        self.assertEqual(self.received(carl), [b"secret"])

    def test_restricted_event_is_not_handed_on_once_its_audience_is_unknown(self):
        self.disconnect(self.member(1, "ann"))
        self.publish_restricted_event()
        self.crash_node_of("ann")
        carl = self.member(3, "carl")
        self.end_session("ann")
        self.assertEqual(self.received(carl), [])


class CopiedSessionTests(GroupCase):
    """A QoS 2 message waits in the stored session of ``ann`` on node 1, which another node then adopts."""

    def setUp(self):
        super().setUp()
        self.disconnect(self.member(1, "ann"))
        self.send(b"1", qos=2)

    def cut_off_original(self):
        self.all.partition(1)
        self.all.until(lambda: len(self.holders("ann")) == 2)
        self.all.run(1)

    def end_original(self):
        core = self.all.cores[1]
        (session,) = (session for session in core.hub.sessions.values() if session.device == "ann")
        core.sessions.close(session, kinds.KICKED)

    def crash_before_the_end_is_stored(self):
        self.end_original()
        self.all.run(0.001)
        self.all.kill(1)
        self.all.until(lambda: self.holders("ann"))

    def reconnect(self, node):
        return self.connected(node, "ann", level=V5, clean=False, properties={SESSION_EXPIRY: 3600})

    def test_both_copies_end_during_a_partition(self):
        members = [self.connected(node, f"member{node}", level=V5) for node in (1, 2, 3)]
        for member in members:
            self.exchange(member, subscribe(1, "$share/g/t", options=2, level=V5))
        self.cut_off_original()
        self.end_session("ann")
        self.assertEqual([self.received(member) for member in members], [[b"1"], [], []])

    def test_client_continues_on_the_copy_of_an_ended_session(self):
        carl = self.member(3, "carl")
        self.crash_before_the_end_is_stored()
        ann = self.reconnect(*self.holders("ann"))
        self.assertEqual((self.received(ann), self.received(carl)), ([b"1"], []))

    def test_copy_of_an_ended_session_migrates(self):
        carl = self.member(3, "carl")
        self.crash_before_the_end_is_stored()
        ann = self.reconnect(2 if self.holders("ann") == [3] else 3)
        self.assertEqual(self.received(ann), [b"1"])
        self.end_session("ann")
        self.assertEqual(self.received(carl), [])

    def test_original_ends_while_the_client_continues_on_the_copy(self):
        carl = self.member(3, "carl")
        self.cut_off_original()
        ann = self.reconnect(2)
        self.end_original()
        self.all.join(1)
        self.all.run(2)
        self.assertEqual((self.received(ann), self.received(carl)), ([b"1"], []))

    def test_copy_hands_on_only_what_came_after_its_adoption(self):
        self.crash_node_of("ann")
        self.all.run(1)
        self.send(b"2", qos=2)
        carl = self.member(*self.holders("ann"), "carl")
        self.end_session("ann")
        self.assertEqual(self.received(carl), [b"2"])
