"""Checks that a stored MQTT session keeps the subscriptions that it has made on any side of a fault."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Iterator
from functools import partial
from typing import Final

from relay.client.aio import Client
from relay.test.campaigns.faults.clients import WAIT_S, cancel, patiently
from relay.test.campaigns.faults.workload import SHOWN_MAX, SITES, Workload
from relay.test.campaigns.mqtt_device import Device
from relay.test.support.polling import holds_within, until

STAY_S: Final = 1.0
"""The time on one node. It is short, so that a device leaves a failed node before the others detect the failure."""
ATTEMPT_S: Final = 3.0


class RoamingSessions(Workload):
    """Has devices that move from site to site throughout the round, and add a subscription at each."""

    async def begin(self, tag: str) -> None:
        self._tag = tag
        self._numbers = itertools.count(1)
        self._subscribed: dict[Device, list[int]] = {}
        for site in SITES:
            device = Device(f"roamer-{tag}-{site}", partial(self._dial, itertools.count(site)))
            self._subscribed[device] = []
        self._roaming = [self.spawn(self._roam(device)) for device in self._subscribed]
        await until(lambda: all(self._subscribed.values()), "the devices to subscribe", timeout_s=WAIT_S)

    async def end(self) -> list[str]:
        await cancel(self._roaming)
        publisher = await self.connect(site=0)
        problems = []
        for device, numbers in self._subscribed.items():
            connection = self.spawn(device.run())
            problems += await self.converge(partial(self._check_subscriptions, publisher, device))
            problems += [f"{device.name} has lost its MQTT session"] * device.sessions_lost
            self.counts["subscriptions"] += len(numbers)
            await cancel([connection])
            await self._end_session(device.name)
        return problems

    async def _roam(self, device: Device) -> None:
        for number in self._numbers:
            device.add_filter(f"roaming/{self._tag}/{number}")
            connection = self.spawn(device.run())
            try:
                await holds_within(math.inf, lambda: device.ready)  # The fault may last until ``end`` cancels this.
                self._subscribed[device].append(number)
                await asyncio.sleep(STAY_S)
            finally:
                await cancel([connection])

    async def _check_subscriptions(self, publisher: Client, device: Device) -> list[str]:
        """Publish to each subscription that has received nothing yet. An attempt can meet outdated routing tables."""
        for number in self._find_silent(device):
            await patiently(partial(publisher.publish, f"roaming.{self._tag}.{number}", b"%d" % number))
        if await holds_within(ATTEMPT_S, lambda: not self._find_silent(device)):
            return []
        return [f"{device.name} has lost the subscriptions {self._find_silent(device)[:SHOWN_MAX]}"]

    def _find_silent(self, device: Device) -> list[int]:
        received = dict(device.got)
        return [number for number in self._subscribed[device] if number not in received]

    async def _end_session(self, name: str) -> None:
        device = Device(name, partial(self.dial_mqtt, 0), clean=True)
        connection = self.spawn(device.run())
        await until(lambda: device.ready, f"{name} to connect", timeout_s=WAIT_S)
        await cancel([connection])

    async def _dial(self, sites: Iterator[int]) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await self.dial_mqtt(next(sites))
