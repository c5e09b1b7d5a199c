"""Logs in to NATS with a credentials file or an NKey seed, by signing the server's nonce.

The keys are handled by ``nkeys``, the library that nats-py uses for the same purpose.
"""

from __future__ import annotations

import re
from base64 import urlsafe_b64encode
from pathlib import Path
from typing import Final

import nkeys

from relay.bridges.brokers.interfaces import BrokerError

_SEED: Final = re.compile(rb"^\s*(SU[A-Z2-7]{56})\s*$", re.MULTILINE)
_JWT: Final = re.compile(rb"BEGIN NATS USER JWT-+\s+([\w.=-]+)")


def login_fields(file: str, nonce: str) -> dict[str, str]:
    """Return the fields of CONNECT that prove the identity in ``file``. Raises ``BrokerError``.

    The file is read on every call, so renewed credentials are used for the next connection.
    """
    try:
        text = Path(file).read_bytes()
    except OSError as error:
        raise BrokerError(f"{file} cannot be read: {error.strerror}") from None

    seed = _SEED.search(text)
    if seed is None:
        raise BrokerError(f"{file} has no user NKey seed (a line that starts with SU); give a .creds or .nk file")
    keys = nkeys.from_seed(bytearray(seed[1]))
    signature = urlsafe_b64encode(keys.sign(nonce.encode())).rstrip(b"=").decode()

    jwt = _JWT.search(text)
    if jwt:
        return {"sig": signature, "jwt": jwt[1].decode()}
    return {"sig": signature, "nkey": keys.public_key.decode()}
