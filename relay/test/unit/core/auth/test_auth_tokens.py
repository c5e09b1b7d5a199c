"""Tests for JSON Web Token validation: claims, times, signatures and configuration."""

from __future__ import annotations

import base64
import datetime
import json
from typing import Any

import jwt
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.logger import capturedLogs, formatEvent
from zope.interface.verify import verifyObject

from relay.compat.centrifuge.protocol.dialect import CentrifugeJson
from relay.config.auth import Jwt, Permit
from relay.core.auth.jwt import jwt_authenticator
from relay.core.auth.jwt_keys import pem_key
from relay.core.auth.token_issuer import find_issuer
from relay.core.identity import Identity
from relay.errors import ConfigError, Expired, Unauthenticated
from relay.interfaces import IAuthenticator
from relay.test.support.fixtures.token import (
    NOW,
    SECRET,
    URL,
    TokenTestCase,
    forge,
    jwk,
    pem,
    private_key,
    sign,
    sign_raw,
)
from relay.wire.handshake import Hello


class ClaimsTests(TokenTestCase):
    def test_identity_comes_from_claims(self):
        identity = self.identify(
            sign(
                {
                    "sub": "ann",
                    "realm": "tenant",
                    "device": "phone",
                    "jti": "t-1",
                    "exp": NOW + 60,
                    "permissions": {"publish": ["room.*", "{user}.**"]},
                    "subscriptions": ["news", "user.ann"],
                }
            )
        )
        self.assertEqual((identity.user, identity.realm, identity.device), ("ann", "tenant", "phone"))
        self.assertEqual((identity.token_id, identity.expires_at, identity.method), ("t-1", NOW + 65, "jwt"))
        self.assertEqual(identity.subscriptions, ("news", "user.ann"))
        self.assertTrue(identity.permissions.allows("publish", "room.1"))
        self.assertTrue(identity.permissions.allows("publish", "ann.x"))
        self.assertFalse(identity.permissions.allows("publish", "x"))
        self.assertFalse(identity.permissions.allows("subscribe", "room.1"))

    def test_token_with_only_a_user_gets_defaults(self):
        identity = self.identify(sign({"sub": 17}), permissions=Permit(call=("a",)))
        self.assertEqual((identity.user, identity.realm, identity.expires_at), ("17", "", None))
        self.assertTrue(identity.permissions.allows("call", "a"))
        self.assertFalse(identity.permissions.allows("publish", "a"))

    def test_claim_names_are_configurable(self):
        token = sign({"uid": "ann", "org": "o", "may": {"call": ["x"]}, "chans": ["c"], "permissions": ["read:x"]})
        identity = self.identify(
            token, user_claim="uid", realm_claim="org", permissions_claim="may", subscriptions_claim="chans"
        )
        self.assertEqual((identity.user, identity.realm, identity.subscriptions), ("ann", "o", ("c",)))
        self.assertTrue(identity.permissions.allows("call", "x"))

    def test_claims_that_cannot_be_used(self):
        for claims, named in [
            ({}, "sub"),
            ({"sub": ""}, "sub"),
            ({"sub": ["ann"]}, "sub"),
            ({"sub": True}, "sub"),
            ({"sub": "a\nb"}, "user"),
            ({"sub": "x" * 256}, "user"),
            ({"sub": "ann", "realm": 5}, "realm"),
            ({"sub": "ann", "realm": "a\x7f"}, "realm"),
            ({"sub": "ann", "permissions": ["read"]}, "permissions"),
            ({"sub": "ann", "permissions": {"publsh": ["a"]}}, "permissions"),
            ({"sub": "ann", "permissions": {"publish": ["a.**.b"]}}, "**"),
            ({"sub": "ann", "permissions": {"publish": ["a"] * 1001}}, "patterns"),
            ({"sub": "ann", "subscriptions": "news"}, "subscriptions"),
            ({"sub": "ann", "subscriptions": [""]}, "name"),
            ({"sub": "ann", "exp": "soon"}, "exp"),
            ({"sub": "ann", "nbf": "soon"}, "nbf"),
            ({"sub": "ann", "jti": 5}, "jti"),
        ]:
            token = sign_raw(claims)
            self.assertIn(named, self.refused(token, token_bytes_max=100_000), claims)

    def test_refusal_names_the_setting_that_would_accept_the_token(self):
        for setting, claims, options in [
            ("user_claim", {"user_id": 17}, {}),
            ("audience of", {"sub": "ann", "aud": "shop"}, {"audience": "relay"}),
            ("leeway_s", {"sub": "ann", "nbf": NOW + 60}, {}),
            ("leeway_s", {"sub": "ann", "iat": NOW + 60}, {"age_s_max": 600}),
            ("age_s_max", {"sub": "ann"}, {"age_s_max": 600}),
        ]:
            self.assertIn(setting, self.refused(sign(claims), **options))

    def test_claims_that_are_no_object(self):
        for payload in (b"[]", b"5", b"{", b"\xff", b"[" * 100_000):
            token = jwt.api_jws.PyJWS().encode(payload, jwt.Key.load(SECRET, "HS256"))
            self.assertIn("JSON object", self.refused(token, token_bytes_max=1_000_000))

    def test_hello_for_other_user_is_refused(self):
        authenticator = self.authenticator()
        hello = Hello(user="bob", token=sign({"sub": "ann"}))
        self.assertRaises(Unauthenticated, authenticator.authenticate, hello, self.peer)
        hello = Hello(user="ann", token=sign({"sub": "ann"}))
        self.assertIsInstance(authenticator.authenticate(hello, self.peer), Identity)

    def test_hello_without_token_is_declined(self):
        self.assertIsNone(self.authenticator().authenticate(Hello(user="ann", password="x"), self.peer))
        verifyObject(IAuthenticator, self.authenticator())


class TimesTests(TokenTestCase):
    def test_expire_at_claim_sets_connection_end(self):
        """The claim applies only to Centrifuge clients."""
        claims = {"sub": "ann", "exp": NOW + 60, "expire_at": NOW + 3600}
        self.assertEqual(self.identify(sign(claims)).expires_at, NOW + 65)

        self.peer.machine = CentrifugeJson
        self.assertEqual(self.identify(sign(claims)).expires_at, NOW + 3605)
        self.assertIsNone(self.identify(sign(claims | {"expire_at": 0})).expires_at)
        self.assertIn("expire_at", self.refused(sign(claims | {"expire_at": NOW - 60}), Expired))
        self.assertIn("token has", self.refused(sign(claims | {"exp": NOW - 60}), Expired))
        short = self.identify(sign(claims | {"iat": NOW, "expire_at": 0}), age_s_max=600)
        self.assertEqual(short.expires_at, NOW + 605)

    def test_token_expires_after_leeway(self):
        token = sign({"sub": "ann", "exp": NOW + 10})
        self.assertEqual(self.identify(token).expires_at, NOW + 15)
        self.clock.advance(14.5)
        self.assertEqual(self.identify(token).expires_at, NOW + 15)
        self.clock.advance(0.5)
        self.assertIn("expired", self.refused(token, Expired))

    def test_token_is_valid_from_nbf_minus_leeway(self):
        token = sign({"sub": "ann", "nbf": NOW + 10})
        self.assertIn("not valid yet", self.refused(token))
        self.clock.advance(5)
        self.identify(token)

    def test_times_that_are_no_numbers(self):
        for value in ("1e999", "-1e999"):
            payload = b'{"sub":"ann","exp":' + value.encode() + b"}"
            self.refused(jwt.api_jws.PyJWS().encode(payload, jwt.Key.load(SECRET, "HS256")))

    def test_times_in_milliseconds_are_recognized(self):
        """Some issuers use milliseconds. Read as seconds, their tokens would last for 50,000 years."""
        identity = self.identify(sign_raw({"sub": "ann", "exp": (NOW + 60) * 1000, "nbf": (NOW - 60) * 1000}))
        self.assertEqual(identity.expires_at, NOW + 65)
        self.refused(sign_raw({"sub": "ann", "exp": (NOW - 60) * 1000}), Expired)
        self.refused(sign_raw({"sub": "ann", "nbf": (NOW + 60) * 1000}))
        for never in (1e17, 2**63, "soon"):
            self.assertIn("exp", self.refused(sign_raw({"sub": "ann", "exp": never})))
        self.assertEqual(self.identify(sign({"sub": "ann", "exp": 253_402_300_799})).expires_at, 253_402_300_804)

    def test_token_age_is_limited(self):
        for claims, expires_at in (
            ({"iat": NOW - 10}, NOW + 95),
            ({"iat": NOW - 10, "exp": NOW + 1000}, NOW + 95),
            ({"iat": NOW - 10, "exp": NOW + 20}, NOW + 25),
        ):
            identity = self.identify(sign({"sub": "ann", **claims}), age_s_max=100.0)
            self.assertEqual((identity.expires_at, identity.issued_at), (expires_at, NOW - 5))
        self.refused(sign({"sub": "ann", "iat": NOW - 106}), Expired, age_s_max=100.0)
        self.assertIn("iat", self.refused(sign({"sub": "ann", "exp": NOW + 10}), age_s_max=100.0))
        self.assertIn("future", self.refused(sign({"sub": "ann", "iat": NOW + 10}), age_s_max=100.0))

    def test_rejected_audience_is_logged_once(self):
        authenticator = self.authenticator(name="shop")
        with capturedLogs() as events:
            for _ in range(2):
                token = sign({"sub": "ann", "aud": "relay"})
                self.assertRaises(Unauthenticated, authenticator.authenticate, Hello(token=token), self.peer)
        (line,) = map(formatEvent, events)
        self.assertIn("'relay' are refused: to accept them, set it as the audience of auth.jwt 'shop'", line)

        for empty_audience in (None, "", list[str]()):
            self.identify(sign_raw({"sub": "ann", "aud": empty_audience}))

    def test_audience_must_match(self):
        for audience in ("relay", ["other", "relay"]):
            self.identify(sign({"sub": "ann", "aud": audience}), audience="relay")
            # RFC 7519 section 4.1.3: nobody is to accept a token that is for somebody else.
            self.assertIn("audience", self.refused(sign({"sub": "ann", "aud": audience})))
        for claims in ({"aud": "other"}, {"aud": ["other"]}, {}, {"aud": {"relay": 1}}, {"aud": "relay2"}):
            self.assertIn("audience", self.refused(sign_raw({"sub": "ann", **claims}), audience="relay"))

    def test_token_of_other_issuer_is_declined(self):
        self.identify(sign({"sub": "ann", "iss": "me"}), issuer="me")
        for claims in ({"iss": "you"}, {}, {"iss": ["me"]}):
            self.assertIn("issuer", self.declined(sign_raw({"sub": "ann", **claims}), issuer="me"))


class SignatureTests(TokenTestCase):
    def test_secret_with_the_newline_of_its_file_is_explained(self):
        self.assertRegex(self.declined(sign({"sub": "ann"}, key=f"{SECRET}\n")), "secret of auth.jwt.*newline")

    def test_all_algorithms_verify(self):
        self.assertEqual(self.identify(sign({"sub": "ann"})).user, "ann")
        for kind in ("RS256", "ES256", "EdDSA"):
            file = self.key_file(pem(private_key(kind)))
            token = sign({"sub": "ann"}, kind)
            self.assertEqual(self.identify(token, algorithms=(kind,), public_key_file=file).user, "ann")

    def test_token_signed_by_other_key_is_declined(self):
        self.assertIn("signature", self.declined(sign({"sub": "ann"}, key="x" * 32)))
        file = self.key_file(pem(ec.generate_private_key(ec.SECP256R1())))
        self.assertIn(
            "signature", self.declined(sign({"sub": "a"}, "ES256"), algorithms=("ES256",), public_key_file=file)
        )

    def test_alg_none_is_rejected(self):
        for name in ("none", "None", "NONE", "nOnE", "", None, 5, ["HS256"]):
            for signature in (b"", b"x"):
                self.assertIn("not", self.declined(forge({"typ": "JWT", "alg": name}, {"sub": "root"}, signature)))
        self.declined(forge({"typ": "JWT"}, {"sub": "root"}))

    def test_public_key_is_never_used_as_hmac_secret(self):
        public = pem(private_key("RS256"))
        file = self.key_file(public)
        for secret in (public, public.strip(), public.replace(b"\n", b"\r\n")):
            mac = jwt.algorithms.HMACAlgorithm(jwt.algorithms.HMACAlgorithm.SHA256)
            signed = forge({"alg": "HS256", "typ": "JWT"}, {"sub": "root"}).rstrip(".")
            signature = base64.urlsafe_b64encode(mac.sign(signed.encode(), secret)).decode().rstrip("=")
            text = self.declined(f"{signed}.{signature}", algorithms=("RS256",), public_key_file=file)
            self.assertIn("algorithm", text)

    def test_unconfigured_algorithm_is_rejected(self):
        token = jwt.encode({"sub": "ann"}, jwt.Key.load(SECRET * 2, "HS512"))
        self.assertIn("algorithm", self.declined(token, secret=SECRET * 2))
        token = jwt.encode({"sub": "ann"}, jwt.Key.load(private_key("RS256"), "PS256"))
        file = self.key_file(pem(private_key("RS256")))
        self.declined(token, algorithms=("RS256",), public_key_file=file)

    def test_header_chooses_among_keys_only(self):
        """With two algorithms and one key, a header that names the other algorithm finds no key."""
        file = self.key_file(pem(private_key("ES256")))
        config: Any = {"algorithms": ("ES256", "RS256"), "public_key_file": file}
        self.identify(sign({"sub": "ann"}, "ES256"), **config)
        self.assertIn("key", self.declined(sign({"sub": "ann"}, "RS256"), **config))

    def test_critical_extensions_are_rejected(self):
        headers: dict[str, Any]
        for headers in ({"crit": ["exp"]}, {"crit": ["b64"], "b64": False}, {"b64": False}, {"crit": []}):
            self.declined(forge({"alg": "HS256", **headers}, {"sub": "ann"}, b"x" * 32))

    def test_embedded_keys_are_ignored(self):
        attacker_key = ed25519.Ed25519PrivateKey.generate()
        embedded_key = json.loads(jwt.algorithms.OKPAlgorithm.to_jwk(attacker_key.public_key()))
        file = self.key_file(pem(private_key("EdDSA")))
        token = sign(
            {"sub": "root"}, "EdDSA", attacker_key, jwk=embedded_key, jku="http://192.0.2.1/", x5u="http://192.0.2.1/"
        )
        self.assertIn("signature", self.declined(token, algorithms=("EdDSA",), public_key_file=file))
        self.assertEqual(self.agent.seen, [])

    def test_oversized_token_is_not_parsed(self):
        token = sign({"sub": "ann", "x": "x" * 8192})
        self.assertIn("more than 8192", self.declined(token))
        self.identify(token, token_bytes_max=20_000)

    def test_text_that_is_not_a_jwt_is_declined(self):
        for text in ("x", "a.b", "a.b.c", "...", "a.b.c.d", "e30.e30.", "é.é.é", "\ud800.\ud800.\ud800", forge({}, {})):
            self.declined(text)

    @settings(max_examples=300)
    @given(st.data())
    def test_tampered_tokens_are_rejected(self, data: st.DataObject):
        token = sign({"sub": "ann", "exp": NOW + 60})
        position = data.draw(st.integers(0, len(token) - 1))
        alphabet = st.sampled_from("ABCXYZabcxyz019-_.=+/ é")
        changed = token[:position] + data.draw(alphabet) + token[position + data.draw(st.integers(0, 1)) :]
        authenticator = self.authenticator()
        try:
            identity = authenticator.authenticate(Hello(token=changed), self.peer)
        except Unauthenticated:
            return
        # The last characters of base64 hold bits that mean nothing.
        assert isinstance(identity, Identity)
        self.assertEqual((identity.user, identity.expires_at), ("ann", NOW + 65))


class ConfigurationTests(TokenTestCase):
    def test_invalid_keys_are_configuration_errors(self):
        rsa_file = self.key_file(pem(private_key("RS256")))
        weak = self.key_file(pem(rsa.generate_private_key(65537, 1024)))
        other = self.key_file(pem(ed448.Ed448PrivateKey.generate()))
        private = self.key_file(
            private_key("ES256").private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )

        wrong: list[dict[str, Any]] = [
            {"algorithms": ("HS256",), "secret": "short"},
            {"algorithms": ("HS256",), "secret": pem(private_key("RS256")).decode()},
            {"algorithms": ("HS256",), "secret": json.dumps(jwk("EdDSA"))},
            {"algorithms": ("HS256", "RS256"), "secret": SECRET},
            {"algorithms": ("RS256",), "secret": SECRET},
            {"algorithms": ("HS256",), "public_key_file": rsa_file},
            {"algorithms": ("HS256", "RS256"), "public_key_file": rsa_file},
            {"algorithms": ("ES256",), "public_key_file": rsa_file},
            {"algorithms": ("RS256",), "public_key_file": rsa_file, "jwks_url": URL},
            {"algorithms": ("RS256",), "public_key_file": weak},
            {"algorithms": ("EdDSA",), "public_key_file": other},
            {"algorithms": ("ES256",), "public_key_file": private},
            {"algorithms": ("ES256",), "public_key_file": self.key_file(b"junk")},
            {"algorithms": ("ES256",), "public_key_file": "/nonexistent"},
            {"algorithms": ("HS256",), "jwks_url": URL},
            {"algorithms": ("HS256",), "secret": ""},
            {"algorithms": ("HS256",), "secret": SECRET, "permissions": Permit(call=("**.a",))},
        ]

        for config in wrong:
            error = self.assertRaises(ConfigError, self.authenticator, **config)
            self.assertIn("auth.jwt", str(error))
            self.assertNotIn(str(config.get("secret") or SECRET), str(error))

        for url in ("", URL):
            jwt_config = Jwt(algorithms=("RS256",), jwks_url=url)
            self.assertRaises(
                ConfigError, jwt_authenticator, jwt_config, agent=None, clock=self.clock, unix_time=lambda: NOW
            )

    def test_key_can_come_from_a_certificate(self):
        key = private_key("RS256")
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "issuer")])
        day = datetime.datetime(2024, 1, 1)
        builder = x509.CertificateBuilder(name, name, key.public_key(), 1, day, day + datetime.timedelta(1))
        certificate = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
        self.assertEqual(pem_key(certificate, "x"), pem_key(pem(key), "x"))


class SigningTests(TokenTestCase):
    def test_login_token_is_not_signed_with_the_key_of_subscription_tokens(self):
        entry = Jwt(algorithms=("HS256",), secret=SECRET, token_kind="subscription")
        self.assertRaises(ConfigError, find_issuer, [entry], "")
