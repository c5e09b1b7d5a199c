"""Starts a node and sends it malformed WAMP, MQTT and Centrifuge packets after a valid login.

    python -m relay.test.campaigns.dialect_garbage [--packets 1000000] [--dialects wamp,mqtt,centrifuge]
        [--seed 1] [--json]

The packets are mutations of valid ones. Most still parse but make no sense; one that does not parse ends its
connection. Meanwhile two well-behaved clients publish, subscribe and call, and must lose nothing. ``--packets`` applies
to each protocol, and counts only packets that the node has read. A million of each take about 25 minutes on two cores:
5 for WAMP, 4 for MQTT and 15 for Centrifuge.

A node may store a lot for disconnected clients. Its limits are set low enough to be reached in the first tenth of the
run, so any later growth is a leak.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from relay.client.aio import connect
from relay.compat.centrifuge.protocol import commands, protobuf
from relay.dialects.mqtt import packets
from relay.dialects.mqtt.codec import Reader
from relay.dialects.mqtt.codes import PROTOCOL, MqttProtocolError
from relay.dialects.mqtt.framing import PacketFramer
from relay.dialects.mqtt.topics import name_of
from relay.dialects.wamp import messages
from relay.errors import Denied, RelayError
from relay.test.campaigns import mqtt_garbage, wamp_garbage
from relay.test.campaigns.garbage_inputs import mutated
from relay.test.support.fixtures.listener import MASK, request_head
from relay.test.support.samples.centrifuge_commands import SEEDS as COMMANDS
from relay.test.support.samples.centrifuge_commands import lines
from relay.test.support.samples.centrifuge_protobuf import encoded
from relay.test.support.servers.node_process import NodeProcess, run_campaign
from relay.wire.websocket import BINARY, TEXT, client_frame

WORKERS: Final = 12
BATCH: Final = 200
"""The maximum number of packets per connection."""
REFUSED: Final = 0.02
"""The fraction of unparsable packets that is sent. It is small because each one costs a connection."""
TRIES: Final = 8
"""The number of smaller mutations to try after an unparsable one, to find a packet that parses."""
CLIENTS: Final = 20
"""The number of MQTT client IDs. Their sessions persist between connections."""
GROWTH_MAX: Final = 64_000_000
"""The node's permitted memory growth in bytes, from the first tenth of the run to its end."""
CONFIG: Final[dict[str, Any]] = {
    "log": {"level": "warn"},
    "timing": {"drain_s": 0.2, "resume_window_s": 1},
    "channels": [{"pattern": "g.kept.**", "history": {}}],
    "stored_sessions": {"session_bytes_max": 20_000},
    "limits": {"subscriptions_max": 20},
    "last_values": {"values_max": 20},
}

Conversation = tuple[bytes, int, Iterator[bytes]]
"""A login, the number of responses to wait for, and an endless supply of packets."""


def _taken(parse: Callable[[bytes], object], data: bytes) -> bool:
    """Return False if the parser rejects ``data``. Unexpected exceptions count as True, so that the node logs them."""
    try:
        parse(data)
    except RelayError:
        return False
    except Exception:  # noqa: BLE001 - see the docstring
        return True
    return True


def _injured(
    seed: Callable[[], bytes], parse: Callable[[bytes], object], rng: random.Random
) -> Iterator[tuple[bytes, bool]]:
    """Yield mutated packets, each with whether the connection will survive it."""
    while True:
        data = mutated(seed(), rng)
        if _taken(parse, data):
            yield data, True
            continue
        if rng.random() < REFUSED:
            yield data, False
        for _ in range(TRIES):
            changed = bytearray(seed())
            for _ in range(rng.randint(1, 2)):
                changed[rng.randrange(len(changed))] = rng.choice(b"0159aZ.*#$/ {\x00\x01\x7f\x80\xff")
            data = bytes(changed)
            if _taken(parse, data):
                yield data, True
                break


class Wamp:
    """Generates WAMP RawSocket packets in one of the three serializers."""

    def __init__(self, rng: random.Random) -> None:
        form = rng.randint(1, 3)
        self.login = wamp_garbage.login(form)
        self.frame = wamp_garbage.frame
        encoding = wamp_garbage.FORMS[form]

        def parse(data: bytes) -> None:
            message = encoding.read(data)
            if isinstance(message, messages.Hello | messages.Goodbye | messages.Abort | messages.Authenticate):
                raise MqttProtocolError(PROTOCOL, "it ends the session")
            if hasattr(message, "args"):
                encoding.body(message.args, message.kwargs)

        self.units = _injured(lambda: encoding.write(rng.choice(wamp_garbage.SEEDS)), parse, rng)


class Mqtt:
    """Generates packets in one of the two MQTT versions."""

    def __init__(self, rng: random.Random) -> None:
        level = rng.choice(mqtt_garbage.LEVELS)
        self.login = mqtt_garbage.login(level, f"garbage{rng.randrange(CLIENTS)}")
        seeds = mqtt_garbage.seeds(level)[:-3]

        def parse(data: bytes) -> None:
            frames = PacketFramer()
            frames.feed(data)
            frame = frames.next(10_000)
            if frame is None or frame[2] != len(data):
                raise MqttProtocolError(PROTOCOL, "more, or less, than a packet")
            packet = packets.read(frame[0], Reader(frames.data, frame[1], frame[2]), level)
            if isinstance(packet, packets.Publish) and packet.topic and (level != packets.V5 or not packet.qos):
                with suppress(Denied):
                    name_of(packet.topic)  # An invalid topic closes the connection, unless a reason code reports it.

        self.units = _injured(lambda: rng.choice(seeds), parse, rng)

    @staticmethod
    def frame(data: bytes) -> bytes:
        """Return ``data`` unchanged, because MQTT packets need no further framing."""
        return data


class Centrifuge:
    """Generates Centrifuge commands for a WebSocket, in JSON or protobuf."""

    def __init__(self, rng: random.Random) -> None:
        binary = rng.random() < 0.5
        subprotocol = "centrifuge-protobuf" if binary else "centrifuge-json"
        self.login = request_head("/connection/websocket", subprotocol, {"Host": "127.0.0.1"})
        self._opcode = BINARY if binary else TEXT
        write, read = (encoded, protobuf.read) if binary else (lines, commands.read)
        self.first = self.frame(write({"id": 1, "connect": {}}))
        self.units = _injured(lambda: write(rng.choice(COMMANDS)), lambda data: list(read(data, 10)), rng)

    def frame(self, data: bytes) -> bytes:
        """Wrap ``data`` in a WebSocket frame."""
        return client_frame(self._opcode, data, MASK)


DIALECTS: Final[dict[str, Any]] = {"wamp": Wamp, "mqtt": Mqtt, "centrifuge": Centrifuge}


class Campaign:
    """Sends the malformed packets of one protocol.

    Attributes:
        sent: The number of packets that the node has read.
        refused: The number of connections that the node closed because of their last packet.
    """

    def __init__(self, node: NodeProcess, name: str, seed: int) -> None:
        self._make = DIALECTS[name]
        self._port = node.web if name == "centrifuge" else node.stream
        self._wanted = 0
        self._rng = random.Random(seed)
        self.sent = self.connections = self.refused = 0

    async def run(self, goal: int) -> None:
        """Send until the node has read ``goal`` packets in total."""
        self._wanted = goal
        await asyncio.gather(*(self._worker() for _ in range(WORKERS)))

    async def _worker(self) -> None:
        while self.sent < self._wanted:
            with suppress(OSError):
                await self._connection(self._make(self._rng))

    async def _connection(self, speaker: Any) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        try:
            writer.write(speaker.login)
            await reader.read(4096)
            if hasattr(speaker, "first"):
                writer.write(speaker.first)
                await reader.read(4096)
            count, goes_on = 0, True
            out = bytearray()
            while goes_on and count < BATCH:
                unit, goes_on = next(speaker.units)
                out += speaker.frame(unit)
                count += 1
            writer.write(out)
            writer.write_eof()
            # The node closes the connection when it has read everything or rejected a packet.
            while await reader.read(65_536):
                pass
            self.sent += count
            self.connections += 1
            self.refused += not goes_on
        finally:
            writer.transport.abort()


class Good:
    """Well-behaved clients that publish, subscribe and call throughout the campaign."""

    def __init__(self, node: NodeProcess) -> None:
        self._node = node
        self.sent = self.heard = self.answered = 0
        self.slowest_s = 0.0
        self.over = False

    async def run(self) -> None:
        """Publish and call until ``over`` is set."""
        async with await connect(self._node.tcp, user="good") as one, await connect(self._node.websocket) as two:
            await two.subscribe("good", self._hear)
            await two.register("good.echo", lambda call: call.value)
            while not self.over:
                begun = time.monotonic()
                self.sent += 1
                await one.publish("good", self.sent)
                self.answered += (await one.pull("good.echo", self.sent)).value == self.sent
                self.slowest_s = max(self.slowest_s, time.monotonic() - begun)
                await asyncio.sleep(0.05)
            await asyncio.sleep(0.2)

    def _hear(self, event: Any) -> None:
        self.heard += event.value == self.heard + 1


async def campaign(node: NodeProcess, names: list[str], goal: int, seed: int) -> dict[str, Any]:
    """Run the campaign for each protocol in turn, and return the results."""
    good = Good(node)
    beside = asyncio.ensure_future(good.run())
    figures: dict[str, Any] = {}
    most = 0
    for name in names:
        begun = time.monotonic()
        one = Campaign(node, name, seed)
        await one.run(goal // 10)
        before = node.rss()
        await one.run(goal)
        grown = node.rss() - before
        most = max(most, grown)
        figures[name] = (
            f"{one.sent} packets on {one.connections} connections, {one.refused} of them refused; "
            f"{one.sent / (time.monotonic() - begun):.0f}/s, memory {grown / 1e6:+.1f} MB"
        )
    good.over = True
    await beside
    unhandled = node.log.count("Traceback")
    figures["good clients"] = f"{good.sent} published, {good.heard} heard, {good.answered} answered"
    figures["their slowest round (s)"] = round(good.slowest_s, 3)
    figures["unhandled errors"] = unhandled
    figures["ok"] = not unhandled and most < GROWTH_MAX and good.sent == good.heard == good.answered
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--packets", type=int, default=1_000_000)
    parser.add_argument("--dialects", default=",".join(DIALECTS))
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    node = NodeProcess(CONFIG)
    dialects = options.dialects.split(",")
    return run_campaign(
        node, lambda: asyncio.run(campaign(node, dialects, options.packets, options.seed)), options.json
    )


if __name__ == "__main__":
    sys.exit(main())
