"""A client for the Janus gateway, which carries protobuf packets in Fabrica's frames.

Each side's first pack is the unencrypted handshake: an X25519 key, signed with Ed25519. The shared secret is the
AES-256-GCM key for all later packs (nonce, ciphertext, tag). The client numbers its packets in ``index``.
"""

from __future__ import annotations

import base64
import os
import time
import zlib
from typing import Final

import attrs
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from relay.test.interop.compat.fabrica import Fabrica, Packet
from relay.test.interop.compat.fields import fields_of, protobuf
from relay.test.interop.compat.pipes import Pipe

SYSTEM: Final = 1
HANDSHAKE, HEARTBEAT, UNEXPECTED, LOGOUT = 1, 2, 3, 4
NUMBERS: Final = {
    2: "data_version",
    3: "obj",
    4: "mod",
    5: "seq",
    7: "index",
    8: "conn_id",
    9: "frag_id",
    10: "frag_count",
    11: "frag_index",
}
DATA, COMPRESS = 1, 20
COMPRESS_FROM_BYTES: Final = 10_240
SKEW_S_MAX: Final = 5


def pack(packet: Packet) -> bytes:
    compress = len(packet.data) >= COMPRESS_FROM_BYTES
    numbers = {number: getattr(packet, name) for number, name in NUMBERS.items()}
    return protobuf({DATA: zlib.compress(packet.data, 1) if compress else packet.data, **numbers, COMPRESS: compress})


def unpack(data: bytes) -> Packet:
    numbers, strings = fields_of(data)
    body = zlib.decompress(strings[DATA]) if numbers.get(COMPRESS) else strings.get(DATA, b"")
    return Packet(data=body, **{name: numbers.get(number, 0) for number, name in NUMBERS.items()})


def seal(key: bytes, plain: bytes, nonce: bytes = b"") -> bytes:
    """Encrypt a pack or a token."""
    nonce = nonce or os.urandom(12)
    return nonce + AESGCM(key).encrypt(nonce, plain, None)


def token_for(key: bytes, account: int, timeout: int, nonce: bytes = b"") -> bytes:
    """Return the token that the account service would issue for server 1."""
    return base64.urlsafe_b64encode(seal(key, protobuf({3: account, 4: 1, 5: timeout}), nonce))


def greeting(secret: X25519PrivateKey, signer: Ed25519PrivateKey, token: bytes, now: int) -> Packet:
    """Return the client's handshake packet for server 1."""
    public = secret.public_key().public_bytes_raw()
    return Packet(SYSTEM, HANDSHAKE, data=protobuf({1: public, 2: signer.sign(public), 3: token, 4: 1, 5: now}))


def is_since(timestamp_s: float, since_s: float) -> bool:
    """Return whether a server timestamp is between ``since_s`` and now, within the skew that Janus allows."""
    return since_s - SKEW_S_MAX <= timestamp_s <= time.time() + SKEW_S_MAX


class Janus(Fabrica):
    """A Janus client. ``server`` is the server's public signing key, or None if it does not encrypt."""

    def __init__(self, pipe: Pipe, signer: Ed25519PrivateKey, server: Ed25519PublicKey | None) -> None:
        super().__init__(pipe)
        self.signer = signer
        self.server = server
        self.key = b""
        self.index = 0

    async def shake_hands(self, token: bytes, skew_s: int = 0) -> None:
        """Log in. Raises ``EOFError`` when the server refuses."""
        secret = X25519PrivateKey.generate()
        now = int(time.time())
        reply = await self.request(greeting(secret, self.signer, token, now + skew_s))
        numbers, strings = fields_of(reply.data)
        assert is_since(numbers[3], now) and numbers[5] == 1, numbers
        self.index = numbers[5]
        if self.server is None:
            assert strings == {1: bytes(32)}, strings
        else:
            self.server.verify(strings[2], strings[1])
            self.key = secret.exchange(X25519PublicKey.from_public_bytes(strings[1]))

    async def send(self, packet: Packet) -> None:
        plain = pack(attrs.evolve(packet, index=self.index))
        self.index += 1
        await self.send_pack(seal(self.key, plain) if self.key else plain)

    async def receive(self) -> Packet:
        data = await self.receive_pack()
        return unpack(AESGCM(self.key).decrypt(data[:12], data[12:], None) if self.key else data)
