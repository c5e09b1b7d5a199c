"""Tests for the sessions whose token was signed with a key that has left the issuer's key set."""

from functools import partial

import attrs
from twisted.trial.unittest import SynchronousTestCase

from relay.core.auth.grant import KeyReplaced
from relay.test.support.fakes_app import FakeAgent
from relay.test.support.fixtures.logins import LoginNode, identity_of
from relay.test.support.fixtures.token import URL, jwk, key_set, sign
from relay.test.support.settings import ALL_PERMISSIONS
from relay.wire import kinds

CACHE_S = 10
WARNING_S = 2
ISSUER = {
    "algorithms": ["EdDSA", "ES256"],
    "jwks_url": URL,
    "jwks_cache_s": CACHE_S,
    "require_expiry": False,
    "permissions": ALL_PERMISSIONS,
}
OLD, NEW = "EdDSA", "ES256"


def token(kind, **claims):
    return sign({"sub": "ann", **claims}, kind, kid=kind)


def publish_keys(node, *kinds_of_key):
    node.application.answer(200, key_set(*(jwk(kind, kind) for kind in kinds_of_key)))
    node.core.clock.advance(0)


class WithdrawnKeyTests(SynchronousTestCase):
    def new_node(self):
        node = LoginNode(self.mktemp(), jwt=[ISSUER], expiry_warning_s=WARNING_S)
        # A request for the key set has no JSON body to record.
        node.application.request = partial(FakeAgent.request, node.application)
        return node

    def start(self):
        self.node = self.new_node()
        self.ann = self.node.start_login(token=token(OLD))
        publish_keys(self.node, OLD, NEW)

    def rotate_to(self, *kinds_of_key):
        self.node.core.pass_time(CACHE_S)
        publish_keys(self.node, *kinds_of_key)

    def reason_after_the_warning(self, client):
        self.node.core.pass_time(WARNING_S + 1)
        return client.peer.closed

    def test_session_without_a_new_token_expires(self):
        self.start()
        self.rotate_to(NEW)
        self.assertEqual(self.reason_after_the_warning(self.ann), kinds.EXPIRED)

    def test_session_with_a_new_token_continues(self):
        self.start()
        self.rotate_to(NEW)
        self.assertEqual(len(self.ann.receive(kinds.REFRESH)), 1)
        self.ann.send(kinds.REFRESH, "", {"token": token(NEW)})
        self.assertIsNone(self.reason_after_the_warning(self.ann))

    def test_other_key_may_be_withdrawn(self):
        self.start()
        self.rotate_to(OLD)
        self.assertIsNone(self.reason_after_the_warning(self.ann))

    def test_empty_set_withdraws_all_keys(self):
        self.start()
        self.rotate_to()
        self.assertEqual(self.reason_after_the_warning(self.ann), kinds.EXPIRED)

    def test_outage_withdraws_nothing(self):
        self.start()
        self.node.core.pass_time(CACHE_S)
        self.node.application.answer(503)
        self.node.core.sessions.rights.review_all()
        self.assertIsNone(self.reason_after_the_warning(self.ann))

    def test_subscription_token_ends_with_its_key(self):
        self.start()
        self.ann.send(kinds.SUBSCRIBE, "news", {"token": token(NEW, channel="news")})
        self.rotate_to(OLD)
        self.assertEqual([notice.name for notice in self.ann.receive(kinds.UNSUBSCRIBE)], ["news"])

    def test_set_from_before_a_login_elsewhere_proves_nothing(self):
        self.start()
        other = self.new_node()
        other.start_login(token=token(NEW))
        publish_keys(other, NEW)
        arrived = attrs.evolve(identity_of(self.ann), authenticated_at=other.core.hub.unix_time() + 1)
        self.assertIs(other.chain.revalidate(arrived), arrived)

        other.core.pass_time(CACHE_S)
        publish_keys(other, NEW)
        self.assertRaises(KeyReplaced, other.chain.revalidate, arrived)

    def test_node_without_a_set_fetches_it_for_a_restored_session(self):
        self.start()
        restarted = self.new_node()
        restarted.core.pass_time(1)
        restarted.chain.revalidate(identity_of(self.ann))
        publish_keys(restarted, NEW)
        self.assertRaises(KeyReplaced, restarted.chain.revalidate, identity_of(self.ann))
