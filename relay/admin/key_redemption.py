"""Redeems a ticket or console login at the node that issued it, without revealing a credential on the way.

Messages between nodes may pass through Redis or a broker, where other programs can read them. The request therefore
carries only the key's hash. If the key was issued for a token, the response has that token encrypted under the key
itself. The requesting node decrypts it and verifies it like any other token, so revocations apply.
"""

from __future__ import annotations

import hmac
import secrets
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from relay.admin.dispatcher import Caller
from relay.core.internode.interfaces import PeerRequests
from relay.errors import RemoteProtocolError
from relay.util.node_ids import NodeId
from relay.wire._masked_repr import masked_repr

REDEEM: Final = "api.redeem_sealed"
NONCE_BYTES: Final = 12


class KeyHolder(msgspec.Struct, frozen=True):
    """Tells another node for which credential a temporary key was issued.

    The fields are those of ``Caller``, except that ``sealed_token`` takes the place of ``token``.
    """

    name: str
    source: bytes
    expires_at: float | None
    realm: str = "default"
    sealed_token: bytes = b""
    login_id: str = ""

    def __repr__(self) -> str:
        return masked_repr(self, "sealed_token")


def seal_token(token: str, key: bytes) -> bytes:
    """Encrypt ``token`` so that only the holder of the temporary key ``key`` can read it."""
    nonce = secrets.token_bytes(NONCE_BYTES)
    return nonce + _cipher_for(key).encrypt(nonce, token.encode(), None)


def _unseal_token(sealed: bytes, key: bytes) -> str:
    try:
        return _cipher_for(key).decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], None).decode()
    except InvalidTag, ValueError:
        raise RemoteProtocolError("its response cannot be decrypted") from None


def _cipher_for(key: bytes) -> AESGCM:
    # The key is HMAC's message. A long HMAC key would be replaced by its SHA-256 hash, which the request reveals.
    return AESGCM(hmac.digest(b"relay temporary key", key, "sha256"))


async def redeem_at_issuer(
    requests: PeerRequests, issuer: NodeId, key: bytes, key_hash: bytes, tickets_only: bool
) -> Caller | None:
    """Return the caller for whom ``issuer`` issued ``key``, or None if the key is unknown. Raises ``RelayError``.

    The result only names the original credential, which must be checked again to learn its permissions.
    """
    holder: KeyHolder | None = await requests.call(issuer, REDEEM, (key_hash, tickets_only), KeyHolder | None)
    return original_caller(holder, key)


def original_caller(holder: KeyHolder | None, key: bytes) -> Caller | None:
    """Return the caller that another process has described, or None if there is no credential to check again."""
    if holder is None:
        return None

    token = _unseal_token(holder.sealed_token, key) if holder.sealed_token else ""
    if not (token or holder.source):  # Such a caller would have all permissions, like the start-up link.
        return None
    return Caller(
        name=holder.name,
        source=holder.source,
        token=token,
        expires_at=holder.expires_at,
        realm=holder.realm,
        login_id=holder.login_id,
    )
