"""The server side of SCRAM-SHA-256 (RFC 5802, RFC 7677), without channel binding.

    client-first   n,,n=ann,r=NONCE
    server-first   r=NONCE+MORE,s=SALT,i=ITERATIONS
    client-final   c=biws,r=NONCE+MORE,p=PROOF
    server-final   v=SIGNATURE

SCRAM's "salted password" is a PBKDF2 key. ``auth.wamp`` already stores such a key for WAMP's challenge-response login
(``wampcra``), so the users who are configured there can also log in over MQTT.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
from typing import Final

from relay.dialects.challenge_auth import SaltedPassword, scram_keys
from relay.errors import Unauthenticated

METHOD: Final = "SCRAM-SHA-256"
KEY_BYTES: Final = 32
HEADERS: Final = ("n,,", "y,,")
"""The prefixes of a client-first message (GS2 headers) which say that the client does not use channel binding."""


def fields_of(text: str) -> dict[str, str]:
    """Parse ``a=1,b=2`` into a dictionary."""
    return dict(part.partition("=")[::2] for part in text.split(","))


def user_of(first: str) -> str:
    """Return the user name in a client-first message, or "" if there is none."""
    name = fields_of(first[3:]).get("n", "")
    return name.replace("=2C", ",").replace("=3D", "=")


class ScramExchange:
    """One SCRAM exchange. ``server_first`` is the server-first message.

    The constructor raises ``Unauthenticated`` if the client asks for channel binding.
    """

    def __init__(self, first: str, password: SaltedPassword, nonce: str) -> None:
        if not first.startswith(HEADERS):
            raise Unauthenticated("SCRAM: a first message without channel binding expected")
        self._header = first[:3]
        self._client_first_bare = first[3:]
        self._nonce = fields_of(self._client_first_bare).get("r", "") + nonce
        self._password = password
        salt = base64.b64encode(password.salt.encode()).decode()
        self.server_first = f"r={self._nonce},s={salt},i={password.iterations}"

    def answer(self, final: str) -> str | None:
        """Verify the client-final message. Return the server-final message, or None if the proof is wrong."""
        without_proof, _, proof = final.rpartition(",p=")
        fields = fields_of(without_proof)
        header = base64.b64encode(self._header.encode()).decode()
        if (fields.get("c"), fields.get("r")) != (header, self._nonce):
            return None

        stored_key, server_key = scram_keys(base64.b64decode(self._password.key))
        auth_message = f"{self._client_first_bare},{self.server_first},{without_proof}".encode()
        signature = hmac.digest(stored_key, auth_message, "sha256")
        try:
            client_proof = base64.b64decode(proof, validate=True)
        except binascii.Error:
            return None
        client_key = bytes(one ^ other for one, other in zip(signature, client_proof, strict=False))
        if len(client_proof) != KEY_BYTES or not hmac.compare_digest(hashlib.sha256(client_key).digest(), stored_key):
            return None

        server_signature = hmac.digest(server_key, auth_message, "sha256")
        return f"v={base64.b64encode(server_signature).decode()}"
