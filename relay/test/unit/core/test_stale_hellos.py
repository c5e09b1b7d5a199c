"""Tests that a handshake which its client has abandoned does not end the session that the client now uses."""

from __future__ import annotations

import socket
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from relay.protocols.hang_up import has_hung_up
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.clusters.migration import MigratingClient
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.handshake import Resume, Welcome, read


class StaleHelloTests(SynchronousTestCase):
    """Ann is connected to node 1 with a device name."""

    def setUp(self):
        self.all = MessageCluster()
        self.ann = MigratingClient(self.all, 1, "ann", device="phone")
        self.all.settle(6.0)

    def hello(self, node, *, closed, resumes=True):
        guest = FakeClient(self.all.cores[node])
        guest.peer.abandoned = closed
        body = {"user": "ann", "device": "phone", "features": ["resume"]}
        if resumes:
            body["resume"] = Resume(self.ann.welcome.session, self.ann.welcome.secret, 0)
        guest.send(kinds.HELLO, "", body, seq=0)
        self.all.settle(0.3)
        return guest

    def assert_rejected(self, guest):
        self.assertIsNone(self.ann.client.peer.closed)
        self.assertEqual([message.kind for message in guest.inbox], [kinds.GOODBYE])

    def test_hello_on_closed_connection_is_ignored(self):
        """A hello on a closed connection neither takes nor replaces the session, on any node."""
        for node in (1, 2):
            for resumes in (True, False):
                self.assert_rejected(self.hello(node, closed=True, resumes=resumes))

    def test_connection_closed_during_lookup_gets_no_session(self):
        """A connection that closes while the node is waiting to request the session does not get it."""
        arriving = self.all.cores[2].hub.migrations.arriving
        arriving[self.ann.welcome.session] = object()
        guest = self.hello(2, closed=False)
        guest.peer.abandoned = True
        arriving.clear()
        self.all.settle(0.3)
        self.assert_rejected(guest)

    def check_delayed_hello(self, resumes):
        """Node 2's request is stuck on its link while the client gives up and resumes on node 1."""
        link = self.all.transports[2]
        link.held.add(1)
        self.ann.disconnect()
        guest = self.hello(2, closed=False, resumes=resumes)
        guest.peer.abandoned = True
        if not guest.peer.pauses:
            guest.disconnect()
        self.assertTrue(self.ann.resume_on(1).resumed)
        self.all.settle(1.0)
        link.held.clear()
        link.carry(1)
        self.all.settle(1.0)
        self.assertIsNone(self.ann.client.peer.closed)
        self.assertEqual([len(core.hub.sessions) for core in self.all.cores.values()], [1, 0, 0])

    def test_delayed_takeover_request_is_challenged(self):
        """A takeover request from a stalled link is challenged, and is not repeated."""
        self.check_delayed_hello(resumes=True)

    def test_delayed_device_claim_ends_abandoned_session(self):
        """A device claim from a stalled link ends the abandoned new session instead of the connected one."""
        self.check_delayed_hello(resumes=False)

    def test_hello_with_older_count_is_rejected(self):
        """A hello that reports fewer frames than the client has acknowledged is rejected."""
        self.ann.client.send(kinds.SUBSCRIBE, "room")
        self.all.settle()
        self.ann.client.send(kinds.PONG, seq=0, received=1)
        for node in (1, 2):
            guest = self.hello(node, closed=False)
            self.assert_rejected(guest)
            self.assertTrue(guest.goodbye().reconnect)

    def test_paused_node_asks_for_new_hello(self):
        """A node that was paused asks for a new hello, and accepts one shortly afterwards."""
        self.all.clock.advance(3.0)
        for resumes in (True, False):
            guest = self.hello(2, closed=False, resumes=resumes)
            self.assert_rejected(guest)
            self.assertTrue(guest.goodbye().reconnect)
        self.all.settle(0.5)
        self.assertTrue(self.ann.migrate_to(2).resumed)

    def test_slow_start_is_not_a_pause(self):
        """A node that was busy while it started does not reject its first clients."""
        self.ann.disconnect()
        self.all.clock.advance(3.0)
        self.all.messages[2].remote_nodes.startup.begin(lambda: (1, 3), 3.0)
        self.assertTrue(self.ann.resume_on(2).resumed)

    def test_closed_connection_without_a_rival(self):
        """A client that closes without waiting for its welcome is admitted if its device is not connected."""
        self.ann.disconnect()
        guest = self.hello(2, closed=True, resumes=False)
        self.assertEqual([message.kind for message in guest.inbox], [kinds.WELCOME])


class HangUpTests(SynchronousTestCase):
    def test_close_is_detected_despite_unread_data(self):
        """A close is detected although the data before it has not been read."""
        client, server = socket.socketpair()
        self.addCleanup(server.close)
        client.send(b"hello")
        self.assertFalse(has_hung_up(server))
        client.close()
        self.assertTrue(has_hung_up(server))


class UnnoticedHelloTests(SynchronousTestCase):
    """Both connections look open. The loser may reconnect only if the winner is a hello of the same client.

    A client that names no instance, such as one of MQTT, may reconnect too if its hello has never got a session.
    """

    def hello(self, node, instance, **keys):
        guest = FakeClient(self.all.cores[node])
        body = {"user": "ann", "device": "phone", "features": ["resume"], "instance": instance, **keys}
        guest.send(kinds.HELLO, "", body, seq=0)
        return guest

    def assert_only_own_rival_may_return(self, compete, is_loser_refused=False):
        for first, second, may_return in (("a", "a", True), ("a", "b", False), ("", "", is_loser_refused)):
            self.all = MessageCluster()
            self.all.settle(6.0)
            guests = compete(first, second)
            self.all.settle(1.0)
            verdicts = [guest.goodbye().reconnect for guest in guests if guest.peer.closed]
            self.assertEqual(verdicts, [may_return], (first, second))

    def log_in_twice(self, node, first, second):
        earlier = self.hello(1, first)
        self.all.settle(1.0)
        return earlier, self.hello(node, second)

    def test_login_on_the_same_node(self):
        self.assert_only_own_rival_may_return(partial(self.log_in_twice, 1))

    def test_login_on_another_node(self):
        self.assert_only_own_rival_may_return(partial(self.log_in_twice, 2))

    def test_simultaneous_logins(self):
        def compete(first, second):
            return self.hello(1, first), self.hello(2, second)

        self.assert_only_own_rival_may_return(compete, is_loser_refused=True)

    def test_login_during_a_slow_claim(self):
        def compete(first, second):
            self.all.transports[3].held.add(2)
            earlier = self.hello(3, first)
            self.all.settle(0.1)
            return earlier, self.hello(1, second)

        self.assert_only_own_rival_may_return(compete, is_loser_refused=True)

    def test_resume(self):
        def compete(first, second):
            earlier = self.hello(1, first)
            self.all.settle(1.0)
            welcome = read(earlier.inbox[0], Welcome)
            return earlier, self.hello(1, second, resume=Resume(welcome.session, welcome.secret, 0))

        self.assert_only_own_rival_may_return(compete)
