"""Tests for presence across nodes: member lists, join and leave events, occupied and vacated channels, and users."""

from __future__ import annotations

from typing import Any

import msgspec

from relay.core.lifecycle_events import LifecycleEvent
from relay.test.support.clusters.message_cases import MessageTestCase
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import Guest
from relay.wire import kinds
from relay.wire.handshake import Members, UserPresence, read
from relay.wire.message import Message

WATCHED = {"presence": True}


def kick(guest: Guest) -> None:
    """End its session, for good."""
    guest.core.sessions.close(guest.connection.session, kinds.KICKED)


class PresenceTestCase(MessageTestCase):
    """Three nodes; ``ann`` is on the first."""

    def setUp(self):
        self.cluster()
        self.ann = self.all.guest(1, "ann")

    def who(self, guest: Guest, name: str = "room") -> list[str]:
        """The users in a channel, as ``guest`` is told; the count must be the same."""
        members = read(self.ask(guest, kinds.PRESENCE, name), Members)
        self.assertEqual(members.count, len(members.members))
        return sorted(member.user for member in members.members)

    def told(self, guest: Guest) -> list[tuple[str, str]]:
        """What came about others: kind and user, or channel."""
        found = []
        for message in guest.take(kinds.JOINED, kinds.LEFT, kinds.OCCUPIED, kinds.VACATED):
            body = msgspec.json.decode(message.body) if message.body else {}
            found.append((kinds.KINDS[message.kind], body.get("user", message.name)))
        return found


class MemberTests(PresenceTestCase):
    """Members of channels."""

    def test_member_list_covers_all_nodes(self):
        """The members of all nodes, from every node, and in the answer to a subscribe."""
        for node, user in ((1, "a"), (2, "b"), (3, "c")):
            self.ask(self.all.guest(node, user), kinds.SUBSCRIBE, "room")
        self.assertEqual(self.who(self.ann), ["a", "b", "c"])
        answer = self.ask(self.ann, kinds.SUBSCRIBE, "room", WATCHED)
        body = msgspec.json.decode(answer.body)
        self.assertEqual(body["count"], 4)
        self.assertEqual(sorted(each["user"] for each in body["presence"]), ["a", "ann", "b", "c"])

    def test_remote_watchers_see_joins_and_leaves(self):
        """Watchers on other nodes are told, by name and by pattern; nobody is told of itself."""
        eve = self.all.guest(3, "eve")
        self.ask(self.ann, kinds.SUBSCRIBE, "room", WATCHED)
        self.ask(eve, kinds.SUBSCRIBE, "*", WATCHED)
        self.ann.take()
        bob = self.all.guest(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "room", WATCHED)
        self.assertEqual(self.told(self.ann), [("joined", "bob")])
        self.assertEqual(self.told(eve), [("joined", "bob")])
        bob.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL, "name": "normal"}, seq=0)
        self.all.settle()
        self.assertEqual(self.told(self.ann), [("left", "bob")])
        self.assertEqual(self.told(bob), [])

    def test_changes_during_the_answer(self):
        """Who joins or leaves while a list is gathered is in it, or not, as at its end."""
        bob, eve = self.all.guest(2, "bob"), self.all.guest(3, "eve")
        for guest in (bob, eve):
            self.ask(guest, kinds.SUBSCRIBE, "room")
        self.all.transports[3].held.add(1)
        seq = self.ann.send(kinds.SUBSCRIBE, "room", WATCHED)
        self.all.settle(0.3)
        self.ask(bob, kinds.UNSUBSCRIBE, "room")
        kick(bob)
        tom = self.all.guest(2, "tom")
        self.ask(tom, kinds.SUBSCRIBE, "room")
        self.all.transports[3].held.clear()
        self.all.transports[3].carry(1)
        self.all.settle()
        found = sorted(each["user"] for each in msgspec.json.decode(self.ann.answer(seq).body)["presence"])
        self.assertIn(found, (["ann", "eve", "tom"], ["ann", "bob", "eve", "tom"]))

    def test_occupied_and_vacated_are_reported_once(self):
        """The first member of all nodes and the last are told, each once for each watcher, wherever they are."""
        watcher = self.all.guest(3, "w")
        self.ask(watcher, kinds.SUBSCRIBE, "room.*", WATCHED)
        self.ask(self.ann, kinds.SUBSCRIBE, "room.*", WATCHED)
        one, two = self.all.guest(1, "one"), self.all.guest(2, "two")
        self.ask(one, kinds.SUBSCRIBE, "room.1")
        self.ask(two, kinds.SUBSCRIBE, "room.1")
        expected = [("occupied", "room.1"), ("joined", "one"), ("joined", "two")]
        self.assertEqual((sorted(self.told(self.ann)), sorted(self.told(watcher))), (sorted(expected),) * 2)
        for guest in (one, two):
            kick(guest)
            self.all.settle()
        expected = [("left", "one"), ("left", "two"), ("vacated", "room.1")]
        self.assertEqual((sorted(self.told(self.ann)), sorted(self.told(watcher))), (sorted(expected),) * 2)

    def test_dead_nodes_members_leave(self):
        """Its members are gone from lists at once; watchers hear that they left when it does not come back."""
        bob = self.all.guest(2, "bob")
        self.ask(bob, kinds.SUBSCRIBE, "room")
        self.ask(self.ann, kinds.SUBSCRIBE, "room", WATCHED)
        self.all.part(2)
        self.assertEqual(self.who(self.ann), ["ann"])
        self.all.settle(5)
        self.assertEqual(self.told(self.ann), [])
        self.all.settle(7)
        self.assertEqual(self.told(self.ann), [("left", "bob")])

    def test_links_break_for_a_moment(self):
        """Nobody is told of members that stayed; who came or left meanwhile is told afterwards."""
        bob, eve = self.all.guest(2, "bob"), self.all.guest(2, "eve")
        for guest in (bob, eve):
            self.ask(guest, kinds.SUBSCRIBE, "room")
        self.ask(self.ann, kinds.SUBSCRIBE, "room", WATCHED)
        self.all.part(2)
        kick(eve)
        self.ask(self.all.guest(2, "tom"), kinds.SUBSCRIBE, "room")
        self.all.join(2)
        self.all.settle(0.2)
        self.assertEqual(sorted(self.told(self.ann)), [("joined", "tom"), ("left", "eve")])

    def test_only_one_node_reports_occupancy(self):
        """Of a channel that is occupied or not, one of the nodes that have webhooks reports."""
        heard: list[tuple[int, str]] = []
        for node in (2, 3):
            self.report(self.all, node, heard)
        self.all.settle(1.5)
        self.ask(self.ann, kinds.SUBSCRIBE, "room")
        kick(self.ann)
        self.all.settle()
        found = [each for each in heard if each[1] in ("occupied", "vacated")]
        self.assertEqual(found, [(2, "occupied"), (2, "vacated")])

    def report(self, cluster: MessageCluster, node: int, heard: list[Any]) -> None:
        def note(occurrence: LifecycleEvent) -> None:
            heard.append((node, occurrence.event))

        cluster.cores[node].hub.on_lifecycle_event = note


class UserTests(PresenceTestCase):
    """Users."""

    def seen(self, answer: Message) -> tuple[bool, int]:
        found = read(answer, UserPresence)
        return found.online, found.sessions

    def test_sessions_are_counted_across_nodes(self):
        """The sessions of all nodes are counted."""
        bobs = [self.all.guest(node, "bob") for node in (2, 2, 3)]
        self.assertEqual(self.seen(self.ask(self.ann, kinds.PRESENCE, "", user="bob")), (True, 3))
        self.assertEqual(self.seen(self.ask(self.ann, kinds.PRESENCE, "", user="eve")), (False, 0))
        self.assertEqual(self.seen(self.ask(bobs[0], kinds.PRESENCE, "", user="ann")), (True, 1))

    def test_user_is_online_while_any_node_has_a_session(self):
        """Online with the first session of all nodes, offline with the last."""
        self.assertEqual(self.seen(self.ask(self.ann, kinds.SUBSCRIBE, "$user.bob")), (False, 0))
        bobs = [self.all.guest(node, "bob") for node in (2, 3)]
        self.assertEqual(self.told(self.ann), [("occupied", "$user.bob")])
        for guest in bobs:
            self.assertEqual(self.told(self.ann), [])
            kick(guest)
            self.all.settle(11)
        self.assertEqual(self.told(self.ann), [("vacated", "$user.bob")])
