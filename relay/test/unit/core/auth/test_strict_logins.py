"""Tests for tokens that must expire, and for permissions in which ``push`` says nothing about queues."""

from types import SimpleNamespace
from unittest.mock import patch

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.config.auth import Permit
from relay.core.auth.token_issuer import make_token
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.sessions.in_process import in_process_identity
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.errors import Unauthenticated
from relay.test.support.fixtures.logins import JWT, WEBHOOK, LoginNode, identity_of, refusal_of, succeeds
from relay.test.support.fixtures.token import SECRET
from relay.wire import kinds

PUSH = {"push": ["**"]}
YEAR_2100 = 4_102_444_800


def token(**claims):
    return jwt.encode({"sub": "ann", **claims}, jwt.Key.load(SECRET, "HS256"))


def plugin_granting(**patterns):
    identity = Identity("ann", "default", permissions_for(Permit(**patterns), "ann"), "shop")
    return SimpleNamespace(name="shop", authenticate=lambda hello, peer: identity)


class ExpiryTests(SynchronousTestCase):
    def start(self, **issuer):
        return LoginNode(self.mktemp(), jwt=[{"algorithms": ["HS256"], "secret": SECRET, **issuer}])

    def assert_admits(self, node, signed):
        self.assertEqual(identity_of(node.start_login(token=signed)).user, "ann")

    def test_setting_admits_a_token_without_expiry(self):
        self.assert_admits(self.start(require_expiry=False), token())

    def test_token_without_expiry_is_refused_with_the_remedy(self):
        for claims in ({}, {"exp": None}, {"expire_at": YEAR_2100}):
            client = self.start().start_login(token=token(**claims))
            self.assertIn("sign it with the claim exp, or set require_expiry", refusal_of(client))

    def test_token_with_expiry_needs_no_issue_time(self):
        self.assert_admits(self.start(), token(exp=YEAR_2100))

    def test_limit_on_the_age_is_an_expiry(self):
        node = self.start(age_s_max=60)
        self.assert_admits(node, token(iat=node.core.hub.unix_time()))

    def test_bearer_token_must_expire(self):
        self.failureResultOf(self.start().chain.identify_token(token()), Unauthenticated)

    def test_subscription_token_must_expire(self):
        client = self.start().start_login(token=token(exp=YEAR_2100))
        self.assertFalse(succeeds(client, kinds.SUBSCRIBE, "news", token=token(channel="news")))
        self.assertTrue(succeeds(client, kinds.SUBSCRIBE, "news", token=token(channel="news", exp=YEAR_2100)))

    def test_token_of_the_command_line_and_the_console_is_accepted(self):
        node = self.start()
        hub = node.core.hub
        signed, _ = make_token(hub.config.auth.jwt[0], "ann", {}, 60, hub.unix_time())
        self.assert_admits(node, signed)

    def test_token_of_a_back_end_is_accepted(self):
        node = self.start()
        with Backend("http://127.0.0.1:1", secret=SECRET) as backend, patch("time.time", node.core.hub.unix_time):
            signed = backend.token("ann")
        self.assert_admits(node, signed)


class EnqueueTests(SynchronousTestCase):
    def log_in(self, signed="", **settings):
        self.node = LoginNode(self.mktemp(), **settings)
        return self.node.start_login(token=signed)

    def may_enqueue(self, client):
        return identity_of(client).permissions.allows("enqueue", "mails")

    def test_job_of_a_token_with_push_is_refused_with_the_remedy(self):
        client = self.log_in(token(permissions=PUSH), jwt=[JWT])
        seq = client.send(kinds.PUSH, "job", queue="mails")
        self.assertIn(b"List it under `enqueue` in the `permissions` of the token", client.reply_to(seq).body)

    def test_other_permissions_remain(self):
        client = self.log_in(token(permissions={"subscribe": ["users.{user}"]}), jwt=[JWT])
        self.assertTrue(succeeds(client, kinds.SUBSCRIBE, "users.ann"))

    def test_token_may_list_queues(self):
        self.assertTrue(self.may_enqueue(self.log_in(token(permissions={"enqueue": ["mails"]}), jwt=[JWT])))

    def test_configured_push_allows_no_queue(self):
        self.assertFalse(self.may_enqueue(self.log_in(token(), jwt=[JWT | {"permissions": PUSH}])))

    def test_push_from_a_webhook_allows_no_queue(self):
        client = self.log_in("t", http=[WEBHOOK], view=lambda body: {"user": "ann", "permissions": PUSH})
        self.assertFalse(self.may_enqueue(client))

    def test_push_from_a_plugin_allows_no_queue(self):
        self.assertFalse(self.may_enqueue(self.log_in("t", plugins=[plugin_granting(push=("**",))])))

    def test_restored_session_with_push_may_use_no_queue(self):
        identity = identity_of(self.log_in(token(permissions=PUSH), jwt=[JWT]))
        stored = IdentityRecord(Permit(push=("**",)), IdentityRecord.of(identity).said)
        self.assertFalse(stored.identity().permissions.allows("enqueue", "mails"))

    def test_in_process_client_with_push_may_use_no_queue(self):
        identity = in_process_identity("default", permit=Permit(push=("**",)))
        self.assertFalse(identity.permissions.allows("enqueue", "mails"))

    def test_in_process_client_without_permissions_of_its_own_may_use_every_queue(self):
        self.assertTrue(in_process_identity("default").permissions.allows("enqueue", "mails"))

    def test_guest_with_the_default_permissions_keeps_every_queue(self):
        self.assertTrue(self.may_enqueue(self.log_in(allow_anonymous=True)))

    def test_unrelated_reload_keeps_the_identity(self):
        client = self.log_in(token(), jwt=[JWT | {"permissions": PUSH}])
        identity = identity_of(client)
        self.node.reconfigure(pending_max=7)
        self.assertIs(identity_of(client), identity)
