"""Tests how the node routes an invitation for one of relay's own services."""

import msgspec

from relay.config.auth import Permit
from relay.errors import Denied, Refused
from relay.nat.signaling import INVITED_SESSIONS_MAX, LOOKUP_TIMEOUT_S
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.calls import CallTestCase
from relay.wire import kinds

SSH = {"tunnel": "ssh"}
LOOKUP = {"call": "lookup", "key": "service:tunnel:ssh", "user": "bob"}


class RoutingTests(CallTestCase):
    """Ann is on node 1. Bob runs a provider on node 2, and an application on node 3."""

    def setUp(self):
        self.cluster = MessageCluster(3)
        self.services = [self.install(core, f"n{node}c") for node, core in self.cluster.cores.items()]
        self.ann = self.cluster.connect(1, "ann")
        self.provider = self.cluster.connect(2, "bob")
        self.application = self.cluster.connect(3, "bob")

    def session_on(self, node):
        (session,) = self.cluster.cores[node].hub.sessions
        return session

    def requests_to(self, client):
        self.cluster.settle()
        return [request.name for request in client.receive(kinds.PULL)]

    def answer_lookup(self):
        self.cluster.settle()
        (lookup,) = self.provider.receive(kinds.PULL)
        self.assertEqual(msgspec.json.decode(lookup.body)["info"], "service:tunnel:ssh")
        self.provider.send(kinds.REPLY, seq=lookup.seq)
        self.cluster.settle()

    def test_only_the_provider_is_invited(self):
        self.call(self.ann, user="bob", info=SSH)
        self.answer_lookup()
        self.assertEqual(self.requests_to(self.provider), ["$direct.ring"])
        self.assertNotIn("$direct.ring", self.requests_to(self.application))

    def test_provider_is_found_behind_many_newer_sessions(self):
        for _ in range(INVITED_SESSIONS_MAX):
            self.cluster.connect(2, "bob")
        self.call(self.ann, user="bob", info=SSH)
        self.answer_lookup()
        self.assertEqual(self.requests_to(self.provider), ["$direct.ring"])

    def test_all_are_invited_if_nobody_answers_the_lookup(self):
        self.call(self.ann, user="bob", info=SSH)
        self.cluster.settle(LOOKUP_TIMEOUT_S + 1)
        self.assertIn("$direct.ring", self.requests_to(self.provider))
        self.assertIn("$direct.ring", self.requests_to(self.application))

    def test_invitation_of_an_application_needs_no_lookup(self):
        self.call(self.ann, user="bob", info={"tunnel": "ssh", "level": 3})
        self.assertEqual(self.requests_to(self.application), ["$direct.ring"])

    def test_skipped_session_is_not_invited(self):
        self.call(self.ann, user="bob", skip=[self.session_on(3)])
        self.assertEqual(self.requests_to(self.provider), ["$direct.ring"])
        self.assertEqual(self.requests_to(self.application), [])

    def test_skipping_all_sessions_is_a_refusal(self):
        seq = self.call(self.ann, user="bob", skip=[self.session_on(3), self.session_on(2)])
        self.cluster.settle()
        self.assert_rejected(self.ann, seq, Refused)

    def test_lookup_sets_up_no_call(self):
        seq = self.ann.send(kinds.PULL, "$direct.rejoin", LOOKUP)
        self.answer_lookup()
        self.assertEqual(msgspec.json.decode(self.ann.reply_to(seq).body)["session"], self.session_on(2))
        self.assertEqual([len(service) for service in self.services], [0, 0, 0])


class PermissionTests(CallTestCase):
    permits = {"eve": Permit(direct=("ann",))}

    def test_caller_needs_permission(self):
        eve = self.core.connect("eve")
        self.assert_rejected(eve, self.call(eve, user="bob", info=SSH), Denied)
        self.assertEqual(self.bob.receive(kinds.PULL), [])

    def test_provider_needs_permission(self):
        eve = self.core.connect("eve")
        self.assert_rejected(self.bob, self.call(self.bob, user="eve", info=SSH), Denied)
        self.assertEqual(eve.receive(kinds.PULL), [])
