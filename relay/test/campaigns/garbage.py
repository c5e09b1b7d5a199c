"""Sends malformed input to a real node, and checks that well-behaved clients are unaffected.

    python -m relay.test.campaigns.garbage --seconds 60 [--seed 1] [--json]

Over TCP and WebSocket, attackers send noise, partial logins and wrong length fields. Most log in and then send mutated
relay frames (both encodings), WAMP messages (all three serializers) or MQTT packets. Over UDP, KCP and QUIC, they log
in and send mutated frames, and mutated, duplicated, replayed and forged datagrams (``garbage_datagrams``). Other
connections stay silent, send one byte a second, or subscribe to a busy channel and never read.

Meanwhile two well-behaved clients publish and call, and one subscribes over each datagram transport. They must lose
nothing. The same inputs also run through the parsers in this process, where a tracer counts the branches reached.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, Final

import coverage

from relay.client.aio import connect
from relay.dialects.relay_v1 import BinaryStream, JsonLines
from relay.errors import RelayError
from relay.test.campaigns import mqtt_garbage, wamp_garbage
from relay.test.campaigns.garbage_datagrams import attack
from relay.test.campaigns.garbage_inputs import binary_units, from_nowhere, hello, http_head, json_units, mutated
from relay.test.campaigns.transports import Way, client_options, every_transport
from relay.test.support.servers.node_process import NodeProcess, run_campaign
from relay.wire import handshake, kinds
from relay.wire.filters import unwrap
from relay.wire.handshake import read
from relay.wire.names import check_pattern
from relay.wire.websocket import WebSocketMachine, client_frame

WORKERS: Final = 24
DATAGRAM_WORKERS: Final = 2
"""The number of workers for each datagram transport."""
UNITS_MAX: Final = 40
SILENT: Final = 500
DRIPPING: Final = 20
DEAF: Final = 5
FLOOD_BYTES: Final = 100_000
BODIES: Final[dict[int, type]] = {
    kinds.HELLO: handshake.Hello,
    kinds.SUBSCRIBE: handshake.SubscribeOptions,
    kinds.BIND: handshake.BindOptions,
    kinds.REGISTER: handshake.RegisterOptions,
    kinds.REFRESH: handshake.RefreshOptions,
    kinds.GOODBYE: handshake.Goodbye,
}
PARSERS: Final = ("binary", "text", "websocket", "names", "handshake", "filters")
CONFIG: Final[dict[str, Any]] = {
    "timing": {"handshake_timeout_s": 3, "drain_s": 0.2},
    "slow": {"queue_bytes_max": 262144, "stalled_s_max": 3},
    "log": {"level": "warn"},
}


class Garbage:
    """Runs the malformed and the well-behaved clients against a node, and records their results."""

    def __init__(self, node: NodeProcess, ways: dict[str, Way], seconds: float, seed: int) -> None:
        self.node = node
        self.ways = ways
        self.end = time.monotonic() + seconds
        self.rng = random.Random(seed)
        self.tried: Counter[str] = Counter()
        self.samples: list[tuple[str, bytes]] = []
        self.good_sent = self.good_got = self.good_pulls = 0
        self.got_over: Counter[str] = Counter()
        self.trouble: list[str] = []
        self.slowest_s = 0.0

    async def run(self) -> None:
        """Run all clients concurrently until the time is up."""
        await asyncio.gather(
            *(self._attacker() for _ in range(WORKERS)),
            *(self._silent() for _ in range(SILENT)),
            *(self._dripping() for _ in range(DRIPPING)),
            *(self._deaf() for _ in range(DEAF)),
            *(self._datagrams(way) for way in self.ways.values() if way.datagrams for _ in range(DATAGRAM_WORKERS)),
            self._good(),
        )

    # --- misbehaving clients --------------------------------------------------------------------------------------

    async def _attacker(self) -> None:
        while time.monotonic() < self.end:
            what = self.rng.choices(("binary", "json", "wamp", "mqtt", "nowhere", "http"), (4, 4, 4, 4, 1, 1))[0]
            port = self.node.web if what == "http" else self.node.stream
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
            except OSError:
                continue
            with suppress(OSError, asyncio.TimeoutError):
                await self._speak(what, reader, writer)
            writer.transport.abort()

    async def _speak(self, what: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Send malformed input on one connection, and then read briefly or until it closes."""
        if what in ("binary", "json"):
            make = binary_units if what == "binary" else json_units
            writer.write(hello(what == "binary"))
            await reader.read(10)
            units = make(self.rng, self.rng.randint(1, UNITS_MAX))
            name = f"after login: {what}"
        elif what == "wamp":
            form = self.rng.randint(1, 3)
            writer.write(wamp_garbage.login(form))
            await reader.read(10)
            units = wamp_garbage.units(form, self.rng, self.rng.randint(1, UNITS_MAX))
            name = f"after login: {what}"
        elif what == "mqtt":
            level = self.rng.choice(mqtt_garbage.LEVELS)
            writer.write(mqtt_garbage.login(level, f"garbage{self.rng.randrange(100)}"))
            await reader.read(10)
            units = mqtt_garbage.units(level, self.rng, self.rng.randint(1, UNITS_MAX))
            name = f"after login: {what}"
        else:
            units = [from_nowhere(self.rng) if what == "nowhere" else http_head(self.rng)]
            name = f"stranger: {what}"
        for unit in units:
            self.tried[name] += 1
            if len(self.samples) < 20_000 and what not in ("wamp", "mqtt"):
                self.samples.append((what, unit))
            # Sometimes split the unit into two writes.
            cut = self.rng.randrange(len(unit) + 1) if self.rng.random() < 0.2 else 0
            writer.write(unit[:cut])
            writer.write(unit[cut:])
            await writer.drain()
        async with asyncio.timeout(0.05):
            while await reader.read(65_536):
                pass

    async def _datagrams(self, way: Way) -> None:
        """Send malformed input over a datagram transport, one connection after another."""
        options = client_options(self.node)
        while time.monotonic() < self.end:
            with suppress(OSError):
                await attack(way.url(), options, self.rng, self.tried)

    async def _silent(self) -> None:
        """Connect and send nothing, until the node closes the connection."""
        while time.monotonic() < self.end:
            with suppress(OSError):
                reader, writer = await asyncio.open_connection("127.0.0.1", self.node.stream)
                self.tried["silent"] += 1
                await reader.read()
                writer.transport.abort()

    async def _dripping(self) -> None:
        """Send a valid login at one byte per second, which is too slow for the handshake timeout."""
        data = hello(True)
        while time.monotonic() < self.end:
            with suppress(OSError):
                _, writer = await asyncio.open_connection("127.0.0.1", self.node.stream)
                self.tried["byte a second"] += 1
                for at in range(8):
                    writer.write(data[at : at + 1])
                    await writer.drain()
                    await asyncio.sleep(1)
                writer.transport.abort()

    async def _deaf(self) -> None:
        """Subscribe to the busy channel, and never read."""
        while time.monotonic() < self.end:
            with suppress(OSError, asyncio.TimeoutError):
                reader, writer = await asyncio.open_connection("127.0.0.1", self.node.stream, limit=1024)
                self.tried["never reads"] += 1
                writer.write(hello(False) + b'{"kind":"subscribe","seq":1,"name":"flood"}\n')
                await writer.drain()
                async with asyncio.timeout(8):
                    while not reader.at_eof():  # noqa: ASYNC110 - it must not read
                        await asyncio.sleep(0.5)
                writer.transport.abort()

    # --- well-behaved clients -------------------------------------------------------------------------------------

    async def _good(self) -> None:
        """Publish, subscribe and call over TCP and WebSocket, and subscribe over each datagram transport.

        None of these clients may be affected by the others.
        """
        options = client_options(self.node)
        async with AsyncExitStack() as stack:
            one = await stack.enter_async_context(await connect(self.node.tcp, user="good"))
            two = await stack.enter_async_context(await connect(self.node.websocket))
            await two.subscribe("good", self._heard)
            for name, way in self.ways.items():
                if way.datagrams:
                    three = await stack.enter_async_context(await connect(way.url(), options=options))
                    await three.subscribe("good", partial(self._heard_over, name))
            await two.register("good.echo", lambda call: call.value)
            while time.monotonic() < self.end:
                begun = time.monotonic()
                try:
                    await one.publish("flood", b"x" * FLOOD_BYTES)
                    self.good_sent += 1
                    await one.publish("good", self.good_sent)
                    answer = await one.pull("good.echo", self.good_sent)
                    self.good_pulls += answer.value == self.good_sent
                except RelayError as error:
                    self.trouble.append(str(error))
                self.slowest_s = max(self.slowest_s, time.monotonic() - begun)
                await asyncio.sleep(0.02)
            await asyncio.sleep(0.5)

    def _heard_over(self, name: str, event: Any) -> None:
        self.got_over[name] += 1
        if event.value != self.got_over[name]:
            self.trouble.append(f"heard {event.value} over {name}, expected {self.got_over[name]}")

    def _heard(self, event: Any) -> None:
        self.good_got += 1
        if event.value != self.good_got:
            self.trouble.append(f"heard {event.value}, expected {self.good_got}")


def reach(samples: list[tuple[str, bytes]]) -> tuple[int, int, list[str]]:
    """Run the inputs through the parsers in this process, and measure branch coverage.

    Returns:
        The number of branches reached, the total number, and the exceptions other than ``RelayError``.
    """
    import relay.wire

    folder = relay.wire.__path__[0]
    tracer = coverage.Coverage(branch=True, data_file=None, include=[f"{folder}/{name}.py" for name in PARSERS])
    escaped: Counter[str] = Counter()
    tracer.start()
    rng = random.Random(len(samples))
    for what, unit in samples:
        try:
            _parse(what, unit, rng)
        except RelayError:
            continue
        except Exception as error:  # noqa: BLE001 - counting them is the point
            escaped[f"{type(error).__name__}: {error}"] += 1
    tracer.stop()
    reached = possible = 0
    for name in PARSERS:
        numbers = tracer._analyze(f"{folder}/{name}.py").numbers
        possible += numbers.n_branches
        reached += numbers.n_branches - numbers.n_missing_branches
    return reached, possible, list(escaped)


def _parse(what: str, unit: bytes, rng: random.Random) -> None:
    """Decode an input as the node would, and validate the name and body of each resulting message."""
    if what == "http":
        frame = client_frame(rng.choice((0, 1, 2, 8, 9, 10)), unit[:200], rng.randbytes(4))
        machine = WebSocketMachine(True, 65_536)
        machine.receive(frame)
        machine.receive(mutated(frame, rng))
        return
    dialect: Any = JsonLines() if what == "json" else BinaryStream()
    if what == "binary":
        dialect.receive(hello(True))
    cut = rng.randrange(len(unit) + 1)
    for message in [*dialect.receive(unit[:cut]), *([] if dialect.failed else dialect.receive(unit[cut:]))]:
        check_pattern(message.name)
        body_type = BODIES.get(message.kind)
        if body_type is not None:
            read(message, body_type)
        if message.get(kinds.FILTERS):
            unwrap(message.body, message.get(kinds.FILTERS), 100, 65_536)


async def campaign(node: NodeProcess, ways: dict[str, Way], seconds: float, seed: int) -> dict[str, Any]:
    """Warm up the node, run the campaign, and return the results."""
    warm = Garbage(node, ways, min(5.0, seconds / 4), seed + 1)
    await warm.run()
    rss_before = node.rss()
    garbage = Garbage(node, ways, seconds, seed)
    await garbage.run()
    rss_after = node.rss()
    metrics = node.metrics()
    reached, possible, escaped = reach(garbage.samples)
    frames = sum(garbage.tried.values())
    mutated = sum(count for name, count in garbage.tried.items() if name.startswith("after login"))
    closes = {name.split('"')[1]: int(n) for name, n in metrics.items() if name.startswith("relay_closes_total")}
    before = {
        name.split('reason="')[1].rstrip('"}'): int(n)
        for name, n in metrics.items()
        if name.startswith('relay_dropped_total{listener="stream"')
    }
    errors = {name.split('"')[1]: int(n) for name, n in metrics.items() if name.startswith("relay_errors_total")}
    unhandled = node.log.count("Traceback") + len(escaped)
    received_counts = {
        garbage.good_got,
        garbage.good_pulls,
        *(garbage.got_over[name] for name in ways if ways[name].datagrams),
    }
    good = not garbage.trouble and received_counts == {garbage.good_sent}
    return {
        "frames tried": frames,
        "of them after a valid login": f"{mutated} ({mutated / frames:.0%})",
        "by way": dict(garbage.tried),
        "branches of the parsers reached": f"{reached} of {possible}",
        "closes by reason": closes,
        "closed before they were peers": before,
        "errors answered": errors,
        "unhandled errors": unhandled,
        "escaped from the parsers": escaped,
        "good clients": f"{garbage.good_sent} published, {garbage.good_got} heard, {garbage.good_pulls} pulled",
        "heard over": dict(garbage.got_over),
        "slowest round of a good client (s)": round(garbage.slowest_s, 3),
        "trouble of good clients": garbage.trouble[:5],
        "rss before, after (MB)": f"{rss_before / 1e6:.1f}, {rss_after / 1e6:.1f}",
        "sessions left": int(metrics["relay_sessions_detached"])
        + len([name for name in metrics if name.startswith("relay_sessions{")]),
        "ok": not unhandled and good and mutated / frames >= 0.3,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    node = NodeProcess(CONFIG)
    ways = every_transport(node)
    return run_campaign(node, lambda: asyncio.run(campaign(node, ways, options.seconds, options.seed)), options.json)


if __name__ == "__main__":
    sys.exit(main())
