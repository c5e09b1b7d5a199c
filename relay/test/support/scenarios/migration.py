"""Keeps publications and calls flowing while a session migrates between real processes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.api import Client
from relay.client.events import Event
from relay.errors import RelayError
from relay.test.support.faults.lossy_tcp_proxy import BadNetwork
from relay.test.support.polling import until

CHANNELS = ("plain", "kept.1", "kept.2")


class Traffic:
    """Publishes consecutive numbers on all channels, and records what a subscriber receives."""

    def __init__(self, publisher: Client, subscriber: Client) -> None:
        self.publisher = publisher
        self.subscriber = subscriber
        self.received: dict[str, list[int]] = {name: [] for name in CHANNELS}
        self.published = 0
        self.ending = False

    async def subscribe(self) -> None:
        for name in CHANNELS:
            await self.subscriber.subscribe(name, partial(self._record, name))

    def _record(self, name: str, event: Event) -> None:
        self.received[name].append(event.value)

    async def publish(self) -> None:
        while not self.ending:
            self.published += 1
            await asyncio.gather(*[self.publisher.publish(name, self.published) for name in CHANNELS])
            await asyncio.sleep(0.001)


Disruption = Callable[[Traffic], Awaitable[str]]
"""Disrupts nodes or connections, and returns a description of what it did."""


class MigrationCase(SynchronousTestCase):
    """Checks that clients notice nothing when a session migrates."""

    async def check_migrations(
        self, balancer: BadNetwork, ports: Sequence[int], ann: Client, bob: Client, *more: Disruption
    ) -> None:
        """Make Ann reconnect to each of ``ports`` in turn, and then apply ``more`` disruptions."""

        async def move(traffic: Traffic) -> str:
            for port in ports:
                await until(lambda: balancer.links, "Ann to reconnect")
                await until(partial(has_published_more_than, traffic, traffic.published + 10))
                balancer.target = "127.0.0.1", port
                for link in list(balancer.links):
                    link.reset()
            return f"{len(ports)} moves"

        await self.check_traffic_survives(ann, bob, move, *more)

    async def check_traffic_survives(self, ann: Client, bob: Client, *disruptions: Disruption) -> None:
        """Check that Ann receives each of Bob's publications once and in order, and that he answers all her calls."""
        traffic = Traffic(bob, ann)
        await traffic.subscribe()
        outcomes: list[Any] = []

        async def work(call: Any) -> int:
            await asyncio.sleep(0.2)
            return int(call.value) * 2

        async def call_repeatedly() -> None:
            number = 0
            while not traffic.ending:
                number += 1
                try:
                    outcomes.append((await ann.pull("double", number)).value == 2 * number)
                except RelayError as error:
                    outcomes.append(error)

        await bob.register("double", work)
        sessions = ann.welcome.session, bob.welcome.session
        running = [asyncio.ensure_future(task) for task in (traffic.publish(), call_repeatedly(), call_repeatedly())]
        for disrupt in disruptions:
            events = traffic.published
            calls = len(outcomes)
            text = await disrupt(traffic)
            print(f"\n{text}: {traffic.published - events} events per channel, {len(outcomes) - calls} calls")

        traffic.ending = True
        await asyncio.gather(*running)
        await until(lambda: all(numbers and numbers[-1] == traffic.published for numbers in traffic.received.values()))
        for name, received in traffic.received.items():
            self.assertEqual(received, list(range(1, traffic.published + 1)), name)
        self.assertEqual(set(outcomes), {True})
        self.assertEqual((ann.welcome.session, bob.welcome.session), sessions)


def has_published_more_than(traffic: Traffic, number: int) -> bool:
    return traffic.published > number
