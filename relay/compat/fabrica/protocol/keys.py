"""Key loading and AES-GCM encryption for the protocol of Janus, the gateway of the Fabrica Net framework.

An encrypted frame consists of a 12-byte nonce, the ciphertext and a 16-byte tag.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import Final

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from relay.config.fabrica import Janus
from relay.errors import ConfigError

NONCE_BYTES: Final = 12
CACHED_KEYS_MAX: Final = 64
KEY_ERRORS: Final = (ValueError, TypeError, UnsupportedAlgorithm)


class Keys(msgspec.Struct, frozen=True):
    """The handshake keys. ``validity_period`` is the validity period of the client certificate, in Unix time."""

    client: Ed25519PublicKey
    server: Ed25519PrivateKey
    validity_period: tuple[float, float]


@lru_cache(CACHED_KEYS_MAX)
def load_keys(options: Janus) -> Keys:
    """Load the configured keys. Raises ``ConfigError`` if one is missing or invalid."""
    if not isinstance(options.client_key, str) or not isinstance(options.server_key, str):
        raise ConfigError("client_key and server_key are needed, or `encrypted: false`")

    try:
        client, valid = _load_public_key(options.client_key.strip())
    except KEY_ERRORS:
        client = None
    if not isinstance(client, Ed25519PublicKey):
        raise ConfigError("client_key: expected a certificate or public key of Ed25519 in PEM, or 64 hex digits")

    try:
        server = _load_private_key(options.server_key.strip())
    except KEY_ERRORS:
        server = None
    if not isinstance(server, Ed25519PrivateKey):
        raise ConfigError("server_key: expected a private key of Ed25519 in PEM, without a password, or 64 hex digits")
    return Keys(client, server, valid)


def encrypt(cipher: AESGCM, nonce: bytes, text: bytes) -> bytes:
    """Encrypt ``text`` and prefix it with the nonce."""
    return nonce + cipher.encrypt(nonce, text, None)


def decrypt(cipher: AESGCM, data: bytes) -> bytes | None:
    """Decrypt ``data``. Return None if it fails authentication."""
    try:
        return cipher.decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], None)
    except InvalidTag, ValueError:
        return None


def _load_public_key(text: str) -> tuple[object, tuple[float, float]]:
    if "CERTIFICATE" in text:
        certificate = x509.load_pem_x509_certificate(text.encode())
        return certificate.public_key(), (
            certificate.not_valid_before_utc.timestamp(),
            certificate.not_valid_after_utc.timestamp(),
        )
    if "-----" in text:
        return serialization.load_pem_public_key(text.encode()), (0, math.inf)
    return Ed25519PublicKey.from_public_bytes(bytes.fromhex(text)), (0, math.inf)


def _load_private_key(text: str) -> object:
    if "-----" in text:
        return serialization.load_pem_private_key(text.encode(), None)
    return Ed25519PrivateKey.from_private_bytes(bytes.fromhex(text))
