"""The handshake of the secure channel, which establishes authenticated keys for connections without TLS.

``docs/reference/transport-protocols.md`` specifies the format. The handshake has three messages. All later data travels
in encrypted records (``relay.wire.secure_records``)::

    client                                                server
      hello  version, suites, ephemeral ───────────────▶
             ◀─────────────────────────────────────────── version, suite, ephemeral, {identity, signature}
      finish {nothing | identity, signature} ──────────▶
             ◀═══════════════ records ═════════════════▶

``{…}`` is encrypted and authenticated. Every signature and key depends on the whole transcript, so modifying a byte,
removing a suite or replaying a message results in keys that do not match.

- Ephemeral keys are X25519 (RFC 7748) and identities Ed25519 (RFC 8032). Keys come from HKDF-SHA256 (RFC 5869).
- The server's identity is pinned, or trusted on first use (``Trust``).
- A client may authenticate too. Its signature covers the server's identity, so it is valid for that server only.

This module generates no randomness: the caller supplies 32 fresh random bytes for each handshake.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from relay.errors import RemoteProtocolError, Unauthenticated

PREFACE: Final = b"\xd2RLS"
"""The bytes that a client sends at the start of a stream, before the handshake."""
VERSION: Final = 1
AES_256_GCM: Final = 1
CHACHA20_POLY1305: Final = 2
SUITES: Final[dict[int, type[AESGCM] | type[ChaCha20Poly1305]]] = {
    AES_256_GCM: AESGCM,
    CHACHA20_POLY1305: ChaCha20Poly1305,
}
"""The cipher suites by number, in order of preference."""
MESSAGE_BYTES_MAX: Final = 1024
"""The maximum size of a handshake message, including any future extensions."""

KEY_BYTES: Final = 32
IV_BYTES: Final = 12
TAG_BYTES: Final = 16
SIGNATURE_BYTES: Final = 64
PROOF_BYTES: Final = KEY_BYTES + SIGNATURE_BYTES
SERVER_HELLO_BYTES: Final = 2 + KEY_BYTES + PROOF_BYTES + TAG_BYTES
_ZERO_NONCE: Final = bytes(IV_BYTES)
"""The nonce for keys that encrypt only one message."""
_SERVER_PROOF: Final = b"relay secure channel 1: server\0"
_CLIENT_PROOF: Final = b"relay secure channel 1: client\0"

Suite = AESGCM | ChaCha20Poly1305
Trust = Callable[[bytes], bool]
"""A callback that returns whether a server identity (a 32-byte Ed25519 public key) is the expected one."""


class WrongIdentity(Unauthenticated):
    """The peer authenticated with an unexpected identity, which may indicate a man-in-the-middle attack."""


class ChannelKeys(msgspec.Struct, frozen=True):
    """The result of a handshake. ``peer`` is the other side's identity, or b'' for an anonymous client."""

    suite: int
    sending: bytes
    receiving: bytes
    peer: bytes


def fingerprint(identity: bytes) -> str:
    """Return an identity's fingerprint in OpenSSH's format: ``SHA256:`` and 43 characters."""
    return "SHA256:" + base64.b64encode(hashlib.sha256(identity).digest()).decode().rstrip("=")


def public_identity(private: bytes) -> bytes:
    """Return the identity (public key) for a 32-byte private key."""
    return Ed25519PrivateKey.from_private_bytes(private).public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)


def private_identity(key: Ed25519PrivateKey) -> bytes:
    """Return the raw 32 bytes of a private key, as this module's functions expect them."""
    return key.private_bytes(Encoding.Raw, PrivateFormat.Raw, NoEncryption())


def expand(secret: bytes, label: bytes, length: int) -> bytes:
    """Derive a key with HKDF-Expand and SHA-256 (RFC 5869 section 2.3). ``secret`` must be uniformly random."""
    return HKDFExpand(SHA256(), length, b"relay secure channel 1: " + label).derive(secret)


def ephemeral_public(private: bytes) -> bytes:
    """Return the 32-byte X25519 public key for an ephemeral private key."""
    return X25519PrivateKey.from_private_bytes(private).public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)


def agree(private: bytes, public: bytes, salt: bytes) -> bytes:
    """Derive the shared secret: X25519, then HKDF-Extract (RFC 5869 section 2.2) with ``salt``.

    Raises ``RemoteProtocolError`` for a low-order point, which would make the secret predictable.
    """
    try:
        shared = X25519PrivateKey.from_private_bytes(private).exchange(X25519PublicKey.from_public_bytes(public))
    except ValueError:
        raise RemoteProtocolError("secure channel: invalid ephemeral key") from None
    return hmac.digest(salt, shared, "sha256")


class _KeySchedule:
    """The key schedule: tracks the transcript hash, and derives keys from it and the shared secret."""

    __slots__ = ("secret", "suite", "transcript")

    def __init__(self, suite: int, private: bytes, public: bytes, hello: bytes, answer: bytes) -> None:
        self.suite = suite
        self.transcript = hashlib.sha256(len(hello).to_bytes(2) + hello + answer).digest()
        self.secret = agree(private, public, self.transcript)

    def seal(self, label: bytes, plain: bytes) -> bytes:
        """Encrypt ``plain`` with a single-use key bound to the transcript, and add the result to the transcript."""
        sealed = self._cipher(label).encrypt(_ZERO_NONCE, plain, self.transcript)
        self._add_to_transcript(sealed)
        return sealed

    def open(self, label: bytes, sealed: bytes) -> bytes:
        """Decrypt a handshake message and add it to the transcript. Raises ``RemoteProtocolError``."""
        try:
            plain = self._cipher(label).decrypt(_ZERO_NONCE, sealed, self.transcript)
        except InvalidTag:
            raise RemoteProtocolError("secure channel: the handshake was modified in transit") from None
        self._add_to_transcript(sealed)
        return plain

    def _cipher(self, label: bytes) -> Suite:
        return SUITES[self.suite](expand(self.secret, label + self.transcript, KEY_BYTES))

    def _add_to_transcript(self, sealed: bytes) -> None:
        self.transcript = hashlib.sha256(self.transcript + sealed).digest()

    def record_secret(self, label: bytes) -> bytes:
        """Derive the initial record secret for one direction."""
        return expand(self.secret, label + self.transcript, KEY_BYTES)


def _sign_identity(private: bytes, context: bytes, transcript: bytes) -> bytes:
    key = Ed25519PrivateKey.from_private_bytes(private)
    return public_identity(private) + key.sign(context + transcript)


def _verify_identity(proof: bytes, context: bytes, transcript: bytes) -> bytes:
    """Verify an identity and its signature, and return the identity. Raises ``RemoteProtocolError``."""
    identity = proof[:KEY_BYTES]
    signature = proof[KEY_BYTES:]
    try:
        Ed25519PublicKey.from_public_bytes(identity).verify(signature, context + transcript)
    except InvalidSignature, ValueError:
        raise RemoteProtocolError("secure channel: invalid identity signature") from None
    return identity


class ClientHandshake:
    """The client side of the handshake. Send ``hello``, then pass the reply to ``receive``, which sets ``keys``.

    Args:
        ephemeral: 32 fresh random bytes.
        trust: Decides whether to accept the server's identity.
        private: The client's private identity key, or b'' to stay anonymous.
    """

    __slots__ = ("_ephemeral", "_private_key", "_suites", "_trust", "hello", "keys")

    def __init__(
        self, ephemeral: bytes, trust: Trust, private: bytes = b"", suites: Sequence[int] = tuple(SUITES)
    ) -> None:
        self._ephemeral = ephemeral
        self._trust = trust
        self._private_key = private
        self._suites = suites
        self.hello = bytes((VERSION, len(suites), *suites)) + ephemeral_public(ephemeral)
        self.keys: ChannelKeys | None = None

    def receive(self, answer: bytes) -> bytes:
        """Process the server's reply and return the final message.

        Raises ``RemoteProtocolError`` or ``WrongIdentity``.
        """
        if len(answer) != SERVER_HELLO_BYTES:
            raise RemoteProtocolError(f"secure channel: an answer of {len(answer)} bytes")
        version, suite = answer[:2]
        if version != VERSION or suite not in self._suites:
            raise RemoteProtocolError(f"secure channel: version {version} and suite {suite} were not offered")

        cleartext_end = 2 + KEY_BYTES
        schedule = _KeySchedule(suite, self._ephemeral, answer[2:cleartext_end], self.hello, answer[:cleartext_end])
        transcript = schedule.transcript
        server_proof = schedule.open(b"server proof", answer[cleartext_end:])
        peer = _verify_identity(server_proof, _SERVER_PROOF, transcript)
        if not self._trust(peer):
            raise WrongIdentity(f"the server's key is {fingerprint(peer)}, which is not the one expected")

        proof = _sign_identity(self._private_key, _CLIENT_PROOF, schedule.transcript) if self._private_key else b""
        finish = schedule.seal(b"client proof", proof)
        self.keys = ChannelKeys(
            suite=suite,
            sending=schedule.record_secret(b"client records"),
            receiving=schedule.record_secret(b"server records"),
            peer=peer,
        )
        return finish


class ServerHandshake:
    """The server side of the handshake. Pass the client's hello to ``receive`` and its final message to ``finish``.

    Args:
        private: The server's 32-byte private identity key.
        ephemeral: 32 fresh random bytes.
        suites: The accepted cipher suites, in order of preference.
    """

    __slots__ = ("_ephemeral", "_private_key", "_schedule", "_suites")

    def __init__(self, private: bytes, ephemeral: bytes, suites: Sequence[int] = tuple(SUITES)) -> None:
        self._private_key = private
        self._ephemeral = ephemeral
        self._suites = suites
        self._schedule: _KeySchedule | None = None

    def receive(self, hello: bytes) -> bytes:
        """Return the reply to a client's hello. Raises ``RemoteProtocolError``."""
        if not 2 <= len(hello) <= MESSAGE_BYTES_MAX or hello[0] < VERSION:
            raise RemoteProtocolError("secure channel: invalid hello or unsupported version")
        key_start = 2 + hello[1]
        offered = hello[2:key_start]
        public = hello[key_start : key_start + KEY_BYTES]
        if len(public) != KEY_BYTES:
            raise RemoteProtocolError("secure channel: a hello without its key")
        suite = next((candidate for candidate in self._suites if candidate in offered), 0)
        if not suite:
            raise RemoteProtocolError("secure channel: none of the client's cipher suites is supported")

        cleartext = bytes((VERSION, suite)) + ephemeral_public(self._ephemeral)
        schedule = self._schedule = _KeySchedule(suite, self._ephemeral, public, hello, cleartext)
        proof = _sign_identity(self._private_key, _SERVER_PROOF, schedule.transcript)
        return cleartext + schedule.seal(b"server proof", proof)

    def finish(self, message: bytes) -> ChannelKeys:
        """Verify the client's final message and return the keys. Raises ``RemoteProtocolError``."""
        schedule = self._schedule
        assert schedule is not None
        transcript = schedule.transcript
        proof = schedule.open(b"client proof", message)
        if proof and len(proof) != PROOF_BYTES:
            raise RemoteProtocolError(f"secure channel: an identity signature of {len(proof)} bytes")
        peer = _verify_identity(proof, _CLIENT_PROOF, transcript) if proof else b""
        return ChannelKeys(
            suite=schedule.suite,
            sending=schedule.record_secret(b"server records"),
            receiving=schedule.record_secret(b"client records"),
            peer=peer,
        )
