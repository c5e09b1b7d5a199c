"""Tests for the tokens that identity providers issue, and for logins while a provider is down."""

from cryptography.hazmat.primitives.asymmetric import ec
from twisted.internet.defer import Deferred

from relay.config import Config
from relay.config.auth import Auth, Jwt
from relay.config.loader.load import load
from relay.core.auth.jwt_keys import RSA_ALGORITHMS, parse_key_set
from relay.core.auth.token_issuer import make_token
from relay.errors import AuthUnavailable
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.service import NodeServices
from relay.node.storage import StorageService
from relay.test.support.fixtures.token import NOW, SECRET, URL, TokenTestCase, jwk, key_set, pem, private_key, sign
from relay.wire.handshake import Hello


def provider(name, **settings):
    return Jwt(name=name, algorithms=("EdDSA",), jwks_url=f"{URL}/{name}", **settings)


class OutageTests(TokenTestCase):
    def start_node(self, *providers):
        self.patch(CoreService, "http_client", lambda service: self.agent)
        self.config = Config(data=self.mktemp(), auth=Auth(jwt=providers))
        self.auth = NodeServices(self.config, self.clock, [StorageService, CoreService, AuthService])[AuthService]

    def log_in(self, issuer):
        token = sign({"sub": "ann", "iss": issuer}, "EdDSA", kid=issuer)
        return self.auth.identify(Hello(token=token), self.peer)

    def log_in_and_serve_keys(self, issuer):
        login = Deferred.fromCoroutine(self.log_in(issuer))
        self.agent.answer(200, key_set(jwk("EdDSA", issuer)))
        self.assertEqual(self.successResultOf(login).method, issuer)

    def test_other_issuers_keys_are_not_fetched(self):
        self.start_node(provider("a", issuer="a"), provider("b", issuer="b"))
        self.log_in_and_serve_keys("b")
        self.assertEqual(self.agent.asked, [])

    def test_outage_affects_only_its_own_users_if_no_issuer_is_set(self):
        self.start_node(provider("a"), provider("b"))
        login = Deferred.fromCoroutine(self.log_in("b"))
        self.agent.answer(503, b"")
        self.agent.answer(200, key_set(jwk("EdDSA", "b")))
        self.assertEqual(self.successResultOf(login).method, "b")
        self.assertRaises(AuthUnavailable, self.log_in, "a")

    def test_login_with_cached_key_does_not_wait_for_hanging_provider(self):
        self.start_node(provider("a"))
        self.log_in_and_serve_keys("a")
        for seconds in (301, 3, 3, 3):
            self.clock.advance(seconds)
            self.assertEqual(self.log_in("a").user, "ann")

    def test_reload_keeps_cached_keys_of_the_same_url(self):
        self.start_node(provider("a"))
        self.log_in_and_serve_keys("a")
        self.auth.reconfigure(self.config)
        self.assertEqual(self.log_in("a").user, "ann")
        self.agent.answer(503, b"")

        self.auth.reconfigure(Config(auth=Auth(jwt=(provider("b"),))))
        self.clock.advance(301)
        self.assertEqual(self.agent.asked, [])
        self.assertNoResult(Deferred.fromCoroutine(self.log_in("a")))


class TokenShapeTests(TokenTestCase):
    def test_any_listed_audience_is_accepted(self):
        for audience in ("web", ["other", "mobile"]):
            self.identify(sign({"sub": "ann", "aud": audience}), audience=("web", "mobile"))
        for audience in ("we", [], [["web"]]):
            self.assertIn("audience", self.refused(sign({"sub": "ann", "aud": audience}), audience=("web", "mobile")))

    def test_required_claims(self):
        required = {"azp": ("web", "mobile"), "groups": "staff", "verified": True}
        claims = {"sub": "ann", "azp": "web", "groups": ["all", "staff"], "verified": True}
        self.identify(sign(claims), required_claims=required)
        for name, value in (("azp", "other"), ("azp", None), ("groups", "staf"), ("verified", False), ("verified", 1)):
            self.assertIn(name, self.refused(sign(claims | {name: value}), required_claims=required))

    def test_own_tokens_satisfy_settings_from_the_environment(self):
        variables = {"ALGORITHMS": "[HS256]", "SECRET": SECRET, "AUDIENCE": "[a, b]", "REQUIRED_CLAIMS": "{azp: [c]}"}
        (entry,) = load(None, {f"RELAY_AUTH__JWT__0__{name}": value for name, value in variables.items()}).auth.jwt
        token, _ = make_token(entry, "ann", {}, 60, NOW)
        self.assertEqual(self.identify(token, audience="b", required_claims={"azp": "c"}).user, "ann")

    def test_foreign_permissions_claim_names_the_remedy(self):
        token = sign({"sub": "ann", "permissions": ["read:messages"]})
        self.assertIn("permissions_claim", self.refused(token))
        self.identify(token, permissions_claim="relay")

    def test_usual_algorithms_are_accepted(self):
        keys = dict.fromkeys(RSA_ALGORITHMS, private_key("RS256"))
        keys["ES384"] = ec.generate_private_key(ec.SECP384R1())
        keys["ES512"] = ec.generate_private_key(ec.SECP521R1())
        for algorithm, key in keys.items():
            token = sign({"sub": "ann"}, algorithm, key)
            identity = self.identify(token, algorithms=(algorithm,), public_key_file=self.key_file(pem(key)))
            self.assertEqual(identity.user, "ann")

    def test_rsa_key_has_one_algorithm(self):
        keys = parse_key_set(key_set(jwk("RS256", alg="RS512"), jwk("RS256")), "PS256")
        self.assertEqual([key.algorithm for key in keys], ["RS512", "PS256"])

        key_file = self.key_file(pem(private_key("RS256")))
        self.declined(sign({"sub": "ann"}, "RS256"), algorithms=("PS256", "RS256"), public_key_file=key_file)
