"""Kills a node while MQTT messages are in flight, and checks that none is lost and no QoS 2 message is duplicated.

    python -m relay.test.campaigns.mqtt_crash --rounds 50 [--seed 1] [--json]

One device publishes numbers with QoS 1 and 2, a few at a time, and another subscribes. Both use persistent sessions and
retransmit after a reconnect as MQTT requires. Each round kills the node with SIGKILL at a random moment and restarts
it. Every number must arrive, and those with QoS 2 must arrive once and in order.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import sys
import time
from collections import Counter
from contextlib import suppress
from typing import Any, Final

from relay.dialects.mqtt import codec
from relay.dialects.mqtt.codec import Reader
from relay.dialects.mqtt.framing import PacketFramer
from relay.test.support.fixtures.mqtt import V3, connect, packet_in, publish
from relay.test.support.servers.node_process import NodeProcess, run_campaign

UNDER_WAY: Final = 20
LOAD_S: Final = (0.02, 0.4)
END_S: Final = 30.0
TOPIC: Final = "crash/t"
CONFIG: Final[dict[str, Any]] = {"log": {"level": "warn"}}


class Device:
    """A client that keeps its side of a session. ``got``: what came, each delivery once by the rules of its QoS."""

    def __init__(self, name: str, port: int, filter_: str = "") -> None:
        self.name = name
        self.port = port
        self.filter = filter_
        self.out: dict[int, bytes] = {}
        """By packet id, in order: what has to be sent again."""
        self.taken: set[int] = set()
        self.got: list[tuple[int, int]] = []
        self.absent = 0
        self.room = asyncio.Event()
        self._writer: asyncio.StreamWriter | None = None
        self._id = 0

    async def run(self) -> None:
        """Connect, again and again."""
        known = False
        while True:
            with suppress(OSError, EOFError):
                reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
                writer.write(connect(self.name, V3, clean=False))
                answer = await reader.readexactly(4)
                assert answer[3] == 0, answer
                self.absent += known and not answer[2]
                if self.filter and not known:
                    writer.write(codec.packet(0x82, b"\xff\xff", codec.text(self.filter), b"\2"))
                known = True
                for packet in self.out.values():
                    writer.write(packet)
                self._writer = writer  # what is new comes behind
                await self._read(reader)
            self._writer = None
            await asyncio.sleep(0.02)

    async def publish(self, number: int, qos: int) -> None:
        """Send it when there is room."""
        while len(self.out) >= UNDER_WAY:
            self.room.clear()
            await self.room.wait()
        self._id = self._id % 60_000 + 1
        body = b"%d" % number
        self.out[self._id] = publish(TOPIC, body, qos, self._id, again=True)
        if self._writer is not None:
            self._writer.write(publish(TOPIC, body, qos, self._id))

    async def _read(self, reader: asyncio.StreamReader) -> None:
        frames = PacketFramer()
        while data := await reader.read(65_536):
            frames.feed(data)
            while (found := frames.next(codec.LENGTH_MAX)) is not None:
                first, start, end = found
                self._handle(first, packet_in(first, Reader(frames.data, start, end), V3))

    def _handle(self, first: int, packet: Any) -> None:
        assert self._writer is not None
        if first & 0xF0 == 0x30:
            if packet.qos < 2 or packet.id not in self.taken:
                self.got.append((int(packet.payload), packet.qos))
            if packet.qos == 2:
                self.taken.add(packet.id)
            if packet.qos:
                self._writer.write(bytes((0x50 if packet.qos == 2 else 0x40, 2)) + packet.id.to_bytes(2))
        elif first in (0x40, 0x70):
            self.out.pop(packet[1], None)
            self.room.set()
        elif first == 0x50:
            self.out[packet[1]] = release = b"\x62\x02" + packet[1].to_bytes(2)
            self._writer.write(release)
        elif first == 0x62:
            self.taken.discard(packet[1])
            self._writer.write(b"\x70\x02" + packet[1].to_bytes(2))


async def campaign(node: NodeProcess, rounds: int, rng: random.Random) -> dict[str, Any]:
    """Numbers until the node has been killed so often; what came of it."""
    receiver, sender = Device("receiver", node.stream, "crash/#"), Device("sender", node.stream)
    running = [asyncio.create_task(receiver.run())]
    await asyncio.sleep(0.5)
    running.append(asyncio.create_task(sender.run()))
    sent = 0

    async def load() -> None:
        nonlocal sent
        while True:
            await sender.publish(sent, 1 + sent % 2)
            sent += 1
            if not sent % 7:
                await asyncio.sleep(0)

    for _ in range(rounds):
        publishing = asyncio.create_task(load())
        await asyncio.sleep(rng.uniform(*LOAD_S))
        node.signal(signal.SIGKILL)
        publishing.cancel()
        assert node.process is not None
        await asyncio.to_thread(node.process.wait)
        await asyncio.to_thread(node.start)
    deadline = time.monotonic() + END_S
    while time.monotonic() < deadline and (  # noqa: ASYNC110 - two devices, and no hurry
        sender.out or len({number for number, _ in receiver.got}) < sent
    ):
        await asyncio.sleep(0.05)
    for each in running:
        each.cancel()
    counts = Counter(number for number, _ in receiver.got)
    lost = [number for number in range(sent) if not counts[number]]
    twice = [number for number, qos in receiver.got if qos == 2 and counts[number] > 1]
    exact = [number for number, qos in receiver.got if qos == 2]
    figures = {
        "killed": rounds, "sent": sent, "lost": len(lost), "again_qos_1": sum(counts.values()) - len(counts),
        "twice_qos_2": len(twice), "in_order_qos_2": exact == sorted(exact),
        "sessions_lost": receiver.absent + sender.absent,
    }  # fmt: skip
    wrong = lost or twice or figures["sessions_lost"] or exact != sorted(exact)
    return figures | {"ok": not wrong and sent > rounds}


def main() -> int:
    """The command."""
    parser = argparse.ArgumentParser(prog="python -m relay.test.campaigns.mqtt_crash")
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    node = NodeProcess(CONFIG)
    chance = random.Random(options.seed)
    return run_campaign(node, lambda: asyncio.run(campaign(node, options.rounds, chance)), options.json)


if __name__ == "__main__":
    sys.exit(main())
