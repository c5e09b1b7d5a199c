"""The payload encryption of the "due" game server framework.

There is no key exchange. Each side encrypts every payload with a configured public key, and decrypts with a configured
private key. An empty payload stays empty.

RSA splits the payload into blocks and concatenates their ciphertexts. ECC is ECIES (SEC 1, section 5.1)::

    ephemeral public key, uncompressed │ IV │ AES-CTR ciphertext │ HMAC of the IV, the ciphertext and s2

``s2`` is a configured string that both sides share. Callers supply the random bytes for ECIES. For RSA padding, OpenSSL
generates its own random bytes.
"""

from __future__ import annotations

import base64
import hmac
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.kdf.concatkdf import ConcatKDFHash

from relay.config.due import DueEncryptor
from relay.errors import ConfigError, RemoteProtocolError
from relay.wire.message import Message

CACHED_ENCRYPTORS_MAX: Final = 64
HASHES: Final[dict[str, Callable[[], hashes.HashAlgorithm]]] = {
    "sha1": hashes.SHA1,
    "sha224": hashes.SHA224,
    "sha256": hashes.SHA256,
    "sha384": hashes.SHA384,
    "sha512": hashes.SHA512,
}
CURVES: Final = {"secp256r1": ("sha256", 16), "secp384r1": ("sha384", 24)}
"""The hash and the AES key size for each curve.

due also lists P-224 and P-521, but its own encryptor fails with them.
"""
IV_BYTES: Final = 16
PKCS1_PADDING_BYTES: Final = 11
_PEM: Final = re.compile(r"-----BEGIN [A-Z ]*KEY-----([A-Za-z0-9+/=\s]+)-----END")

RandomBytes = Callable[[int], bytes]


class Encryptor:
    """Encrypts and decrypts the payloads of one listener. The constructor raises ``ConfigError`` for unusable keys."""

    def __init__(self, options: DueEncryptor) -> None:
        self._bytes_max = options.payload_bytes_max
        self._scheme = _Rsa(options) if options.kind == "rsa" else _Ecies(options)
        self._private_key = _load_key("private_key", options, lambda der: serialization.load_der_private_key(der, None))
        self._own_public_key = self._client_public_key = self._private_key.public_key()
        if options.public_key:
            self._client_public_key = _load_key("public_key", options, serialization.load_der_public_key)
        self._scheme.check("private_key", self._own_public_key)
        self._scheme.check("public_key", self._client_public_key)

        self._last_message: Message | None = None
        self._last_ciphertext = b""

    def decrypt(self, payload: bytes) -> bytes:
        """Decrypt a client's payload. Raises ``RemoteProtocolError`` if it is too large or invalid."""
        if len(payload) > self._bytes_max:
            raise RemoteProtocolError(
                f"a payload of {len(payload)} bytes; at most {self._bytes_max} are allowed "
                "(due.encryptor.payload_bytes_max)"
            )
        try:
            return self._scheme.decrypt(self._private_key, payload) if payload else b""
        except ValueError:
            raise RemoteProtocolError("a payload cannot be decrypted; the client must match due.encryptor") from None

    def encrypt_for_client(self, message: Message, random_bytes: RandomBytes) -> bytes:
        """Encrypt a message's body for a client. A broadcast is encrypted once, because all clients share a key."""
        if message is not self._last_message:
            body = bytes(message.body)
            self._last_ciphertext = self._scheme.encrypt(self._client_public_key, body, random_bytes) if body else b""
            self._last_message = message
        return self._last_ciphertext

    def encrypt_for_node(self, body: bytes, random_bytes: RandomBytes) -> bytes:
        """Encrypt a body as a client would, so that a due node with the same private key can read it."""
        return self._scheme.encrypt(self._own_public_key, body, random_bytes) if body else b""


@lru_cache(CACHED_ENCRYPTORS_MAX)
def encryptor_of(options: DueEncryptor) -> Encryptor:
    """Return the encryptor, cached so that a listener's connections share it. Raises ``ConfigError``."""
    return Encryptor(options)


class _Rsa:
    def __init__(self, options: DueEncryptor) -> None:
        self._padding: padding.AsymmetricPadding = padding.PKCS1v15()
        self._overhead = PKCS1_PADDING_BYTES
        if options.padding == "oaep":
            digest = HASHES[options.hash]()
            self._padding = padding.OAEP(padding.MGF1(digest), digest, options.label.encode() or None)
            self._overhead = 2 * digest.digest_size + 2

    def check(self, setting: str, key: Any) -> None:
        if not isinstance(key, rsa.RSAPublicKey):
            raise ConfigError(f"{setting}: expected an RSA key")
        if _key_bytes(key) <= self._overhead:
            raise ConfigError(f"{setting}: a key of {key.key_size} bits is too small for this padding and hash")

    def encrypt(self, key: Any, data: bytes, random_bytes: RandomBytes) -> bytes:
        return b"".join(
            key.encrypt(block, self._padding) for block in _split_blocks(data, _key_bytes(key) - self._overhead)
        )

    def decrypt(self, key: Any, data: bytes) -> bytes:
        if len(data) % _key_bytes(key):
            raise ValueError("incomplete block")
        return b"".join(key.decrypt(block, self._padding) for block in _split_blocks(data, _key_bytes(key)))


class _Ecies:
    def __init__(self, options: DueEncryptor) -> None:
        self._s1 = str(options.s1).encode()
        self._s2 = str(options.s2).encode()

    def check(self, setting: str, key: Any) -> None:
        if not isinstance(key, ec.EllipticCurvePublicKey) or key.curve.name not in CURVES:
            raise ConfigError(f"{setting}: expected a key on the curve P-256 or P-384")

    def encrypt(self, key: Any, data: bytes, random_bytes: RandomBytes) -> bytes:
        # The extra bytes make the bias of the modulo negligible (FIPS 186-5, A.2.1).
        scalar = 1 + int.from_bytes(random_bytes(_key_bytes(key) + 8)) % (key.curve.group_order - 1)
        ephemeral = ec.derive_private_key(scalar, key.curve)
        iv = random_bytes(IV_BYTES)
        cipher_key, mac = self._derive_keys(ephemeral, key)

        body = iv + _aes_ctr(cipher_key, iv, data)
        mac.update(body + self._s2)
        point = ephemeral.public_key().public_bytes(
            serialization.Encoding.X962, serialization.PublicFormat.UncompressedPoint
        )
        return point + body + mac.digest()

    def decrypt(self, key: Any, data: bytes) -> bytes:
        point_bytes = 1 + 2 * _key_bytes(key)
        cipher_key, mac = self._derive_keys(
            key, ec.EllipticCurvePublicKey.from_encoded_point(key.curve, data[:point_bytes])
        )

        body = data[point_bytes : -mac.digest_size]
        mac.update(body + self._s2)
        if not hmac.compare_digest(mac.digest(), data[-mac.digest_size :]):
            raise ValueError("wrong tag")
        return _aes_ctr(cipher_key, body[:IV_BYTES], body[IV_BYTES:])

    def _derive_keys(self, private: Any, public: Any) -> tuple[bytes, hmac.HMAC]:
        """Return the AES key and a keyed HMAC for one payload."""
        hash_name, key_bytes = CURVES[public.curve.name]
        shared_secret = private.exchange(ec.ECDH(), public)
        keys = ConcatKDFHash(HASHES[hash_name](), 2 * key_bytes, self._s1).derive(shared_secret)
        mac_key = hashes.Hash(HASHES[hash_name]())
        mac_key.update(keys[key_bytes:])
        return keys[:key_bytes], hmac.new(mac_key.finalize(), digestmod=hash_name)


def _load_key(setting: str, options: DueEncryptor, load_der: Callable[[bytes], Any]) -> Any:
    """Load a PEM key regardless of its label, because due writes labels that OpenSSL rejects."""
    match = _PEM.search(str(getattr(options, setting)))
    try:
        return load_der(base64.b64decode(match[1] if match else ""))
    except ValueError, TypeError, UnsupportedAlgorithm:
        label = setting.replace("_", " ")
        raise ConfigError(f"{setting}: expected a {label} in PEM without a password, or {{file: PATH}}") from None


def _key_bytes(key: Any) -> int:
    """Return the size in bytes of an RSA block, or of a coordinate on a curve."""
    return int(key.key_size + 7) // 8


def _split_blocks(data: bytes, size: int) -> list[bytes]:
    return [data[offset : offset + size] for offset in range(0, len(data), size)]


def _aes_ctr(key: bytes, iv: bytes, data: bytes) -> bytes:
    return Cipher(algorithms.AES(key), modes.CTR(iv)).encryptor().update(data)
