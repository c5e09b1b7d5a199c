"""Runs the manual's recipes for identity providers with locally signed tokens."""

import re

import msgspec
import yaml
from cryptography.hazmat.primitives.asymmetric import ec
from twisted.internet.defer import maybeDeferred

from relay.config.auth import Auth, CallOut, Jwt
from relay.core.auth.chain import AuthenticatorChain
from relay.core.auth.jwt_keys import REFETCH_S_MIN
from relay.errors import AuthUnavailable, Unauthenticated
from relay.test.support.fixtures.token import NOW, URL, TokenTestCase, jwk, key_set, pem, private_key, sign
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require
from relay.wire.handshake import Hello

CACHE_S = 30
ONE_ISSUER = Auth(jwt=(Jwt(algorithms=("RS256",), jwks_url=URL, jwks_cache_s=CACHE_S),))


class ProviderTestCase(TokenTestCase):
    def configure(self, auth):
        self.chain = AuthenticatorChain(auth, self.clock, self.agent, None, (), self.unix_time)

    def log_in(self, claims, algorithm="RS256"):
        token = sign({"sub": "ann", "iat": NOW, "exp": NOW + 60, **claims}, algorithm, kid="current")
        return maybeDeferred(self.chain.identify, Hello(token=token), self.peer)


class RecipeTests(ProviderTestCase):
    def check_recipe(self, provider, claims, *, rejected, algorithm="RS256"):
        """Assert that the recipe accepts ``claims``, but not with the changes in ``rejected``."""
        require("checkout")
        page = (DOCS / "guides/identity-providers.md").read_text()
        recipe = re.search(rf"## {provider}\n.*?```yaml\n(.*?)```", page, re.DOTALL)[1]
        self.configure(msgspec.convert(yaml.safe_load(recipe)["auth"], Auth))

        login = self.log_in(claims, algorithm)
        self.agent.answer(200, key_set(jwk(algorithm, "current")))

        permissions = self.successResultOf(login).permissions
        self.assertTrue(permissions.allows("subscribe", "user.ann.orders"))
        self.assertFalse(permissions.allows("subscribe", "user.bob.orders"))
        self.failureResultOf(self.log_in(claims | rejected, algorithm), Unauthenticated)

    def test_auth0(self):
        issuer = "https://TENANT.auth0.com/"
        claims = {"iss": issuer, "aud": ["API_IDENTIFIER", f"{issuer}userinfo"], "permissions": ["read:orders"]}
        self.check_recipe("Auth0", claims, rejected={"aud": "another-api"})

    def test_keycloak(self):
        claims = {"iss": "https://HOST/realms/REALM", "aud": ["relay", "account"], "azp": "CLIENT_ID"}
        self.check_recipe("Keycloak", claims, rejected={"azp": "another-client"})

    def test_cognito(self):
        issuer = "https://cognito-idp.REGION.amazonaws.com/POOL_ID"
        claims = {"iss": issuer, "token_use": "access", "client_id": "CLIENT_ID"}
        self.check_recipe("Cognito", claims, rejected={"client_id": "another-client"})

    def test_firebase(self):
        claims = {"iss": "https://securetoken.google.com/PROJECT_ID", "aud": "PROJECT_ID"}
        self.check_recipe("Firebase", claims, rejected={"iss": "https://securetoken.google.com/other", "aud": "other"})

    def test_supabase(self):
        claims = {"iss": "https://PROJECT_ID.supabase.co/auth/v1", "aud": "authenticated", "is_anonymous": False}
        self.check_recipe("Supabase", claims, rejected={"is_anonymous": True}, algorithm="ES256")

    def test_clerk(self):
        claims = {"iss": "https://FRONTEND_API", "azp": "https://YOUR_SITE", "nbf": NOW - 10}
        self.check_recipe("Clerk", claims, rejected={"azp": "https://other.example"})


class OutageTests(ProviderTestCase):
    def test_cached_key_does_not_wait_for_an_earlier_entry_without_issuer(self):
        entries = [Jwt(name=name, algorithms=("RS256",), jwks_url=f"{URL}/{name}") for name in ("down", "up")]
        self.configure(Auth(jwt=tuple(entries)))
        first_login = self.log_in({})
        self.agent.answer(503)
        self.agent.answer(200, key_set(jwk("RS256", "current")))
        self.successResultOf(first_login)

        self.clock.advance(30)

        self.assertEqual(self.successResultOf(self.log_in({})).method, "up")

    def cache_keys(self):
        self.configure(ONE_ISSUER)
        login = self.log_in({})
        self.agent.answer(200, key_set(jwk("RS256", "current")))
        self.successResultOf(login)

    def test_login_does_not_wait_for_a_hanging_refresh(self):
        self.cache_keys()
        self.clock.advance(CACHE_S)

        self.assertEqual(len(self.agent.seen), 2)
        self.successResultOf(self.log_in({}))

    def test_cached_keys_survive_a_reload(self):
        self.cache_keys()
        previous_chain = self.chain
        self.configure(ONE_ISSUER)
        self.chain.inherit_keys(previous_chain)

        self.successResultOf(self.log_in({}))


class RotationTests(ProviderTestCase):
    """The issuer starts to sign with the key "current" just after the node has fetched its set."""

    def fetch_previous_set(self):
        token = sign({"sub": "bob"}, "RS256", kid="stranger")
        login = maybeDeferred(self.chain.identify_token, token)
        self.agent.answer(200, key_set(jwk("RS256", "previous")))
        self.failureResultOf(login, Unauthenticated)

    def fail_temporarily(self, auth=ONE_ISSUER):
        self.configure(auth)
        self.fetch_previous_set()
        self.failureResultOf(self.log_in({}), AuthUnavailable)
        self.clock.advance(REFETCH_S_MIN)

    def test_retry_succeeds(self):
        self.fail_temporarily()
        login = self.log_in({})
        self.agent.answer(200, key_set(jwk("RS256", "current")))
        self.assertEqual(self.successResultOf(login).user, "ann")

    def test_refusal_is_final_once_any_fetch_has_missed_the_key(self):
        self.fail_temporarily()
        self.fetch_previous_set()
        self.failureResultOf(self.log_in({}), Unauthenticated)

    def test_decline_of_an_earlier_issuer_does_not_make_it_final(self):
        earlier = Jwt(name="own", algorithms=("HS256",), secret="s" * 32)
        self.fail_temporarily(Auth(jwt=(earlier, *ONE_ISSUER.jwt)))

    def test_later_authenticator_is_asked(self):
        self.configure(Auth(jwt=ONE_ISSUER.jwt, http=(CallOut(url=f"{URL}/login"),)))
        self.fetch_previous_set()
        login = self.log_in({})
        self.agent.answer(200, b'{"user": "ann"}')
        self.assertEqual(self.successResultOf(login).method, "http")


class TokenShapeTests(TokenTestCase):
    def test_any_listed_audience_is_accepted(self):
        audiences = ("web", "mobile")
        for audience in audiences:
            self.identify(sign({"sub": "ann", "aud": audience}), audience=audiences)
        self.refused(sign({"sub": "ann", "aud": "other"}), audience=audiences)

    def test_further_algorithms(self):
        rsa_key = private_key("RS256")
        keys = {"PS256": rsa_key, "RS512": rsa_key, "ES384": ec.generate_private_key(ec.SECP384R1())}
        for algorithm, key in keys.items():
            token = sign({"sub": "ann"}, algorithm, key)
            self.identify(token, algorithms=(algorithm,), public_key_file=self.key_file(pem(key)))

    def test_list_of_permissions_names_the_remedy(self):
        self.assertIn("permissions_claim", self.refused(sign({"sub": "ann", "permissions": ["read:orders"]})))
