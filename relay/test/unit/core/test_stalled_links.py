"""Tests for presence watchers and migrating sessions when links stall, are congested or fail in one direction."""

from __future__ import annotations

from unittest import mock

import msgspec

from relay.internode import interest_announcer
from relay.test.support.clusters.migration import RaceTestCase
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds

WATCHED = {"presence": True}


class StalledTests(RaceTestCase):
    """Ann starts on node 1, Bob is on node 2 and Eve on node 3."""

    def visible_users(self, guest: FakeClient) -> set[str]:
        """Return the channel's users according to the client's member list and later events."""
        seen: set[str] = set()
        for message in guest.inbox:
            if message.kind in (kinds.JOINED, kinds.LEFT):
                change = seen.add if message.kind == kinds.JOINED else seen.discard
                change(msgspec.json.decode(message.body)["user"])
            elif message.kind == kinds.REPLY and b'"presence"' in message.body:
                seen = {member["user"] for member in msgspec.json.decode(message.body)["presence"]}
        return seen

    def congest(self, node: int):
        """Return a context manager that makes a node's links appear congested."""
        waiting = self.all.options.queue_bytes_max * 2 // 3
        return mock.patch.object(self.all.transports[node], "waiting_bytes", lambda *_: waiting)

    def test_late_member_list_is_reported_as_joins(self):
        self.patch(interest_announcer, "PATIENT_WAIT_S", 0.2)  # The subscription is confirmed without the slow node.
        self.ask(self.bob, kinds.SUBSCRIBE, "room")
        self.ask(self.eve, kinds.SUBSCRIBE, "room", WATCHED)
        self.eve.send(kinds.UNSUBSCRIBE, "room")
        self.eve.send(kinds.SUBSCRIBE, "room", WATCHED)
        self.eve.inbox.clear()

        release = self.stall_link(2, 3)
        self.all.settle(3.0)
        self.assertEqual(self.visible_users(self.eve), {"eve"})

        release()
        self.all.settle(1.0)
        self.assertEqual(self.visible_users(self.eve), {"bob", "eve"})

    def test_lost_nodes_members_are_not_listed(self):
        self.ask(self.bob, kinds.SUBSCRIBE, "room")
        self.ask(self.all.connect(3, "tom"), kinds.SUBSCRIBE, "room", WATCHED)
        self.all.kill(2)
        self.eve.send(kinds.SUBSCRIBE, "room", WATCHED)
        self.all.begin(2)
        self.all.join(2)
        self.all.settle(0.2)
        self.assertEqual(self.visible_users(self.eve), {"eve", "tom"})

    def test_members_of_unexpected_node_are_reported(self):
        release = self.stall_link(2, 3)
        self.bob.send(kinds.SUBSCRIBE, "room")
        self.eve.send(kinds.SUBSCRIBE, "room", WATCHED)
        self.all.settle(3.0)
        release()
        self.all.settle(1.0)
        self.assertEqual(self.visible_users(self.eve), {"bob", "eve"})

    def test_watcher_is_confirmed_only_with_member_state(self):
        with self.congest(2):
            self.bob.send(kinds.SUBSCRIBE, "room")
            self.eve.send(kinds.SUBSCRIBE, "room", WATCHED)
            self.all.settle(0.05)
        self.all.settle(1.0)
        self.assertEqual(self.visible_users(self.eve), {"bob", "eve"})

    def test_session_is_released_only_when_locatable(self):
        self.all.kill(3)
        self.assertTrue(self.ann.migrate_to(2).resumed)
        self.all.begin(1)
        self.all.transports[2].cut(1)
        self.all.transports[1].link(2)
        self.all.transports[2].link(1)
        self.all.settle()

        with self.congest(1):
            self.ann.disconnect()
            self.start_resume(1)
            self.all.settle()
            self.ann.disconnect()
            guest = self.start_resume(2)
        self.all.settle(2.0)
        self.assertEqual(self.resumed(guest), [True])

    def test_call_follows_session_despite_congested_link(self):
        self.assertTrue(self.ann.migrate_to(2).resumed)
        with self.congest(2):
            self.assertTrue(self.ann.migrate_to(1).resumed)
            self.eve.send(kinds.PULL, "work", b"?", session=self.ann.welcome.session)
            self.all.settle()
        self.assertEqual([message.kind for message in self.ann.read()], [kinds.PULL])

    def test_job_is_passed_on_twice(self):
        """Two nodes in a row have just lost their shared subscribers, and each forwards the event."""
        group = "$group.all.jobs"
        self.ask(self.bob, kinds.SUBSCRIBE, group)
        self.ask(self.eve, kinds.SUBSCRIBE, group)
        with self.congest(2), self.congest(3):
            self.bob.send(kinds.UNSUBSCRIBE, group)
            self.eve.send(kinds.UNSUBSCRIBE, group)
            release = self.stall_link(1, 2)
            self.ann.client.send(kinds.PUBLISH, "jobs", b"x", seq=0)
            self.all.settle()
            later = self.stall_link(2, 3)
            release()
            self.bob.send(kinds.SUBSCRIBE, group)
            later()
        self.assertEqual(self.bodies(self.bob, kinds.EVENT), [b"x"])

    def test_hello_has_waited_for_a_start(self):
        """A hello that waited for its node to start does not take the session from a later connection."""
        self.all.messages[2].remote_nodes.startup.begin(lambda: [9], 1.0)
        self.ann.disconnect()
        self.start_resume(2)
        self.all.settle(0.3)
        later = self.start_resume(1)
        self.all.settle(2.0)
        self.assertEqual((self.resumed(later), later.peer.closed), ([True], None))

    def test_old_node_is_asked_after_new_node_restarts(self):
        self.ann.disconnect()
        release = self.stall_link(3, 1)
        self.start_resume(2)
        self.all.kill(2)
        release()

        self.all.begin(2)
        with self.congest(2):
            self.all.join(2)
            self.all.settle()
            guest = self.start_resume(3)
        self.all.settle(1.0)
        self.assertEqual(self.resumed(guest), [True])

    def test_migration_waits_for_registration_reply(self):
        """A reply that had to follow the session could be lost with the link."""
        with self.congest(3):
            self.eve.send(kinds.SUBSCRIBE, "room")
            self.ann.client.send(kinds.REGISTER, "work")
            self.ann.disconnect()
            self.start_resume(2)
            self.assertEqual([session.migration for session in self.all.cores[2].hub.sessions.values()], [None])
        self.all.settle(1.0)
        self.assertEqual([message.kind for message in self.ann.read()], [kinds.REPLY])

    def test_ends_on_its_way(self):
        """The session ends during its migration. Watchers on the new node see it leave, and calls fail at once."""
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room")
        self.bob.send(kinds.SUBSCRIBE, "room", WATCHED)
        self.all.settle()

        self.ann.disconnect()
        self.stall_link(3, 1)
        self.start_resume(2)
        self.all.settle()
        seq = self.bob.send(kinds.PULL, "work", b"?", user="ann")

        core = self.all.cores[1]
        core.sessions.close(core.hub.sessions[self.ann.welcome.session], kinds.KICKED)
        self.all.settle()
        self.assertEqual(self.visible_users(self.bob), {"bob"})
        self.assertEqual(self.bob.reply_to(seq).get(kinds.OUTCOME), "not_done")

    def test_watcher_keeps_member_despite_lost_arrival(self):
        tom = self.all.connect(1, "tom")
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room")
        tom.send(kinds.SUBSCRIBE, "room", WATCHED)
        self.all.settle()

        self.ann.disconnect()
        release = self.stall_link(3, 2)
        guest = self.start_resume(2)
        self.all.settle(0.4)

        self.all.transports[1].cut(2)
        self.all.transports[1].link(2)
        release()
        self.all.settle(3.0)
        self.assertEqual((self.resumed(guest), self.visible_users(tom)), ([True], {"ann", "tom"}))
