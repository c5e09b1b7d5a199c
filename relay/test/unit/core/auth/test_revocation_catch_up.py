"""Tests that nodes without a shared table send each other the revocations that they have missed."""

from __future__ import annotations

from types import SimpleNamespace

from twisted.internet.defer import Deferred, fail
from twisted.trial.unittest import SynchronousTestCase

from relay.core.auth.revocation_entries import Revocation
from relay.core.auth.revocation_sync import WRITES_MAX
from relay.errors import Unavailable
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.credentials import CONFIG, Credentials, token
from relay.wire import kinds

REVOCATION = Revocation(realm="default", token="one")


class CatchUpTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = cluster = MessageCluster(2, CONFIG)
        self.sender, self.receiver = (Credentials(self.mktemp(), cluster.cores[node]) for node in (1, 2))
        self.requests = {node: cluster.messages[node].requests for node in (1, 2)}
        self.receiver.revocation_sync.serve(self.requests[2])
        cluster.settle()

        self.is_serving = False
        self.is_failing = False
        self.sent = []
        self.sender.core.hub.shared_tables = None
        self.sender.core.hub.peer_requests = SimpleNamespace(peers=self.requests[1].peers, call=self.call)

    def call(self, peer, method, entry, *arguments):
        self.sent.append(entry)
        if self.is_failing:
            return fail(Unavailable("no link"))
        return self.requests[1].call(peer, method, entry, *arguments)

    def poll(self):
        if not self.is_serving:
            self.is_serving = True
            self.sender.revocation_sync.serve(self.requests[1])
        self.sender.revocation_sync.poll(0.0)
        self.cluster.settle()

    def revoke(self):
        self.sender.revocations.apply(REVOCATION)
        self.successResultOf(Deferred.fromCoroutine(self.sender.revocation_sync.confirm(REVOCATION)))

    def test_new_peer_gets_every_entry_once(self):
        entries = [Revocation(realm="default", token=str(number)) for number in range(2 * WRITES_MAX + 1)]
        for entry in entries:
            self.sender.revocations.apply(entry)
        for _ in range(4):
            self.poll()
        self.assertEqual(list(self.receiver.revocations), entries)
        self.assertEqual(self.sent, entries)

    def test_peer_closes_the_session_that_it_admitted_meanwhile(self):
        self.sender.revocations.apply(REVOCATION)
        ann = FakeClient(self.receiver.core)
        ann.send(kinds.HELLO, "", {"token": token("ann", jti="one")}, seq=0)
        self.cluster.settle()
        self.poll()
        self.assertEqual(ann.goodbye().reason, kinds.REVOKED)

    def test_peer_that_was_away_between_two_polls_gets_the_entry(self):
        self.poll()
        self.cluster.partition(2)
        self.revoke()
        self.cluster.join(2)
        self.cluster.settle()
        self.poll()
        self.assertEqual(list(self.receiver.revocations), [REVOCATION])

    def test_entry_is_repeated_until_it_is_confirmed(self):
        self.poll()
        self.is_failing = True
        self.revoke()
        self.poll()
        self.is_failing = False
        self.poll()
        self.assertEqual(list(self.receiver.revocations), [REVOCATION])

    def test_lost_peer_is_not_retried(self):
        self.poll()
        self.cluster.partition(2)
        self.revoke()
        self.cluster.join(2)
        self.cluster.settle()
        self.cluster.partition(2)
        self.poll()
        self.assertEqual(self.sent, [])
