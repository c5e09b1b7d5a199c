"""Issues the keys and tokens for the production comparison: one user for each connection, with equal permissions.

Both sides of a row get the same kind of token. Beside nats-server, it has an Ed25519 signature and the permissions.
Beside Centrifugo, it has an HS256 signature, and the permissions are in the server's configuration.
"""

from __future__ import annotations

import base64
import binascii
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

LIFETIME_S = 86_400
PUBLISH = ("room", "user", "durable")
"""The prefixes of the channels that everyone may publish to. Users may subscribe to rooms and to their own channel."""
PERMISSIONS = {
    "publish": [f"{prefix}.**" for prefix in PUBLISH],
    "subscribe": ["room.**", "user.{user}"],
    "push": ["*"],
    "call": ["service.**"],
    "register": ["service.**"],
}

Issue = Callable[[str], str]
"""Returns the token for a user name."""


def user_names(count: int, prefix: str = "u") -> list[str]:
    """Return the names of the first ``count`` users."""
    return [f"{prefix}{number}" for number in range(count)]


def write_logins(path: Path, issue: Issue, count: int, prefix: str) -> Path:
    """Write the file for the load generator's ``-logins`` option, and return its path."""
    path.write_text("".join(f"{user} {issue(user)}\n" for user in user_names(count, prefix)))
    return path


def expiry() -> int:
    """Return the ``exp`` claim for a token that is issued now."""
    return int(time.time()) + LIFETIME_S


def hs256_token(secret: str, user: str) -> str:
    """Return a token without permissions, as Centrifuge clients use it."""
    return jwt.encode({"sub": user, "exp": expiry()}, jwt.Key.load(secret, "HS256"))


class RelayIssuer:
    """Signs EdDSA tokens for relay."""

    def __init__(self) -> None:
        self._key = Ed25519PrivateKey.generate()

    def settings(self, directory: Path) -> dict[str, Any]:
        """Write the public key into ``directory``, and return relay's ``auth`` section."""
        path = directory / "issuer.pem"
        encoding, form = serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        path.write_bytes(self._key.public_key().public_bytes(encoding, form))
        return {"order": ["jwt"], "jwt": [{"algorithms": ["EdDSA"], "public_key_file": str(path)}]}

    def token(self, user: str) -> str:
        """Return a token for ``user``."""
        return jwt.encode({"sub": user, "exp": expiry(), "permissions": PERMISSIONS}, jwt.Key.load(self._key, "EdDSA"))


class NatsOperator:
    """An operator with a system account and one application account, for NATS's decentralized JWT authentication.

    Users get bearer tokens, as NATS recommends for browsers. The server then has no nonce signature to verify.
    """

    def __init__(self) -> None:
        self._operator, self._system, self._account = (Ed25519PrivateKey.generate() for _ in range(3))

    def settings(self, jetstream: bool) -> str:
        """Return the lines for nats-server's configuration file."""
        operator, system, account = _nkey("O", self._operator), _nkey("A", self._system), _nkey("A", self._account)
        limits = dict.fromkeys(("subs", "data", "payload", "imports", "exports", "conn", "leaf"), -1)
        storage = dict.fromkeys(("mem_storage", "disk_storage", "streams", "consumer"), -1) if jetstream else {}

        def signed(subject: str, **nats: object) -> str:
            return _nats_jwt(self._operator, operator, subject, subject[:8], nats)

        accounts = {
            system: signed(system, type="account", limits={**limits, "wildcards": True}),
            account: signed(account, type="account", limits={**limits, **storage, "wildcards": True}),
        }
        return (
            f'operator: "{signed(operator, type="operator", system_account=system)}"\n'
            f"system_account: {system}\nresolver: MEMORY\nresolver_preload: {json.dumps(accounts)}\n"
        )

    def token(self, user: str) -> str:
        """Return a token for ``user``, with the equivalent of relay's permissions."""
        calls = ["service.>", "answers.*"]
        publish = [*(f"{prefix}.>" for prefix in PUBLISH), *calls]
        return self._user(user, pub={"allow": publish}, sub={"allow": ["room.>", f"user.{user}", *calls]})

    def admin_token(self) -> str:
        """Return a token without restrictions, for creating streams."""
        return self._user("admin")

    def _user(self, name: str, **permissions: object) -> str:
        nats = {"type": "user", "bearer_token": True, "subs": -1, "data": -1, "payload": -1, **permissions}
        # The holder of a bearer token never signs anything, so its public key needs no private key.
        return _nats_jwt(self._account, _nkey("A", self._account), _encode_nkey("U", os.urandom(32)), name, nats)


def _nkey(role: str, key: Ed25519PrivateKey) -> str:
    return _encode_nkey(role, key.public_key().public_bytes_raw())


def _encode_nkey(role: str, public: bytes) -> str:
    """Encode a public key as an NKey: Base32 of a byte that spells the role's letter, the key and a CRC-16."""
    data = bytes([(ord(role) - ord("A")) << 3]) + public
    return base64.b32encode(data + binascii.crc_hqx(data, 0).to_bytes(2, "little")).decode()


def _nats_jwt(key: Ed25519PrivateKey, issuer: str, subject: str, name: str, nats: dict[str, object]) -> str:
    def encode(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    claims = {"iss": issuer, "sub": subject, "name": name, "iat": int(time.time()), "exp": expiry()}
    parts = ({"typ": "JWT", "alg": "ed25519-nkey"}, {**claims, "nats": {**nats, "version": 2}})
    signed = b".".join(encode(json.dumps(part, separators=(",", ":")).encode()) for part in parts)
    return (signed + b"." + encode(key.sign(signed))).decode()
