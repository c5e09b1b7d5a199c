"""Messaging clients for the fault campaign. ``ledger`` checks their results.

Each node has one client that publishes to durable and in-memory channels, and one that enqueues. Both send at a steady
rate while few requests are pending. A third client reads the histories. A fourth subscribes and consumes, and fails
over to another node when its own dies.
"""

from __future__ import annotations

import asyncio
import bisect
import random
import time
from collections import defaultdict
from collections.abc import Coroutine, Mapping
from functools import partial
from itertools import islice
from typing import Any, Final

import msgspec

from relay.client.aio import Client, connect
from relay.client.events import Event, Extras
from relay.client.protocol.effects import Changed
from relay.errors import DeadlineExceeded, RelayError
from relay.test.campaigns.faults.clients import CLIENT, WAIT_S, cancel, patiently, read_history
from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.ledger import FENCE, Ledger, Stored
from relay.test.campaigns.faults.order import Position
from relay.test.campaigns.faults.settings import CHANNELS, MEMORY_CHANNELS, QUEUES
from relay.test.campaigns.faults.workload import Workload
from relay.test.support.polling import holds_within

PACE_S: Final = 0.005
PUTS: Final = 0.2
"""The fraction of all messages that goes to queues."""
MIXED: Final = 0.05
"""The fraction of the puts that the publishing client sends.

Each switch between publishing and enqueuing waits for a commit, so a larger fraction puts a slow cluster minutes
behind.
"""
IN_MEMORY: Final = 0.15
"""The share of the publications that goes to in-memory histories."""
ORDERED_EVERY: Final = 20
"""A put whose number is a multiple of this has an ordering key, so its queue must deliver it strictly in order."""
BATCH: Final = 200
"""The publications in a batch. They go to one channel through one connection, so they share log entries and syncs."""
READS: Final = 0.05
"""The number of history reads per unbatched message."""
FENCE_S: Final = 3.0
"""How long a fence in an in-memory history may take to arrive, before it is presumed lost with its epoch."""
UNDER_WAY_MAX: Final = 200
"""The maximum number of requests in flight per client."""
SENDER: Final = msgspec.structs.replace(CLIENT, request_timeout_s=WAIT_S)
"""Senders use a long timeout, because an abandoned request would still be in flight without being counted."""
FOLLOWER: Final = msgspec.structs.replace(CLIENT, resume=True, request_timeout_s=WAIT_S, close_timeout_s=1.0)


class Follower:
    """A client that subscribes to all channels and consumes all queues for one round.

    Attributes:
        back_s: For each new session, the time it took to recover all missed messages.
        new_sessions: The number of reconnects that could not resume the session.
    """

    def __init__(self, name: str, ledger: Ledger, deployment: Deployment) -> None:
        self.name = name
        self.first: dict[str, int] = {}
        """The offset in each durable channel from which it must receive everything."""
        self.connections = 0
        self.got_in_memory: dict[str, list[tuple[Position, int] | None]] = {channel: [] for channel in MEMORY_CHANNELS}
        self.got: dict[str, list[Stored | None]] = {channel: [] for channel in CHANNELS}
        self.back_s: list[float] = []
        self.new_sessions = 0
        self._ledger = ledger
        self._deployment = deployment
        self._client: Client | None = None
        self._missing: set[str] = set()
        self._since_s = 0.0

    async def open(self, urls: list[str]) -> Client:
        """Connect to the first of ``urls`` that responds, and subscribe and consume."""
        client = await connect(
            *urls,
            prefer=True,
            options=FOLLOWER,
            on_state=self._changed,
            on_recovered=self._recovered,
            on_notice=lambda name, error: self._ledger.counts.update(notices=1),
        )
        self._client = client
        for channel in CHANNELS:
            await patiently(partial(client.subscribe, channel, self._event))
        for channel in self._deployment.memory_channels:
            await patiently(partial(client.subscribe, channel, self._event_in_memory))
        for queue in QUEUES:
            await patiently(partial(client.consume, queue, partial(self._work, queue), credits=50, ack="explicit"))
        return client

    async def close(self) -> None:
        """Disconnect the client."""
        if self._client is not None:
            await self._client.close()

    def has(self, ends: Mapping[str, int]) -> bool:
        """Return whether it has received the fence at the given offset of each channel."""
        return all((end, FENCE) in reversed(self.got[channel]) for channel, end in ends.items())

    def has_in_memory(self, channel: str, at: Position) -> bool:
        """Return whether it has received the publication at this position of an in-memory history."""
        return any(event is not None and event[0] == at for event in reversed(self.got_in_memory[channel]))

    def _event(self, event: Event) -> None:
        channel = event.name
        at = _position(event)
        number = event.value
        self.got[channel].append((at[1], number))
        self._ledger.order.seen(channel, number, at)

    def _event_in_memory(self, event: Event) -> None:
        self.got_in_memory[event.name].append((_position(event), event.value))
        self._ledger.order.seen(event.name, event.value, _position(event))

    async def _work(self, queue: str, delivery: Any) -> None:
        self._ledger.delivered(queue, delivery.offset, delivery.value, ordered=not delivery.value % ORDERED_EVERY)
        self._ledger.order.seen(queue, delivery.value, ("", delivery.offset))
        try:
            await delivery.ack()
        except RelayError:
            self._ledger.counts["settling_failed"] += 1  # the message will be redelivered
        else:
            self._ledger.settled(delivery.value)

    def _changed(self, changed: Changed) -> None:
        self.connections += changed.state == "ready"
        if changed.state == "ready" and not changed.resumed and self._client is not None:
            self.new_sessions += 1
            self._missing = set(CHANNELS)
            self._since_s = time.monotonic()

    def _recovered(self, channel: str, whole: bool) -> None:
        if channel in MEMORY_CHANNELS:
            self.got_in_memory[channel] += [] if whole else [None]
            return
        if not whole and self._deployment.epochs_may_change:
            self.got[channel].append(None)
        elif not whole:
            self._ledger.problems.append(f"{self.name} is told that it has missed something of {channel}")
        if self._missing == {channel}:
            self.back_s.append(time.monotonic() - self._since_s)
        self._missing.discard(channel)


class Messages(Workload):
    """Runs the messaging clients, at ``--rate`` and ``--batched-rate``."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        self.ledger = Ledger()
        self.counts = self.ledger.counts
        self.followers: list[Follower] = []
        self._rate = self.options.rate
        self._batched_rate = self.options.batched_rate
        self._dice = random.Random(self.options.seed)
        self._clients: dict[int, Client] = {}
        self._putters: dict[int, Client] = {}
        self._readers: dict[int, Client] = {}
        self._migrants: list[Client] = []
        self._in_flight: dict[Client, set[asyncio.Task[None]]] = defaultdict(set)
        self._sending: list[asyncio.Task[None]] = []
        self._changed_s = 0.0
        """When a client last connected or disconnected. Earlier requests may have timed out because of that."""
        self._compared = dict.fromkeys(CHANNELS, 0)
        self._compared_in_memory: dict[str, Position] = dict.fromkeys(MEMORY_CHANNELS, ("", 0))
        self._times: dict[str, list[tuple[float, float]]] = {}
        """The send and acknowledgement times of each channel's acknowledged publications."""

    async def begin(self, tag: str) -> None:
        """Connect the subscribers, and then start sending."""
        await self._connect()
        self.followers = [
            Follower(f"the subscriber that began on node {node}", self.ledger, self.deployment)
            for node in self.deployment.urls
        ]
        routes = [
            [url, *(other_url for other_url in self.deployment.urls.values() if other_url != url)]
            for url in self.deployment.urls.values()
        ]
        await asyncio.gather(*(follower.open(urls) for follower, urls in zip(self.followers, routes, strict=True)))
        await self._start_following(self.followers)
        self._times = {channel: [] for channel in CHANNELS}
        self._sending = [
            asyncio.create_task(coroutine) for coroutine in (self._send(), self._send_batches(), self._read())
        ]

    async def add_migrant(self, url: str) -> Follower:
        """Add a client that subscribes, consumes and publishes in one session, for the rest of the round."""
        migrant = Follower("the migrating client", self.ledger, self.deployment)
        self.followers.append(migrant)
        self._migrants.append(await migrant.open([url]))
        await self._start_following([migrant])
        return migrant

    def recovered_s(self, since_s: float) -> float | None:
        """Return the time by which every channel had acknowledged a publication sent after ``since_s``, or None."""
        firsts = []
        for times in self._times.values():
            later = islice(times, bisect.bisect_left(times, since_s, key=lambda pair: pair[1]), None)
            firsts.append(next((end for sent, end in later if sent >= since_s), 0.0))
        return max(firsts) if all(firsts) else None

    async def end(self) -> list[str]:
        """Stop sending, run all checks, and return the problems. Call this after the fault has been repaired."""
        await cancel(self._sending)
        await self._connect()  # first, because closing a replaced node's clients ends their pending requests
        await asyncio.gather(*(task for tasks in self._in_flight.values() for task in tasks))
        ledger = self.ledger
        ends = await self._fence()
        await holds_within(
            WAIT_S, lambda: not ledger.undelivered and all(follower.has(ends) for follower in self.followers)
        )
        await asyncio.gather(
            *(self._compare(*item) for item in ends.items()),
            *map(self._compare_in_memory, self.deployment.memory_channels),
        )
        self._migrants.clear()
        self._in_flight.clear()
        await asyncio.gather(*(follower.close() for follower in self.followers))
        return ledger.end_round()

    async def close(self) -> None:
        """Stop sending, and disconnect all clients."""
        await cancel(self._sending)
        clients = (*self._clients.values(), *self._putters.values(), *self._readers.values())
        await asyncio.gather(
            *(follower.close() for follower in self.followers), *(client.close() for client in clients)
        )

    async def _start_following(self, followers: list[Follower]) -> None:
        first = await self._fence()
        await holds_within(WAIT_S, lambda: all(follower.has(first) for follower in followers))
        for follower in followers:
            follower.first = first

    async def _compare(self, channel: str, end: int) -> None:
        """Compare a durable history up to ``end`` between the nodes, and with what the clients have seen."""
        read = partial(read_history, channel=channel, after=self._compared[channel], before=end + 1, reaching=end)
        pages = await asyncio.gather(*map(read, self._clients.values()))
        stored, *others = ([(event.offset or 0, event.value) for event in page.events] for page in pages)
        if any(other != stored for other in others) or not stored:
            self.ledger.problems.append(f"nodes have different histories of {channel}")
            return
        self._compared[channel] = end
        self.ledger.history(channel, [event for event in stored if event[1] != FENCE])
        for follower in self.followers:
            self.ledger.followed(follower.name, channel, follower.got[channel], stored, follower.first[channel])

    async def _compare_in_memory(self, channel: str) -> None:
        """Check that an in-memory history still reaches all subscribers, and has what its epoch acknowledged."""
        client = self._dice.choice(list(self._clients.values()))
        until_s = time.monotonic() + WAIT_S
        while True:
            end = _position(await patiently(partial(client.publish, channel, FENCE)))
            await holds_within(FENCE_S, partial(self._all_have, channel, end))
            epoch, offset = self._compared_in_memory[channel]
            page = await read_history(client, channel, after=offset if epoch == end[0] else 0)
            deaf = [follower.name for follower in self.followers if not follower.has_in_memory(channel, end)]
            if (page.epoch == end[0] and not deaf) or time.monotonic() > until_s:
                break
        self._compared_in_memory[channel] = page.epoch, page.last
        stored = [(event.offset or 0, event.value) for event in page.events if event.value != FENCE]
        self.ledger.history_in_memory(channel, page.epoch, stored)
        self.ledger.problems += [f"{name} no longer receives {channel}" for name in deaf]
        for follower in self.followers:
            self.ledger.followed_in_memory(follower.name, channel, follower.got_in_memory[channel])

    def _all_have(self, channel: str, at: Position) -> bool:
        return all(follower.has_in_memory(channel, at) for follower in self.followers)

    async def _connect(self) -> None:
        """Connect clients to new nodes, and close those of nodes that were removed."""
        for clients in (self._clients, self._putters, self._readers):
            for node in clients.keys() - self.deployment.urls.keys():
                await clients.pop(node).close()
            for node in self.deployment.urls.keys() - clients.keys():
                clients[node] = await connect(self.deployment.urls[node], options=SENDER, on_state=self._changed)

    def _changed(self, changed: Changed) -> None:
        self._changed_s = time.monotonic()

    async def _fence(self) -> dict[str, int]:
        """Publish a fence to each durable channel, and return the offsets."""
        client = next(iter(self._clients.values()))
        receipts = await asyncio.gather(*(patiently(partial(client.publish, channel, FENCE)) for channel in CHANNELS))
        return {channel: _position(receipt)[1] for channel, receipt in zip(CHANNELS, receipts, strict=True)}

    async def _send(self) -> None:
        due_s = time.monotonic()
        while True:
            now_s = time.monotonic()
            due_s = max(due_s, now_s - 10 * PACE_S * self.slowdown)  # A slow machine gets a lower rate.
            while due_s <= now_s:
                due_s += 1 / self._rate
                put = self._dice.random() < PUTS
                if put and self._dice.random() >= MIXED:
                    client = self._dice.choice(list(self._putters.values()))
                else:
                    client = self._dice.choice([*self._clients.values(), *self._migrants])
                names = QUEUES if put else self._choose_channels()
                if len(self._in_flight[client]) < UNDER_WAY_MAX:
                    self._spawn(client, self._one(client, self._dice.choice(names)))
            await asyncio.sleep(PACE_S * self.slowdown)

    def _choose_channels(self) -> tuple[str, ...]:
        in_memory = self.deployment.memory_channels
        return in_memory if in_memory and self._dice.random() < IN_MEMORY else CHANNELS

    async def _send_batches(self) -> None:
        due_s = time.monotonic()
        while self._batched_rate:
            idle = [client for client in self._clients.values() if len(self._in_flight[client]) < UNDER_WAY_MAX]
            if idle:
                client = self._dice.choice(idle)
                channel = self._dice.choice(CHANNELS)
                for _ in range(BATCH):
                    self._spawn(client, self._one(client, channel))
            due_s = max(due_s + BATCH / self._batched_rate, time.monotonic() + PACE_S)
            await asyncio.sleep(due_s - time.monotonic())

    async def _read(self) -> None:
        while True:
            node, client = self._dice.choice(list(self._readers.items()))
            # Earlier versions do not mark a stale page.
            if (
                not self._in_flight[client]
                and node in self.deployment.nodes
                and not self.deployment.nodes[node].outdated
            ):
                self._spawn(client, self._read_once(client, self._dice.choice(CHANNELS)))
            await asyncio.sleep(1 / (READS * self._rate))

    async def _read_once(self, client: Client, channel: str) -> None:
        bound = self.ledger.order.bound(channel)
        try:
            page = await client.history(channel, backwards=True, limit=1, timeout_s=CLIENT.request_timeout_s)
        except RelayError:
            self.ledger.counts["failed_reads"] += 1
            return
        self.ledger.counts["stale_reads" if page.stale else "reads"] += 1
        is_comparable = page.epoch == bound[0] or not self.deployment.epochs_may_change
        if is_comparable and not page.stale:
            self.ledger.order.read(channel, bound, (page.epoch, page.last))

    def _spawn(self, client: Client, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._in_flight[client].add(task)
        task.add_done_callback(self._in_flight[client].discard)

    async def _one(self, client: Client, name: str) -> None:
        """Send one message to a channel or queue, and record the result."""
        ledger = self.ledger
        sent_s = time.monotonic()
        number = ledger.number()
        bound = ledger.order.bound(name)
        try:
            if name in QUEUES:
                key: Extras = {} if number % ORDERED_EVERY else {"ordering_key": "ordered"}
                at = "", (await client.enqueue(name, number, **key)).offset
                ledger.put(name, at[1], number)
            elif name in CHANNELS:
                at = _position(await client.publish(name, number))
                ledger.published(name, at[1], number)
                self._times[name].append((sent_s, time.monotonic()))
            else:
                at = _position(await client.publish(name, number))
                ledger.published_in_memory(name, at, number)
        except RelayError as error:
            ledger.failed(number, "not_done" if error.outcome == "not_done" else "unknown")
            if error.outcome != "not_done":
                ledger.order.unknown(number, bound)
            if isinstance(error, DeadlineExceeded) and error.outcome == "unknown" and sent_s > self._changed_s:
                ledger.unanswered(number, "put" if name in QUEUES else "publication")
        else:
            ledger.order.appended(client, name, number, bound, at)


def _position(stored: Any) -> Position:
    return stored.epoch, stored.offset
