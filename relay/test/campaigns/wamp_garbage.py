"""Mutated WAMP RawSocket messages in each serialization, to be sent after a valid login."""

from __future__ import annotations

import random
from typing import Any, Final

from relay.dialects.wamp import serializers
from relay.dialects.wamp.serializers import Serializer
from relay.test.campaigns.garbage_inputs import mutated

FORMS: Final[dict[int, Serializer]] = {1: serializers.JSON, 2: serializers.MSGPACK, 3: serializers.CBOR}
HELLO: Final = [1, "realm1", {"agent": "x", "roles": {"callee": {"features": {"call_canceling": True}}}}]
SEEDS: Final[tuple[list[Any], ...]] = (
    [16, 1, {"acknowledge": True, "exclude_me": False, "exclude": [5]}, "g.room", [1, "é", None], {"a": {"b": [1.5]}}],
    [16, 2, {"disclose_me": True, "retain": True}, "g.room"],
    [32, 3, {"match": "prefix", "get_retained": True}, "g."],
    [32, 4, {"match": "wildcard"}, "g..x"],
    [32, 5, {}, "g.room"],
    [34, 6, 7109197997636582],
    [64, 7, {"match": "exact", "invoke": "roundrobin"}, "g.proc"],
    [66, 8, 5],
    [49, 9, {"mode": "kill"}],
    [48, 9, {"timeout": 50, "receive_progress": True}, "g.proc", [1], {"k": 2}],
    [70, 1, {"progress": True}, [1]],
    [8, 68, 1, {}, "com.err", [1], {"k": 2}],
    [48, 10, {}, "wamp.session.add_testament", ["g.room", [1], {}]],
    [48, 11, {}, "wamp.subscription.get_events", [5, 10], {"reverse": True}],
    [48, 12, {}, "wamp.session.list", [[]]],
    [48, 13, {}, "wamp.registration.match", ["g.proc"]],
    [6, {}, "wamp.close.normal"],
)


def frame(payload: bytes) -> bytes:
    """One of RawSocket."""
    return b"\0" + (len(payload) % 2**24).to_bytes(3) + payload


def login(form: int) -> bytes:
    """Handshake and hello."""
    return bytes((0x7F, 0xF0 | form, 0, 0)) + frame(FORMS[form].write(HELLO))


def units(form: int, rng: random.Random, count: int) -> list[bytes]:
    """Frames whose messages are mostly broken, and some that are broken themselves."""
    frames = []
    for _ in range(count):
        data = FORMS[form].write(rng.choice(SEEDS))
        match rng.randrange(8):
            case 0:
                frames.append(frame(data))
            case 1:
                frames.append(mutated(frame(data), rng))
            case _:
                frames.append(frame(mutated(data, rng)))
    return frames
