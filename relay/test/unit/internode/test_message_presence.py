"""Tests for presence across nodes: member lists, join and leave events, occupied and vacated channels, and users."""

from __future__ import annotations

from typing import Any

import msgspec

from relay.config import Config, Limits
from relay.core.lifecycle_events import LifecycleEvent
from relay.core.presence.shared_queries import WAIT_S_MAX
from relay.errors import Unsupported
from relay.internode import codec
from relay.test.support.clusters.message_cases import MessageTestCase
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.centrifuge import CentrifugeNode
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.handshake import Member, Members, UserPresence, read
from relay.wire.message import Message

WATCHED = {"presence": True}


def kick(guest: FakeClient) -> None:
    """End the client's session permanently."""
    guest.core.sessions.close(guest.connection.session, kinds.KICKED)


class PresenceTestCase(MessageTestCase):
    """Three nodes; ``ann`` is on the first."""

    def setUp(self):
        self.cluster()
        self.ann = self.all.connect(1, "ann")

    def list_users(self, guest: FakeClient, name: str = "room") -> list[str]:
        """Request the members of a channel, check their count, and return their user names."""
        members = read(self.ask(guest, kinds.PRESENCE, name), Members)
        self.assertEqual(members.count, len(members.members))
        return sorted(member.user for member in members.members)

    def presence_events(self, guest: FakeClient) -> list[tuple[str, str]]:
        """Return the presence events received, as (kind, user or channel)."""
        events = []
        for message in guest.receive(kinds.JOINED, kinds.LEFT, kinds.OCCUPIED, kinds.VACATED):
            body = msgspec.json.decode(message.body) if message.body else {}
            events.append((kinds.KINDS[message.kind], body.get("user", message.name)))
        return events


class UpdateTests(MessageTestCase):
    """A member changes its info by subscribing again."""

    def watch(self, node, name="room", updates=True):
        watcher = self.all.connect(node, "watcher")
        self.ask(watcher, kinds.SUBSCRIBE, name, {"presence": True, "updates": updates})
        return watcher

    def change_info(self, watchers):
        """Change a member's info on node 1, and return the kind and info of the events that each watcher receives."""
        bob = self.all.connect(1, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "room", {"info": "here"})
        for watcher in watchers:
            watcher.receive()
        for info in ("here", "away", "away"):
            self.ask(bob, kinds.SUBSCRIBE, "room", {"info": info})
        return [[(event.kind, read(event, Member).info) for event in watcher.receive()] for watcher in watchers]

    def test_watchers_on_all_nodes_see_each_change_once(self):
        self.cluster()
        watchers = [self.watch(1), self.watch(2), self.watch(3, "*")]
        self.assertEqual(self.change_info(watchers), [[(kinds.UPDATED, "away")]] * 3)
        members = read(self.ask(watchers[1], kinds.PRESENCE, "room"), Members)
        self.assertCountEqual([member.info for member in members.members], [None, None, "away"])

    def test_watchers_that_did_not_ask_receive_nothing(self):
        self.cluster()
        self.assertEqual(self.change_info([self.watch(1, updates=False), self.watch(2, updates=False)]), [[], []])


class UserCountTests(MessageTestCase):
    """A Centrifuge client on node 1 asks for ``presence_stats``. A member list has at most two entries."""

    def setUp(self):
        self.cluster(config=Config(limits=Limits(presence_list_max=2, frame_bytes_max=4096)))
        node = CentrifugeNode()
        node.core = self.all.cores[1]
        node.door.listener_context.gate = node.core.gate
        self.client = node.client()

    def join(self, node, users):
        for user in users:
            self.ask(self.all.connect(node, user), kinds.SUBSCRIBE, "room")

    def stats(self, requests=1):
        self.client.send(*({"id": 10 + number, "presence_stats": {"channel": "room"}} for number in range(requests)))
        self.all.settle()
        results = [reply["presence_stats"] for reply in self.client.receive()]
        return [(result["num_clients"], result["num_users"]) for result in results]

    def test_user_on_several_nodes_counts_once(self):
        self.join(1, "aabc")
        self.join(2, "abde")
        self.join(3, "def")
        self.assertEqual(self.stats(), [(11, 6)])

    def test_complete_list_needs_no_second_query(self):
        self.join(2, "aa")
        self.all.transports[1].ops.clear()
        self.assertEqual(self.stats(), [(2, 1)])
        self.assertEqual(self.all.transports[1].ops[2, codec.ASK], 1)

    def test_hook_may_rebuild_the_request_without_its_fields(self):
        self.join(2, "aa")
        self.all.cores[1].hooks.before_message = lambda session, old: Message(old.kind, old.name, seq=old.seq)
        self.assertEqual(self.stats(), [(2, 1)])

    def test_waiting_requests_share_a_query(self):
        self.join(2, "abc")
        self.all.transports[1].ops.clear()
        self.assertEqual(self.stats(requests=5), [(3, 3)] * 5)
        for_members, for_users = 2, 3
        self.assertEqual(self.all.transports[1].ops[2, codec.ASK], for_members + for_users)

    def test_node_that_refuses_the_query_contributes_its_listed_users(self):
        def refuse(realm, name):
            raise Unsupported("unsupported query")

        self.patch(self.all.cores[2].router.presence.user_counter, "list_for_peer", refuse)
        self.join(2, "abc")
        self.assertEqual(self.stats(), [(3, 2)])

    def test_names_from_another_node_fit_in_a_frame(self):
        """Each name takes 100 bytes with its quotes and comma."""
        self.join(2, [f"{number:097}" for number in range(42)])
        self.assertEqual(self.stats(), [(42, 40)])


class SharedQueryTests(PresenceTestCase):
    def setUp(self):
        super().setUp()
        self.ask(self.all.connect(2, "bob"), kinds.SUBSCRIBE, "room")
        self.ask(self.ann, kinds.SUBSCRIBE, "room", WATCHED)
        self.guests = [self.all.connect(1, f"guest{number}") for number in range(20)]
        self.ops = self.all.transports[1].ops
        self.ops.clear()

    def join_together(self):
        for guest in self.guests:
            guest.send(kinds.SUBSCRIBE, "room", WATCHED)

    def test_members_that_join_together_share_a_query(self):
        self.join_together()
        self.all.settle()
        self.assertEqual(self.ops[2, codec.ASK], 2)
        for guest in self.guests:
            self.assertEqual(msgspec.json.decode(guest.reply_to(guest.seq).body)["count"], 22)

    def test_their_lists_are_built_in_slices(self):
        scheduler = self.ann.core.hub.scheduler
        scheduler.slice_s = -1
        postponed = []
        self.patch(scheduler, "run_later", postponed.append)
        self.join_together()
        self.all.settle()
        self.assertEqual(sum(len(guest.receive(kinds.REPLY)) for guest in self.guests), 2)
        self.assertEqual(len(postponed), 1)

    def test_request_does_not_take_an_earlier_answer(self):
        tom = self.all.connect(2, "tom")
        self.all.transports[2].held.add(1)
        self.ann.send(kinds.PRESENCE, "room", {"count_only": True})
        self.all.settle()
        self.ask(tom, kinds.SUBSCRIBE, "room")
        seq = self.ann.send(kinds.PRESENCE, "room", {"count_only": True})

        self.all.transports[2].held.clear()
        self.all.transports[2].carry(1)
        self.all.settle()
        self.assertEqual(read(self.ann.reply_to(seq), Members).count, 3)

    def test_silent_node_holds_back_the_next_query_only_briefly(self):
        self.all.transports[2].held.add(1)
        self.join_together()
        self.all.settle(WAIT_S_MAX + 0.1)
        self.assertEqual(self.ops[2, codec.ASK], 2)

    def test_late_answer_repeats_no_query(self):
        self.all.transports[2].held.add(1)
        self.join_together()
        self.all.settle(WAIT_S_MAX + 0.1)
        self.all.transports[2].held.clear()
        self.all.transports[2].carry(1)
        self.all.settle()
        self.assertEqual(self.ops[2, codec.ASK], 2)
        self.assertEqual([len(guest.receive(kinds.REPLY)) for guest in self.guests], [1] * 20)


class MemberTests(PresenceTestCase):
    def test_member_list_covers_all_nodes(self):
        for node, user in ((1, "a"), (2, "b"), (3, "c")):
            self.ask(self.all.connect(node, user), kinds.SUBSCRIBE, "room")
        self.assertEqual(self.list_users(self.ann), ["a", "b", "c"])
        answer = self.ask(self.ann, kinds.SUBSCRIBE, "room", WATCHED)
        body = msgspec.json.decode(answer.body)
        self.assertEqual(body["count"], 4)
        self.assertEqual(sorted(member["user"] for member in body["presence"]), ["a", "ann", "b", "c"])

    def test_remote_watchers_see_joins_and_leaves(self):
        eve = self.all.connect(3, "eve")
        self.ask(self.ann, kinds.SUBSCRIBE, "room", WATCHED)
        self.ask(eve, kinds.SUBSCRIBE, "*", WATCHED)
        self.ann.receive()

        bob = self.all.connect(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "room", WATCHED)
        self.assertEqual(self.presence_events(self.ann), [("joined", "bob")])
        self.assertEqual(self.presence_events(eve), [("joined", "bob")])

        bob.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL, "name": "normal"}, seq=0)
        self.all.settle()
        self.assertEqual(self.presence_events(self.ann), [("left", "bob")])
        self.assertEqual(self.presence_events(bob), [])

    def test_changes_during_the_answer(self):
        """Members join and leave while the list is being collected from the other nodes."""
        bob, eve = self.all.connect(2, "bob"), self.all.connect(3, "eve")
        for guest in (bob, eve):
            self.ask(guest, kinds.SUBSCRIBE, "room")

        self.all.transports[3].held.add(1)
        seq = self.ann.send(kinds.SUBSCRIBE, "room", WATCHED)
        self.all.settle(0.3)
        self.ask(bob, kinds.UNSUBSCRIBE, "room")
        kick(bob)
        tom = self.all.connect(2, "tom")
        self.ask(tom, kinds.SUBSCRIBE, "room")

        self.all.transports[3].held.clear()
        self.all.transports[3].carry(1)
        self.all.settle()
        users = sorted(member["user"] for member in msgspec.json.decode(self.ann.reply_to(seq).body)["presence"])
        self.assertIn(users, (["ann", "eve", "tom"], ["ann", "bob", "eve", "tom"]))

    def test_last_member_of_a_node_leaves_during_the_answer(self):
        bob, eve = self.all.connect(2, "bob"), self.all.connect(3, "eve")
        for guest in (bob, eve):
            self.ask(guest, kinds.SUBSCRIBE, "room")
        self.ask(self.all.connect(1, "watcher"), kinds.SUBSCRIBE, "*", WATCHED)

        self.all.transports[3].held.add(1)
        seq = self.ann.send(kinds.PRESENCE, "room")
        self.all.settle(0.3)
        self.ask(bob, kinds.UNSUBSCRIBE, "room")

        self.all.transports[3].held.clear()
        self.all.transports[3].carry(1)
        self.all.settle()
        self.assertEqual([member.user for member in read(self.ann.reply_to(seq), Members).members], ["eve"])

    def test_channels_of_a_watched_pattern_are_forgotten_with_their_last_member(self):
        self.ask(self.ann, kinds.SUBSCRIBE, "room.*", WATCHED)
        bob = self.all.connect(2, "bob")
        cache = self.ann.core.hub.remote_nodes._presence._cache
        self.ask(bob, kinds.SUBSCRIBE, "room.1")
        self.assertIn(("default", "room.1"), cache)
        self.ask(bob, kinds.UNSUBSCRIBE, "room.1")
        self.assertEqual(cache, {})

    def test_occupied_and_vacated_are_reported_once(self):
        watcher = self.all.connect(3, "w")
        self.ask(watcher, kinds.SUBSCRIBE, "room.*", WATCHED)
        self.ask(self.ann, kinds.SUBSCRIBE, "room.*", WATCHED)

        one, two = self.all.connect(1, "one"), self.all.connect(2, "two")
        self.ask(one, kinds.SUBSCRIBE, "room.1")
        self.ask(two, kinds.SUBSCRIBE, "room.1")
        expected = [("occupied", "room.1"), ("joined", "one"), ("joined", "two")]
        self.assertEqual(
            (sorted(self.presence_events(self.ann)), sorted(self.presence_events(watcher))), (sorted(expected),) * 2
        )

        for guest in (one, two):
            kick(guest)
            self.all.settle()
        expected = [("left", "one"), ("left", "two"), ("vacated", "room.1")]
        self.assertEqual(
            (sorted(self.presence_events(self.ann)), sorted(self.presence_events(watcher))), (sorted(expected),) * 2
        )

    def test_dead_nodes_members_leave(self):
        """They disappear from lists at once, but leave events are sent only after a grace period."""
        bob = self.all.connect(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "room")
        self.ask(self.ann, kinds.SUBSCRIBE, "room", WATCHED)

        self.all.partition(2)
        self.assertEqual(self.list_users(self.ann), ["ann"])
        self.all.settle(5)
        self.assertEqual(self.presence_events(self.ann), [])
        self.all.settle(7)
        self.assertEqual(self.presence_events(self.ann), [("left", "bob")])

    def test_links_break_for_a_moment(self):
        """After the link recovers, only the members that joined or left meanwhile are reported."""
        bob, eve = self.all.connect(2, "bob"), self.all.connect(2, "eve")
        for guest in (bob, eve):
            self.ask(guest, kinds.SUBSCRIBE, "room")
        self.ask(self.ann, kinds.SUBSCRIBE, "room", WATCHED)

        self.all.partition(2)
        kick(eve)
        self.ask(self.all.connect(2, "tom"), kinds.SUBSCRIBE, "room")
        self.all.join(2)
        self.all.settle(0.2)
        self.assertEqual(sorted(self.presence_events(self.ann)), [("joined", "tom"), ("left", "eve")])

    def test_only_one_node_reports_occupancy(self):
        events: list[tuple[int, str]] = []
        for node in (2, 3):
            self.record_lifecycle_events(self.all, node, events)
        self.all.settle(1.5)

        self.ask(self.ann, kinds.SUBSCRIBE, "room")
        kick(self.ann)
        self.all.settle()
        occupancy = [entry for entry in events if entry[1] in ("occupied", "vacated")]
        self.assertEqual(occupancy, [(2, "occupied"), (2, "vacated")])

    def record_lifecycle_events(self, cluster: MessageCluster, node: int, events: list[Any]) -> None:
        def note(event: LifecycleEvent) -> None:
            events.append((node, event.event))

        cluster.cores[node].hub.on_lifecycle_event = note


class UserTests(PresenceTestCase):
    def user_presence(self, answer: Message) -> tuple[bool, int]:
        presence = read(answer, UserPresence)
        return presence.online, presence.sessions

    def test_sessions_are_counted_across_nodes(self):
        bobs = [self.all.connect(node, "bob") for node in (2, 2, 3)]
        self.assertEqual(self.user_presence(self.ask(self.ann, kinds.PRESENCE, "", user="bob")), (True, 3))
        self.assertEqual(self.user_presence(self.ask(self.ann, kinds.PRESENCE, "", user="eve")), (False, 0))
        self.assertEqual(self.user_presence(self.ask(bobs[0], kinds.PRESENCE, "", user="ann")), (True, 1))

    def test_user_is_online_while_any_node_has_a_session(self):
        self.assertEqual(self.user_presence(self.ask(self.ann, kinds.SUBSCRIBE, "$user.bob")), (False, 0))
        bobs = [self.all.connect(node, "bob") for node in (2, 3)]
        self.assertEqual(self.presence_events(self.ann), [("occupied", "$user.bob")])
        for guest in bobs:
            self.assertEqual(self.presence_events(self.ann), [])
            kick(guest)
            self.all.settle(11)
        self.assertEqual(self.presence_events(self.ann), [("vacated", "$user.bob")])
