"""Tests that stored sessions and wills in a cluster survive the loss of their node."""

from __future__ import annotations

from unittest.mock import Mock

from msgspec import structs

from relay.cluster.slots.manager import SlotGroup
from relay.cluster.slots.sessions import SlotSessions
from relay.core.sessions.migration.incoming import IncomingMigration
from relay.core.sessions.wills.confirmations import WAIT_S_MAX
from relay.dialects.mqtt.codec import EXPIRY, SESSION_EXPIRY
from relay.dialects.wamp.codes import CALL, EVENT, RESULT, SUBSCRIBE
from relay.errors import Full, Unavailable
from relay.store.sqlite.replica.sessions import ReplicaSessions
from relay.test.support.clusters.slot_cluster import COMMAND_BYTES_MAX
from relay.test.support.clusters.stored_session_case import StoredSessionCase
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.mqtt import CONNACK, SUBACK, V5, MqttNode, Published, ack, publish, subscribe
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.fixtures.wamp import WampNode
from relay.wire import kinds
from relay.wire.handshake import Welcome, read

PUBREC = 0x50
PUBREL = 0x62
WILL = ("status", b"gone", 1, False)


def waive_replication(core):
    settings = structs.replace(core.hub.config.stored_sessions, require_replication=False)
    core.hub.reconfigure(structs.replace(core.hub.config, stored_sessions=settings))


class SessionTests(StoredSessionCase):
    def setUp(self):
        self.begin()

    def release_to_a_node_that_cannot_store(self):
        """Migrate the session of ``ann``, with one waiting message, to node 3, whose Raft links are cut."""
        self.subscribe_and_disconnect()
        self.exchange(self.bob, publish("t", b"1", 1, 1))
        for other in (1, 2):
            self.all.slots.groups.cut(3, other)
        client = MqttNode(core=self.all.cores[3]).client("ann", clean=False)
        self.all.run(4)
        client.lose()
        self.assertEqual(self.holders("ann"), [3])

    def test_new_node_dies_before_it_stores_a_migrated_session(self):
        self.release_to_a_node_that_cannot_store()
        self.all.kill(3)
        ann = self.connected(2, "ann", clean=False)
        self.assertEqual((ann.welcome[1:], self.payloads(ann)), ((1, 0), [b"1"]))

    def test_copy_on_the_old_node_is_replaced_once_the_new_node_can_store(self):
        """The old copy neither competes with the migrated session, nor comes back after that has ended."""
        self.release_to_a_node_that_cannot_store()
        self.all.join(3)
        self.all.run(5)
        self.assertEqual(self.holders("ann"), [3])
        self.connected(3, "ann", clean=True).lose()
        self.all.run(5)
        self.assertEqual(self.connected(1, "ann", clean=False).welcome[1:], (0, 0))

    def test_migration_fails_after_the_old_node_has_released_the_session(self):
        self.subscribe_and_disconnect()
        self.exchange(self.bob, publish("t", b"1", 1, 1))
        stalled = self.patch(IncomingMigration, "_arrive", lambda *arguments: None)
        client = MqttNode(core=self.all.cores[3]).client("ann", clean=False)
        self.all.run(1)
        client.lose()
        stalled.restore()
        self.all.run(9)
        ann = self.connected(2, "ann", clean=False)
        self.assertEqual((ann.welcome[1:], self.payloads(ann)), ((1, 0), [b"1"]))

    def test_session_is_found_before_it_is_adopted(self):
        """The client gets its subscriptions, its waiting messages, and the packet IDs in flight in both directions."""
        ann = self.connected(1, "ann", clean=False)
        self.exchange(ann, subscribe(1, "t", options=2))
        self.exchange(self.bob, subscribe(1, "in"))
        for number, qos in enumerate((1, 2, 2), 1):
            self.exchange(self.bob, publish("t", b"%d" % number, qos, number))
        one, two, three = ann.receive()
        self.assertEqual(self.exchange(ann, ack(PUBREC, two.id)), [(PUBREL, two.id, 0)])
        self.assertEqual(self.exchange(ann, publish("in", b"x", 2, 7)), [(PUBREC, 7, 0)])
        self.assertEqual([packet.payload for packet in self.bob.receive()], [b"x"])

        self.all.kill(1)
        ann = self.connected(3, "ann", clean=False)
        self.assertEqual(
            (ann.welcome[1], ann.inbox),
            (
                1,
                [
                    Published("t", b"1", 1, False, True, one.id),
                    (PUBREL, two.id, 0),
                    Published("t", b"3", 2, False, True, three.id),
                ],
            ),
        )

        self.assertEqual(self.exchange(ann, publish("in", b"x", 2, 7, again=True)), [(PUBREC, 7, 0)])
        self.assertEqual(self.exchange(self.bob, publish("t", b"4")), [])
        self.assertEqual([packet.payload for packet in self.all.until(ann.receive)], [b"4"])
        self.all.run(3)
        self.assertEqual(self.holders("ann"), [3])

    def test_acknowledged_message_survives_node_death(self):
        self.subscribe_and_disconnect()
        self.bob.send_raw(publish("t", b"1", 1, 1))
        self.all.until(self.bob.receive)
        self.all.kill(1)
        self.assertEqual(self.payloads(self.connected(3, "ann", clean=False)), [b"1"])

    def test_sessions_are_adopted_by_other_nodes(self):
        names = [f"c{number}" for number in range(6)]
        for name in names:
            self.subscribe_and_disconnect(name)
        self.exchange(self.bob, publish("t", b"1", 1, 1))

        self.all.kill(1)
        self.all.run(1.5)
        self.exchange(self.bob, publish("t", b"2", 1, 2))

        self.all.restart(1)
        self.all.kill(3)
        self.all.run(3.5)
        self.assertEqual([len(self.holders(name)) for name in names], [1] * 6)

        self.exchange(self.bob, publish("t", b"3", 1, 3))
        for name in names:
            self.assertEqual(self.payloads(self.connected(1, name, clean=False)), [b"1", b"2", b"3"])

    def test_failed_read_of_adopted_session_is_retried(self):
        self.subscribe_and_disconnect()
        failing = self.patch(
            ReplicaSessions, "read", lambda *arguments: arguments[-1](Unavailable("the store is busy"))
        )
        self.all.kill(1)
        self.all.run(1.5)
        self.assertEqual(self.holders("ann"), [])

        failing.restore()
        self.all.run(1.5)
        self.exchange(self.bob, publish("t", b"1", 1, 1))
        self.assertEqual(self.payloads(self.connected(3, "ann", clean=False)), [b"1"])

    def test_large_backlog_moves_with_session(self):
        """The backlog is larger than one Raft command."""
        self.subscribe_and_disconnect()
        bodies = [bytes((number,)) * (COMMAND_BYTES_MAX // 3) for number in range(10)]
        self.exchange(self.bob, *[publish("t", body, 1, number) for number, body in enumerate(bodies, 1)])
        self.connected(3, "ann", clean=False).lose()
        self.all.run(0.5)
        self.all.kill(3)
        self.assertEqual(self.payloads(self.connected(1, "ann", clean=False)), bodies)

    def test_sessions_survive_restart_of_all_nodes(self):
        self.subscribe_and_disconnect()
        self.exchange(self.bob, publish("t", b"1", 1, 1))
        for node in (1, 2, 3):
            self.all.kill(node)
        for node in (1, 2, 3):
            self.all.start(node)
        self.assertEqual(self.payloads(self.connected(2, "ann", clean=False)), [b"1"])

    def test_clean_start_ends_dead_nodes_session(self):
        self.subscribe_and_disconnect()
        self.all.kill(1)
        self.connected(3, "ann").lose()
        self.all.run(3)
        self.assertEqual(self.holders("ann"), [])
        self.assertEqual(self.connected(2, "ann", clean=False).welcome[1], 0)

    def test_majority_adopts_isolated_nodes_session(self):
        ann = self.connected(1, "ann", clean=False)
        self.exchange(ann, subscribe(1, "t", options=1))

        self.all.partition(1)
        self.all.run(2.5)
        self.exchange(ann, subscribe(2, "u"))
        self.exchange(self.bob, publish("t", b"1", 1, 1))

        self.all.join(1)
        self.all.run(4)
        self.assertTrue(ann.ended)
        self.assertIn(self.holders("ann"), ([2], [3]))
        self.assertEqual(self.payloads(self.connected(1, "ann", clean=False)), [b"1"])

    def test_outdated_copy_passes_no_message_to_another_member_of_its_group(self):
        ann = self.connected(1, "ann", clean=False)
        self.exchange(ann, subscribe(1, "$share/g/t", options=2))
        ann.lose()
        self.exchange(self.bob, publish("t", b"1", 2, 1))
        eve = self.connected(1, "eve")
        self.exchange(eve, subscribe(1, "$share/g/t", options=2))

        self.all.partition(1)
        self.all.run(4)
        self.all.join(1)
        self.all.run(4)
        received = eve.receive() + self.connected(2, "ann", clean=False).inbox
        self.assertEqual([packet.payload for packet in received], [b"1"])

    def test_stored_session_is_refused_without_majority(self):
        self.subscribe_and_disconnect(node=3)
        self.all.partition(1)
        self.all.run(2)
        self.assertEqual(self.connected(1, "ann", clean=False).welcome[2], 3)
        self.assertEqual(self.connected(1, "new", clean=False).welcome[2], 3)

        self.all.join(1)
        self.all.run(3)
        self.assertEqual(self.connected(1, "new", clean=False).welcome[1:3], (0, 0))
        self.all.kill(1)
        self.assertEqual(self.connected(2, "new", clean=False).welcome[1], 1)

    def test_clean_start_with_an_expiry_is_not_confirmed_without_majority(self):
        self.all.partition(1)
        self.all.run(4)
        client = MqttNode(core=self.all.cores[1]).client("new", V5, properties={SESSION_EXPIRY: 3600})
        packets = self.all.until(client.receive)
        self.assertNotIn((CONNACK, 0, 0), [packet[:3] for packet in packets])
        self.assertTrue(client.ended)


class ExpiryTests(StoredSessionCase):
    def test_messages_keep_their_expiry_when_the_client_returns_to_another_node(self):
        self.begin()
        login = {"level": V5, "clean": False, "properties": {SESSION_EXPIRY: 3600}}
        ann = self.connected(1, "ann", **login)
        self.exchange(ann, subscribe(1, "t", options=1, level=V5))
        ann.lose()
        dora = self.connected(2, "dora", level=V5)
        for expiry_s in (1, 10):
            self.exchange(dora, publish("t", b"%d" % expiry_s, 1, expiry_s, level=V5, properties={EXPIRY: expiry_s}))
        self.all.run(2)

        (packet,) = self.connected(3, "ann", **login).inbox
        self.assertEqual((packet.payload, packet.properties[EXPIRY]), (b"10", 8))


class JoiningTests(StoredSessionCase):
    """A node joins a cluster with sessions that it stored while standalone."""

    def join_with_session(self):
        disk = FakeSessionStore()
        alone = MqttNode(disk)
        alone.connected("ann", clean=False).subscribe("t", options=1)
        alone.connected("p").publish("t", b"1", 1)
        self.begin(own={1: disk})
        return disk

    def refuse_writes(self, error):
        return self.patch(SlotGroup, "check_writable", Mock(side_effect=error))

    def is_ready(self):
        return not any(problem.unready for problem in self.all.cores[1].sessions.persistence.replicated.problems())

    def test_local_session_moves_to_cluster(self):
        disk = self.join_with_session()
        self.all.until(lambda: not disk.sessions)
        self.all.kill(1)
        self.assertEqual(self.payloads(self.connected(3, "ann", clean=False)), [b"1"])

    def test_node_is_unready_until_the_cluster_has_its_sessions(self):
        refusal = self.refuse_writes(Unavailable("the cluster is importing"))
        self.join_with_session()
        self.all.run(10)
        self.assertFalse(self.is_ready())
        refusal.restore()
        self.all.until(self.is_ready)
        self.all.kill(1)
        self.assertEqual(self.payloads(self.connected(3, "ann", clean=False)), [b"1"])

    def test_full_cluster_does_not_keep_the_node_unready(self):
        self.refuse_writes(Full("the disk is full"))
        disk = self.join_with_session()
        self.all.until(self.is_ready)
        self.assertTrue(disk.sessions)

    def test_first_session_is_stored_while_a_node_is_absent(self):
        self.begin()
        self.all.kill(3)
        self.all.kill(1)
        self.all.restart(1)
        self.subscribe_and_disconnect()
        self.all.kill(1)
        self.all.restart(3)
        self.assertEqual(self.connected(2, "ann", clean=False).welcome[1:], (1, 0))


class WillTests(StoredSessionCase):
    """Wills of sessions that are not stored."""

    def setUp(self):
        self.begin()
        self.exchange(self.bob, subscribe(1, "status"))

    def published_within(self, seconds: float = 4.0) -> list[bytes]:
        self.all.run(seconds)
        return [packet.payload for packet in self.bob.receive()]

    def test_will_is_published_once_when_node_dies(self):
        self.connected(1, "ann", will=WILL)
        self.exchange(self.connected(1, "left", will=WILL), b"\xe0\x00")
        self.all.kill(1)
        self.assertEqual(self.published_within(1.5), [b"gone"])
        self.all.restart(1)
        self.all.kill(3)
        self.assertEqual(self.published_within(), [])

    def start_connecting(self):
        return MqttNode(core=self.all.cores[1]).client("ann", will=WILL)

    def native_client(self):
        client = FakeClient(self.all.cores[1])
        client.send(kinds.HELLO, "", {"user": "eve"}, seq=0)
        self.all.run(0.3)
        return client

    def stall_writes(self):
        self.stalled = []
        self.stall = self.patch(SlotSessions, "change", lambda *arguments: self.stalled.append(arguments))

    def finish_writes(self):
        self.stall.restore()
        for arguments in self.stalled:
            SlotSessions.change(*arguments)

    def test_will_survives_a_crash_right_after_connack(self):
        self.all.until(self.start_connecting().receive, 0.5)
        self.all.kill(1)
        self.assertEqual(self.published_within(), [b"gone"])

    def test_will_survives_a_crash_right_after_its_reply(self):
        eve = self.native_client()
        eve.send(kinds.WILL, "status", b"gone", delay_ms=0)
        self.all.until(eve.receive, 0.5)
        self.all.kill(1)
        self.assertEqual(self.published_within(), [b"gone"])

    def add_testament(self, **details):
        client = WampNode(self.all.cores[1]).client(**details)
        client.send(CALL, 1, {}, "wamp.session.add_testament", ["status", [], {}])
        return client

    def test_testament_is_confirmed_after_its_write(self):
        client = self.add_testament()
        self.assertEqual(client.receive(), [])
        self.assertEqual(self.all.until(client.receive, 0.5)[0][0], RESULT)

    def test_testament_of_a_resumable_session_is_confirmed_after_its_write(self):
        client = self.add_testament(resumable=True)
        self.assertEqual(client.receive(), [])
        self.assertEqual(self.all.until(client.receive, 0.5)[0][0], RESULT)

    def test_ping_does_not_overtake_the_events_that_wait_behind_a_testament(self):
        waive_replication(self.all.cores[1])
        client = WampNode(self.all.cores[1]).client(resumable=True)
        client.send(SUBSCRIBE, 1, {}, "news")
        self.all.until(client.pong)
        self.stall_writes()
        client.send(CALL, 2, {}, "wamp.session.add_testament", ["status", [], {}])
        self.exchange(self.bob, publish("news", b"1"))
        self.assertEqual((client.receive(), client.pings), ([], 0))
        messages = self.all.until(client.receive, 1.2)
        self.assertEqual(([message[0] for message in messages], client.pings), ([RESULT, EVENT], 1))

    def test_required_replication_confirms_a_stored_will(self):
        self.assertEqual(self.all.until(self.start_connecting().receive), [(CONNACK, 0, 0)])

    def test_required_replication_refuses_a_will_without_a_majority(self):
        watcher = self.connected(1, "watcher")
        self.exchange(watcher, subscribe(1, "status"))
        self.all.kill(2)
        self.all.kill(3)
        ann = self.start_connecting()
        self.all.until(lambda: ann.ended)
        self.assertNotIn((CONNACK, 0, 0), ann.receive())
        self.assertFalse(watcher.ended)

    def test_required_replication_confirms_no_will_whose_write_stalls(self):
        eve = self.native_client()
        eve.receive()
        self.stall_writes()
        eve.send(kinds.WILL, "status", b"gone")
        self.all.until(lambda: not self.all.cores[1].hub.sessions)
        self.assertNotIn(kinds.REPLY, [message.kind for message in eve.receive()])

    def test_required_replication_confirms_no_testament_whose_write_stalls(self):
        self.stall_writes()
        client = self.add_testament(resumable=True)
        self.all.until(lambda: not self.all.cores[1].hub.sessions)
        self.assertNotIn(RESULT, [message[0] for message in client.receive()])

    def test_required_replication_refuses_only_new_sessions_while_the_store_is_full(self):
        core = self.all.cores[1]
        bob = self.connected(1, "bob", clean=False)
        self.patch(SlotSessions, "change", lambda self, batch, done: core.clock.callLater(0, done, Full("no room")))
        ann = MqttNode(core=core).client("ann", clean=False)
        self.exchange(bob, subscribe(1, "status"))
        self.all.run(1)
        self.assertNotIn((CONNACK, 0, 0), ann.receive())
        self.assertEqual((bool(ann.ended), bool(bob.ended)), (True, False))

    def test_client_with_a_will_is_accepted_without_a_majority(self):
        waive_replication(self.all.cores[1])
        self.all.kill(2)
        self.all.kill(3)
        self.assertEqual(self.connected(1, "ann", will=WILL).welcome, (CONNACK, 0, 0))

    def test_stalled_write_delays_all_output_for_a_second(self):
        waive_replication(self.all.cores[1])
        self.stall_writes()
        ann = self.start_connecting()
        self.assertEqual(self.exchange(ann, subscribe(1, "t")), [])
        self.assertEqual(self.exchange(ann, publish("t", b"1"), publish("t", b"2")), [])
        connack, suback, *events = self.all.until(ann.receive, 1.2)
        self.assertEqual([connack, suback], [(CONNACK, 0, 0), (SUBACK, 1, 0)])
        self.assertEqual([event.payload for event in events], [b"1", b"2"])

    def test_client_that_is_replaced_while_it_waits_gets_its_connack(self):
        self.stall_writes()
        ann = self.start_connecting()
        self.all.run(0.2)
        self.connected(1, "ann")
        self.assertEqual(ann.receive(), [(CONNACK, 0, 0)])

    def test_client_that_disconnects_while_it_waits_gets_its_connack(self):
        self.stall_writes()
        ann = self.start_connecting()
        self.assertEqual(self.exchange(ann), [])
        self.assertEqual(self.exchange(ann, b"\xe0\x00"), [(CONNACK, 0, 0)])

    def test_connection_that_is_closed_without_a_goodbye_gets_its_connack(self):
        self.stall_writes()
        ann = self.start_connecting()
        self.assertEqual(self.exchange(ann), [])
        [session] = self.all.cores[1].hub.sessions.values()
        session.peer.close(kinds.NORMAL)
        self.assertEqual(ann.receive(), [(CONNACK, 0, 0)])

    def test_migration_waits_for_the_reply_to_a_will(self):
        waive_replication(self.all.cores[1])
        eve = FakeClient(self.all.cores[1])
        eve.send(kinds.HELLO, "", {"user": "eve", "features": ["resume"]}, seq=0)
        [frame] = self.all.until(lambda: eve.receive(kinds.WELCOME))
        welcome = read(frame, Welcome)
        self.stall_writes()
        seq = eve.send(kinds.WILL, "status", b"gone")

        moved = FakeClient(self.all.cores[3])
        resume = {"session": welcome.session, "secret": welcome.secret, "received": 0}
        moved.send(kinds.HELLO, "", {"user": "eve", "features": ["resume"], "resume": resume}, seq=0)
        self.all.run(WAIT_S_MAX * 0.8)
        self.assertEqual(moved.inbox, [])
        self.all.run(WAIT_S_MAX)
        self.assertEqual([reply.seq for reply in moved.receive(kinds.REPLY)], [seq])

    def test_session_finishes_its_move_although_its_will_has_been_adopted(self):
        hello = {"user": "eve", "features": ["resume"]}
        eve = FakeClient(self.all.cores[1])
        eve.send(kinds.HELLO, "", hello, seq=0)
        [frame] = self.all.until(lambda: eve.receive(kinds.WELCOME))
        welcome = read(frame, Welcome)
        eve.send(kinds.WILL, "status", b"gone", delay_ms=20_000)
        received = len(self.all.until(eve.receive))
        [session] = self.all.cores[1].hub.sessions.values()
        self.all.partition(1)
        self.all.run(3)

        # The move waits for node 2's marker, and node 1 learns of the adoption in that time.
        self.all.messages.join(1)
        self.all.run(0.3)
        self.all.messages.transports[2].held.add(1)
        moved = FakeClient(self.all.cores[3])
        resume = {"session": welcome.session, "secret": welcome.secret, "received": received}
        moved.send(kinds.HELLO, "", hello | {"resume": resume}, seq=0)
        self.all.until(lambda: session.migration)
        for other in (2, 3):
            self.all.slots.groups.restore_link(1, other)

        [frame] = self.all.until(lambda: moved.receive(kinds.WELCOME))
        self.assertEqual(read(frame, Welcome).session, welcome.session)

    def test_connection_is_lost_while_it_waits(self):
        self.stall_writes()
        ann = self.start_connecting()
        self.all.run(0.2)
        ann.lose()
        del ann
        self.assertEqual(self.published_within(1.5), [])
        self.finish_writes()
        self.assertEqual(self.published_within(1.5), [b"gone"])

    def test_goodbye_does_not_overtake_the_reply_to_a_will(self):
        eve = self.native_client()
        seq = eve.send(kinds.WILL, "status", b"gone")
        eve.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL, "reconnect": False}, seq=0)
        self.assertEqual([reply.seq for reply in eve.receive(kinds.REPLY)], [seq])

    def test_will_does_not_follow_next_session(self):
        self.connected(1, "ann", will=WILL)
        self.all.kill(1)
        self.exchange(self.connected(3, "ann", will=WILL), publish("status", b"here"))
        self.assertEqual(self.published_within(), [b"gone", b"here"])

    def test_majority_publishes_isolated_nodes_will(self):
        """When the node rejoins, it disconnects the client, so that the client announces itself again."""
        ann = self.connected(1, "ann", will=WILL)
        self.all.partition(1)
        self.assertEqual(self.published_within(), [b"gone"])
        self.all.join(1)
        self.assertEqual(self.published_within(), [])
        self.assertTrue(ann.ended)

    def test_will_waits_for_its_delay(self):
        guest = FakeClient(self.all.cores[1])
        guest.send(kinds.HELLO, "", {"user": "eve", "features": ["resume"]}, seq=0)
        self.all.run(0.3)
        guest.send(kinds.WILL, "status", b"late", delay_ms=3000)
        self.all.run(0.1)
        self.all.kill(1)
        self.assertEqual((self.published_within(2.5), self.published_within(2.5)), ([], [b"late"]))
