"""Sample frames and encryption keys of the due protocol."""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from relay.config.due import DueEncryptor

HELLO = bytes.fromhex("00000010 00 0001 0001 68656c6c6f20776f726c64")
EMPTY = bytes.fromhex("00000005 00 0002 0000")
SHORT = bytes.fromhex("00000003 00 0001")
HEARTBEAT = bytes.fromhex("00000001 80")


def pem(key):
    return key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()).decode()


def frame(payload, route=1, seq=5):
    return (5 + len(payload)).to_bytes(4) + b"\0" + route.to_bytes(2) + seq.to_bytes(2) + payload


P256 = pem(ec.derive_private_key(7, ec.SECP256R1())).replace("EC PRIVATE", "ECDSA PRIVATE")  # as due labels it
ECC = DueEncryptor(kind="ecc", private_key=P256)
