"""Datagram encryption compatible with kcp-go. Callers supply the random nonces.

    aes-256-gcm     nonce 12 | ciphertext | tag 16. Authenticated; relay's own clients use it.
    aes-128-gcm     As above, with the first 16 bytes of the key.
    aes, aes-256    nonce 16 | crc32 4 | payload, all encrypted in CFB mode.
    aes-128/-192    As above, with the first 16 or 24 bytes of the key.
    salsa20         The same layout, XORed with the key stream from byte 8 on.
    xor             The same layout, XORed with a fixed table. Trivial to break.
    none            The same layout, unencrypted.
    null            The bare payload.

Only the GCM ciphers protect against tampering, because a CRC is not authentication. The other ciphers exist for peers
that do not support GCM. None of the ciphers detects a replayed datagram, but KCP discards duplicates by their sequence
numbers, so the stream is not affected. The CRC is little-endian.

Sources: xtaci/kcp-go ``crypt.go`` and ``sess.go``; for keys, xtaci/kcptun ``client/main.go``.
"""

from __future__ import annotations

import functools
import hashlib
import zlib
from typing import Any, Final, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from relay.errors import ConfigError
from relay.wire.kcp.salsa20 import Salsa20
from relay.wire.kcp.segment import DATAGRAM_BYTES_MAX

CFB: Any
try:
    from cryptography.hazmat.decrepit.ciphers.modes import CFB
except ImportError:  # cryptography before 47
    from cryptography.hazmat.primitives.ciphers.modes import CFB

NONCE_BYTES: Final = 16
HEADER_BYTES: Final = 20
GCM_NONCE_BYTES: Final = 12
GCM_TAG_BYTES: Final = 16
KEY_BYTES: Final = 32

INITIAL_VECTOR: Final = bytes.fromhex("a7734f9c12ac1b01a415f2c1fc78e66b")
"""The IV, which is a constant in kcp-go. The random nonce at the start of the plaintext does the job of an IV."""
XOR_SALT: Final = b"sH3CIVoF#rWLtJo6"
XOR_ROUNDS: Final = 32
PASSWORD_SALT: Final = b"kcp-go"
PASSWORD_ROUNDS: Final = 4096

AUTHENTICATED: Final = ("aes-256-gcm", "aes-128-gcm")
CIPHERS: Final = (*AUTHENTICATED, "aes", "aes-256", "aes-192", "aes-128", "salsa20", "xor", "none", "null")
KEYS_KNOWN_MAX: Final = 16
KEYLESS: Final = ("none", "null")


class DatagramCipher(Protocol):
    """Encrypts and decrypts datagrams. It adds ``overhead`` bytes, and ``seal`` needs ``nonce_bytes`` random bytes."""

    overhead: int
    nonce_bytes: int
    authenticated: bool

    def seal(self, payload: bytes, nonce: bytes) -> bytes:
        """Encrypt ``payload`` into a datagram."""

    def open(self, datagram: bytes) -> bytes | None:
        """Return the payload, or None if the datagram is corrupt or uses another key."""


@functools.lru_cache(maxsize=KEYS_KNOWN_MAX)
def key_of_password(password: str) -> bytes:
    """Derive a 32-byte key from a passphrase as kcptun does (PBKDF2-HMAC-SHA1). Cached, because it takes 4.5 ms."""
    return hashlib.pbkdf2_hmac("sha1", password.encode(), PASSWORD_SALT, PASSWORD_ROUNDS, KEY_BYTES)


def key_of(secret: str) -> bytes:
    """Convert a configured key to 32 bytes. Raises ``ConfigError``.

    The key is either ``hex:`` followed by 64 hexadecimal digits, or a passphrase.
    """
    if not secret.startswith("hex:"):
        return key_of_password(secret)
    try:
        key = bytes.fromhex(secret.removeprefix("hex:"))
    except ValueError:
        key = b""
    if len(key) != KEY_BYTES:
        raise ConfigError(f"a key after hex: has {KEY_BYTES * 2} hexadecimal digits")
    return key


def cipher_of(name: str, key: bytes) -> DatagramCipher:
    """Create the cipher called ``name`` with a 32-byte key. Raises ``ConfigError``.

    The ciphers ``none`` and ``null`` ignore the key.
    """
    if name == "null":
        return Null()
    if name == "none":
        return CrcCipher()

    if len(key) != KEY_BYTES:
        raise ConfigError(f"cipher {name} needs a key")
    if name in AUTHENTICATED:
        return Gcm(key if name == "aes-256-gcm" else key[:16])
    if name == "salsa20":
        return Salsa(key)
    if name == "xor":
        return Xor(key)

    key_sizes = {"aes": 32, "aes-256": 32, "aes-192": 24, "aes-128": 16}
    if name not in key_sizes:
        raise ConfigError(f"there is no cipher {name!r}")
    return AesCfb(key[: key_sizes[name]])


class Null:
    """Passes payloads through with no header, checksum or encryption."""

    overhead = 0
    nonce_bytes = 0
    authenticated = False

    def seal(self, payload: bytes, nonce: bytes) -> bytes:
        """Return ``payload`` unchanged."""
        return payload

    def open(self, datagram: bytes) -> bytes | None:
        """Return ``datagram`` unchanged."""
        return datagram


class Gcm:
    """AES-GCM: authenticated encryption."""

    overhead = GCM_NONCE_BYTES + GCM_TAG_BYTES
    nonce_bytes = GCM_NONCE_BYTES
    authenticated = True

    def __init__(self, key: bytes) -> None:
        self._aead = AESGCM(key)

    def seal(self, payload: bytes, nonce: bytes) -> bytes:
        """Encrypt ``payload``.

        A nonce must never be reused. With random nonces, one key can encrypt up to 2^32 datagrams (NIST SP 800-38D).
        """
        return nonce + self._aead.encrypt(nonce, payload, None)

    def open(self, datagram: bytes) -> bytes | None:
        """Decrypt and authenticate a datagram. Return None if that fails."""
        if len(datagram) < self.overhead:
            return None
        try:
            return self._aead.decrypt(datagram[:GCM_NONCE_BYTES], datagram[GCM_NONCE_BYTES:], None)
        except InvalidTag:
            return None


class CrcCipher:
    """Adds a nonce and CRC header without encryption. Subclasses encrypt the whole datagram."""

    overhead = HEADER_BYTES
    nonce_bytes = NONCE_BYTES
    authenticated = False

    def seal(self, payload: bytes, nonce: bytes) -> bytes:
        """Add the header and encrypt."""
        return self.encrypted(nonce + zlib.crc32(payload).to_bytes(4, "little") + payload)

    def open(self, datagram: bytes) -> bytes | None:
        """Decrypt a datagram and verify its CRC. Return None if that fails."""
        if len(datagram) < HEADER_BYTES:
            return None
        plain = self.decrypted(datagram)
        payload = plain[HEADER_BYTES:]
        if zlib.crc32(payload) != int.from_bytes(plain[NONCE_BYTES:HEADER_BYTES], "little"):
            return None
        return payload

    def encrypted(self, plain: bytes) -> bytes:
        """Encrypt a datagram. The base class returns it unchanged."""
        return plain

    def decrypted(self, wire: bytes) -> bytes:
        """Decrypt a datagram. The base class returns it unchanged."""
        return wire


class AesCfb(CrcCipher):
    """AES in full-block CFB mode with a fixed IV."""

    def __init__(self, key: bytes) -> None:
        self._cipher: Any = Cipher(algorithms.AES(key), CFB(INITIAL_VECTOR))

    def encrypted(self, plain: bytes) -> bytes:
        """Encrypt with AES-CFB."""
        context = self._cipher.encryptor()
        return bytes(context.update(plain) + context.finalize())

    def decrypted(self, wire: bytes) -> bytes:
        """Decrypt with AES-CFB."""
        context = self._cipher.decryptor()
        return bytes(context.update(wire) + context.finalize())


class Salsa(CrcCipher):
    """Encrypts with Salsa20. The first 8 bytes of a datagram stay unencrypted and serve as the nonce."""

    def __init__(self, key: bytes) -> None:
        self._salsa = Salsa20(key)

    def encrypted(self, plain: bytes) -> bytes:
        """XOR the datagram with the key stream."""
        nonce = plain[:8]
        rest = plain[8:]
        return nonce + _xor(rest, self._salsa.stream(nonce, len(rest)))

    def decrypted(self, wire: bytes) -> bytes:
        """Decrypt, which is the same operation as encrypting."""
        return self.encrypted(wire)


class Xor(CrcCipher):
    """XORs datagrams with a table derived from the key."""

    def __init__(self, key: bytes) -> None:
        self._table = hashlib.pbkdf2_hmac("sha1", key, XOR_SALT, XOR_ROUNDS, DATAGRAM_BYTES_MAX)

    def encrypted(self, plain: bytes) -> bytes:
        """XOR with the table, which is as long as the largest datagram."""
        return _xor(plain, self._table[: len(plain)])

    def decrypted(self, wire: bytes) -> bytes:
        """Decrypt, which is the same operation as encrypting."""
        return self.encrypted(wire)


def _xor(left: bytes, right: bytes) -> bytes:
    size = min(len(left), len(right))
    return (int.from_bytes(left[:size], "little") ^ int.from_bytes(right, "little")).to_bytes(size, "little")
