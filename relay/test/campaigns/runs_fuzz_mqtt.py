"""The MQTT part of ``runs_fuzz``."""

from __future__ import annotations

from random import Random
from typing import Any

from relay.config import Config, Limits
from relay.dialects.mqtt import codec
from relay.dialects.mqtt.packets import PUBACK
from relay.test.support.fixtures.mqtt import V3, V5, ack, publish, subscribe, unsubscribe
from relay.test.support.models.twins import Client, Device, Side, Twins
from relay.wire import kinds
from relay.wire.message import Message

PAYLOADS = (
    b"",
    b"text",
    "gr\xfc\xdf".encode(),
    b"\xff",
    b"a\0",
    b'{"a": [1, 2]} ',
    b"[]",
    b"[",
    b"{} x",
    b'["\xff"]',
    b"1",
    b" {}",
    b"[" * 40 + b"]" * 40,
    b"x" * 119,
    b"x" * 200,
    b"x" * 5000,
    b"x" * 17_000,
)
TOPICS = ("room", "room", "room", "a/b", "a/b.c", "gr\xfc\xdf", "quiet", "kept", "safe", "last", "lossy", "$x", "a/+")
FILTERS = ("room", "a/#", "#", "+", "quiet", "safe", "$share/g/a/b")


def run_randomly(twins: Twins, ann: Client, random: Random) -> None:
    """Send random valid traffic between MQTT devices and ``ann``, comparing the nodes after every read."""
    kinds_of_client: list[dict[str, Any]] = [
        {},
        {"form": "mqtt"},
        {"level": V5},
        {"clean": False},
        {"level": V5, "properties": {codec.RECEIVE_MAX: 3}},
        {"level": V5, "properties": {codec.PACKET_MAX: 210}},
    ]
    devices = [Device(twins, **kind) for kind in kinds_of_client]
    ann.send(Message(kinds.SUBSCRIBE, random.choice(("room", "a.*")), b"{}", kinds.JSON, 0, 1))
    for _ in range(120):
        device = random.choice(devices)
        choice = random.random()
        level = device.level
        if choice < 0.15:
            options = random.randrange(3) | (random.choice((0, 0, 4, 8)) if level == V5 else 0)
            topic = random.choice(FILTERS[: random.choice((-1, -1, -1, len(FILTERS)))])
            device.write(subscribe(1, topic, options=options & 3 if "$" in topic else options, level=level))
        elif choice < 0.2:
            device.write(unsubscribe(1, random.choice(FILTERS), level=level))
        elif choice < 0.4:
            device.write(*(ack(PUBACK, packet.id) for packet in device.take() if getattr(packet, "qos", 0) == 1))
        elif choice < 0.45:
            device.pause(random.random() < 0.33)
        elif choice < 0.5:
            twins.both(Side.store)
        elif choice < 0.6:
            fields = random.choice((None, {kinds.METADATA: {"a": "b"}}))
            ann.send(*[Message(kinds.PUBLISH, "room", b"x", seq=random.randrange(2), fields=fields)] * 2)
        else:
            packets = [*publications(random, level), *publications(random, level)]
            device.write(*packets, step=random.choice((0, 0, 0, 300)))


def publications(random: Random, level: int) -> list[bytes]:
    """Return some packets with the same topic and QoS. Usually, their payloads are of the same kind too."""
    topic = random.choice(TOPICS)
    qos = random.choice((0, 0, 1, 1, 1, 2))
    payloads = random.sample(PAYLOADS, random.choice((1, 1, 2)))
    id_max = random.choice((5, 0xFFFF))
    return [
        publish(topic, random.choice(payloads), qos, random.randint(1, id_max), level=level)
        for _ in range(random.choice((0, 1, 2, 3, 3, 12)))
    ]


def agree(seed: int) -> None:
    """Compare the nodes under valid traffic, and then under packets that each have one byte changed."""
    random = Random(seed)
    twins = Twins(Config(limits=Limits(frames_per_s_max=seed % 3 * 300)))
    run_randomly(twins, twins.client(random.choice(("tcp", "browser")), "ann"), random)
    for _ in range(10):
        device = Device(twins, random.choice((V3, V5)))
        good = publish("room", random.choice(PAYLOADS), random.randrange(2), 1, level=device.level)
        bad = bytearray(random.choice((good, good, ack(PUBACK, 1))))
        bad[random.randrange(min(len(bad), 16))] ^= random.randrange(1, 256)
        device.write(good, good, bytes(bad), good)
