"""Tests for migrations that take longer than a client waits for its welcome."""

from __future__ import annotations

from collections import deque

from relay.test.unit.core.test_migration_races import RaceTestCase
from relay.test.unit.core.test_session_migration import moves
from relay.wire import kinds


class BusySessionTests(RaceTestCase):
    """Ann's session cannot leave node 1, because a hook holds one of its messages."""

    def setUp(self):
        super().setUp()
        self.ask(self.ann.guest, kinds.REGISTER, "work")
        self.ask(self.ann.guest, kinds.SUBSCRIBE, "room")
        self.ann.leave()
        old = self.all.cores[1]
        self.held = old.router.held
        self.held[old.hub.sessions[self.ann.welcome.session]] = deque()

    def assert_postponed(self):
        guest = self.knock(2)
        self.all.settle(6.5)
        self.assertEqual(self.resumed(guest), [])
        goodbye = guest.goodbye()
        self.assertEqual((goodbye.reason, goodbye.reconnect), (kinds.UNAVAILABLE, True))

    def test_session_survives_timeout(self):
        """The client is asked to reconnect, and then resumes without having missed anything."""
        self.assert_postponed()
        self.bob.send(kinds.PUBLISH, "room", b"meanwhile", seq=0)
        self.held.clear()
        self.assertTrue(self.ann.come(2).resumed)
        self.assertEqual(self.ann.bodies(), [b"meanwhile"])

    def test_late_session_does_not_block_new_one(self):
        """A client whose attempts keep failing gets a new session, and the old one does not conflict with it."""
        self.assert_postponed()
        self.assert_postponed()
        guest = self.knock(2)
        self.all.settle(7.0)
        self.assertEqual(self.resumed(guest), [False])
        self.assertEqual(self.ask(guest, kinds.REGISTER, "work").kind, kinds.REPLY)


class SlowNodeTests(RaceTestCase):
    """Ann moves from node 1 to node 2 while one of them is slow."""

    def test_silent_node_is_not_waited_for_twice(self):
        """If the old node does not answer at all, the first attempt gets a new session."""
        self.ann.leave()
        self.hold(1, 2)
        guest = self.knock(2)
        self.all.settle(8.0)
        self.assertEqual(self.resumed(guest), [False])

    def test_slow_transfer_completes(self):
        """A migration that takes more than five seconds succeeds as long as the old node keeps sending."""
        self.ask(self.ann.guest, kinds.SUBSCRIBE, "room")
        self.ann.leave()
        self.bob.send(kinds.PUBLISH, "room", b"meanwhile", seq=0)
        release_request = self.hold(2, 1)
        guest = self.knock(2)
        self.all.settle(3.0)
        release_marker = self.hold(3, 1)
        release_request()
        release_state = self.hold(1, 2)
        release_marker()
        self.assertNotIn(self.ann.welcome.session, self.all.cores[1].hub.sessions)
        self.all.settle(3.0)
        release_state()
        self.assertEqual(self.resumed(guest), [True])
        self.assertEqual(self.ann.bodies(), [b"meanwhile"])


class RegistrationTests(RaceTestCase):
    """A node joins just after ann's session has moved from node 1 to node 2 without its client."""

    def test_migrated_provider_is_not_its_own_rival(self):
        """The registration survives, although node 1 has not withdrawn its copy yet."""
        self.ask(self.ann.guest, kinds.REGISTER, "only", {"policy": "single"})
        self.assertTrue(self.ann.go(2).resumed)
        self.ann.leave()
        old = self.all.messages[1].announcements
        old.providers_changed("default", "only", 1, "single")
        self.all.settle()
        self.all.begin(4)
        self.all.join(4)
        self.all.settle(0.5)
        old.providers_changed("default", "only", 0, "single")
        self.all.settle(10.0)
        session = self.all.cores[2].hub.sessions[self.ann.welcome.session]
        self.assertEqual(list(session.registrations), ["only"])

    def test_ended_session_is_forgotten(self):
        """The time of a migration is kept only while the session is on the node."""
        self.ann.go(2)
        self.ann.go(3)
        self.assertEqual([len(moves(core).ended_s) for core in self.all.cores.values()], [0, 0, 1])
