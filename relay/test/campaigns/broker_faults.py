"""The ``bridge_faults`` rounds for brokers that serve as bridges or as the bus between nodes.

Numbered messages travel on all of these routes at once:

- in: an external program writes to the broker, and a client consumes from relay's queue.
- queue out: a client enqueues, and an external program reads from the broker.
- out: a client publishes, and an external program reads from the broker.
- bus: a client publishes, and another client subscribes on the other node.

The route "durable out" has rounds of its own, in which the node is killed instead of the broker.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import count, pairwise
from typing import Any, Final

from relay.client.aio import Client, connect
from relay.test.campaigns.synced_mosquitto import SyncedMosquitto
from relay.test.interop.peers.broker_clients import OUTSIDES, Away, Outside, Sent
from relay.test.support.polling import until
from relay.test.support.servers.broker_process import BROKERS, BrokerProcess
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess, linked

WAIT_S: Final = 90.0
PAUSE_S: Final = 0.03
BATCH: Final = 5
SILENT_S: Final = 300.0
"""Longer than any broker takes to restart."""
BRIDGED: Final = ("in", "queue out", "out")
DURABLE_OUT: Final = "kept"


def routes_up(node: NodeProcess) -> set[str]:
    """Return the names of the sources and sinks that are connected."""
    samples = node.metrics().items()
    return {name.split('"')[3] for name, value in samples if name.startswith("relay_bridge_up{") and value}


class Way:
    """One route through the broker, with a record of the messages that were acknowledged on it.

    Args:
        send: Sends texts and returns when they are acknowledged, or raises ``Away``.
        came: Returns everything that has arrived at the end of the route.
    """

    def __init__(
        self, name: str, send: Callable[[list[str]], Awaitable[object]], came: Callable[[], Awaitable[list[str]]]
    ) -> None:
        self.name = name
        self.acknowledged: list[str] = []
        self._send = send
        self._came = came
        self._numbers = count()
        self._judged = 0

    async def load(self, over: asyncio.Event) -> None:
        """Send until ``over`` is set, slowing down gradually because a broker may take a minute to restart."""
        while not over.is_set():
            await self._batch()
            await asyncio.sleep(PAUSE_S * (1 + (len(self.acknowledged) - self._judged) / 50))

    async def _batch(self) -> None:
        texts = [str(next(self._numbers)) for _ in range(BATCH)]
        try:
            await self._send(texts)
        except Away:
            return
        self.acknowledged += texts

    async def passes(self) -> float:
        """Wait until a message that is acknowledged after this call arrives, and return the time of its arrival."""
        end = time.monotonic() + WAIT_S
        since = len(self.acknowledged) + BATCH
        while True:
            if not set(self.acknowledged[since:]).isdisjoint(await self._came()):
                return time.monotonic()
            assert time.monotonic() < end, f"nothing passes on the way {self.name}"
            await asyncio.sleep(0.1)

    async def judge(self, wait_s: float) -> Counter[str]:
        """Count the lost, duplicated and reordered messages among those acknowledged since the previous call."""
        expected = set(self.acknowledged[self._judged :])
        self._judged = len(self.acknowledged)
        end = time.monotonic() + wait_s
        while not expected <= set(came := await self._came()) and time.monotonic() < end:  # noqa: ASYNC110
            await asyncio.sleep(0.1)  # polled, because there is no notification of arrivals
        arrivals = Counter(text for text in came if text in expected)
        return Counter(
            {
                "rounds": 1,
                "acknowledged": len(expected),
                "delivered": arrivals.total(),
                "lost": len(expected) - len(arrivals),
                "doubled": sum(count > 1 for count in arrivals.values()),
                "out of order": sum(int(first) > int(second) for first, second in pairwise(arrivals)),
            }
        )


async def ways(clients: Sequence[Client], outside: Outside | None) -> list[Way]:
    """Create the routes. The bridge routes need ``outside``, and the bus route needs a second client."""
    here = clients[0]

    async def each_of(send: Callable[[str], Awaitable[object]], texts: list[str]) -> None:
        await asyncio.gather(*map(send, texts))

    async def have(texts: list[str]) -> list[str]:
        return texts

    all_ways = []
    if outside is not None:
        arrived: dict[str, list[str]] = {}

        async def read(topic: str) -> list[str]:
            with contextlib.suppress(Away):  # what was read before is still valid
                arrived[topic] = [message.value.decode() for message in await asyncio.to_thread(outside.taken, topic)]
            return arrived.get(topic, [])

        def write(texts: list[str]) -> Awaitable[None]:
            return asyncio.to_thread(outside.put, "in", [Sent(text.encode(), "k", id=text) for text in texts])

        taken: list[str] = []
        await here.consume("in", lambda delivery: taken.append(delivery.value), credits=100)
        all_ways = [
            Way("in", write, partial(have, taken)),
            Way("queue out", partial(each_of, partial(here.enqueue, "jobs")), partial(read, "jobs")),
            Way("out", partial(each_of, partial(here.publish, "out")), partial(read, "out")),
        ]
    if len(clients) > 1:
        received: list[str] = []
        await clients[1].subscribe("bus", lambda event: received.append(event.value))
        all_ways.append(Way("bus", partial(each_of, partial(here.publish, "bus")), partial(have, received)))
    return all_ways


async def one_round(all_ways: Sequence[Way], fault: Callable[[], Awaitable[None]]) -> list[tuple[Counter[str], float]]:
    """Run one round. Return each route's counts, and the seconds from the repair until a message got through."""
    over = asyncio.Event()
    loads = [asyncio.ensure_future(way.load(over)) for way in all_ways]
    try:
        await asyncio.gather(*(way.passes() for way in all_ways))
        await fault()
        mended = time.monotonic()
        back = await asyncio.gather(*(way.passes() for way in all_ways))
    finally:
        over.set()
        await asyncio.gather(*loads)
    figures = await asyncio.gather(*(way.judge(WAIT_S) for way in all_ways))
    return [(row, at - mended) for row, at in zip(figures, back, strict=True)]


def bridge(section: dict[str, Any]) -> dict[str, Any]:
    """Return ``section`` with the source and sinks that ``ways`` uses."""
    soon = {"retry_s_max": 0.5}
    return section | {
        "sources": [{"name": "in", "topic": "in", "queue": "in", "codec": "text"} | soon],
        "sinks": [{"name": "jobs", "queue": "jobs", "key": "k"} | soon, {"name": "out", "channel": "out"} | soon],
    }


@contextlib.contextmanager
def scene(kind: str) -> Iterator[tuple[BrokerProcess | RedisProcess, Outside | None, list[NodeProcess]]]:
    """Start a broker, a node with bridges to it, and a second node on its bus.

    The bridges or the second node are omitted if the broker cannot serve in that role.
    """
    with contextlib.ExitStack() as stack:
        server: BrokerProcess | RedisProcess
        config: dict[str, Any] = {}
        outside = None
        server = (BROKERS | {"redis": RedisProcess, "mqtt": SyncedMosquitto})[kind]()
        stack.callback(server.close)
        server.start()
        section = {"kind": kind, "servers": [f"127.0.0.1:{server.port}"], "timeout_s": 5}
        if isinstance(server, BrokerProcess):
            outside = stack.enter_context(contextlib.closing(OUTSIDES[kind](server)))
            outside.make("in", read=False)
            outside.make("jobs", "out")
            config["bridges"] = [bridge(section)]
        shared = {} if kind == "mqtt" else {"bus": section | {"silent_s": SILENT_S}}
        nodes = [NodeProcess(config | shared), *([NodeProcess(shared)] if shared else ())]
        for node in nodes:
            stack.callback(node.close)
            node.start()
        for node in nodes:
            node.wait_until(lambda node=node: linked(node) == len(nodes) - 1)
        nodes[0].wait_until(lambda: outside is None or len(routes_up(nodes[0])) == len(BRIDGED))
        yield server, outside, nodes


async def crash_round(node: NodeProcess, way: Way, texts: list[str], acknowledgements: int) -> Counter[str]:
    """Publish ``texts`` at once, and kill the node after some acknowledgements. Then repeat the other publications."""
    acknowledged: set[str] = set()

    async def publish(client: Client, text: str) -> None:
        await client.publish(DURABLE_OUT, text, idempotency_key=text)
        acknowledged.add(text)
        if len(acknowledged) == acknowledgements:
            node.kill()

    async with await connect(node.tcp) as client:
        publishing = []
        for text in texts:
            publishing.append(asyncio.ensure_future(publish(client, text)))
            await asyncio.sleep(0.001)  # The publications must be at different stages when the node dies.
        await until(lambda: not node.running, "the kill")
        for task in publishing:
            task.cancel()
        await asyncio.gather(*publishing, return_exceptions=True)

    await asyncio.to_thread(node.start)
    async with await connect(node.tcp) as client:
        for text in texts:
            if text not in acknowledged:
                await client.publish(DURABLE_OUT, text, idempotency_key=text)
    way.acknowledged += texts
    return await way.judge(WAIT_S)


@contextlib.contextmanager
def crash_scene() -> Iterator[tuple[NodeProcess, Way]]:
    """Start JetStream, and a node that forwards a durable channel to it with ``store_before_ack``."""
    with contextlib.ExitStack() as stack:
        server = BROKERS["nats"]()
        stack.callback(server.close)
        server.start()
        outside = stack.enter_context(contextlib.closing(OUTSIDES["nats"](server)))
        outside.make(DURABLE_OUT)

        sink = {"name": "out", "channel": DURABLE_OUT}
        channel = {"pattern": DURABLE_OUT, "history": {"kind": "durable"}}
        node = NodeProcess({"bridges": [server.section | {"sinks": [sink]}], "channels": [channel]})
        stack.callback(node.close)
        node.start()

        async def read() -> list[str]:
            return [message.value.decode() for message in await asyncio.to_thread(outside.taken, DURABLE_OUT)]

        yield node, Way("durable out", lambda texts: asyncio.sleep(0), read)
