"""Creates NKeys, and the JWTs and credentials files that NATS's ``nsc`` tool would create."""

from __future__ import annotations

import json
import os
import time
from base64 import urlsafe_b64encode
from pathlib import Path

import nkeys


def new_keys(prefix=nkeys.PREFIX_BYTE_USER):
    """Return a new key pair."""
    return nkeys.from_seed(nkeys.encode_seed(os.urandom(32), prefix))


def operator_settings(credentials: Path) -> str:
    """Write a user's credentials file, and return the settings of a server that trusts the user's operator."""
    operator = new_keys(nkeys.PREFIX_BYTE_OPERATOR)
    user = new_keys()
    account = new_keys(nkeys.PREFIX_BYTE_ACCOUNT)
    system = new_keys(nkeys.PREFIX_BYTE_ACCOUNT)
    unlimited = {"subs": -1, "data": -1, "payload": -1}
    limits = unlimited | {"conn": -1, "wildcards": True}
    credentials.write_text(
        f"-----BEGIN NATS USER JWT-----\n{_jwt(account, user, 'user', **unlimited)}\n------END NATS USER JWT------\n\n"
        f"-----BEGIN USER NKEY SEED-----\n{user.seed.decode()}\n------END USER NKEY SEED------\n"
    )
    accounts = {keys.public_key.decode(): _jwt(operator, keys, "account", limits=limits) for keys in (account, system)}
    return f"""operator: "{_jwt(operator, operator, "operator")}"
        system_account: {system.public_key.decode()}
        resolver: MEMORY
        resolver_preload: {json.dumps(accounts)}"""


def _jwt(issuer, subject, kind, **more):
    claims = {
        "iat": int(time.time()),
        "iss": issuer.public_key.decode(),
        "sub": subject.public_key.decode(),
        "name": kind,
        "nats": {"type": kind, "version": 2, **more},
    }
    signed = b".".join(_base64(json.dumps(part).encode()) for part in ({"typ": "JWT", "alg": "ed25519-nkey"}, claims))
    return (signed + b"." + _base64(issuer.sign(signed))).decode()


def _base64(data):
    return urlsafe_b64encode(data).rstrip(b"=")
