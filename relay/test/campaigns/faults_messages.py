"""Messaging clients for the fault campaign. ``faults_ledger`` checks their results.

Each node has one client that publishes to durable channels and one that enqueues. Both send at a steady rate while few
requests are pending. A third client subscribes and consumes, and fails over to another node when its own dies.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Final

import msgspec

from relay.client.aio import Client, connect
from relay.client.events import Event
from relay.client.protocol.effects import Changed
from relay.errors import DeadlineExceeded, RelayError
from relay.test.campaigns.faults_cluster import CHANNELS, CLIENT, LOOK_S, QUEUES, WAIT_S, patiently
from relay.test.campaigns.faults_ledger import Ledger, Stored

PACE_S: Final = 0.005
PUTS: Final = 0.2
"""The part of all messages that goes into queues."""
MIXED: Final = 0.05
"""The part of the puts that the publisher sends. Each change between both kinds waits for a commit: with more of them a
slow cluster falls behind by minutes."""
UNDER_WAY_MAX: Final = 200
"""Of one client."""
FENCE: Final = 0
"""The value of publications that only say where a round begins or ends."""
PAGE_MAX: Final = 1_000_000
SENDER: Final = msgspec.structs.replace(CLIENT, request_timeout_s=WAIT_S)
"""It waits for its answers: what it gave up would be under way still, and not counted."""
FOLLOWER: Final = msgspec.structs.replace(CLIENT, resume=True, request_timeout_s=WAIT_S, close_timeout_s=1.0)


class Follower:
    """Subscribes to all channels and consumes all queues, for one round. ``back_s``: each time from a new session until
    it has all that it missed; ``new_sessions``: how many it had to begin."""

    def __init__(self, node: int, ledger: Ledger) -> None:
        self.name = f"the subscriber that began on node {node}"
        self.got: dict[str, list[Stored]] = {channel: [] for channel in CHANNELS}
        self.back_s: list[float] = []
        self.new_sessions = 0
        self._ledger = ledger
        self._client: Client | None = None
        self._missing: set[str] = set()
        self._since_s = 0.0

    async def open(self, urls: list[str]) -> None:
        """At the first of ``urls`` that answers."""
        client = await connect(
            *urls, prefer=True, options=FOLLOWER, on_state=self._changed, on_recovered=self._recovered,
            on_notice=lambda name, error: self._ledger.counts.update(notices=1),
        )  # fmt: skip
        self._client = client
        for channel in CHANNELS:
            await patiently(partial(client.subscribe, channel, self._event))
        for queue in QUEUES:
            await patiently(partial(client.consume, queue, partial(self._work, queue), credits=50, ack="explicit"))

    async def close(self) -> None:
        """It leaves."""
        if self._client is not None:
            await self._client.close()

    def has(self, ends: Mapping[str, int]) -> bool:
        """Whether it has got as far as these offsets."""
        return all(self.got[channel] and self.got[channel][-1][0] >= end for channel, end in ends.items())

    def _event(self, event: Event) -> None:
        assert event.offset is not None
        self.got[event.name].append((event.offset, event.value))

    async def _work(self, queue: str, delivery: Any) -> None:
        self._ledger.delivered(queue, delivery.offset, delivery.value)
        try:
            await delivery.ack()
        except RelayError:
            self._ledger.counts["settling_failed"] += 1  # it comes again
        else:
            self._ledger.settled(delivery.value)

    def _changed(self, changed: Changed) -> None:
        if changed.state == "ready" and not changed.resumed and self._client is not None:
            self.new_sessions += 1
            self._missing, self._since_s = set(CHANNELS), time.monotonic()

    def _recovered(self, channel: str, whole: bool) -> None:
        if not whole:
            self._ledger.problems.append(f"{self.name} is told that it has missed something of {channel}")
        if self._missing == {channel}:
            self.back_s.append(time.monotonic() - self._since_s)
        self._missing.discard(channel)


class Messages:
    """All of them. ``begin`` a round, ``end`` it, ``close``. ``urls`` changes when a node is replaced; ``rate``:
    messages a second of all nodes together."""

    def __init__(self, urls: Mapping[int, str], rate: float, seed: int) -> None:
        self.ledger = Ledger()
        self.followers: list[Follower] = []
        self._urls = urls
        self._rate = rate
        self._dice = random.Random(seed)
        self._clients: dict[int, Client] = {}
        self._putters: dict[int, Client] = {}
        self._in_flight: dict[Client, set[asyncio.Task[None]]] = defaultdict(set)
        self._sending: asyncio.Task[None] | None = None
        self._changed_s = 0.0
        """When a client's connection came or went last: what was asked before may have waited for that."""
        self._compared = dict.fromkeys(CHANNELS, 0)
        self._first: dict[str, int] = {}
        self._times: dict[str, list[tuple[float, float]]] = {}
        """Of each channel's acknowledged publications: when they were sent, and answered."""

    async def begin(self) -> None:
        """Subscribers come; from then on messages are sent."""
        await self._connect()
        self.followers = [Follower(node, self.ledger) for node in self._urls]
        for follower, url in zip(self.followers, self._urls.values(), strict=True):
            await follower.open([url, *(each for each in self._urls.values() if each != url)])
        self._first = await self._fence()
        await _until(lambda: all(each.has(self._first) for each in self.followers))
        self._times = {channel: [] for channel in CHANNELS}
        self._sending = asyncio.create_task(self._send())

    def recovered_s(self, since_s: float) -> float | None:
        """The moment at which each channel had acknowledged a publication that was sent after ``since_s``."""
        firsts = [min((end for sent, end in each if sent >= since_s), default=0.0) for each in self._times.values()]
        return max(firsts) if all(firsts) else None

    async def end(self) -> list[str]:
        """All is mended: nothing more is sent, and everything is compared. The problems."""
        await self._stop()
        await self._connect()  # first: what waits for a node that was replaced ends with its client
        await asyncio.gather(*(task for tasks in self._in_flight.values() for task in tasks))
        ledger, ends = self.ledger, await self._fence()
        await _until(lambda: not ledger.undelivered and all(each.has(ends) for each in self.followers))
        for channel, end in ends.items():
            stored, *others = [await self._history(client, channel, end) for client in self._clients.values()]
            if any(each != stored for each in others) or not stored:
                ledger.problems.append(f"nodes have different histories of {channel}")
                continue
            self._compared[channel] = end
            ledger.history(channel, [each for each in stored if each[1] != FENCE])
            for follower in self.followers:
                ledger.followed(follower.name, channel, follower.got[channel], stored, self._first[channel])
        await asyncio.gather(*(each.close() for each in self.followers))
        return ledger.end_round()

    async def close(self) -> None:
        """All end."""
        await self._stop()
        await asyncio.gather(*(each.close() for each in self.followers))
        await asyncio.gather(*(each.close() for each in (*self._clients.values(), *self._putters.values())))

    async def _stop(self) -> None:
        sending, self._sending = self._sending, None
        if sending is not None and not sending.cancel():
            await sending  # it has met a mistake of ours

    async def _connect(self) -> None:
        """Clients to each node that there is now."""
        for clients in (self._clients, self._putters):
            for node in clients.keys() - self._urls.keys():
                await clients.pop(node).close()
            for node in self._urls.keys() - clients.keys():
                clients[node] = await connect(self._urls[node], options=SENDER, on_state=self._changed)

    def _changed(self, changed: Changed) -> None:
        self._changed_s = time.monotonic()

    async def _fence(self) -> dict[str, int]:
        """The offsets of one more publication in each channel."""
        client = next(iter(self._clients.values()))
        found = await asyncio.gather(*(patiently(partial(client.publish, channel, FENCE)) for channel in CHANNELS))
        return {channel: _offset(each) for channel, each in zip(CHANNELS, found, strict=True)}

    async def _history(self, client: Client, channel: str, end: int) -> list[Stored]:
        """What a node has of the round, as soon as it has its end; without a leader it gives what it has."""
        read = partial(client.history, channel, after=self._compared[channel], before=end + 1, limit=PAGE_MAX)
        until_s = time.monotonic() + WAIT_S
        while True:
            stored = [(_offset(each), each.value) for each in (await patiently(read)).events]
            if (stored and stored[-1][0] == end) or time.monotonic() > until_s:
                return stored
            await asyncio.sleep(LOOK_S)

    async def _send(self) -> None:
        due_s = time.monotonic()
        while True:
            now_s = time.monotonic()
            due_s = max(due_s, now_s - 10 * PACE_S)  # a machine that is too slow for the rate gets a lower one
            while due_s <= now_s:
                due_s += 1 / self._rate
                put = self._dice.random() < PUTS
                clients = self._putters if put and self._dice.random() >= MIXED else self._clients
                client = self._dice.choice(list(clients.values()))
                if len(self._in_flight[client]) < UNDER_WAY_MAX:
                    self._spawn(client, self._one(client, put))
            await asyncio.sleep(PACE_S)

    def _spawn(self, client: Client, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._in_flight[client].add(task)
        task.add_done_callback(self._in_flight[client].discard)

    async def _one(self, client: Client, put: bool) -> None:
        ledger, sent_s = self.ledger, time.monotonic()
        number = ledger.number()
        try:
            if put:
                await client.enqueue(QUEUES[number % len(QUEUES)], number)
                ledger.put(number)
            else:
                channel = CHANNELS[number % len(CHANNELS)]
                ledger.published(channel, _offset(await client.publish(channel, number)), number)
                self._times[channel].append((sent_s, time.monotonic()))
        except RelayError as error:
            ledger.failed(number, "not_done" if error.outcome == "not_done" else "unknown")
            if isinstance(error, DeadlineExceeded) and error.outcome == "unknown" and sent_s > self._changed_s:
                ledger.unanswered(number, "put" if put else "publication")


def _offset(stored: Any) -> int:
    return int(stored.offset)


async def _until(condition: Callable[[], bool]) -> None:
    """Until it holds, or it is long enough; what is missing then is found by the comparison."""
    until_s = time.monotonic() + WAIT_S
    while not condition() and time.monotonic() < until_s:  # noqa: ASYNC110
        await asyncio.sleep(PACE_S)
