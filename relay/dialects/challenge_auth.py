"""How clients of WAMP and MQTT prove who they are: signatures of a challenge, checked without anything random or slow.

=============  ==========================================================================================
wampcra        HMAC-SHA256 of a text, by a secret or by the key that PBKDF2 makes of a password
cryptosign     Ed25519 of 32 bytes
scram          RFC 5802 as autobahn-python has it: Argon2id, nonces joined as bytes, an empty channel binding
=============  ==========================================================================================
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
from typing import Any, Final

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from relay.errors import ConfigError

WAMPCRA: Final = "wampcra"
CRYPTOSIGN: Final = "cryptosign"
SCRAM: Final = "scram"
KDF: Final = "argon2id-13"
CHALLENGE_BYTES: Final = 32
NONCE_BYTES: Final = 16
SIGNATURE_BYTES: Final = 64
TO_BE_PROVED: Final = "\0to be proved"
"""Nobody's password: where no authenticator challenges the client, nobody takes it for an anonymous one."""
_TOKEN: Final = re.compile(r"e[w-z0-9_-][\w-]*\.[\w-]+\.[\w-]*", re.ASCII)
"""A JSON Web Token: three parts in base64url, the first of which begins with a brace."""


class AuthChallenge(msgspec.Struct):
    """A challenge. ``welcome``: what of the answer the client has to see in its welcome (``authextra``)."""

    method: str
    extra: dict[str, Any]
    welcome: dict[str, Any] = msgspec.field(default_factory=dict)


class SaltedPassword(msgspec.Struct, frozen=True):
    """A password for wampcra, as the configuration keeps it: ``pbkdf2$ITERATIONS$KEYLEN$SALT$KEY``."""

    iterations: int
    keylen: int
    salt: str
    key: str


class ScramPassword(msgspec.Struct, frozen=True):
    """A password for scram: ``argon2id$ITERATIONS$MEMORY$SALT$STORED$SERVER``, the memory in KiB, the rest base64."""

    iterations: int
    memory: int
    salt: str
    stored: bytes
    server: bytes


def is_token(password: str) -> bool:
    """Whether what came as a password is a JSON Web Token, and not just a password with two dots."""
    return _TOKEN.fullmatch(password) is not None


def cra_signature(secret: str, challenge: str) -> str:
    """What a client with ``secret`` answers."""
    return base64.b64encode(hmac.digest(secret.encode(), challenge.encode(), "sha256")).decode()


def salted_key(password: str, salt: str, iterations: int, keylen: int) -> str:
    """The secret that a client makes of a password."""
    key = hashlib.pbkdf2_hmac("sha256", password.encode(), salt.encode(), iterations, keylen)
    return base64.b64encode(key).decode()


def signed(public_key: str, challenge: bytes, signature: str) -> bool:
    """Whether ``signature``, the hex text of Ed25519's and of what it signs, is that of ``challenge``."""
    try:
        data = bytes.fromhex(signature)
        if data[SIGNATURE_BYTES:] != challenge:
            return False
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(public_key)).verify(data[:SIGNATURE_BYTES], challenge)
    except (ValueError, InvalidSignature):
        return False
    return True


def scram_keys(salted: bytes) -> tuple[bytes, bytes]:
    """Stored key and server key of a salted password: the unpadded base64 text of Argon2id's 32 bytes."""
    client = hmac.digest(salted, b"Client Key", "sha256")
    return hashlib.sha256(client).digest(), hmac.digest(salted, b"Server Key", "sha256")


def scram_answer(known: ScramPassword, authid: str, client_nonce: str, nonce: str, proof: str) -> str | None:
    """The server's signature when ``proof`` is that of who knows the password, else None."""
    said = f"n={authid},r={client_nonce},r={nonce},s={known.salt},i={known.iterations},c=,r={nonce}".encode()
    signature = hmac.digest(known.stored, said, "sha256")
    try:
        given = base64.b64decode(proof, validate=True)
    except (binascii.Error, ValueError):
        return None
    client = bytes(one ^ other for one, other in zip(signature, given, strict=False))
    if len(given) != len(signature) or not hmac.compare_digest(hashlib.sha256(client).digest(), known.stored):
        return None
    return base64.b64encode(hmac.digest(known.server, said, "sha256")).decode()


def read_salted(text: str) -> SaltedPassword | None:
    """A secret of the configuration that was made of a password; None: it is one as it is."""
    kind, _, rest = text.partition("$")
    parts = rest.split("$")
    if kind != "pbkdf2" or len(parts) != 4 or not (parts[0].isdigit() and parts[1].isdigit()):
        return None
    return SaltedPassword(int(parts[0]), int(parts[1]), parts[2], parts[3])


def read_scram(text: str) -> ScramPassword:
    """Likewise for scram. Raises ``ConfigError``."""
    parts = text.split("$")
    try:
        kind, iterations, memory, salt, stored, server = parts
        if kind != "argon2id":
            raise ValueError
        return ScramPassword(int(iterations), int(memory), salt, base64.b64decode(stored), base64.b64decode(server))
    except ValueError:
        raise ConfigError("scram: expected argon2id$ITERATIONS$MEMORY$SALT$STORED$SERVER") from None
