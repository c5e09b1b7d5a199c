"""Tests for WAMP authentication (``auth.wamp``): test vectors for each method, and clients that sign challenges."""

from __future__ import annotations

import base64
import hmac
from hashlib import sha256
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import WampUser
from relay.config.wamp import Wamp
from relay.core.auth import wamp
from relay.core.auth.wamp import WampAuthenticator
from relay.dialects import challenge_auth
from relay.errors import ConfigError
from relay.test.support.fixtures import cryptosign2
from relay.test.support.fixtures.wamp import ROLES, WampClient, WampNode
from relay.test.support.samples.wamp_codes import ABORT, AUTHENTICATE, CHALLENGE, HELLO

CRA_CHALLENGE = (
    '{"authid":"peter","authrole":"user","authmethod":"wampcra","authprovider":"static","session":3251278072152162,'
    '"nonce":"LHRTC9zeOIrt_9U3","timestamp":"2014-06-22T16:36:25.448Z"}'
)
KEY = "03a107bff3ce10be1d70dd18e74bc09967e4d6309ba50d5f1ddc8664125531b8"
SIGNED = (
    "10e62b0c40734fd1445e9786a0b87557eaae9f122e88a921c27ed835574110becd1a724a66dcfbf58f8498caa2c49122"
    "fe83862dd9ff7130db666da84aba280e"
)
ERIN = "argon2id$2$512$AAECAwQFBgcICQoLDA0ODw==$%s$%s"


class VectorTests(SynchronousTestCase):
    def test_cra_matches_vectors(self) -> None:
        self.assertEqual(
            challenge_auth.cra_signature("secret1", CRA_CHALLENGE), "t1JwnxmHjfztk639D1TWs6oR51Qgkyr8z0CnLCwlVVc="
        )
        key = challenge_auth.salted_key("secret2", "salt123", 1000, 32)
        self.assertEqual(key, "nythvFZ7EuM5sPCQrrgnz1oJiZXUNcZZFlDIdGSiNUs=")
        self.assertEqual(
            challenge_auth.cra_signature(key, CRA_CHALLENGE), "t2hgsy5edE6a/xOrIih1U7hV2Na3BB+vcK1kr7//ND0="
        )

    def test_cryptosign2_matches_the_signatures_of_autobahn(self):
        signatures = {
            "client": "7f4d800b35d3b293ac75d47f23c1eb9740fc3edc0e2ca8c64d46a9be3b340d4e"
            "09860615217aadf6d585d620c4f0ca2a30869457bf3a8551defce90ecb67b700",
            "router": "5cc4f74972c75eac390eac2f4904e8f3984ebe8a01fe26bdabd09f8d643227b3"
            "880d4e9e6a5046b1c881676cad08e3c831ccde2e33756ac267c30acb3f484806",
        }
        for signer, signature in signatures.items():
            digest = challenge_auth.cryptosign2_digest(signer, b"r" * 32, bytes.fromhex(KEY), b"R" * 32, b"C" * 32)
            self.assertTrue(challenge_auth.verify_cryptosign(KEY, digest, signature), signer)

    def test_cryptosign_checks_signature_and_challenge(self) -> None:
        challenge = b"\xff" * 32
        self.assertTrue(challenge_auth.verify_cryptosign(KEY, challenge, SIGNED + "ff" * 32, challenge))
        for wrong in (SIGNED + "fe" * 32, SIGNED, "00" * 96, "x", ""):
            self.assertFalse(challenge_auth.verify_cryptosign(KEY, challenge, wrong, challenge))

    def test_scram_matches_autobahn(self) -> None:
        raw = Argon2id(salt=bytes(range(16)), length=32, iterations=2, lanes=1, memory_cost=512).derive(b"secret3")
        stored, server = challenge_auth.scram_keys(base64.b64encode(raw).rstrip(b"="))
        self.assertEqual(stored.hex(), "a16932620b35d5265ebae2f043a53434e05be2770b49010acc6251e0a7d0d51c")
        self.assertEqual(server.hex(), "0cc9a1b360cc53f9a1be6836d8edadd70734c56795139a011d1173c53d2ea3ba")

        credentials = challenge_auth.parse_scram_verifier(
            ERIN % (base64.b64encode(stored).decode(), base64.b64encode(server).decode())
        )
        nonces = bytes(range(100, 116)), bytes([*range(100, 116), *range(200, 216)])
        one, both = (base64.b64encode(nonce).decode() for nonce in nonces)
        proof = "RkxkzwzcsFoCBZIP0ag3e1WWj23BV0eC+CZIKY0IIJ0="
        answer = challenge_auth.verify_scram_proof(credentials, "erin", one, both, proof)
        self.assertEqual(answer, "prhh3nrKMTsREXAVr5aKuCAmVB1PTfCkDCaXxo5wKgs=")
        for wrong in ("", "x", proof[4:], "A" + proof[1:]):
            self.assertIsNone(challenge_auth.verify_scram_proof(credentials, "erin", one, both, wrong))


class SigningTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(wamp, "ARGON2_KIB", 64)
        self.key = Ed25519PrivateKey.generate()
        public = self.key.public_key().public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw).hex()
        self.public = public
        derived = wamp.derive_credentials("correct horse")
        users = (
            WampUser(name="ann", secret="shared"),
            WampUser(name="eve", public_keys=(public,)),
            WampUser(name="bob", secret=derived["secret"], scram=derived["scram"]),
        )
        self.node = WampNode()
        authenticator = WampAuthenticator(users, lambda: 1e9)
        own = self.node.core.identify
        self.node.core.identify = lambda hello, peer: authenticator.authenticate(hello, peer) or own(hello, peer)

    def start_login(self, method: str, user: str | None, **extra: Any) -> tuple[WampClient, dict[str, Any]]:
        """Send HELLO, and return the client and the details of the CHALLENGE."""
        client = WampClient(self.node)
        details = {"roles": ROLES, "authmethods": [method], "authextra": extra}
        client.send(HELLO, "default", details if user is None else details | {"authid": user})
        ((code, chosen_method, challenge_details),) = client.receive()
        self.assertEqual((code, chosen_method), (CHALLENGE, method))
        return client, challenge_details

    def authenticate(self, client: WampClient, signature: str) -> Any:
        """Send AUTHENTICATE. Return the authid and authextra, or the reason for the ABORT."""
        client.send(AUTHENTICATE, signature, {})
        ((code, _, *rest),) = client.receive()
        return rest[0] if code == ABORT else (rest[0]["authid"], rest[0]["authextra"])

    def test_cra_login_challenges_every_user(self) -> None:
        for user, secret, expected in (
            ("ann", "shared", ("ann", {})),
            ("ann", "wrong", "wamp.error.authentication_failed"),
            ("bob", "correct horse", ("bob", {})),
            ("nobody", "", "wamp.error.authentication_failed"),
            ("eve", "", "wamp.error.authentication_failed"),
        ):
            client, challenge_details = self.start_login("wampcra", user)
            if "salt" in challenge_details:
                secret = challenge_auth.salted_key(
                    secret, challenge_details["salt"], challenge_details["iterations"], challenge_details["keylen"]
                )
            self.assertEqual(
                self.authenticate(client, challenge_auth.cra_signature(secret, challenge_details["challenge"])),
                expected,
            )

    def test_cryptosign_login_by_name_or_key(self) -> None:
        for user, expected in (("eve", ("eve", {})), (None, ("eve", {})), ("ann", "wamp.error.authentication_failed")):
            client, challenge_details = self.start_login("cryptosign", user, pubkey=self.public)
            challenge = bytes.fromhex(challenge_details["challenge"])
            self.assertEqual(self.authenticate(client, (self.key.sign(challenge) + challenge).hex()), expected)

    def test_scram_authenticates_both_sides(self) -> None:
        for user, password, right in (("bob", "correct horse", True), ("bob", "wrong", False), ("nobody", "", False)):
            client_nonce = base64.b64encode(b"0123456789abcdef").decode()
            client, challenge_details = self.start_login("scram", user, nonce=client_nonce)
            salt = challenge_details["salt"]
            nonce = challenge_details["nonce"]
            kdf = Argon2id(
                salt=base64.b64decode(salt),
                length=32,
                iterations=challenge_details["iterations"],
                lanes=1,
                memory_cost=challenge_details["memory"],
            )

            salted = base64.b64encode(kdf.derive(password.encode())).rstrip(b"=")
            key = hmac.digest(salted, b"Client Key", "sha256")
            iterations = challenge_details["iterations"]
            auth_message = f"n={user},r={client_nonce},r={nonce},s={salt},i={iterations},c=,r={nonce}".encode()
            signature = hmac.digest(sha256(key).digest(), auth_message, "sha256")
            proof = base64.b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True))).decode()

            outcome = self.authenticate(client, proof)
            server = hmac.digest(hmac.digest(salted, b"Server Key", "sha256"), auth_message, "sha256")
            extra = {"scram_server_signature": base64.b64encode(server).decode()}
            self.assertEqual(outcome, ("bob", extra) if right else "wamp.error.authentication_failed")

    def test_invalid_configuration_aborts_startup(self) -> None:
        for user in (WampUser(name="x"), WampUser(name="x", scram="scrypt$1"), WampUser(name="x\n", secret="y")):
            with self.assertRaises(ConfigError):
                WampAuthenticator((user,), lambda: 0)


class Cryptosign2Tests(SynchronousTestCase):
    def setUp(self):
        self.key = Ed25519PrivateKey.generate()
        self.start_node()

    def start_node(self, **settings):
        self.node = WampNode(wamp=Wamp(**settings))
        users = (WampUser(name="eve", public_keys=(cryptosign2.authextra(self.key)["pubkey"],)),)
        self.node.core.identify = WampAuthenticator(users, lambda: 1e9).authenticate

    def hello(self, key=None, user="eve", **extra):
        """Send HELLO, and return the client and the router's answer."""
        client = WampClient(self.node)
        details = {"authid": user, "authextra": cryptosign2.authextra(key or self.key) | extra}
        client.send(HELLO, "default", {"roles": ROLES, "authmethods": ["cryptosign2"], **details})
        (answer,) = client.receive()
        return client, answer

    def log_in(self, sign=cryptosign2.answer, key=None, user="eve"):
        """Return the authid and authmethod in WELCOME, or None if the login is refused."""
        client, (_, _, challenge) = self.hello(key, user)
        client.send(AUTHENTICATE, sign(key or self.key, challenge), {})
        ((code, _, details),) = client.receive()
        return None if code == ABORT else (details["authid"], details["authmethod"])

    def test_login_by_name(self):
        self.assertEqual(self.log_in(), ("eve", "cryptosign2"))

    def test_login_by_key_alone(self):
        self.assertEqual(self.log_in(user=None), ("eve", "cryptosign2"))

    def test_router_signs_its_challenge(self):
        _, (_, _, challenge) = self.hello()
        router_key = Ed25519PublicKey.from_public_bytes(bytes.fromhex(challenge["pubkey"]))
        router_key.verify(bytes.fromhex(challenge["signature"]), cryptosign2.digest("router", self.key, challenge))

    def test_key_that_is_not_the_users_is_refused(self):
        self.assertIsNone(self.log_in(key=Ed25519PrivateKey.generate()))

    def test_unknown_user_is_refused(self):
        self.assertIsNone(self.log_in(user="nobody"))

    def test_signature_of_another_login_is_refused(self):
        _, (_, _, earlier) = self.hello()
        self.assertIsNone(self.log_in(lambda key, _: cryptosign2.answer(key, earlier)))

    def test_signature_made_as_a_router_is_refused(self):
        self.assertIsNone(self.log_in(lambda key, sent: key.sign(cryptosign2.digest("router", key, sent)).hex()))

    def test_malformed_authextra_is_named(self):
        for name, value in (("nonce", None), ("nonce", "00"), ("nonce", "x" * 64), ("pubkey", 5)):
            _, (code, details, _) = self.hello(**{name: value})
            self.assertEqual(code, ABORT)
            self.assertIn(f"{name}: expected 64 hexadecimal digits", details["message"])

    def test_channel_binding_is_refused(self):
        _, (code, details, _) = self.hello(channel_binding="tls-exporter")
        self.assertEqual(code, ABORT)
        self.assertIn("channel_binding", details["message"])

    def test_listener_that_lists_cryptosign_accepts_it(self):
        self.start_node(methods=("cryptosign",))
        self.assertEqual(self.log_in(), ("eve", "cryptosign2"))

    def test_listener_that_omits_cryptosign_refuses_it(self):
        self.start_node(methods=("ticket",))
        _, (code, _, reason) = self.hello()
        self.assertEqual((code, reason), (ABORT, "wamp.error.no_auth_method"))
