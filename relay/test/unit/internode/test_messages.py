"""Tests for message delivery between clients on different nodes (``relay.internode.exchange``)."""

from __future__ import annotations

from typing import Any

from zope.interface.verify import verifyObject

from relay import errors
from relay.config import ChannelRule, Config
from relay.config.auth import Auth, Permit
from relay.core.permissions import permissions_for
from relay.interfaces import IDirectory, ILocalNode, INodeTransport, IRaftReceiver
from relay.internode.codec import EVENT, TARGETED
from relay.test.support.clusters.admin_requests import ClusterDispatchers
from relay.test.support.clusters.message_cases import HISTORY_CONFIG, MessageTestCase
from relay.test.support.clusters.reachability import count_notices
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.handshake import UserPresence, read
from relay.wire.internode import USER, Target
from relay.wire.message import Message


class PublishTests(MessageTestCase):
    """Channels without history."""

    def test_components_provide_their_interfaces(self):
        messages = self.cluster(2).messages[1]
        verifyObject(IDirectory, messages.announcer)
        verifyObject(ILocalNode, messages.local_node)
        verifyObject(IRaftReceiver, messages.peers)
        verifyObject(INodeTransport, self.all.transports[1])

    def test_only_nodes_with_members(self):
        """A publication is one frame to each node with members or a pattern that matches, and none to the others."""
        cluster = self.cluster(4)
        ann, bob, eve = (cluster.connect(node, user) for node, user in ((1, "ann"), (2, "bob"), (3, "eve")))
        self.ask(bob, kinds.SUBSCRIBE, "room.1")
        self.ask(eve, kinds.SUBSCRIBE, "room.*")

        ops = cluster.transports[1].ops
        ops.clear()
        answer = self.ask(ann, kinds.PUBLISH, "room.1", b"hello")
        self.assertEqual(answer.get(kinds.REACHED), 2)
        self.assertEqual({node: ops[node, EVENT] for node in (2, 3, 4)}, {2: 1, 3: 1, 4: 0})
        for guest in (bob, eve):
            (event,) = guest.receive(kinds.EVENT)
            self.assertEqual((event.name, event.body, event.get(kinds.FROM_USER)), ("room.1", b"hello", "ann"))
            self.assertEqual(event.get(kinds.FROM_SESSION), ann.connection.session.id)

        self.ask(ann, kinds.PUBLISH, "other", b"x")
        self.assertEqual(sum(ops[node, EVENT] for node in (2, 3, 4)), 2)

    def test_publications_arrive_once_in_order(self):
        cluster = self.cluster()
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "a")
        self.ask(bob, kinds.SUBSCRIBE, "**")
        for number in range(50):
            ann.send(kinds.PUBLISH, "a", str(number).encode(), seq=0)
        cluster.settle()
        self.assertEqual(self.bodies(bob, kinds.EVENT), [str(number).encode() for number in range(50)])

    def test_member_is_known_at_once(self):
        """Once a subscription is confirmed, publications from every node reach it."""
        cluster = self.cluster()
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        seq = bob.send(kinds.SUBSCRIBE, "new")
        self.assertEqual(bob.inbox, [])  # the others do not know yet
        cluster.settle()
        self.assertEqual(bob.reply_to(seq).kind, kinds.REPLY)
        ann.send(kinds.PUBLISH, "new", b"x", seq=0)
        cluster.settle()
        self.assertEqual(self.bodies(bob, kinds.EVENT), [b"x"])

    def test_publisher_gets_own_event_at_most_once(self):
        cluster = self.cluster(2)
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        for guest in (ann, bob):
            self.ask(guest, kinds.SUBSCRIBE, "a")
        self.ask(ann, kinds.PUBLISH, "a", b"1")
        self.ask(ann, kinds.PUBLISH, "a", b"2", flags=kinds.NO_ECHO)
        self.assertEqual((self.bodies(ann, kinds.EVENT), self.bodies(bob, kinds.EVENT)), ([b"1"], [b"1", b"2"]))

    def test_nodes_that_come_and_go(self):
        """A new node reuses the bit of a forgotten node, but does not inherit its subscriptions."""
        cluster = self.cluster()
        old = cluster.connect(3, "eve")
        self.ask(old, kinds.SUBSCRIBE, "a")

        cluster.partition(3)
        cluster.settle(12.0)
        cluster.begin(4)
        cluster.transports[4].link(1)
        cluster.transports[1].link(4)
        cluster.settle()
        self.assertEqual([peer.node for peer in cluster.messages[1].peers.all], [2, 4])

        ann, new = cluster.connect(1, "ann"), cluster.connect(4, "new")
        self.assertEqual(self.ask(ann, kinds.PUBLISH, "a", b"1").get(kinds.REACHED), 0)
        self.ask(new, kinds.SUBSCRIBE, "a")
        self.assertEqual(self.ask(ann, kinds.PUBLISH, "a", b"2").get(kinds.REACHED), 1)
        self.assertEqual(self.bodies(new, kinds.EVENT), [b"2"])

    def test_node_without_subscribers_gets_nothing(self):
        cluster = self.cluster(2)
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "a")
        self.ask(bob, kinds.UNSUBSCRIBE, "a")
        cluster.transports[1].ops.clear()
        self.assertEqual(self.ask(ann, kinds.PUBLISH, "a", b"1").get(kinds.REACHED), 0)
        self.assertEqual(cluster.transports[1].ops[2, EVENT], 0)

    def test_lost_node_is_reported_as_unsure(self):
        cluster = self.cluster()
        ann, bob, eve = (cluster.connect(node, user) for node, user in ((1, "ann"), (2, "bob"), (3, "eve")))
        for guest in (bob, eve):
            self.ask(guest, kinds.SUBSCRIBE, "a")

        cluster.transports[1].held.add(2)
        seq = ann.send(kinds.PUBLISH, "a", b"1")
        cluster.settle()
        self.assertEqual(ann.inbox, [])
        cluster.partition(2)
        answer = ann.reply_to(seq)
        self.assertEqual((answer.get(kinds.REACHED), answer.get(kinds.UNSURE)), (1, 1))

        answer = self.ask(ann, kinds.PUBLISH, "a", b"2")
        self.assertEqual((answer.get(kinds.REACHED), answer.get(kinds.UNSURE)), (1, None))

    def test_silent_node_is_not_waited_for(self):
        cluster = self.cluster(2)
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "a")
        cluster.transports[2].held.add(1)
        seq = ann.send(kinds.PUBLISH, "a", b"1")
        cluster.settle(2)
        self.assertEqual(ann.reply_to(seq).get(kinds.UNSURE), 1)
        self.assertEqual(len(cluster.messages[1].remote_nodes.queries), 0)

    def test_subscription_waits_for_a_slow_node(self):
        for name in ("a", "a.*", "$group.g.a"):
            cluster = self.cluster(2)
            bob = cluster.connect(2, "bob")
            cluster.transports[2].held.add(1)
            seq = bob.send(kinds.SUBSCRIBE, name)
            cluster.settle(3)
            self.assertEqual(bob.inbox, [])

            cluster.transports[2].held.clear()
            cluster.transports[2].carry(1)
            cluster.settle()
            self.assertEqual(bob.reply_to(seq).kind, kinds.REPLY)

    def test_subscription_does_not_wait_for_a_lost_node(self):
        cluster = self.cluster(2)
        bob = cluster.connect(2, "bob")
        cluster.transports[1].held.add(2)
        seq = bob.send(kinds.SUBSCRIBE, "a")
        cluster.settle(7)
        self.assertEqual(bob.reply_to(seq).kind, kinds.REPLY)

    def test_handler_publication_reaches_all_nodes(self):
        cluster = self.cluster(2)
        bob = cluster.connect(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "a")
        self.assertEqual(cluster.cores[1].node.publish("default", Message(kinds.PUBLISH, "a", b"1")), 0)
        cluster.settle()
        (event,) = bob.receive(kinds.EVENT)
        self.assertEqual((event.body, event.fields), (b"1", None))


class PushTests(MessageTestCase):
    def setUp(self):
        self.cluster()
        self.ann, self.bob, self.bob2 = (
            self.all.connect(node, user) for node, user in ((1, "ann"), (2, "bob"), (3, "bob"))
        )

    def counts(self, answer: Message) -> tuple[Any, Any]:
        """Return the numbers of sessions addressed and reached."""
        self.assertEqual(answer.kind, kinds.REPLY, answer.body)
        return answer.get(kinds.ADDRESSED), answer.get(kinds.REACHED)

    def test_push_reaches_user_on_every_node(self):
        self.all.transports[1].ops.clear()
        self.assertEqual(self.counts(self.ask(self.ann, kinds.PUSH, "hi", b"x", user="bob")), (2, 2))
        self.assertEqual((self.bodies(self.bob), self.bodies(self.bob2)), ([b"x"], [b"x"]))
        answer = self.ask(self.ann, kinds.PUSH, "hi", b"x", user="nobody")
        self.assertEqual(answer.get(kinds.ERROR_CODE), errors.NoReceiver.code)
        self.assertEqual(self.all.transports[1].ops[2, TARGETED], 1)

    def test_welcomed_client_is_reachable_from_every_node(self):
        eve = FakeClient(self.all.cores[2])
        eve.send(kinds.HELLO, "", {"user": "eve"}, seq=0)
        self.assertEqual(eve.inbox, [])
        self.all.settle()
        self.assertEqual([message.kind for message in eve.inbox], [kinds.WELCOME])
        self.assertEqual(self.counts(self.ask(self.ann, kinds.PUSH, "hi", b"x", user="eve")), (1, 1))

    def test_leaving_before_welcome_leaves_no_state(self):
        eve = FakeClient(self.all.cores[2])
        eve.send(kinds.HELLO, "", {"user": "eve"}, seq=0)
        eve.disconnect()
        self.all.settle()
        self.assertEqual(self.all.messages[1].remote_nodes.find_known("default", Target(USER, "eve")), 0)
        self.assertEqual(len(self.all.cores[2].hub.sessions), 1)

    def test_session_push_is_authorized_by_its_node(self):
        session = self.bob.connection.session.id
        self.assertEqual(self.counts(self.ask(self.ann, kinds.PUSH, "hi", b"x", session=session)), (1, 1))
        self.assertEqual(self.bodies(self.bob), [b"x"])
        answer = self.ask(self.ann, kinds.PUSH, "hi", b"x", session=session + "0")
        self.assertEqual(answer.get(kinds.ERROR_CODE), errors.NoReceiver.code)

        identity = self.ann.connection.session.identity
        for permit, allowed in ((Permit(push=("bob",)), True), (Permit(push=("eve", "{user}")), False)):
            object.__setattr__(identity, "permissions", permissions_for(permit, "ann"))
            answer = self.ask(self.ann, kinds.PUSH, "hi", b"x", session=session)
            self.assertEqual(answer.get(kinds.ERROR_CODE), None if allowed else errors.Denied.code)

    def test_broadcast_reaches_whole_realm(self):
        other = self.all.connect(3, "eve", realm="other")
        self.assertEqual(self.counts(self.ask(self.ann, kinds.PUSH, "hi", b"x", all=True)), (3, 3))
        self.assertEqual((self.bodies(self.bob2), self.bodies(other)), ([b"x"], []))

    def test_operator_ends_sessions_on_any_node(self):
        dispatchers = ClusterDispatchers(self.all)
        first = self.all.connect(3, "eve")
        eves = [self.all.connect(node, "eve") for node in (1, 2)]
        for selector, count in (({"session": first.connection.session.id}, 1), ({"user": "eve"}, 2)):
            self.assertEqual(dispatchers.ask(1, "session.end", **selector).sessions, count)
        self.assertEqual([client.peer.closed for client in (first, *eves)], [kinds.KICKED] * 3)
        self.assertIsNone(self.bob.peer.closed)
        for method, count in (("never", 0), ("test", 3)):
            self.assertEqual(dispatchers.ask(1, "session.end", method=method).sessions, count)

    def test_operator_refreshes_sessions_on_any_node(self):
        dispatchers = ClusterDispatchers(self.all)
        eves = [self.all.connect(node, "eve") for node in (1, 2, 3)]
        for user, count in (("eve", 3), ("zoe", 0)):
            self.assertEqual(dispatchers.ask(1, "session.refresh", user=user, within_s=5).sessions, count)
        self.assertEqual([len(client.receive(kinds.REFRESH)) for client in (*eves, self.bob)], [1, 1, 1, 0])

    def test_handler_push_counts_remote_node_as_one(self):
        push = Message(kinds.PUSH, "hi", b"x")
        self.assertEqual(self.all.cores[1].node.push_user("default", "bob", "", push), (2, 2))
        self.all.settle()
        self.assertEqual((self.bodies(self.bob), self.bodies(self.bob2)), ([b"x"], [b"x"]))


class DeviceTests(MessageTestCase):
    """A device has at most one session in the cluster."""

    def connect(self, node: int, device: str = "phone") -> FakeClient:
        """Connect one of Ann's devices to ``node``."""
        guest = FakeClient(self.all.cores[node])
        guest.send(kinds.HELLO, "", {"user": "ann", "device": device}, seq=0)
        return guest

    def sessions(self) -> list[int]:
        """Return the node of each session."""
        return [node for node, core in self.all.cores.items() for _ in core.hub.sessions]

    def test_new_session_replaces_same_device_on_other_node(self):
        self.cluster()
        one, other = self.connect(1), self.connect(1, "tablet")
        self.all.settle()
        two = self.connect(2)
        self.all.settle()
        self.assertEqual(one.goodbye().reason, kinds.REPLACED)
        self.assertEqual([client.peer.closed for client in (two, other)], [None, None])
        self.assertEqual(self.sessions(), [1, 2])

    def test_late_refusal_of_claim_ends_session(self):
        """Node 1 times out waiting for the response to its claim, and admits the device meanwhile."""
        cluster = self.cluster()
        cluster.transports[3].held.add(2)
        self.connect(3)
        cluster.settle()
        cluster.transports[3].held.add(1)
        self.connect(1)
        cluster.settle(0.5)
        self.assertEqual(self.sessions(), [1, 3])

        cluster.transports[3].held.clear()
        cluster.settle(1.5)
        self.assertEqual(self.sessions(), [3])

    def test_second_session_is_refused_while_first_is_connected(self):
        self.cluster(config=Config(auth=Auth(duplicate_device="refuse")))
        one = self.connect(1)
        self.all.settle()
        two = self.connect(2)
        self.all.settle()
        self.assertEqual((one.peer.closed, two.goodbye().reason), (None, kinds.UNAUTHORIZED))

        one.disconnect()
        self.connect(2)
        self.all.settle()
        self.assertIn(2, self.sessions())

    def test_one_of_two_simultaneous_sessions_survives(self):
        self.cluster()
        guests = [self.connect(node) for node in (1, 2, 3)]
        self.all.settle()
        self.assertEqual(sum(client.peer.closed is None for client in guests), 1)
        self.assertEqual(len(self.sessions()), 1)
        self.assertEqual([len(exchange.remote_nodes.claims) for exchange in self.all.messages.values()], [0, 0, 0])

    def test_newer_session_wins_after_partition(self):
        self.cluster()
        one = self.connect(1)
        self.all.partition(2)
        self.all.settle(0.5)
        two = self.connect(2)
        self.all.settle(0.5)
        self.assertEqual(self.sessions(), [1, 2])

        self.all.join(2)
        self.all.settle()
        self.assertEqual((one.goodbye().reason, two.peer.closed), (kinds.REPLACED, None))

    def test_one_session_remains_after_links_stalled_both_ways(self):
        """A stalled link delivers old changes of interest first, which do not mention the device's user yet."""
        cluster = self.cluster(2)
        for source, target in ((1, 2), (2, 1)):
            cluster.transports[source].held.add(target)
            cluster.connect(source, f"early{source}")
        cluster.settle(7)

        one = self.connect(1)
        cluster.settle(0.5)
        two = self.connect(2)
        cluster.settle(0.5)

        for source, target in ((1, 2), (2, 1)):
            cluster.transports[source].held.clear()
            cluster.transports[source].carry(target)
        cluster.settle(1)
        self.assertEqual((one.peer.closed is None, two.peer.closed is None), (False, True))


class HistoryTests(MessageTestCase):
    """Channels with history: each node has its own."""

    def test_missed_publications_are_reported_although_a_user_is_watched(self):
        cluster = self.cluster(1, config=HISTORY_CONFIG)
        ann = cluster.connect(1, "ann")
        for name in ("mem.a", "$user.bob"):
            self.ask(ann, kinds.SUBSCRIBE, name)

        cluster.cores[1].histories.on_publications_missed(lambda realm, name: True, "memory")
        cluster.settle()
        self.assertEqual(count_notices(ann), 1)

    def test_publication_is_stored_on_every_node(self):
        for name in ("mem.a", "disk.a"):
            cluster = self.cluster(config=HISTORY_CONFIG)
            ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
            self.ask(bob, kinds.SUBSCRIBE, name)
            seqs = [ann.send(kinds.PUBLISH, name, body, idempotency_key="k") for body in (b"1", b"1")]
            for _ in range(3):
                for core in cluster.cores.values():
                    core.store()
                cluster.settle()

            answer = ann.reply_to(seqs[0])
            self.assertEqual((answer.get(kinds.REACHED), answer.get(kinds.OFFSET)), (1, 1), name)
            self.assertEqual(ann.reply_to(seqs[1]).get(kinds.OFFSET), 1)
            (event,) = bob.receive(kinds.EVENT)
            self.assertEqual((event.body, event.get(kinds.OFFSET), event.get(kinds.FROM_USER)), (b"1", 1, "ann"))

            late = cluster.connect(3, "late")
            seq = late.send(kinds.HISTORY, name)
            cluster.settle()
            cluster.cores[3].store()
            replies = [message.body for message in late.inbox if message.seq == seq and message.flags & kinds.MORE]
            self.assertEqual(replies, [b"1"], name)


class LinkTests(MessageTestCase):
    def test_nodes_resynchronize_after_partition(self):
        cluster = self.cluster()
        ann, bob, eve = (cluster.connect(node, user) for node, user in ((1, "ann"), (2, "bob"), (3, "eve")))
        self.ask(bob, kinds.SUBSCRIBE, "old")

        cluster.partition(1)
        self.ask(bob, kinds.UNSUBSCRIBE, "old")
        self.ask(bob, kinds.SUBSCRIBE, "new")
        self.assertEqual(self.ask(ann, kinds.PUBLISH, "new", b"1").get(kinds.REACHED), 0)
        self.assertEqual(self.ask(eve, kinds.PUBLISH, "new", b"2").get(kinds.REACHED), 1)

        cluster.join(1)
        cluster.settle()
        self.assertEqual(self.ask(ann, kinds.PUBLISH, "new", b"3").get(kinds.REACHED), 1)
        self.assertEqual(self.ask(ann, kinds.PUBLISH, "old", b"4").get(kinds.REACHED), 0)
        self.assert_directories_agree()

    def test_pattern_watcher_learns_who_joined_a_new_channel_during_partition(self):
        cluster = self.cluster(2)
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        self.ask(ann, kinds.SUBSCRIBE, "room.*", {"presence": True})

        cluster.partition(1)
        self.ask(bob, kinds.SUBSCRIBE, "room.new")
        cluster.join(1)
        cluster.settle()
        self.assertEqual([event.name for event in ann.receive(kinds.JOINED)], ["room.new"])

    def test_watcher_learns_who_joined_while_its_node_was_silent(self):
        cluster = self.cluster(2)
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        for name in ("lobby", "room.*"):
            self.ask(ann, kinds.SUBSCRIBE, name, {"presence": True})

        cluster.transports[1].held.add(2)
        cluster.settle(7)
        for name in ("lobby", "room.new"):
            self.ask(bob, kinds.SUBSCRIBE, name)
        cluster.transports[1].held.clear()
        cluster.settle(3)
        self.assertCountEqual([event.name for event in ann.receive(kinds.JOINED)], ["lobby", "room.new"])

    def test_new_watcher_sees_the_user_of_a_lost_node_online_until_told_otherwise(self):
        """A login elsewhere would cause no event, so a watcher that was told "offline" would stay wrong."""
        cluster = self.cluster(2)
        ann = cluster.connect(1, "ann")
        cluster.connect(2, "bob")
        cluster.kill(2)

        reply = self.ask(ann, kinds.SUBSCRIBE, "$user.bob", {"presence": True})
        self.assertTrue(read(reply, UserPresence).online)
        cluster.settle(12)
        self.assertEqual([event.name for event in ann.receive(kinds.VACATED)], ["$user.bob"])

    def test_resynchronization_reveals_no_hidden_members(self):
        rules = (ChannelRule(pattern="stadium", joined_left=False), ChannelRule(pattern="secret", presence=False))
        cluster = self.cluster(2, config=Config(channels=rules))
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        self.ask(ann, kinds.SUBSCRIBE, "**", {"presence": True})

        cluster.partition(1)
        for name in ("stadium", "secret", "$user.bob", "open"):
            self.ask(bob, kinds.SUBSCRIBE, name)
        cluster.join(1)
        cluster.settle()
        self.assertEqual([event.name for event in ann.receive(kinds.JOINED)], ["open"])

    def test_one_provider_remains_after_links_stalled_both_ways(self):
        cluster = self.cluster(2)
        for source, target in ((1, 2), (2, 1)):
            cluster.transports[source].held.add(target)
            cluster.connect(source, f"early{source}")
        cluster.settle(7)
        for node in (1, 2):
            self.ask(cluster.connect(node, f"provider{node}"), kinds.REGISTER, "add", {"policy": "single"})

        for source, target in ((1, 2), (2, 1)):
            cluster.transports[source].held.clear()
            cluster.transports[source].carry(target)
        cluster.settle(3)
        self.assertEqual(sum("add" in core.hub.realms["default"].procedures for core in cluster.cores.values()), 1)

    def test_forgotten_node_returns_after_its_bit_was_reused(self):
        """Node 2's link to node 1 stays up, so it does not introduce itself again."""
        cluster = self.cluster(2)
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")

        cluster.transports[1].cut(2)
        cluster.transports[2].held.add(1)
        cluster.settle(15)
        cluster.begin(3)
        cluster.join(3)
        cluster.settle()
        self.assertNotIn(2, cluster.messages[1].peers.by_node)

        cluster.transports[2].held.clear()
        cluster.join(1)
        cluster.settle(2)
        for sender, receiver, channel in ((ann, bob, "one"), (bob, ann, "two")):
            self.ask(receiver, kinds.SUBSCRIBE, channel)
            self.assertEqual(self.ask(sender, kinds.PUBLISH, channel, b"1").get(kinds.REACHED), 1)

    def test_restarted_node_is_resynchronized(self):
        cluster = self.cluster()
        bob = cluster.connect(2, "bob")
        eve = cluster.connect(3, "eve")
        for guest in (bob, eve):
            self.ask(guest, kinds.SUBSCRIBE, "a")

        cluster.partition(2)
        cluster.begin(2)
        cluster.join(2)
        cluster.settle()
        ann = cluster.connect(2, "ann")
        self.assertEqual(self.ask(ann, kinds.PUBLISH, "a", b"1").get(kinds.REACHED), 1)
        cluster.settle(0.2)
        self.assert_directories_agree()

    def test_silent_node_is_unused_until_it_responds(self):
        cluster = self.cluster(2)
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "a")
        cluster.transports[2].held.add(1)
        cluster.settle(7)
        self.assertEqual(self.ask(ann, kinds.PUBLISH, "a", b"1").get(kinds.REACHED), 0)

        cluster.transports[2].held.clear()
        cluster.settle(1.5)
        self.assertEqual(self.ask(ann, kinds.PUBLISH, "a", b"1").get(kinds.REACHED), 1)

    def test_updates_from_dropped_node_are_discarded(self):
        """Nothing would ever remove them."""
        cluster = self.cluster(2)
        cluster.connect(2, "bob")
        cluster.transports[1].cut(2)
        cluster.settle(12)
        cluster.transports[2].held.add(1)
        cluster.transports[1].link(2)
        cluster.settle()
        cluster.transports[1].cut(2)
        cluster.settle(1.5)
        cluster.transports[2].held.clear()
        cluster.settle(1.5)
        self.assertEqual(cluster.messages[1].directory.realms, {})

    def assert_directories_agree(self) -> None:
        """Assert that every node has an accurate copy of every peer's interest."""
        for messages in self.all.messages.values():
            for peer in messages.peers.all:
                theirs = self.all.messages[peer.node].interest
                self.assertEqual(peer.interest.flags_by_key, theirs.flags_by_key)

    def test_congestion_keeps_the_latest_message_for_each_target(self):
        cluster = self.cluster(2, queue_bytes_max=10_000)
        ann, receivers = cluster.connect(1, "ann"), {user: cluster.connect(2, user) for user in ("bob", "eve")}
        cluster.transports[1].held.add(2)
        for number in range(30):
            for user in receivers:
                ann.send(kinds.PUSH, "position", bytes([number]) * 1000, seq=0, flags=kinds.LATEST, user=user)
            cluster.settle()

        cluster.transports[1].held.clear()
        cluster.transports[1].carry(2)
        cluster.settle(0.5)
        self.assertEqual([self.bodies(client, kinds.PUSH)[-1][0] for client in receivers.values()], [29, 29])

    def test_full_link_slows_senders_then_drops_events(self):
        cluster = self.cluster(2, queue_bytes_max=10_000)
        ann, bob = cluster.connect(1, "ann"), cluster.connect(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "a")

        cluster.transports[1].held.add(2)
        for number in range(30):
            ann.send(kinds.PUBLISH, "a", bytes([number]) * 1000, seq=0, flags=kinds.LATEST)
            cluster.settle()
        self.assertIn("link", ann.peer.pauses)
        self.assertGreater(cluster.messages[1].peers.all[0].dropped, 10)

        seq = ann.send(kinds.PUSH, "hi", bytes(1000), user="bob")
        cluster.settle(0.1)
        answer = ann.reply_to(seq)
        self.assertEqual(answer.get(kinds.ERROR_CODE), errors.Unavailable.code)
        self.assertEqual(answer.get(kinds.OUTCOME), "not_done")

        cluster.transports[1].held.clear()
        cluster.transports[1].carry(2)
        cluster.settle(0.5)
        self.assertEqual(ann.peer.pauses, set())
        self.assertEqual(self.bodies(bob, kinds.EVENT)[-1], bytes([29]) * 1000)
