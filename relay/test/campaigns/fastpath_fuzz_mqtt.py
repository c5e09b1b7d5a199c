"""The MQTT part of ``fastpath_fuzz``, which covers ``mqtt_read.c`` and ``mqtt_write.c``."""

from __future__ import annotations

from random import Random
from typing import Any

from relay.config import Config, Limits
from relay.dialects.mqtt import codec
from relay.dialects.mqtt.codec import Reader
from relay.dialects.mqtt.packets import PUBACK
from relay.dialects.mqtt.protocol import MqttProtocol
from relay.test.support.fixtures.mqtt import V3, V5, ack, connect, decode_server_packet, publish, subscribe, unsubscribe
from relay.test.support.models.fastpath_twins import Client, Side, Twins, slots_of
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


def adapter_state(side: Side) -> list[Any]:
    """Return the part of each MQTT connection's state that the C code changes."""
    packets = []
    for connection in side.core.gate.connections:
        mqtt = connection.peer.machine
        if isinstance(mqtt, MqttProtocol) and mqtt.level:
            state = mqtt._session_state
            window = {name: getattr(state.window, name) for name in slots_of(type(state.window)) if name != "_waiting"}
            packets.append(
                (
                    window,
                    state.last_request_seq,
                    mqtt._inbound._unacknowledged,
                    state.subscriptions.ready,
                    mqtt.framer.pieces,
                )
            )
    return packets


class Device(Client):
    """An MQTT client of both nodes. ``packets`` has what it has received."""

    def __init__(self, twins: Twins, level: int = V3, form: str = "joined mqtt", **options: Any) -> None:
        twins.both(lambda side: side.connect(form))
        super().__init__(twins, form, len(twins.clients))
        twins.clients.append(self)
        self.level = level
        self.packets: list[Any] = []
        self.write(connect(f"device{self.number}", level, **options))
        assert self.read()[0][0] == 0x20

    def write(self, *packets: bytes, step: int = 0) -> int:
        """Send packets in one read, and return how many were routed in Python on the compiled node."""
        compiled, pure = self.twins.sides
        before = compiled.routed
        self.feed(b"".join(packets), step)
        self.twins.agree()
        assert adapter_state(compiled) == adapter_state(pure)
        return compiled.routed - before

    def subscribe(self, topic: str, options: int = 0) -> None:
        self.write(subscribe(1, topic, options=options, level=self.level))
        self.read()

    def read(self) -> list[Any]:
        packets = self.packets
        self.packets = []
        return packets

    def hear(self, data: bytes) -> None:
        reader = Reader(data)
        while reader.at < reader.end:
            first = reader.read_integer(1)
            self.packets.append(decode_server_packet(first, Reader(reader.read_bytes(reader.length())), self.level))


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
            device.write(*(ack(PUBACK, packet.id) for packet in device.read() if getattr(packet, "qos", 0) == 1))
        elif choice < 0.45:
            action = random.choice(("pauseProducing", "resumeProducing", "resumeProducing"))
            for side in twins.sides:
                if producer := side.transports[device.number].producer:
                    getattr(producer, action)()
        elif choice < 0.5:
            twins.both(lambda side: side.core.store())
        elif choice < 0.6:
            fields = random.choice((None, {kinds.METADATA: {"a": "b"}}))
            ann.send(*[Message(kinds.PUBLISH, "room", b"x", seq=random.randrange(2), fields=fields)] * 2)
        else:
            packets = [
                publish(topic, random.choice(PAYLOADS), qos, random.randrange(1, 0x10000), level=level)
                for topic, qos in [(random.choice(TOPICS), random.choice((0, 0, 1, 1, 1, 2))) for _ in range(2)]
                for _ in range(random.randrange(4))
            ]
            device.write(*packets, step=random.choice((0, 0, 0, 300)))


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
        device.write(good, bytes(bad), good)
