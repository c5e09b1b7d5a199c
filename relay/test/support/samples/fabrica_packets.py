"""Sample Fabrica packets and their keys."""

from __future__ import annotations

import base64

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from relay.compat.fabrica.protocol import packets
from relay.compat.fabrica.protocol.keys import encrypt
from relay.compat.fabrica.protocol.packets import Packet
from relay.config.fabrica import Janus

REST = b'"data_version":0,"conn_id":0,"frag_id":0,"frag_count":0,"frag_index":0}'
NOW = 1_900_000_000
TOKEN = b"BQUFBQUFBQUFBQUF8Uzi5lZ7cfBTjOjgwYgMRi2FymDtsXzzwzA="
CLIENT_SIGNS, SERVER_SIGNS = (Ed25519PrivateKey.from_private_bytes(bytes([each]) * 32) for each in (3, 4))
KEYS = Janus(client_key=CLIENT_SIGNS.public_key().public_bytes_raw().hex(), server_key="04" * 32)
SHARED = AESGCM(bytes.fromhex("2ed76ab549b1e73c031eb49c9448f0798aea81b698279a0c3dc3e49fbfc4b953"))
HANDSHAKE = bytes.fromhex(
    "000000a9 0aa201 0a20 a4e09292b651c278b9772c569f5fa9bb13d906b46ab68c9df9dc2b4409f8a209 1240"
    "1e05439a5ff9ff5a9ab5aa3c0fd390437bf6608c9e38571d0be976676ae576f9"
    f"8aad9b05558590df13ca975f1a5aa7695a7bc50cc8ff3d1aafa2d63e95cc0d09 1a34 {TOKEN.hex()} 2001 2880e6fe8907 2001 2801"
)
HEARTBEAT = bytes.fromhex(
    "0000002a 060606060606060606060606 e55202c8794ed3aa7e5c84fb213388b40a9d6e4aeff6bc09366249e2ac37"
)


def framed(pack: bytes) -> bytes:
    """Behind its length."""
    return len(pack).to_bytes(4) + pack


def secret(packet: Packet) -> bytes:
    """Sealed by the key of the vectors."""
    return framed(encrypt(SHARED, bytes(12), packets.to_protobuf(packet)))


def example(mod: int, index: int, data: bytes) -> bytes:
    """As the library's examples write a packet."""
    return framed(b'{"mod":%d,"seq":0,"obj":1,"index":%d,"data":"%b",%b' % (mod, index, base64.b64encode(data), REST))
