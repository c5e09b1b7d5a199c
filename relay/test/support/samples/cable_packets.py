"""Sample Cable packets."""

from __future__ import annotations

from relay.compat.cable.protocol import packets

CONNECT = bytes.fromhex("000a 01 0131 0132 03746f6b 00")
ACCEPTED, AUTH_FAILED = bytes.fromhex("1002 0000"), bytes.fromhex("1002 0100")
PING, PONG, PING_UDP = bytes.fromhex("500100"), bytes.fromhex("600100"), bytes.fromhex("5004 01030132")
HELLO = bytes.fromhex("200d 0000") + b"hello world"
TO_USER, TO_CHANNEL = bytes.fromhex("2008 00 01 01027537 6869"), bytes.fromhex("2008 01 01 02026331 6869")
LARGE = bytes.fromhex("240400 0000") + bytes(1022)
REQUEST = bytes.fromhex("3008 0000 0474657374 00")
OK, NOT_FOUND = bytes.fromhex("4004 0000 c8 00"), bytes.fromhex("4004 0000 64 00")
NORMAL, KICKED, DUPLICATE, INVALID = (bytes((0x70, 2, code, 0)) for code in (0, 1, 8, 6))


def connect(user: str, client: str = "c") -> bytes:
    """Its packet."""
    return packets.encode_packet(
        packets.CONNECT, b"\x01%b%b\0\0" % (packets.encode_text(user), packets.encode_text(client))
    )
