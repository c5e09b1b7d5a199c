"""Tests for JSON Web Key Sets and for fetching them from a URL."""

from __future__ import annotations

import base64
import json
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from jwt.algorithms import OKPAlgorithm
from jwt.api_jws import PyJWS
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.core.auth.grant import Declined
from relay.core.auth.jwt import TRIED_MAX
from relay.core.auth.jwt_keys import (
    KEYS_MAX,
    REFETCH_S_MIN,
    SET_BYTES_MAX,
    STALE_S_MAX,
    KeyNotFetched,
    RemoteKeys,
    VerifyKey,
    algorithm_of,
    parse_key_set,
)
from relay.core.identity import Identity
from relay.errors import AuthUnavailable
from relay.test.support.fixtures.token import ALGORITHMS, SECRET, URL, TokenTestCase, jwk, key_set, private_key, sign
from relay.wire.handshake import Hello


class KeySetTests(SynchronousTestCase):
    def test_signature_keys_are_loaded(self):
        keys = parse_key_set(key_set(jwk("RS256", "a"), jwk("ES256", "b", use="sig", alg="ES256"), jwk("EdDSA")))
        self.assertEqual([(key.algorithm, key.kid) for key in keys], [("RS256", "a"), ("ES256", "b"), ("EdDSA", "")])

    def test_unusable_keys_are_skipped(self):
        secret = {"kty": "oct", "k": base64.urlsafe_b64encode(SECRET.encode()).decode()}
        weak = json.loads(jwt.algorithms.RSAAlgorithm.to_jwk(rsa.generate_private_key(65537, 1024).public_key()))
        private = json.loads(ALGORITHMS["ES256"].to_jwk(private_key("ES256")))
        for bad in [
            secret,
            weak,
            private,
            jwk("RS256", use="enc"),
            jwk("RS256", alg="RSA-OAEP"),
            jwk("RS256", alg="HS256"),
            jwk("ES256", alg="none"),
            jwk("RS256", key_ops=["encrypt"]),
            jwk("RS256", key_ops="verify"),
            jwk("RS256", n="!"),
            jwk("RS256", n=5),
            jwk("ES256", x="AAAA"),
            jwk("ES256", crv="P-384"),
            jwk("EdDSA", crv="X25519"),
            {**jwk("EdDSA"), "kid": 5},
            {"kty": "RSA"},
            {},
            {"kty": ["RSA"]},
        ]:
            self.assertEqual(parse_key_set(key_set(bad)), [], bad)
            self.assertEqual(len(parse_key_set(key_set(bad, jwk("EdDSA")))), 1)
        self.assertIsNone(algorithm_of(object()))

    def test_invalid_or_huge_key_set_is_handled(self):
        for data in (b"", b"[]", b"{}", b'{"keys": {}}', b'{"keys": [5]}', b"\xff", b"[" * 100_000):
            self.assertRaises(ValueError, parse_key_set, data)
        self.assertEqual(len(parse_key_set(key_set(*[jwk("EdDSA")] * 100))), 64)


class RemoteKeysTests(TokenTestCase):
    def setUp(self):
        super().setUp()
        self.keys = RemoteKeys(URL, agent=self.agent, clock=self.clock, cache_s=300, timeout_s=5)

    def find(self, kid: str = "a", algorithm: str = "EdDSA") -> Any:
        lookup: Any = self.keys.find(kid, algorithm)
        return lookup if isinstance(lookup, (list, tuple)) else Deferred.fromCoroutine(lookup)

    def kids(self, keys: Any) -> list[str]:
        return [key.kid for key in keys]

    def load_keys(self, *kids: str) -> None:
        """Answer the first request with keys that have these IDs."""
        lookup = self.find(kids[0] if kids else "a")
        self.agent.answer(200, key_set(*(jwk("EdDSA", kid) for kid in kids)))
        self.successResultOf(lookup)

    def test_concurrent_tokens_share_one_request(self):
        waiting = [self.find() for _ in range(50)]
        self.assertEqual(len(self.agent.asked), 1)

        waiting[7].cancel()
        self.failureResultOf(waiting[7])
        self.assertEqual(self.agent.cancelled, 0)

        self.agent.answer(200, key_set(jwk("EdDSA", "a")))
        for lookup in waiting[:7] + waiting[8:]:
            self.assertEqual(self.kids(self.successResultOf(lookup)), ["a"])
        self.assertEqual(self.kids(self.find()), ["a"])
        self.assertEqual(self.keys.fetches, 1)

    def test_retry_after_is_honoured(self):
        self.load_keys("a")
        self.clock.advance(301)
        lookup = self.find()
        self.agent.answer(503, b"", Retry_After="60")
        self.assertEqual(self.kids(lookup), ["a"])

        self.clock.advance(59)
        self.assertEqual(self.kids(self.find()), ["a"])
        self.assertEqual(self.agent.asked, [])

        self.clock.advance(2)
        self.find()
        self.assertEqual(len(self.agent.asked), 1)

    def test_key_set_is_refetched_after_cache_expires(self):
        self.load_keys("a")
        self.clock.advance(299)
        self.assertEqual(self.kids(self.find()), ["a"])

        self.clock.advance(1)
        self.agent.answer(200, key_set(jwk("EdDSA", "b")))
        self.assertEqual(self.find(), [])
        self.assertEqual(self.kids(self.find("b")), ["b"])

    def test_stale_keys_are_used_after_failed_request(self):
        """The old keys are used without further requests, but only for ``STALE_S_MAX``."""
        self.load_keys("a")
        self.clock.advance(301)
        lookup = self.find()
        self.agent.answer(503, b"")
        self.assertEqual(self.kids(lookup), ["a"])
        self.assertEqual(self.kids(self.find()), ["a"])
        self.assertEqual(self.keys.fetches, 2)

        self.clock.advance(STALE_S_MAX)
        lookup = self.find()
        self.agent.fail(OSError("no route"))
        self.failureResultOf(lookup, AuthUnavailable)
        self.assertRaises(AuthUnavailable, self.find)

    def test_issuer_without_keys_is_no_longer_trusted(self):
        self.load_keys("a")
        self.clock.advance(301)
        self.agent.answer(200, key_set())
        self.assertRaises(AuthUnavailable, self.find)

        self.clock.advance(REFETCH_S_MIN)
        lookup = self.find("b")
        self.agent.answer(200, key_set(jwk("EdDSA", "b")))
        self.assertEqual(self.kids(self.successResultOf(lookup)), ["b"])

    def test_non_signature_keys_do_not_count_to_limit(self):
        others = [jwk("RS256", f"{number}", use="enc") for number in range(KEYS_MAX)]
        self.assertEqual(self.kids(parse_key_set(key_set(*others, jwk("EdDSA", "a")))), ["a"])

    def test_ed25519_is_accepted_for_eddsa(self):
        token = PyJWS(["Ed25519"])
        token.register_algorithm("Ed25519", OKPAlgorithm())
        text = token.encode(b'{"sub": "ann"}', jwt.Key.load(private_key("EdDSA"), "Ed25519", jws=token))
        (key,) = parse_key_set(key_set(jwk("EdDSA", "a", alg="Ed25519")))
        for algorithms in (("EdDSA",), ("Ed25519",)):
            authenticator = self.authenticator(algorithms=algorithms, jwks_url=URL)
            authenticator._keys = FixedKeys([key])
            for encoded in (text, sign({"sub": "ann"}, "EdDSA")):
                self.assertIsInstance(authenticator.authenticate(Hello(token=encoded), self.peer), Identity)

        authenticator = self.authenticator(algorithms=("RS256",), jwks_url=URL)
        self.assertRaises(Declined, authenticator.authenticate, Hello(token=text), self.peer)

    def test_failed_first_request_leaves_login_undecided(self):
        """Without any set nothing can be decided; the next request comes after ``REFETCH_S_MIN``."""
        lookup = self.find()
        self.agent.answer(200, b"junk")
        self.failureResultOf(lookup, AuthUnavailable)
        self.assertRaises(AuthUnavailable, self.find)
        self.clock.advance(REFETCH_S_MIN)
        self.load_keys("a")
        self.assertEqual((self.keys.fetches, self.keys.failures), (2, 1))

    def test_unknown_key_id_triggers_limited_refetch(self):
        """An unknown key id asks again, but not within ``REFETCH_S_MIN`` of the last request."""
        self.load_keys("a")
        self.assertRaises(KeyNotFetched, self.find, "b")

        self.clock.advance(REFETCH_S_MIN)
        first = self.find("b")
        self.assertEqual(self.kids(self.find("a")), ["a"], "known keys do not wait")
        second = self.find("b")
        self.agent.answer(200, key_set(jwk("EdDSA", "a"), jwk("EdDSA", "b")))
        for lookup in (first, second):
            self.assertEqual(self.kids(self.successResultOf(lookup)), ["b"])

        for number in range(100):
            self.assertRaises(KeyNotFetched, self.find, f"made up {number}")
        self.assertEqual(self.keys.fetches, 2)

    def test_unknown_key_id_and_no_answer(self):
        """An unknown key can be neither accepted nor rejected while the URL is failing."""
        self.load_keys("a")
        self.clock.advance(REFETCH_S_MIN)
        lookup = self.find("b")
        self.agent.answer(500, b"")
        self.failureResultOf(lookup, AuthUnavailable)

    def test_slow_oversized_or_invalid_key_set_fails(self):
        for number, answer in enumerate(
            [
                lambda: self.clock.advance(5),
                lambda: self.agent.answer(200, b"x" * SET_BYTES_MAX, b"x", ends=False),
                lambda: self.agent.answer(200, key_set()),
                lambda: self.agent.answer(302, b""),
                lambda: self.agent.answer(200, b'{"keys', ends=True),
            ]
        ):
            lookup = self.find()
            answer()
            self.failureResultOf(lookup, AuthUnavailable)
            self.assertEqual(self.keys.failures, number + 1)
            self.clock.advance(REFETCH_S_MIN)
        self.assertEqual(self.agent.cancelled, 1)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_stopping_cancels_the_fetch(self):
        lookup = self.find()
        self.keys.stop()
        self.failureResultOf(lookup, AuthUnavailable)
        self.assertEqual(self.agent.cancelled, 1)
        self.keys.stop()

    def test_key_is_fetched_once_and_unknown_keys_declined(self):
        authenticator = self.authenticator(algorithms=("EdDSA",), jwks_url=URL)
        first: Any = authenticator.authenticate(Hello(token=sign({"sub": "ann"}, "EdDSA", kid="a")), self.peer)
        waiting = Deferred.fromCoroutine(first)
        self.agent.answer(200, key_set(jwk("EdDSA", "a")))
        self.assertEqual(self.successResultOf(waiting).user, "ann")

        again = authenticator.authenticate(Hello(token=sign({"sub": "bob"}, "EdDSA", kid="a")), self.peer)
        assert isinstance(again, Identity)
        self.assertEqual(again.user, "bob")
        without = authenticator.authenticate(Hello(token=sign({"sub": "bob"}, "EdDSA")), self.peer)
        self.assertIsInstance(without, Identity)

        hello = Hello(token=sign({"sub": "ann"}, "EdDSA", kid="z"))
        self.assertRaises(Declined, authenticator.authenticate, hello, self.peer)
        authenticator.stop()

    def test_few_keys_are_tried(self):
        wrong = VerifyKey("EdDSA", ed25519.Ed25519PrivateKey.generate().public_key())
        right = VerifyKey("EdDSA", private_key("EdDSA").public_key())
        token = sign({"sub": "ann"}, "EdDSA")
        for before, accepted in [(TRIED_MAX - 1, True), (TRIED_MAX, False)]:
            authenticator = self.authenticator(algorithms=("EdDSA",), jwks_url=URL)
            keys = [wrong] * before + [right]
            authenticator._keys = FixedKeys(keys)
            if accepted:
                self.assertIsInstance(authenticator.authenticate(Hello(token=token), self.peer), Identity)
            else:
                self.assertRaises(Declined, authenticator.authenticate, Hello(token=token), self.peer)


class FixedKeys:
    def __init__(self, keys: list[VerifyKey]) -> None:
        self.keys = keys

    def find(self, kid: str, algorithm: str) -> list[VerifyKey]:
        return self.keys

    cached = find

    def stop(self) -> None:
        return None
