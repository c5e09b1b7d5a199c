"""Tests that a token counts only if something has verified it, and only for the purpose that it was verified for."""

from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import jwt
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import Permit
from relay.core.auth.verification import Guest, Purpose, Verified, verify
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.errors import AuthUnavailable, Denied, Unauthenticated, Unavailable
from relay.test.support.fixtures.centrifuge import CentrifugeClient
from relay.test.support.fixtures.core import FakePeer
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.logins import JWT, WEBHOOK, LoginNode, identity_of, succeeds
from relay.util.header_filter import HeaderFilter
from relay.wire import kinds
from relay.wire.audience import USER, AudienceList
from relay.wire.handshake import Hello

APP_SECRET = "a secret that only the application knows"
ANN = Identity("ann", "", Permissions(Permit()), "plugin")
GUEST = {"user": ""}


def app_token(user, secret=APP_SECRET, **claims):
    return jwt.encode({"sub": user, **claims}, jwt.Key.load(secret, "HS256"))


def forged(user, **claims):
    return app_token(user, "x" * 32, **claims)


def verifying_view(otherwise=401, **response):
    def view(body):
        try:
            return {"user": jwt.decode(body["token"], jwt.Key.load(APP_SECRET, "HS256"))["sub"], **response}
        except jwt.InvalidTokenError:
            return otherwise

    return view


def plugin(authenticate):
    return SimpleNamespace(name="plugin", authenticate=lambda hello, peer: authenticate(hello.token))


class VerificationTestCase(SynchronousTestCase):
    def start(self, view, *plugins, **webhook):
        self.node = LoginNode(self.mktemp(), view, plugins, jwt=[JWT], http=[WEBHOOK | {"permissions": {}} | webhook])

    def connects(self, login):
        self.client = CentrifugeClient(self.node)
        self.client.send({"id": 1, "connect": {"token": login}})
        return any("connect" in reply for reply in self.client.receive())

    def opens_channel(self, subscription_token, user="ann"):
        self.assertTrue(self.connects(app_token(user)))
        self.client.send({"id": 2, "subscribe": {"channel": "secret", "token": subscription_token}})
        return any("subscribe" in reply for reply in self.client.receive())


class VerdictTests(VerificationTestCase):
    def test_verified_cannot_be_created_elsewhere(self):
        self.assertRaises(ValueError, Verified, ANN, Purpose.LOGIN, object())

    def test_verified_is_good_for_one_purpose(self):
        verdict = verify(lambda hello, peer: ANN, Hello(token="t"), FakePeer(), Purpose.BIND)
        self.assertIs(verdict.identity_for(Purpose.BIND), ANN)
        for purpose in set(Purpose) - {Purpose.BIND}:
            self.assertRaises(Unauthenticated, verdict.identity_for, purpose)

    def test_anonymous_client_is_verified_for_no_purpose(self):
        identify = LoginNode(self.mktemp()).core.identify
        verdict = self.successResultOf(verify(identify, Hello(user="ann"), FakePeer(), Purpose.BIND))
        self.assertIsInstance(verdict, Guest)

    def test_claimed_name_is_a_guest(self):
        identify = LoginNode(self.mktemp()).core.identify
        self.assertIsInstance(verify(identify, Hello(user="ann"), FakePeer(), Purpose.LOGIN), Guest)


class SubscriptionTokenTests(VerificationTestCase):
    def test_webhook_that_ignores_tokens_opens_nothing(self):
        for user in ("", "ann"):
            self.start(lambda body, user=user: {"user": user, "permissions": {}})
            self.assertFalse(self.opens_channel(forged(user, channel="secret"), user))

    def test_plugin_that_ignores_tokens_opens_nothing(self):
        self.start(lambda body: 401, plugin(lambda text: ANN))
        self.assertFalse(self.opens_channel(forged("ann", channel="secret")))

    def test_webhook_that_verifies_opens_the_channel(self):
        for user, view in (
            ("ann", verifying_view()),
            ("ann", verifying_view(GUEST)),
            ("", verifying_view()),
            ("", verifying_view(GUEST, permissions={})),
        ):
            self.start(view)
            self.assertTrue(self.opens_channel(app_token(user, channel="secret"), user))
            self.assertFalse(self.opens_channel(forged(user, channel="secret"), user))

    def test_plugin_that_verifies_opens_the_channel(self):
        genuine = app_token("ann", channel="secret")
        by_certificate = plugin(lambda text: Identity("ann", "", ANN.permissions, "certificate"))
        self.start(None, plugin(lambda text: ANN if text == genuine else None), by_certificate)
        self.assertTrue(self.opens_channel(genuine))

    def test_plugin_may_reject_with_the_exception_of_pyjwt(self):
        self.start(None, plugin(lambda text: jwt.decode(text, jwt.Key.load(APP_SECRET, "HS256")) and ANN))
        self.assertTrue(self.opens_channel(app_token("ann", channel="secret")))
        self.flushLoggedErrors(jwt.InvalidTokenError)

    def test_failing_webhook_has_not_rejected_the_decoy(self):
        responses = iter([GUEST, GUEST, 503])
        self.start(lambda body: next(responses))
        self.assertFalse(self.opens_channel(forged("", channel="secret"), ""))

    def test_unavailable_plugin_has_not_rejected_the_decoy(self):
        def authenticate(text):
            if "11111111" in text:
                raise Unavailable("no database")
            return ANN

        self.start(None, plugin(authenticate))
        self.assertFalse(self.opens_channel(forged("ann", channel="secret")))

    def test_another_authenticator_cannot_reject_the_decoy(self):
        def authenticate(text):
            if "11111111" in text:
                raise Unauthenticated("wrong signature")

        self.start(lambda body: GUEST, plugin(authenticate))
        self.assertFalse(self.opens_channel(forged("", channel="secret"), ""))

    def test_another_plugin_cannot_reject_the_decoy(self):
        def authenticate(text):
            if "11111111" in text:
                raise Unauthenticated("wrong signature")

        self.start(None, plugin(authenticate), plugin(lambda text: ANN))
        self.assertFalse(self.opens_channel(forged("ann", channel="secret")))

    def test_removed_webhook_has_not_rejected_the_decoy(self):
        self.start(None)
        pending = verify(self.node.core.identify, Hello(token="junk"), FakePeer(), Purpose.SUBSCRIPTION)
        verdict = Deferred.fromCoroutine(pending)
        self.node.reconfigure(http=[WEBHOOK | {"name": "other"}])
        self.node.application.respond(GUEST)
        self.failureResultOf(verdict, AuthUnavailable)

    def test_public_key_does_not_verify_claims(self):
        peer = FakePeer()
        peer.key = "A" * 43 + "="
        peer.machine = SimpleNamespace(claims_in_use=lambda text: SimpleNamespace(channel="secret"))
        identity = LoginNode(self.mktemp(), keys=[{"name": "ann", "key": peer.key}]).chain.identify(Hello(), peer)
        identify = Mock(side_effect=[identity, Unauthenticated("nothing accepts the decoy")])
        self.failureResultOf(verify(identify, Hello(token=forged("ann")), peer, Purpose.SUBSCRIPTION), Denied)

    def test_malformed_token_gets_a_malformed_decoy(self):
        self.start(lambda body: GUEST if "!" in body["token"] else verifying_view()(body))
        self.assertFalse(self.opens_channel(forged("", channel="secret") + "!a", ""))

    def test_configured_issuer_needs_no_webhook(self):
        self.start(lambda body: {"user": "ann"})
        self.assertTrue(self.opens_channel(token("ann", channel="secret")))
        self.assertEqual(len(self.node.application.bodies), 1)

    def test_webhook_that_names_the_channel_is_asked_once(self):
        self.start(lambda body: GUEST | {"token_channel": "secret"})
        client = self.node.core.connect(token=token("ann", {}))
        self.assertTrue(succeeds(client, kinds.SUBSCRIBE, "secret", token="opaque"))
        self.assertEqual(len(self.node.application.bodies), 1)
        self.assertFalse(succeeds(client, kinds.SUBSCRIBE, "other", token="opaque"))

    def test_named_channel_is_no_login(self):
        self.start(lambda body: GUEST | {"token_channel": "secret"})
        self.assertEqual(self.node.start_login(token="opaque").peer.closed, kinds.UNAUTHORIZED)

    def test_guest_answer_does_not_lend_the_permissions_of_guests(self):
        self.start(lambda body: GUEST, guest_permissions={"subscribe": ["lobby"]})
        client = self.node.core.connect(token=token("ann", {}))
        self.assertFalse(succeeds(client, kinds.SUBSCRIBE, "lobby", token="junk"))


class ConnectionTokenTests(VerificationTestCase):
    def test_unverified_claims_are_refused(self):
        self.start(lambda body: GUEST)
        for claims in ({"channels": ["$secret"]}, {"subs": {"$secret": {}}}, {"info": "admin"}):
            self.assertFalse(self.connects(forged("", **claims)), claims)

    def test_made_up_names_do_not_verify_claims(self):
        numbers = count()
        self.start(lambda body: {"user": f"visitor-{next(numbers)}"})
        self.assertFalse(self.connects(forged("", info="admin")))

    def test_forwarded_header_does_not_verify_claims(self):
        def view(body):
            _, _, headers, _ = self.node.application.seen[-1]
            return {"user": "ann"} if headers.hasHeader("Sec-WebSocket-Version") else 401

        self.start(view, headers=["Sec-WebSocket-Version"])
        self.node.door.listener_context.header_filter = HeaderFilter(["Sec-WebSocket-Version"])
        self.assertTrue(self.connects(forged("ann")))
        self.assertFalse(self.connects(forged("ann", info="admin")))

    def test_verified_claims_are_accepted(self):
        self.start(verifying_view())
        self.assertTrue(self.connects(app_token("ann", info="admin")))

    def test_subscription_token_is_no_login(self):
        self.start(verifying_view())
        self.assertFalse(self.connects(app_token("ann", channel="secret")))

    def test_ordinary_login_asks_once(self):
        self.start(lambda body: GUEST)
        self.assertTrue(self.connects(forged("ann")))
        self.assertEqual(len(self.node.application.bodies), 1)


class RefreshTests(VerificationTestCase):
    def test_guest_answer_neither_refreshes_nor_binds(self):
        self.start(lambda body: GUEST)
        for kind in (kinds.REFRESH, kinds.BIND):
            self.assertFalse(succeeds(self.node.core.connect(), kind, token="junk"))

    def test_verified_token_of_the_same_user_is_accepted(self):
        self.start(verifying_view(realm="tenant"))
        for user in ("", "ann"):
            client = self.node.core.connect(token=app_token(user))
            self.assertTrue(succeeds(client, kinds.REFRESH, token=app_token(user)))
            self.assertEqual(self.node.application.bodies[-1]["realm"], "tenant")

    def test_other_user_or_realm_is_refused(self):
        self.start(verifying_view())
        client = self.node.core.connect(token=token("ann"))
        for other in (token("bob"), app_token("bob"), token("ann", realm="other")):
            self.assertFalse(succeeds(client, kinds.REFRESH, token=other))

    def test_never_becomes_anonymous(self):
        client = LoginNode(self.mktemp()).core.connect()
        for text in ("junk", ""):
            self.assertFalse(succeeds(client, kinds.REFRESH, token=text))


class EmptyBindTests(SynchronousTestCase):
    def setUp(self):
        hook = {"event": "publish", "url": "http://127.0.0.1/publish", "names": ["chat"]}
        self.node = LoginNode(
            self.mktemp(), lambda body: 403 if body["user"] == "muted" else {}, http_hooks=[hook], jwt=[JWT]
        )

    def unbound(self, user):
        client = self.node.core.connect(token=token(user, {"publish": ["**"], "bind": ["{user}"]}))
        for _ in range(2):
            self.assertTrue(succeeds(client, kinds.BIND))
        return client

    def test_hook_still_decides_about_the_user(self):
        self.assertFalse(succeeds(self.unbound("muted"), kinds.PUBLISH, "chat"))
        self.assertTrue(succeeds(self.unbound("ann"), kinds.PUBLISH, "chat"))

    def test_role_stays(self):
        self.assertEqual(identity_of(self.unbound("ann")).known_as, "user")

    def test_user_stays_excluded_but_not_eligible(self):
        session = self.unbound("ann").connection.session
        for wanted in (False, True):
            self.assertFalse(AudienceList(USER, wanted, frozenset(["ann"])).has(session))

    def test_cannot_escape_a_denial_that_names_the_user(self):
        for action in ("publish", "subscribe"):
            permissions = {action: ["**"], "deny": {action: ["votes.{user}"]}, "bind": ["{user}"]}
            client = self.node.core.connect(token=token("ann", permissions))
            self.assertFalse(succeeds(client, kinds.BIND))

    def test_does_not_restore_a_name_that_a_plugin_removed(self):
        client = self.unbound("ann")
        self.node.core.node.bind(client.connection.session, "")
        self.assertTrue(succeeds(client, kinds.BIND))
        self.assertEqual(identity_of(client).acting_user, "")
