"""Stops, kills and restarts shared servers under load, and checks that acknowledged messages are stored once.

    python -m relay.test.campaigns.bridge_faults [--rounds 20] [--engine NAME] [--how killed,stopped,restarted]
        [--seed 1] [--jobs N] [--json]

With the ``redis`` engine, two unclustered nodes share one Redis. Clients on both nodes subscribe and publish
continuously to a channel whose history is in Redis. A publication with an unknown outcome is retried with the same
idempotency key. Each round injects one fault for up to a second, repairs it, and then checks the history. The report
has these columns:

- lost: acknowledged, but missing from the history.
- doubled: stored twice.
- out of order: a subscriber saw an unreported gap, duplicate or reordering within one epoch.
- sessions lost: clients that were disconnected.
- back ms: median and maximum time from the repair until a new publication is acknowledged.

Redis runs with ``appendfsync always``. With its defaults, it may lose the last second of writes when killed.
Mosquitto has no such setting, so it runs behind the proxy of ``synced_mosquitto``.

The ``kafka``, ``nats``, ``rabbitmq``, ``mqtt`` and ``redis-bus`` engines have one row for each route in
``relay.test.campaigns.broker_faults``. The counts refer to what reaches the end of the route, and order is judged by
each message's first arrival. ``allowed`` lists the anomalies that docs/reference/bridges.md permits. Each round is
reported on standard error.

The ``sink`` engine kills the node instead, while it forwards a durable channel to JetStream with ``store_before_ack``.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import random
import signal
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from relay.client.aio import Client, connect
from relay.client.events import Event
from relay.errors import RelayError
from relay.test.campaigns.broker_faults import crash_round, crash_scene, one_round, scene, ways
from relay.test.support.servers.broker_process import BrokerProcess
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess, sharing

log = logging.getLogger("bridge_faults")

HOLD_S: Final = 1.0
LOADED: Final = 100
"""The number of publications that must be acknowledged in a round before the fault, and again after it."""
AGAIN_S: Final = 0.01
WAIT_S: Final = 60.0
PUBLISHERS: Final = 3
"""The number of concurrent publishers on each node."""
KEEP: Final = {"messages_max": 0, "bytes_max": 0, "age_s_max": 0}
COUNTED: Final = ("rounds", "acknowledged", "delivered", "lost", "doubled", "out of order")
WRONG: Final = ("lost", "doubled", "out of order", "sessions lost")
SYNCED: Final = ("--appendonly", "yes", "--appendfsync", "always")

Server = RedisProcess | BrokerProcess


class Watcher:
    """A subscriber that counts events whose offset does not follow the previous one in the same epoch."""

    def __init__(self) -> None:
        self.events = 0
        self.wrong = 0
        self._last: tuple[str | None, int] = (None, 0)

    def __call__(self, event: Event) -> None:
        epoch, offset = self._last
        self.events += 1
        self.wrong += event.epoch == epoch and event.offset != offset + 1
        self._last = event.epoch, event.offset or 0

    @property
    def offset(self) -> int:
        """The offset of the newest event."""
        return self._last[1]


class Round:
    """One round of the Redis campaign, with its own channel, publishers and subscribers."""

    def __init__(self, number: int, clients: Sequence[Client]) -> None:
        self.channel = f"kept.{number}"
        self.clients = clients
        self.acknowledged: list[tuple[float, str]] = []
        """The send time and text of each acknowledged publication."""
        self.watchers = [Watcher() for _ in clients]
        self._over = False

    async def run(self, fault: Callable[[], Any]) -> float:
        """Inject ``fault`` under load, and return the seconds from its repair to the first acknowledgement."""
        for client, watcher in zip(self.clients, self.watchers, strict=True):
            await client.subscribe(self.channel, watcher)
        publishing = [
            asyncio.ensure_future(self._publish(client, f"{at}.{more}"))
            for at, client in enumerate(self.clients)
            for more in range(PUBLISHERS)
        ]
        try:
            await self._load(0.0)
            await fault()
            mended = time.monotonic()
            back = await self._load(mended) - mended
            self._over = True
            await asyncio.wait_for(asyncio.gather(*publishing), WAIT_S)
        finally:
            for task in publishing:
                task.cancel()
        return back

    async def _load(self, since: float) -> float:
        """Wait until ``LOADED`` publications sent after ``since`` are acknowledged, and return when the first was."""
        end = time.monotonic() + WAIT_S
        first = 0.0
        while sum(begun > since for begun, _ in self.acknowledged[-LOADED:]) < LOADED:
            assert time.monotonic() < end, "publications are not taken any more"
            if not first and self.acknowledged and self.acknowledged[-1][0] > since:
                first = time.monotonic()
            await asyncio.sleep(0.002)
        return first

    async def _publish(self, client: Client, name: str) -> None:
        number = 0
        while not self._over:
            number += 1
            text = f"{name}.{number}"
            while True:
                begun = time.monotonic()
                try:
                    await client.publish(self.channel, text, idempotency_key=text)
                    break
                except RelayError:
                    await asyncio.sleep(AGAIN_S)
            self.acknowledged.append((begun, text))

    async def stored(self) -> Counter[str]:
        """Count each value in the history, and wait until all subscribers have caught up with it."""
        counts: Counter[str] = Counter()
        after = 0
        while True:
            page = await self.clients[0].history(self.channel, after=after, limit=1000)
            counts.update(event.value for event in page.events)
            after = page.events[-1].offset or after if page.events else after
            if not page.next:
                await self._heard(after)
                return counts

    async def _heard(self, newest: int) -> None:
        """Wait until every subscriber has the newest event. After an outage, its node may fetch it from the history."""
        end = time.monotonic() + WAIT_S
        while any(watcher.offset < newest for watcher in self.watchers):
            assert time.monotonic() < end, (
                f"subscribers are at {[watcher.offset for watcher in self.watchers]} of {newest}"
            )
            await asyncio.sleep(0.01)


async def stopped(server: Server, hold_s: float) -> None:
    """Suspend the server with SIGSTOP, so that it accepts connections and commands but never responds."""
    server.send(signal.SIGSTOP)
    await asyncio.sleep(hold_s)
    server.send(signal.SIGCONT)


async def ended(number: int, server: Server, hold_s: float) -> None:
    """End the server with signal ``number``, and restart it on the same data after ``hold_s``."""
    await asyncio.to_thread(server.end, number)
    await asyncio.sleep(hold_s)
    await asyncio.to_thread(server.start)


FAULTS: Final[dict[str, Callable[[Server, float], Any]]] = {
    "stopped": stopped,
    "killed": partial(ended, signal.SIGKILL),
    "restarted": partial(ended, signal.SIGTERM),
}


async def campaign(
    redis: RedisProcess, nodes: Sequence[NodeProcess], rounds: int, how: Sequence[str], seed: int, pace: float = 1.0
) -> list[dict[str, Any]]:
    """Run rounds against ``redis``, and return one row per fault. ``pace`` scales the duration of the faults."""
    chance = random.Random(seed)
    rows = {name: Counter[str](dict.fromkeys(COUNTED, 0)) for name in how}
    back: dict[str, list[float]] = {name: [] for name in how}
    clients = [await connect(node.tcp) for node in nodes]
    sessions = [client.welcome.session for client in clients]
    lost = Counter[str]()
    for number in range(rounds):
        name = how[number % len(how)]
        one = Round(number, clients)
        seconds = await one.run(partial(FAULTS[name], redis, chance.random() * HOLD_S * pace))
        back[name].append(seconds * 1000)
        history = await one.stored()
        row = rows[name]
        row["rounds"] += 1
        row["acknowledged"] += len(one.acknowledged)
        row["delivered"] += sum(watcher.events for watcher in one.watchers)
        row["lost"] += sum(not history[text] for _, text in one.acknowledged)
        row["doubled"] += sum(count > 1 for count in history.values())
        row["out of order"] += sum(watcher.wrong for watcher in one.watchers)
        now = [client.welcome.session for client in clients]
        lost[name] += sum(before != after for before, after in zip(sessions, now, strict=True))
        sessions = now
    for client in clients:
        await client.close()
    return [
        {
            "engine": "redis",
            "way": "history",
            "fault": name,
            **rows[name],
            "sessions lost": lost[name],
            "back ms": _spread(back[name]),
            "allowed": "",
        }
        for name in how
        if back[name]
    ]


def _spread(times_ms: Sequence[float]) -> str:
    return f"{statistics.median(times_ms):.0f}, {max(times_ms):.0f}"


def allowed(kind: str, way: str, fault: str) -> str:
    """Return the anomalies that the documentation permits for this broker, route and fault."""
    if way == "bus":
        return ""
    if (kind, fault) == ("mqtt", "killed"):
        return "doubled, out of order"
    if way == "in":
        return "out of order" if kind == "nats" else ""
    return "" if kind == "nats" else "doubled"


def broker_campaign(kind: str, rounds: int, how: Sequence[str], seed: int, pace: float = 1.0) -> list[dict[str, Any]]:
    """Start a broker and nodes, run the rounds, and return one row per route and fault."""
    chance = random.Random(seed)
    rows: dict[tuple[str, str], Counter[str]] = {}
    back: dict[tuple[str, str], list[float]] = {}

    async def run() -> list[str]:
        clients = [await connect(node.tcp) for node in nodes]
        all_ways = await ways(clients, outside)
        for number in range(rounds):
            name = how[number % len(how)]
            sessions = {client.welcome.session for client in clients}
            fault = partial(FAULTS[name], server, chance.random() * HOLD_S * pace)
            outcomes = await one_round(all_ways, fault)
            lost = len(sessions - {client.welcome.session for client in clients})
            for way, (figures, seconds) in zip(all_ways, outcomes, strict=True):
                rows.setdefault((way.name, name), Counter()).update({**figures, "sessions lost": lost})
                back.setdefault((way.name, name), []).append(seconds * 1000)
            found_wrong = [
                f"{way.name}: {row[column]} {column}"
                for way, (row, _) in zip(all_ways, outcomes, strict=True)
                for column in WRONG
                if row[column]
            ]
            log.info("%s: round %d of %d, %s. %s", kind, number + 1, rounds, name, "; ".join(found_wrong))
        for client in clients:
            await client.close()
        return [way.name for way in all_ways]

    with scene(kind) as (server, outside, nodes):
        try:
            names = asyncio.run(run())
        except AssertionError as error:
            raise AssertionError(f"{kind}: {error}\n{nodes[0].log[-3000:]}") from error
    return [
        {
            "engine": kind,
            "way": way,
            "fault": name,
            **{column: rows[way, name][column] for column in (*COUNTED, *WRONG)},
            "back ms": _spread(back[way, name]),
            "allowed": allowed(kind, way, name),
        }
        for way in names
        for name in how
        if (way, name) in rows
    ]


def sink_campaign(rounds: int, how: Sequence[str], seed: int) -> list[dict[str, Any]]:
    """Kill a node whose sink has ``store_before_ack``. That is the only fault, whatever ``how`` says."""
    chance = random.Random(seed)
    counts = Counter[str]()
    with crash_scene() as (node, way):
        for first in range(0, rounds * LOADED, LOADED):
            texts = [str(number) for number in range(first, first + LOADED)]
            counts.update(asyncio.run(crash_round(node, way, texts, chance.randint(1, LOADED // 2))))
    figures = {column: counts[column] for column in (*COUNTED, *WRONG)}
    return [{"engine": "sink", "way": way.name, "fault": "node killed", **figures, "back ms": "", "allowed": ""}]


def is_ok(rows: Sequence[dict[str, Any]]) -> bool:
    """Return whether the rows contain only permitted anomalies."""
    return not any(row[name] for row in rows for name in WRONG if name not in row["allowed"].split(", "))


def redis_campaign(rounds: int, how: Sequence[str], seed: int, pace: float = 1.0) -> list[dict[str, Any]]:
    """Start a Redis and two nodes, and run ``campaign`` on them."""
    config = {"redis": {"silent_s": 1.0}, "channels": [{"pattern": "kept.*", "history": {"kind": "redis"} | KEEP}]}
    with sharing(2, config, *SYNCED) as (redis, nodes):
        return asyncio.run(campaign(redis, nodes, rounds, how, seed, pace))


ENGINES: Final[dict[str, Callable[[int, Sequence[str], int], list[dict[str, Any]]]]] = {
    **{kind: partial(broker_campaign, kind) for kind in ("kafka", "rabbitmq", "nats", "mqtt")},
    "sink": sink_campaign,
    "redis": redis_campaign,
    "redis-bus": partial(broker_campaign, "redis"),
}
"""The slowest engines come first, so that they start first."""


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m relay.test.campaigns.bridge_faults", description=(__doc__ or "").split("\n")[0]
    )
    parser.add_argument("--rounds", type=int, default=20, help="for each engine")
    parser.add_argument("--engine", choices=[*ENGINES], action="append", help="default: all")
    parser.add_argument("--how", default=",".join(FAULTS), help="faults, with commas")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="engines to run at a time; default: one for each core"
    )
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    how = options.how.split(",")
    if unknown := set(how) - set(FAULTS):
        parser.error(f"--how: {', '.join(sorted(unknown))} is none of {', '.join(FAULTS)}")
    log.addHandler(logging.StreamHandler())
    log.setLevel(logging.INFO)

    def run(name: str) -> list[dict[str, Any]] | None:
        try:
            return ENGINES[name](options.rounds, how, options.seed)
        except Exception:
            log.exception("%s did not get through its rounds", name)
            return None

    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(run, options.engine or ENGINES))
    rows = [row for result in results for row in result or ()]
    ok = is_ok(rows) and None not in results
    if options.json:
        print(json.dumps(rows))
    elif rows:
        lines = [[*rows[0]], *([str(value) for value in row.values()] for row in rows)]
        widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
        for line in lines:
            print("  ".join(text.ljust(width) for text, width in zip(line, widths, strict=True)).rstrip())
        print("ok" if ok else "NOT ok")
    return 0 if ok else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
