"""Tests for credentials that are almost right, or that were right until the configuration changed."""

from base64 import b64encode
from types import SimpleNamespace

import msgspec
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.core.auth.grant import Declined, TokenCheck
from relay.core.auth.passwords import generate_password, parse
from relay.core.auth.verification import Guest, Purpose, verify
from relay.core.auth.wamp import challenge_request
from relay.dialects.challenge_auth import CHALLENGE_PLACEHOLDER
from relay.errors import Unauthenticated
from relay.test.support.fixtures.configured_core import ConfiguredCore
from relay.test.support.fixtures.core import FakeClient, FakePeer
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.logins import JWT, WEBHOOK, LoginNode
from relay.test.support.fixtures.token import NOW, URL, TokenTestCase, jwk, key_set, sign
from relay.wire import kinds
from relay.wire.handshake import Hello

PASSWORD, HASH = generate_password()
ANN = {"name": "ann", "password_scrypt": HASH.line()}
KEY = "A" * 43 + "="


class WebhookTests(SynchronousTestCase):
    def test_error_status_with_a_user_is_no_approval(self):
        node = LoginNode(self.mktemp(), http=[WEBHOOK])
        for status in (202, 404, 500):
            client = node.start_login()
            node.application.answer(status, b'{"user": "ann"}')
            self.assertEqual(client.peer.closed, kinds.UNAVAILABLE)

    def test_cookie_does_not_make_a_decoy_look_rejected(self):
        def view(body):
            _, _, headers, _ = node.application.seen[-1]
            return 403 if headers.hasHeader("Cookie") else {"user": ""}

        node = LoginNode(self.mktemp(), view, http=[WEBHOOK | {"cookies": ["id"]}])
        peer = FakePeer()
        peer.http_headers = ((b"cookie", b"id=1"),)
        verdict = verify(node.core.identify, TokenCheck(token="junk"), peer, Purpose.SUBSCRIPTION)
        self.assertIsInstance(self.successResultOf(verdict), Guest)

    def test_connect_proxy_does_not_vouch_for_credentials_that_it_cannot_see(self):
        node = ConfiguredCore(msgspec.convert({"auth": {"http": [WEBHOOK | {"format": "centrifugo"}]}}, Config))
        for hello in (Hello(token="junk"), Hello(password="junk")):
            self.assertRaises(Unauthenticated, node.core.identify, hello, FakePeer())


class ChainTests(SynchronousTestCase):
    def test_unnamed_webhook_does_not_displace_an_earlier_one(self):
        node = LoginNode(self.mktemp(), http=[WEBHOOK | {"name": "strict"}, WEBHOOK])
        self.assertEqual(node.chain.methods, ("strict", "http"))

    def test_authorizer_authenticates_nobody(self):
        node = LoginNode(self.mktemp(), order=["procedure"], procedures={"authorizer": "may"})
        self.assertEqual(node.chain.methods, ())


class TokenTests(TokenTestCase):
    def test_expire_at_extends_no_session_of_other_protocols(self):
        self.peer.machine = SimpleNamespace(uses_expire_at=False)
        identity = self.identify(sign({"sub": "ann", "exp": NOW + 60, "expire_at": 0}), leeway_s=0)
        self.assertEqual(identity.expires_at, NOW + 60)

    def test_token_about_to_expire_does_not_look_newly_issued(self):
        self.assertEqual(self.identify(sign({"sub": "ann", "exp": NOW + 1}), leeway_s=5).issued_at, 0)


class KeySetTests(TokenTestCase):
    def setUp(self):
        super().setUp()
        self.with_keys = self.authenticator(jwks_url=URL, algorithms=("EdDSA",))
        self.successResultOf(self.log_in(self.with_keys, published="EdDSA"))

    def log_in(self, issuer, published):
        login = Deferred.fromCoroutine(issuer.identify(Hello(token=sign({"sub": "ann"}, "EdDSA"))))
        self.agent.answer(200, key_set(jwk(published)))
        return login

    def test_keys_of_the_previous_url_are_not_trusted_after_a_reload(self):
        current = self.authenticator(jwks_url=f"{URL}/new", algorithms=("EdDSA",))
        current.inherit_keys(self.with_keys)
        self.failureResultOf(self.log_in(current, published="ES256"), Declined)

    def test_first_issuer_of_a_key_set_decides_even_if_a_later_one_has_the_keys(self):
        first = self.authenticator(name="strict", jwks_url=URL, algorithms=("EdDSA",))
        first.later_issuers = [self.with_keys]
        self.assertEqual(self.successResultOf(self.log_in(first, published="EdDSA")).method, "strict")


class PublicKeyTests(SynchronousTestCase):
    def identify(self, **hello):
        peer = FakePeer()
        peer.key = KEY
        return LoginNode(self.mktemp(), keys=[{"name": "ann", "key": KEY}]).chain.identify(Hello(**hello), peer)

    def test_key_is_only_good_for_its_user(self):
        self.assertEqual(self.identify(user="ann").user, "ann")
        self.assertRaises(Unauthenticated, self.identify, user="bob")

    def test_key_does_not_excuse_another_wrong_credential(self):
        self.assertRaises(Unauthenticated, self.identify, token="junk")
        self.assertRaises(Unauthenticated, self.identify, password="junk")


class PasswordTests(SynchronousTestCase):
    def setUp(self):
        self.node = LoginNode(
            self.mktemp(), lambda body: {"user": body["user"]}, static=[ANN], jwt=[JWT], http=[WEBHOOK]
        )

    def test_user_without_the_password_does_not_reach_a_later_authenticator(self):
        for hello in ({}, {"password": "wrong"}, {"password": "wrong", "token": "junk"}):
            self.assertEqual(self.node.start_login(user="ann", **hello).peer.closed, kinds.UNAUTHORIZED, hello)

    def test_user_may_present_a_token_instead(self):
        self.assertIsNone(self.node.start_login(user="ann", token=token("ann")).peer.closed)

    def test_password_of_one_user_admits_no_unknown_user(self):
        self.node.reconfigure(http=[])
        self.node.core.connect("ann", password=PASSWORD)
        self.assertEqual(self.node.start_login(user="eve", password=PASSWORD).peer.closed, kinds.UNAUTHORIZED)

    def test_hash_that_is_short_enough_to_guess_is_refused(self):
        with self.assertRaisesRegex(ValueError, "too short"):
            parse(f"scrypt$2$1$1${b64encode(bytes(16)).decode()}${b64encode(bytes(3)).decode()}")

    def test_client_cannot_request_a_challenge_through_its_info(self):
        info = {"wamp": {"method": "cryptosign", "extra": {}}}
        self.assertIsNone(challenge_request(Hello(password=CHALLENGE_PLACEHOLDER, info=info)))


class ReloadTests(SynchronousTestCase):
    def test_remote_guests_leave_when_anonymous_access_becomes_local(self):
        node = LoginNode(self.mktemp(), allow_anonymous=True)
        local = node.core.connect()
        remote = FakeClient(node.core)
        remote.peer.local = False
        remote.hello()
        node.reconfigure(allow_anonymous=False)
        self.assertEqual((local.peer.closed, remote.peer.closed), (None, kinds.REVOKED))

    def test_subscription_ends_when_the_entry_no_longer_lists_it(self):
        node = LoginNode(self.mktemp(), static=[ANN | {"permissions": {}, "subscriptions": ["alerts", "news"]}])
        session = node.core.connect("ann", password=PASSWORD).connection.session
        node.reconfigure(static=[ANN | {"permissions": {}, "subscriptions": ["news"]}])
        self.assertEqual(list(session.subscriptions), ["news"])

    def test_removed_user_is_not_taken_for_a_user_of_the_procedure(self):
        node = LoginNode(self.mktemp(), static=[ANN], procedures={"authenticator": "login"})
        client = node.core.connect("ann", password=PASSWORD)
        node.reconfigure(static=[])
        self.assertEqual(client.peer.closed, kinds.REVOKED)
