"""Tests that tickets work on every node, and that tokens do not travel between nodes."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import WRONG_KEY_DELAY_S, ApiKeyAuthenticator, hash_of
from relay.admin.dispatcher import Caller
from relay.admin.rest.api import RestApi
from relay.errors import BadBody
from relay.test.support.clusters.admin_requests import ClusterDispatchers
from relay.test.support.clusters.message_cluster import MemoryTransport, MessageCluster
from relay.test.support.fixtures.api import REMOTE_CLIENT, ApiCase
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.credentials import CONFIG, Credentials, token
from relay.test.support.fixtures.http import HttpConversation
from relay.wire import kinds
from relay.wire.handshake import Welcome, read

TOKEN = token("ann", role="admin", jti="one")


def record_traffic(case):
    """Return a buffer that collects everything that nodes send to each other."""
    traffic = bytearray()
    send = MemoryTransport.send

    def record(transport, node, lane, frame):
        traffic.extend(frame)
        return send(transport, node, lane, frame)

    case.patch(MemoryTransport, "send", record)
    return traffic


class RemoteTicketTests(ApiCase):
    """Node 1 redeems the tickets of node 2."""

    def make_core(self):
        self.traffic = record_traffic(self)
        self.cluster = MessageCluster(2, CONFIG)
        return self.cluster.cores[1]

    def setUp(self):
        super().setUp()
        hub = self.core.hub
        self.node = Credentials(self.mktemp(), self.core)
        own, other = (exchange.requests for exchange in self.cluster.messages.values())
        keys = ApiKeyAuthenticator(
            CONFIG.api, hub.wheel, identify=self.node.chain.identify_token, wall=hub.unix_time, peer_requests=own
        )
        self.api = RestApi(self.dispatcher, keys, 10_000)
        self.issuer = ApiKeyAuthenticator(CONFIG.api, hub.wheel, wall=hub.unix_time, peer_requests=other)
        self.ticket = self.issuer.issue_key(Caller(name="ann", realm="default", token=TOKEN), once=True)

    def status(self, ticket):
        self.talk = HttpConversation(*self.api.routes(), client=REMOTE_CLIENT, wheel=self.core.hub.wheel)
        self.send("channel.list", method="GET", Authorization=f"Bearer {ticket}")
        self.cluster.settle(1.5 * WRONG_KEY_DELAY_S)
        return self.answer().status

    def test_ticket_works_once(self):
        self.assertEqual([self.status(self.ticket), self.status(self.ticket)], [200, 401])

    def test_ticket_without_a_credential_behind_it_works_on_no_other_node(self):
        ticket = self.issuer.issue_key(Caller(name="link", permissions=frozenset()), once=True)
        self.assertEqual(self.status(ticket), 401)

    def test_only_the_hash_is_readable_on_the_way(self):
        self.status(self.ticket)
        self.assertIn(hash_of(self.ticket).encode(), self.traffic)
        self.assertNotIn(TOKEN.encode(), self.traffic)
        self.assertNotIn(self.ticket.encode(), self.traffic)

    def test_ticket_ends_with_its_revoked_token(self):
        self.node.revoke(token="one")
        self.assertEqual(self.status(self.ticket), 401)


class OtherTrafficTests(SynchronousTestCase):
    def setUp(self):
        self.traffic = record_traffic(self)
        self.cluster = MessageCluster(2, CONFIG)

    def test_forwarded_request_omits_the_callers_token(self):
        ClusterDispatchers(self.cluster).ask(1, "session.list", Caller(name="the operator", token=TOKEN))
        self.assertIn(b"the operator", self.traffic)
        self.assertNotIn(TOKEN.encode(), self.traffic)

    def test_token_given_as_an_id_is_not_forwarded(self):
        dispatchers = ClusterDispatchers(self.cluster)
        for operation in ("token.revoke", "session.list", "session.end"):
            self.assertRaises(BadBody, dispatchers.ask, 1, operation, token=TOKEN)
        self.assertNotIn(TOKEN.encode(), self.traffic)

    def test_migration_carries_no_credentials(self):
        for core in self.cluster.cores.values():
            Credentials(self.mktemp(), core)
        subscription_token = token("ann", channel="private")
        client = FakeClient(self.cluster.cores[1])
        client.send(kinds.HELLO, "", {"token": TOKEN, "features": ["resume"]}, seq=0)
        client.send(kinds.SUBSCRIBE, "private", {"token": subscription_token})
        self.cluster.settle(0.1)
        welcome = read(client.inbox[0], Welcome)
        client.disconnect()

        resumed = self.cluster.connect(2, token=TOKEN, resume={"session": welcome.session, "secret": welcome.secret})
        self.cluster.settle(1)
        self.assertIn("private", resumed.connection.session.subscriptions)
        for secret in (TOKEN, subscription_token, welcome.secret):
            self.assertNotIn(secret.encode(), self.traffic)
