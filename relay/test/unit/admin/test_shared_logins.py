"""Tests that a console login outlives the node that issued it, but not its credential."""

import attrs
from msgspec import structs

from relay.admin.auth import WRONG_KEY_DELAY_S, ApiKeyAuthenticator, hash_of
from relay.admin.dispatcher import Caller
from relay.admin.key_redemption import KeyHolder
from relay.admin.rest.api import RestApi
from relay.admin.shared_logins import ADD, LIST, PAGE_SIZE
from relay.config.api import Api, ApiKey
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.api import REMOTE_CLIENT, ApiCase
from relay.test.support.fixtures.credentials import CONFIG, Credentials, token
from relay.test.support.fixtures.http import HttpConversation

API = Api(keys=(ApiKey(name="operator", role="admin", hash=hash_of("relay_operator")),), login_s=20)
OPERATOR = Caller(name="key operator", source=hash_of("relay_operator").encode())
TOKEN = token("ann", role="admin", jti="one")
ANN = Caller(name="ann", realm="default", token=TOKEN)


class LoginCase(ApiCase):
    """Node 2 issues the logins, and node 1 gets the requests."""

    def make_core(self):
        self.cluster = MessageCluster(3, CONFIG)
        return self.cluster.cores[1]

    def setUp(self):
        super().setUp()
        self.credentials = Credentials(self.mktemp(), self.core)
        self.requests = {node: self.cluster.messages[node].requests for node in (1, 2, 3)}
        self.keys = {}
        self.restart(1, 2, 3)

    def restart(self, *nodes, config=API, **options):
        """Make nodes forget all temporary keys."""
        hub = self.core.hub
        identify = self.credentials.chain.identify_token
        for node in nodes:
            self.keys[node] = ApiKeyAuthenticator(
                config,
                hub.wheel,
                identify=identify,
                wall=hub.unix_time,
                peer_requests=self.requests[node],
                is_revoked=self.credentials.revocations.is_token_revoked,
                **options,
            )

    def issue(self, caller=OPERATOR, **options):
        key = self.keys[2].issue_key(caller, **options)
        self.cluster.settle()
        return key

    def tick(self, node):
        self.keys[node].tick()
        self.cluster.settle()

    def status(self, key, in_query=False, wait_s=1.5 * WRONG_KEY_DELAY_S):
        api = RestApi(self.dispatcher, self.keys[1], 10_000)
        self.talk = HttpConversation(*api.routes(), client=REMOTE_CLIENT, wheel=self.core.hub.wheel)
        if in_query:
            self.send(f"channel.list?ticket={key}", method="GET")
        else:
            self.send("channel.list", method="GET", Authorization=f"Bearer {key}")
        self.cluster.settle(wait_s)
        return self.answer().status


class SurvivalTests(LoginCase):
    def test_login_outlives_its_issuer(self):
        key = self.issue()
        self.cluster.partition(1)
        self.assertEqual(self.status(key), 200)

    def test_signed_out_login_ends_on_a_node_that_has_a_copy(self):
        key = self.issue()
        self.cluster.partition(1)
        (issued,) = self.keys[2]._issued.values()
        self.credentials.revoke(token=issued.caller.login_id)
        self.assertEqual(self.status(key), 401)

    def test_login_for_a_token_outlives_its_issuer(self):
        key = self.issue(ANN)
        self.cluster.kill(2)
        self.assertEqual(self.status(key), 200)

    def test_unused_logins_survive_a_rolling_restart(self):
        last_key = max((self.issue() for _ in range(PAGE_SIZE + 1)), key=hash_of)
        for node in (2, 3, 1):
            self.restart(node)
            self.tick(node)
        self.cluster.partition(1)
        self.assertEqual(self.status(last_key), 200)

    def test_node_that_has_just_started_asks_its_peers(self):
        key = self.issue()
        self.restart(1, 2)
        self.assertEqual(self.status(key), 200)

    def test_node_that_has_not_met_its_peers_yet_does_not_refuse_a_login(self):
        key = self.issue()
        self.cluster.partition(1)
        self.restart(1, is_starting=lambda: True)
        self.assertEqual(self.status(key), 503)

    def test_node_catches_up_after_a_partition(self):
        self.tick(1)
        self.cluster.partition(1)
        self.tick(1)
        key = self.issue()
        self.cluster.join(1)
        self.cluster.settle()
        self.tick(1)
        self.cluster.partition(1)
        self.assertEqual(self.status(key), 200)

    def test_peer_that_has_just_returned_is_searched_again(self):
        self.tick(1)
        self.cluster.partition(1)
        key = self.issue()
        self.cluster.join(1)
        self.cluster.kill(2)
        self.cluster.settle()
        self.assertEqual(self.status(key), 200)

    def test_logins_of_a_peer_are_fetched_once(self):
        fetches = []
        self.requests[3].register(LIST, bytes, lambda after: fetches.append(after) or [])
        self.tick(1)
        self.tick(1)
        self.assertEqual(len(fetches), 1)

    def test_silent_peer_does_not_sign_the_user_out(self):
        key = self.issue()
        self.restart(1, 2)
        self.cluster.transports[3].held.add(1)
        self.assertEqual(self.status(key, wait_s=self.cluster.options.answer_s + 1), 503)


class RefusalTests(LoginCase):
    def test_removing_the_key_ends_the_login(self):
        key = self.issue()
        self.cluster.kill(2)
        self.keys[1].configure(Api())
        self.assertEqual(self.status(key), 401)

    def test_revoking_the_token_ends_the_login(self):
        key = self.issue(ANN)
        self.cluster.kill(2)
        self.credentials.revoke(token="one")
        self.assertEqual(self.status(key), 401)

    def test_copy_expires(self):
        key = self.issue(lifetime_s=3)
        self.cluster.settle(4)
        self.assertEqual(self.status(key), 401)

    def test_copy_lasts_no_longer_than_a_login_of_this_node(self):
        self.restart(1, config=structs.replace(API, login_s=3))
        key = self.issue()
        self.cluster.partition(1)
        self.cluster.settle(4)
        self.assertEqual(self.status(key), 401)

    def test_evicted_login_ends_everywhere(self):
        self.restart(2, config=structs.replace(API, logins_max=1))
        key = self.issue()
        self.issue()
        self.assertEqual(self.status(key), 401)

    def test_number_of_copies_is_limited(self):
        self.restart(1, config=structs.replace(API, logins_max=1))
        keys = [self.issue(), self.issue()]
        self.cluster.partition(1)
        self.assertEqual([self.status(key) for key in keys], [401, 200])

    def test_ticket_is_not_copied(self):
        ticket = self.issue(attrs.evolve(OPERATOR, expires_at=self.core.hub.unix_time() + 10), once=True)
        self.assertEqual([self.status(ticket), self.status(ticket)], [200, 401])

    def test_login_is_not_a_ticket(self):
        self.assertEqual(self.status(self.issue(), in_query=True), 401)

    def test_login_from_the_start_up_link_stays_on_its_node(self):
        self.assertEqual(self.status(self.issue(Caller(name="the start-up link"))), 401)

    def test_copy_without_a_credential_grants_nothing(self):
        key = f"relay_{'k' * 43}-2"
        holder = KeyHolder("nobody", b"", self.core.hub.unix_time() + 10)
        self.requests[2].call(1, ADD, (hash_of(key).encode(), holder), None)
        self.cluster.settle()
        self.assertEqual(self.status(key), 401)

    def test_copy_reveals_neither_key_nor_token(self):
        key = self.issue(ANN)
        response = self.requests[3].call(1, LIST, b"", list[tuple[bytes, KeyHolder]])
        self.cluster.settle()
        ((key_hash, holder),) = self.successResultOf(response)
        self.assertEqual(key_hash, hash_of(key).encode())
        self.assertNotIn(TOKEN.encode(), holder.sealed_token)

    def test_invalid_keys_share_one_search(self):
        searches = []
        self.requests[3].register(LIST, bytes, lambda after: searches.append(after) or [])
        for letter in "ab":
            self.assertEqual(self.status(f"relay_{letter * 43}-9"), 401)
        self.assertEqual(len(searches), 1)
