"""Tests for tokens that must expire, and for permissions in which ``push`` says nothing about queues."""

from types import SimpleNamespace

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.config.auth import EVERYTHING, Permit
from relay.config.loader.schema import as_written
from relay.core.auth.token_issuer import make_token
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.errors import Unauthenticated
from relay.test.support.fixtures.logins import JWT, WEBHOOK, LoginNode, identity_of, refusal_of, succeeds
from relay.test.support.fixtures.token import SECRET
from relay.wire import kinds

PUSH = {"push": ["**"]}
COPY_OF_DEFAULT = as_written(EVERYTHING)
STRICT = {"full_permissions_imply_enqueue": False}
YEAR_2100 = 4_102_444_800


def token(**claims):
    return jwt.encode({"sub": "ann", **claims}, SECRET, "HS256")


def plugin_granting(**patterns):
    identity = Identity("ann", "default", permissions_for(Permit(**patterns), "ann"), "shop")
    return SimpleNamespace(name="shop", authenticate=lambda hello, peer: identity)


class ExpiryTests(SynchronousTestCase):
    def start(self, **issuer):
        return LoginNode(self.mktemp(), jwt=[JWT | {"require_expiry": True, "permissions": {}} | issuer])

    def assert_admits(self, node, signed):
        self.assertEqual(identity_of(node.start_login(token=signed)).user, "ann")

    def test_token_needs_no_expiry_by_default(self):
        self.assert_admits(LoginNode(self.mktemp(), jwt=[JWT]), token())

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
        with Backend("http://127.0.0.1:1", secret=SECRET) as backend:
            self.assert_admits(self.start(), backend.token("ann", lifetime_s=YEAR_2100))


class ImpliedEnqueueTests(SynchronousTestCase):
    def log_in(self, signed="", push_implies_enqueue=False, **settings):
        self.node = LoginNode(self.mktemp(), push_implies_enqueue=push_implies_enqueue, **settings)
        return self.node.start_login(token=signed)

    def may_enqueue(self, client):
        return identity_of(client).permissions.allows("enqueue", "mails")

    def test_push_decides_by_default(self):
        node = LoginNode(self.mktemp(), jwt=[JWT])
        self.assertTrue(self.may_enqueue(node.start_login(token=token(permissions=PUSH))))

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

    def test_reload_narrows_a_session_that_a_plugin_admitted(self):
        client = self.log_in("t", push_implies_enqueue=True, plugins=[plugin_granting(push=("**",))])
        self.assertTrue(self.may_enqueue(client))
        self.node.reconfigure(push_implies_enqueue=False)
        self.assertFalse(self.may_enqueue(client))

    def test_reload_keeps_the_queues_that_a_plugin_has_listed(self):
        client = self.log_in("t", push_implies_enqueue=True, plugins=[plugin_granting(enqueue=("mails",))])
        identity = identity_of(client)
        self.node.reconfigure(push_implies_enqueue=False)
        self.assertIs(identity_of(client), identity)

    def test_identity_without_a_login_keeps_its_queues(self):
        node = LoginNode(self.mktemp(), push_implies_enqueue=False)
        identity = Identity("", "default", permissions_for(Permit(push=("**",)), ""), "bridge")
        self.assertIs(node.chain.revalidate(identity), identity)

    def test_guest_with_the_default_permissions_keeps_every_queue(self):
        self.assertTrue(self.may_enqueue(self.log_in(allow_anonymous=True)))

    def test_copy_of_the_default_in_a_token_allows_no_queue(self):
        self.assertFalse(self.may_enqueue(self.log_in(token(permissions=COPY_OF_DEFAULT), jwt=[JWT], **STRICT)))

    def test_copy_of_the_default_for_guests_allows_no_queue(self):
        client = self.log_in(allow_anonymous=True, anonymous={"permissions": COPY_OF_DEFAULT}, **STRICT)
        self.assertFalse(self.may_enqueue(client))

    def test_default_itself_is_not_taken_for_a_copy(self):
        client = self.log_in(allow_anonymous=True, **STRICT)
        self.assertTrue(self.may_enqueue(client))
        self.node.reconfigure(pending_max=7)
        self.assertTrue(self.may_enqueue(client))

    def test_copy_of_the_default_does_not_count_as_restricted(self):
        procedures = {"authenticator": "app.check", "allow_unrestricted": False}
        guests = {"permissions": COPY_OF_DEFAULT}
        client = self.log_in(allow_anonymous=True, anonymous=guests, procedures=procedures, **STRICT)
        self.assertIn("allow_unrestricted", refusal_of(client))

    def test_reload_narrows_an_open_session(self):
        client = self.log_in(token(permissions=PUSH), push_implies_enqueue=True, jwt=[JWT])
        self.node.reconfigure(push_implies_enqueue=False)
        self.assertFalse(self.may_enqueue(client))

    def test_unrelated_reload_keeps_the_identity(self):
        client = self.log_in(token(), jwt=[JWT | {"permissions": PUSH}])
        identity = identity_of(client)
        self.node.reconfigure(pending_max=7)
        self.assertIs(identity_of(client), identity)
