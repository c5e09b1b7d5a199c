"""Tests for the after-effects of stalled links and partitions: late messages, stale presence and rival providers."""

from __future__ import annotations

from relay.core.sessions.migration import presence
from relay.test.support.clusters.migration import MigratingClient, RaceTestCase
from relay.wire import kinds
from relay.wire.handshake import Member, write


class LateMessageTests(RaceTestCase):
    """Ann starts on node 1, Bob is on node 2 and Eve on node 3."""

    def ann_sends(self, *bodies):
        for body in bodies:
            self.ann.client.send(kinds.PUBLISH, "room", body, seq=0)
            self.ann.client.send(kinds.PUSH, "note", body, seq=0, user="bob")
        self.all.settle()

    def bob_publishes(self, body):
        self.bob.send(kinds.PUBLISH, "room", body, seq=0)
        self.all.settle()

    def test_late_messages_of_a_migrated_sender_are_dropped(self):
        """Events and pushes that were stuck on the old node's link do not follow those from the new node."""
        self.ask(self.bob, kinds.SUBSCRIBE, "room")
        self.ann_sends(b"0")
        release = self.stall_link(1, 2)
        self.ann_sends(b"1", b"2")
        self.ann.disconnect()
        guest = self.start_resume(3)
        self.all.settle(3.5)
        self.assertEqual(self.resumed(guest), [True])
        self.ann_sends(b"3")
        release()
        self.assertTrue(self.ann.migrate_to(1).resumed)
        self.ann_sends(b"4")
        self.assertEqual(
            [message.body for message in self.bob.receive(kinds.EVENT, kinds.PUSH)], b"0 0 3 3 4 4".split()
        )

    def test_messages_are_not_late_while_their_counts_are_awaited(self):
        self.ask(self.bob, kinds.SUBSCRIBE, "room")
        release = self.stall_link(1, 2)
        self.ann_sends(b"1")
        self.ann.disconnect()
        self.start_resume(3)
        self.all.settle(1.2 * self.all.options.answer_s)
        release()
        self.assertEqual(self.bodies(self.bob, kinds.EVENT), [b"1"])

    def test_announcement_counts_although_the_link_back_is_down(self):
        fences = self.all.cores[2].hub.migrations.fences
        new_node_mask = self.all.messages[2].peers.by_node[3].interest.bit
        [session] = self.all.cores[3].hub.sessions.values()
        self.all.transports[2].cut(3)
        self.all.cores[3].hub.migrations.fences.announce(session, 1)
        self.all.settle()
        self.assertEqual(fences.owners[session.id].node, new_node_mask)

    def test_backlog_is_not_delivered_again_to_a_migrated_subscriber(self):
        """An event that the old node delivered is not repeated when a stalled link brings it to the new node."""
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room")
        self.ask(self.eve, kinds.SUBSCRIBE, "room")
        release = self.stall_link(2, 3)
        self.bob_publishes(b"1")
        self.ann.disconnect()
        guest = self.start_resume(3)
        self.all.settle(3.0)
        self.assertEqual(self.resumed(guest), [True])
        release()
        self.bob_publishes(b"2")
        self.assertEqual(self.ann.bodies(), [b"1", b"2"])
        self.assertEqual(self.bodies(self.eve, kinds.EVENT), [b"1", b"2"])

    def test_fence_stays_while_the_stalled_node_does_not_answer(self):
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room")
        self.ask(self.eve, kinds.SUBSCRIBE, "room")
        release = self.stall_link(2, 3)
        self.bob_publishes(b"1")
        self.ann.disconnect()
        self.start_resume(3)
        self.all.settle(6.0)
        release()
        self.bob_publishes(b"2")
        self.assertEqual(self.ann.bodies(), [b"1", b"2"])

    def test_withheld_leave_does_not_count_as_seen(self):
        """A leave that the old node left to the new one is undone in the list that it reports, in case it is lost."""
        self.ask(self.ann.client, kinds.SUBSCRIBE, "room", {"presence": True})
        hub = self.all.cores[1].hub
        left = write(kinds.LEFT, Member("s2-1", "bob"), 0, "room")
        seen = presence.seen_members(hub.migrations, hub.sessions[self.ann.welcome.session], [left])
        self.assertEqual(([member.user for member in seen["room"].members], seen["room"].count), (["ann", "bob"], 2))


class RivalProviderTests(RaceTestCase):
    """Ann registers a ``single`` procedure on node 1 while that node is isolated."""

    def setUp(self):
        super().setUp()
        self.all.partition(1)
        self.all.settle(0.1)
        self.ask(self.ann.client, kinds.REGISTER, "only", {"policy": "single"})

    def heal(self):
        self.all.join(1)
        self.all.settle(1.5)

    def providers(self):
        sessions = [session for core in self.all.cores.values() for session in core.hub.sessions.values()]
        return [session.user for session in sessions if session.registrations]

    def test_higher_node_wins(self):
        """The provider on the lower node is removed and notified."""
        self.ask(self.bob, kinds.REGISTER, "only", {"policy": "single"})
        self.heal()
        self.assertEqual(self.providers(), ["bob"])
        self.assertEqual([message.name for message in self.ann.client.receive(kinds.UNREGISTER)], ["only"])

    def test_connected_provider_wins(self):
        """A provider whose client is disconnected gives way, whatever its node."""
        tom = MigratingClient(self.all, 3, "tom")
        self.ask(tom.client, kinds.REGISTER, "only", {"policy": "single"})
        tom.disconnect()
        self.heal()
        self.assertEqual(self.providers(), ["ann"])
