"""Tests for session migration between real nodes, with a load balancer that picks a new node on each reconnect."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.api import Client
from relay.client.events import Event
from relay.errors import RelayError
from relay.test.integration.cluster.test_slot_nodes import again, until
from relay.test.support.faults.lossy_tcp_proxy import BadNetwork
from relay.test.support.servers.cluster_processes import ClusterProcesses, cluster

CHANNELS = ("plain", "kept.1", "kept.2")


class Traffic:
    """``publisher`` says numbers on all channels, ``follower`` hears them."""

    def __init__(self, publisher: Client, follower: Client) -> None:
        self.publisher = publisher
        self.follower = follower
        self.heard: dict[str, list[int]] = {name: [] for name in CHANNELS}
        self.said = 0
        self.ending = False

    async def begin(self) -> None:
        """Follow all."""
        for name in CHANNELS:
            await self.follower.subscribe(name, partial(self._note, name))

    def _note(self, name: str, event: Event) -> None:
        self.heard[name].append(event.value)

    async def publish(self) -> None:
        """Until the test says so."""
        while not self.ending:
            self.said += 1
            await asyncio.gather(*[self.publisher.publish(name, self.said) for name in CHANNELS])
            await asyncio.sleep(0.001)


Happens = Callable[[Traffic], Awaitable[str]]
"""Something that happens to nodes and connections; it says what."""


class Moving(SynchronousTestCase):
    """What clients see of a session that moves."""

    async def moves(self, balancer: BadNetwork, ports: Sequence[int], ann: Client, bob: Client, *more: Happens) -> None:
        """Ann's connection breaks, and she comes back at the next of ``ports``; ``more``: what happens then."""

        async def move(traffic: Traffic) -> str:
            for port in ports:
                await until(lambda: bool(balancer.links))  # she is back
                await until(partial(_beyond, traffic, traffic.said + 10))
                balancer.target = "127.0.0.1", port
                for link in list(balancer.links):
                    link.reset()
            return f"{len(ports)} moves"

        await self.proceed(ann, bob, move, *more)

    async def proceed(self, ann: Client, bob: Client, *what: Happens) -> None:
        """Ann hears all that bob publishes, once and in order, and what she asks him is answered, whatever happens."""
        traffic = Traffic(bob, ann)
        await traffic.begin()
        asked: list[Any] = []

        async def work(call: Any) -> int:
            await asyncio.sleep(0.2)
            return int(call.value) * 2

        async def ask() -> None:
            number = 0
            while not traffic.ending:
                number += 1
                try:
                    asked.append((await ann.pull("double", number)).value == 2 * number)
                except RelayError as error:
                    asked.append(error)

        await bob.register("double", work)
        sessions = ann.welcome.session, bob.welcome.session
        running = [asyncio.ensure_future(each) for each in (traffic.publish(), ask(), ask())]
        for each in what:
            said, calls = traffic.said, len(asked)
            text = await each(traffic)
            print(f"\n{text}: {traffic.said - said} events on {len(CHANNELS)} channels, {len(asked) - calls} calls")
        traffic.ending = True
        await asyncio.gather(*running)
        await until(lambda: all(each and each[-1] == traffic.said for each in traffic.heard.values()))
        for name, heard in traffic.heard.items():
            self.assertEqual(heard, list(range(1, traffic.said + 1)), name)
        self.assertEqual(set(asked), {True})
        self.assertEqual((ann.welcome.session, bob.welcome.session), sessions)


class MovingNodes(Moving):
    """Real processes; one start for all."""

    def test_sessions_migrate_between_real_nodes(self):
        """Everything that clients see."""
        channels = [{"pattern": "kept.*", "history": {"kind": "durable"}}]
        with cluster(channels=channels) as nodes:
            asyncio.run(self.scenario(nodes))

    async def scenario(self, nodes: ClusterProcesses) -> None:
        """In turn."""
        ports = {node: urlsplit(nodes.url(node)).port or 0 for node in nodes.nodes}
        balancers = [BadNetwork(("127.0.0.1", ports[node])) for node in (1, 3)]
        for each in balancers:
            await each.start()
        urls = [f"tcp://127.0.0.1:{each.port}" for each in balancers]

        async def restart(traffic: Traffic) -> str:
            for node, other in ((1, 2), (3, 1)):
                for balancer in balancers:
                    if balancer.target[1] == ports[node]:
                        balancer.target = "127.0.0.1", ports[other]
                self.assertEqual(await asyncio.to_thread(nodes.nodes[node].stop), 0)
                await asyncio.to_thread(nodes.nodes[node].start)
                await until(partial(_beyond, traffic, traffic.said + 10))
            return "2 restarts"

        try:
            async with await connect(urls[0], user="ann") as ann, await connect(urls[1], user="bob") as bob:
                await again(partial(bob.publish, "kept.1", 0))
                route = [ports[node] for node in (2, 3, 2, 1)]
                await self.moves(balancers[0], route, ann, bob, restart)
        finally:
            for each in balancers:
                await each.stop()


def _beyond(traffic: Traffic, number: int) -> bool:
    return traffic.said > number
