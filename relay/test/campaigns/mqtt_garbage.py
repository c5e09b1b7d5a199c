"""Mutated MQTT 3.1.1 and 5 packets, to be sent after a valid login."""

from __future__ import annotations

import random
from typing import Final

from relay.dialects.mqtt import codec
from relay.test.campaigns.garbage_inputs import mutated
from relay.test.support.fixtures.mqtt import V3, V5, connect, publish

LEVELS: Final = (V3, V5)


def seeds(level: int) -> tuple[bytes, ...]:
    """Return at least one valid packet of each type that a client sends."""
    none = b"\0" if level == V5 else b""
    properties = {
        codec.PAYLOAD_FORMAT: 1,
        codec.EXPIRY: 5,
        codec.CONTENT_TYPE: "x",
        codec.RESPONSE_TOPIC: "r",
        codec.CORRELATION: b"c",
        codec.ALIAS: 3,
        codec.USER_PROPERTY: [("k", "v"), ("k", "w")],
    }
    few = {codec.ALIAS: 3}
    return (
        publish("g/room", b"hello", level=level),
        publish("g/room", b'{"a":[1]}', 1, 7, True, level=level),
        publish("g/room", b"x", 2, 8, level=level, properties=properties),
        publish("g", b"", 1, 9, level=level, properties=few),
        codec.packet(0x82, b"\0\x0a", none, codec.text("g/+/x"), b"\1", codec.text("g/#"), b"\2"),
        codec.packet(0x82, b"\0\x0b", none, codec.text("$share/a/g/#"), b"\0"),
        codec.packet(0xA2, b"\0\x0c", none, codec.text("g/#")),
        b"\x40\2\0\1",
        b"\x50\2\0\1",
        b"\x62\2\0\x08",
        b"\x70\2\0\1",
        b"\x40\4\0\1\x10\0",
        b"\xc0\0",
        b"\xe0\0",
        b"\xe0\x07\0\x05\x11\0\0\0\x0a",
        b"\xf0\x06\x19\x04\x15\0\1x",
        connect("again", level),
    )


def login(level: int, client: str) -> bytes:
    """Return a CONNECT packet for a persistent session with a will."""
    return connect(client, level, clean=False, will=("g/will", b"gone", 1, False))


def units(level: int, rng: random.Random, count: int) -> list[bytes]:
    """Return ``count`` packets, most of them mutated. Some of those keep a valid fixed header."""
    packets = []
    for _ in range(count):
        data = rng.choice(seeds(level))
        match rng.randrange(6):
            case 0:
                packets.append(data)
            case 1:
                packets.append(mutated(data, rng))
            case _:
                packets.append(codec.packet(data[0], mutated(data[2:], rng)))
    return packets
