"""Tests for WAMP authentication (``auth.wamp``): test vectors for each method, and clients that sign challenges."""

from __future__ import annotations

import base64
import hmac
from hashlib import sha256
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import WampUser
from relay.core.auth import wamp
from relay.core.auth.wamp import WampAuthenticator
from relay.dialects import challenge_auth
from relay.errors import ConfigError
from relay.test.support.fixtures.wamp import ROLES, WampClient, WampNode

CHALLENGE = (
    '{"authid":"peter","authrole":"user","authmethod":"wampcra","authprovider":"static","session":3251278072152162,'
    '"nonce":"LHRTC9zeOIrt_9U3","timestamp":"2014-06-22T16:36:25.448Z"}'
)
KEY = "03a107bff3ce10be1d70dd18e74bc09967e4d6309ba50d5f1ddc8664125531b8"
SIGNED = (
    "10e62b0c40734fd1445e9786a0b87557eaae9f122e88a921c27ed835574110becd1a724a66dcfbf58f8498caa2c49122"
    "fe83862dd9ff7130db666da84aba280e"
)
ERIN = "argon2id$2$512$AAECAwQFBgcICQoLDA0ODw==$%s$%s"


class Vectors(SynchronousTestCase):
    """What other implementations make."""

    def test_cra_matches_vectors(self) -> None:
        """With a secret, and with a password."""
        self.assertEqual(
            challenge_auth.cra_signature("secret1", CHALLENGE), "t1JwnxmHjfztk639D1TWs6oR51Qgkyr8z0CnLCwlVVc="
        )
        key = challenge_auth.salted_key("secret2", "salt123", 1000, 32)
        self.assertEqual(key, "nythvFZ7EuM5sPCQrrgnz1oJiZXUNcZZFlDIdGSiNUs=")
        self.assertEqual(challenge_auth.cra_signature(key, CHALLENGE), "t2hgsy5edE6a/xOrIih1U7hV2Na3BB+vcK1kr7//ND0=")

    def test_cryptosign_checks_signature_and_challenge(self) -> None:
        """Both parts of the answer count."""
        challenge = b"\xff" * 32
        self.assertTrue(challenge_auth.signed(KEY, challenge, SIGNED + "ff" * 32))
        for wrong in (SIGNED + "fe" * 32, SIGNED, "00" * 96, "x", ""):
            self.assertFalse(challenge_auth.signed(KEY, challenge, wrong))

    def test_scram_matches_autobahn(self) -> None:
        """As autobahn-python has it."""
        raw = Argon2id(salt=bytes(range(16)), length=32, iterations=2, lanes=1, memory_cost=512).derive(b"secret3")
        stored, server = challenge_auth.scram_keys(base64.b64encode(raw).rstrip(b"="))
        self.assertEqual(stored.hex(), "a16932620b35d5265ebae2f043a53434e05be2770b49010acc6251e0a7d0d51c")
        self.assertEqual(server.hex(), "0cc9a1b360cc53f9a1be6836d8edadd70734c56795139a011d1173c53d2ea3ba")
        known = challenge_auth.read_scram(ERIN % (base64.b64encode(stored).decode(), base64.b64encode(server).decode()))
        nonces = bytes(range(100, 116)), bytes([*range(100, 116), *range(200, 216)])
        one, both = (base64.b64encode(each).decode() for each in nonces)
        proof = "RkxkzwzcsFoCBZIP0ag3e1WWj23BV0eC+CZIKY0IIJ0="
        answer = challenge_auth.scram_answer(known, "erin", one, both, proof)
        self.assertEqual(answer, "prhh3nrKMTsREXAVr5aKuCAmVB1PTfCkDCaXxo5wKgs=")
        for wrong in ("", "x", proof[4:], "A" + proof[1:]):
            self.assertIsNone(challenge_auth.scram_answer(known, "erin", one, both, wrong))


class Signing(SynchronousTestCase):
    """Through the whole handshake."""

    def setUp(self) -> None:
        self.patch(wamp, "ARGON2_KIB", 64)
        self.key = Ed25519PrivateKey.generate()
        public = self.key.public_key().public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw).hex()
        self.public = public
        hidden = wamp.derive_credentials("correct horse")
        users = (
            WampUser(name="ann", secret="shared"),
            WampUser(name="eve", public_keys=(public,)),
            WampUser(name="bob", secret=hidden["secret"], scram=hidden["scram"]),
        )
        self.node = WampNode()
        authenticator = WampAuthenticator(users, lambda: 1e9)
        own = self.node.core.identify
        self.node.core.identify = lambda hello, peer: authenticator.authenticate(hello, peer) or own(hello, peer)

    def challenged(self, method: str, user: str | None, **extra: Any) -> tuple[WampClient, dict[str, Any]]:
        """A client, and what it has to sign."""
        client = WampClient(self.node)
        details = {"roles": ROLES, "authmethods": [method], "authextra": extra}
        client.say(1, "default", details if user is None else details | {"authid": user})
        ((code, said, question),) = client.heard()
        self.assertEqual((code, said), (4, method))
        return client, question

    def answered(self, client: WampClient, signature: str) -> Any:
        """The authid and authextra, or why not."""
        client.say(5, signature, {})
        ((code, _, *rest),) = client.heard()
        return rest[0] if code == 3 else (rest[0]["authid"], rest[0]["authextra"])

    def test_cra_login_challenges_every_user(self) -> None:
        """With a secret or a password; unknown users are challenged, too."""
        for user, secret, wanted in (
            ("ann", "shared", ("ann", {})),
            ("ann", "wrong", "wamp.error.authentication_failed"),
            ("bob", "correct horse", ("bob", {})),
            ("nobody", "", "wamp.error.authentication_failed"),
            ("eve", "", "wamp.error.authentication_failed"),
        ):
            client, question = self.challenged("wampcra", user)
            if "salt" in question:
                secret = challenge_auth.salted_key(secret, question["salt"], question["iterations"], question["keylen"])
            self.assertEqual(self.answered(client, challenge_auth.cra_signature(secret, question["challenge"])), wanted)

    def test_cryptosign_login_by_name_or_key(self) -> None:
        """With a user's name, or by the key alone."""
        for user, wanted in (("eve", ("eve", {})), (None, ("eve", {})), ("ann", "wamp.error.authentication_failed")):
            client, question = self.challenged("cryptosign", user, pubkey=self.public)
            challenge = bytes.fromhex(question["challenge"])
            self.assertEqual(self.answered(client, (self.key.sign(challenge) + challenge).hex()), wanted)

    def test_scram_authenticates_both_sides(self) -> None:
        """The server proves that it knows the user, too."""
        for user, password, right in (("bob", "correct horse", True), ("bob", "wrong", False), ("nobody", "", False)):
            mine = base64.b64encode(b"0123456789abcdef").decode()
            client, question = self.challenged("scram", user, nonce=mine)
            salt, nonce = question["salt"], question["nonce"]
            made = Argon2id(
                salt=base64.b64decode(salt),
                length=32,
                iterations=question["iterations"],
                lanes=1,
                memory_cost=question["memory"],
            )
            salted = base64.b64encode(made.derive(password.encode())).rstrip(b"=")
            key = hmac.digest(salted, b"Client Key", "sha256")
            said = f"n={user},r={mine},r={nonce},s={salt},i={question['iterations']},c=,r={nonce}".encode()
            signature = hmac.digest(sha256(key).digest(), said, "sha256")
            proof = base64.b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True))).decode()
            found = self.answered(client, proof)
            server = hmac.digest(hmac.digest(salted, b"Server Key", "sha256"), said, "sha256")
            extra = {"scram_server_signature": base64.b64encode(server).decode()}
            self.assertEqual(found, ("bob", extra) if right else "wamp.error.authentication_failed")

    def test_invalid_configuration_aborts_startup(self) -> None:
        """Said at the start."""
        for user in (WampUser(name="x"), WampUser(name="x", scram="scrypt$1"), WampUser(name="x\n", secret="y")):
            with self.assertRaises(ConfigError):
                WampAuthenticator((user,), lambda: 0)
