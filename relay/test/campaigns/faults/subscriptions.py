"""Checks that subscriptions survive a fault, including patterns that match channels created during it."""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Mapping
from functools import partial

from relay.client.events import Event
from relay.test.campaigns.faults.clients import WAIT_S, patiently
from relay.test.campaigns.faults.workload import SITES, Workload
from relay.test.campaigns.mqtt_device import Device
from relay.test.support.polling import until
from relay.wire.names import is_pattern


class PatternSubscriber:
    """Records what a subscriber to a pattern receives, and for which channels it is told of a gap."""

    def __init__(self) -> None:
        self.received: dict[str, list[int]] = defaultdict(list)
        self.gaps: set[str] = set()
        self._is_interrupted = False
        self._recoverable: set[str] = set()

    def event_received(self, event: Event) -> None:
        self.received[event.name].append(event.value)
        if not self._is_interrupted:
            self._recoverable.add(event.name)

    def recovered(self, channel: str, whole: bool) -> None:
        if not whole:
            self.gaps.add(channel)
            self._is_interrupted |= is_pattern(channel)

    def gap_reported(self, frames: int) -> None:
        self._is_interrupted = True

    def compare(self, published: Mapping[str, list[int]]) -> list[str]:
        """Describe the channels on which it has missed or repeated something without being told."""
        # After a notice, the pattern recovers only the channels from which the client has received something.
        promised = published.keys() & self._recoverable if self._is_interrupted else published.keys()
        return [
            f"got {self.received[channel]} of {channel} for {published[channel]}, without notice"
            for channel in sorted(promised - self.gaps)
            if self.received[channel] != published[channel]
        ]


class Patterns(Workload):
    """On each node, relay's client and a persistent MQTT session follow durable channels through a pattern.

    Of the channels that appear during the fault, half get another publication afterwards, and half stay quiet.
    """

    async def open(self) -> None:
        self._numbers = itertools.count(1)
        self._devices = [Device(f"pattern-{site}", partial(self.dial_mqtt, site), "fresh/+") for site in SITES]

    async def begin(self, tag: str) -> None:
        self._prefix = f"fresh.{tag}"
        self._published: dict[str, list[int]] = defaultdict(list)
        self._publishers = [await self.connect(site) for site in SITES]
        self._subscribers = [PatternSubscriber() for _ in SITES]
        for site, subscriber in enumerate(self._subscribers):
            client = await self.connect(site, on_recovered=subscriber.recovered, on_gap=subscriber.gap_reported)
            await patiently(partial(client.subscribe, "fresh.*", subscriber.event_received))
        for device in self._devices:
            self.spawn(device.run())
        await until(lambda: all(device.ready for device in self._devices), "the MQTT subscribers", timeout_s=WAIT_S)
        for site in SITES:
            await self._publish(site, "known")

    async def act(self, site: int) -> None:
        for kind in ("new", "new", "quiet", "known"):
            await self._publish(site, kind)

    async def end(self) -> list[str]:
        problems = await self.converge(self._find_deaf)
        for site in SITES:
            await self._publish(site, "new")
        problems += await self.converge(self._compare)
        for device in self._devices:
            problems += [f"{device.name} has lost its MQTT session"] * device.sessions_lost
            device.sessions_lost = 0
            device.got.clear()
        return problems

    async def _publish(self, site: int, kind: str) -> None:
        channel = f"{self._prefix}-{kind}-{site}"
        number = next(self._numbers)
        await patiently(partial(self._publishers[site].publish, channel, number, idempotency_key=str(number)))
        self._published[channel].append(number)
        self.counts["publications"] += 1

    async def _find_deaf(self) -> list[str]:
        channel = f"{self._prefix}-afterwards"
        await patiently(partial(self._publishers[0].publish, channel, 0))
        return [
            f"subscriber {site} gets no new channel" for site in SITES if not self._subscribers[site].received[channel]
        ]

    async def _compare(self) -> list[str]:
        problems = []
        for device in self._devices:
            received = {number for number, _ in device.got}
            incomplete = [channel for channel, numbers in self._published.items() if not received.issuperset(numbers)]
            if incomplete:
                problems.append(f"the MQTT session {device.name} has missed publications of {incomplete}")
        for site, subscriber in enumerate(self._subscribers):
            problems += [f"subscriber {site} {problem}" for problem in subscriber.compare(self._published)]
        return problems


class Broadcasts(Workload):
    """Checks that publications without a history reach every node from every node again.

    Clients subscribe by name and by pattern, both before and during the fault.
    """

    async def begin(self, tag: str) -> None:
        self._tag = tag
        self._awaited: set[tuple[str, int, int]] = set()
        self._clients = [await self.connect(site) for site in SITES]
        await asyncio.gather(*(self._subscribe(site, "before") for site in SITES))

    async def act(self, site: int) -> None:
        await self._subscribe(site, "during")

    async def end(self) -> list[str]:
        self.counts["routes"] += len(self._awaited)
        return await self.converge(self._probe)

    async def _subscribe(self, site: int, when: str) -> None:
        def received(event: Event) -> None:
            self._awaited.discard((event.name, event.value, site))

        name = f"plain.{self._tag}.{when}"
        for pattern, channel in ((name, name), (f"{name}.*", f"{name}.match")):
            await patiently(partial(self._clients[site].subscribe, pattern, received))
            self._awaited |= {(channel, source, site) for source in SITES}

    async def _probe(self) -> list[str]:
        for channel, source in {route[:2] for route in self._awaited}:
            await patiently(partial(self._clients[source].publish, channel, source))
        return [f"{channel} does not get from site {source} to {site}" for channel, source, site in self._awaited]
