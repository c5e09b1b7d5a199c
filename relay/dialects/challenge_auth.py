"""Challenge-response authentication for WAMP and MQTT clients.

Verifying a response is deterministic and fast, because it involves no key derivation. The methods are::

    wampcra      HMAC-SHA256 of a string, keyed by a secret or by a key derived from a password with PBKDF2
    cryptosign   an Ed25519 signature of 32 bytes
    cryptosign2  the same keys, but each side signs a digest of both public keys and both nonces, as in autobahn-python
    scram        RFC 5802 as in autobahn-python: Argon2id, nonces joined as bytes, and an empty channel binding
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
from typing import Any, Final, Literal

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from relay.errors import ConfigError
from relay.wire._masked_repr import masked_repr

WAMPCRA: Final = "wampcra"
CRYPTOSIGN: Final = "cryptosign"
CRYPTOSIGN2: Final = "cryptosign2"
SCRAM: Final = "scram"
KDF: Final = "argon2id-13"
CHALLENGE_BYTES: Final = 32
PUBLIC_KEY_BYTES: Final = 32
NONCE_BYTES: Final = 16
SIGNATURE_BYTES: Final = 64
CHALLENGE_PLACEHOLDER: Final = "\0to be proved"
"""A placeholder password for a client that expects a challenge. It never matches a real password.

If no authenticator challenges the client, the placeholder makes the login fail. If the password were left empty
instead, the client would be admitted as anonymous.
"""
_TOKEN: Final = re.compile(r"e[w-z0-9_-][\w-]*\.[\w-]+\.[\w-]*", re.ASCII)
"""Matches a JSON Web Token: three base64url parts, the first of which encodes an opening brace."""


class AuthChallenge(msgspec.Struct):
    """A challenge to send to a client.

    ``welcome`` holds the data to send to the client once it is authenticated (``authextra`` in WAMP's WELCOME).
    """

    method: str
    extra: dict[str, Any]
    welcome: dict[str, Any] = msgspec.field(default_factory=dict)


class SaltedPassword(msgspec.Struct, frozen=True):
    """A salted wampcra password, configured as ``pbkdf2$ITERATIONS$KEYLEN$SALT$KEY``."""

    iterations: int
    keylen: int
    salt: str
    key: str

    def __repr__(self) -> str:
        return masked_repr(self, "key")


class ScramPassword(msgspec.Struct, frozen=True):
    """A SCRAM verifier, configured as ``argon2id$ITERATIONS$MEMORY$SALT$STORED$SERVER``.

    The memory cost is in KiB. The salt and the keys are in base64.
    """

    iterations: int
    memory: int
    salt: str
    stored_key: bytes
    server_key: bytes

    def __repr__(self) -> str:
        return masked_repr(self, "stored_key", "server_key")


def is_token(password: str) -> bool:
    """Return whether a password field holds a JSON Web Token, rather than a password that happens to have two dots."""
    return _TOKEN.fullmatch(password) is not None


def cra_signature(secret: str, challenge: str) -> str:
    """Compute the wampcra response to ``challenge``."""
    return base64.b64encode(hmac.digest(secret.encode(), challenge.encode(), "sha256")).decode()


def salted_key(password: str, salt: str, iterations: int, keylen: int) -> str:
    """Derive the wampcra secret from a password, as a client does."""
    key = hashlib.pbkdf2_hmac("sha256", password.encode(), salt.encode(), iterations, keylen)
    return base64.b64encode(key).decode()


def configured_method(method: str) -> str:
    """Return the name under which settings, procedures and identities know a client's login method.

    Both versions of cryptosign prove the same credential, so whatever decides about one decides about the other.
    """
    return CRYPTOSIGN if method == CRYPTOSIGN2 else method


def verify_cryptosign(public_key: str, signed: bytes, response: str, suffix: bytes = b"") -> bool:
    """Verify a response in hexadecimal: the Ed25519 signature of ``signed``, followed by ``suffix``."""
    try:
        data = bytes.fromhex(response)
        if data[SIGNATURE_BYTES:] != suffix:
            return False
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(public_key)).verify(data[:SIGNATURE_BYTES], signed)
    except ValueError, InvalidSignature:
        return False
    return True


def cryptosign2_digest(
    signer: Literal["client", "router"], router_key: bytes, client_key: bytes, router_nonce: bytes, client_nonce: bytes
) -> bytes:
    """Return what ``signer`` signs in a cryptosign2 login without channel binding."""
    label = f"wamp.auth.cryptosign2.sig.{signer}".encode()
    channel = (b"", b"")  # the type of the binding, and the channel's ID
    identity = (b"", b"", b"")  # the realm, authid and authrole, which Autobahn leaves empty
    fields = (label, CRYPTOSIGN2.encode(), *channel, router_key, client_key, router_nonce, client_nonce, *identity)
    transcript = b"".join(len(field).to_bytes(2) + field for field in fields)
    return hashlib.sha256(transcript).digest()


def scram_keys(salted: bytes) -> tuple[bytes, bytes]:
    """Derive the stored key and server key. ``salted`` is Argon2id's 32-byte output in unpadded base64."""
    client_key = hmac.digest(salted, b"Client Key", "sha256")
    return hashlib.sha256(client_key).digest(), hmac.digest(salted, b"Server Key", "sha256")


def verify_scram_proof(verifier: ScramPassword, authid: str, client_nonce: str, nonce: str, proof: str) -> str | None:
    """Verify a SCRAM client proof. Return the server signature, or None if the proof is wrong."""
    auth_message = (
        f"n={authid},r={client_nonce},r={nonce},s={verifier.salt},i={verifier.iterations},c=,r={nonce}".encode()
    )
    signature = hmac.digest(verifier.stored_key, auth_message, "sha256")
    try:
        client_proof = base64.b64decode(proof, validate=True)
    except binascii.Error, ValueError:
        return None
    if len(client_proof) != len(signature):
        return None

    client_key = bytes(one ^ other for one, other in zip(signature, client_proof, strict=True))
    if not hmac.compare_digest(hashlib.sha256(client_key).digest(), verifier.stored_key):
        return None
    return base64.b64encode(hmac.digest(verifier.server_key, auth_message, "sha256")).decode()


def parse_salted_password(text: str) -> SaltedPassword | None:
    """Parse a configured salted password. Return None if ``text`` is a plain secret."""
    kind, _, rest = text.partition("$")
    parts = rest.split("$")
    if kind != "pbkdf2" or len(parts) != 4:
        return None
    iterations, keylen, salt, key = parts
    if not (iterations.isdigit() and keylen.isdigit()):
        return None
    return SaltedPassword(int(iterations), int(keylen), salt, key)


def parse_scram_verifier(text: str) -> ScramPassword:
    """Parse a configured SCRAM verifier. Raises ``ConfigError`` if it is malformed."""
    parts = text.split("$")
    try:
        kind, iterations, memory, salt, stored, server = parts
        if kind != "argon2id":
            raise ValueError
        return ScramPassword(int(iterations), int(memory), salt, base64.b64decode(stored), base64.b64decode(server))
    except ValueError:
        raise ConfigError("scram: expected argon2id$ITERATIONS$MEMORY$SALT$STORED$SERVER") from None
