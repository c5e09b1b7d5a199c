"""Checks what stored MQTT sessions receive on a topic whose history has ``kind: memory``."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Final

from relay.test.campaigns.faults.clients import WAIT_S, cancel
from relay.test.campaigns.faults.mqtt import qos_of
from relay.test.campaigns.faults.workload import SHOWN_MAX, SITES, Workload
from relay.test.campaigns.mqtt_device import Device
from relay.test.support.polling import holds_within, until

TOPIC: Final = "latest/numbers"
FILTER: Final = "latest/+"
INTERVAL_S: Final = 0.25


class MemoryTopics(Workload):
    """Has a subscriber with a wildcard at each site, and one by name.

    Each must get every acknowledged message, and only once if it has QoS 2.
    """

    async def open(self) -> None:
        self._numbers = itertools.count(1)
        self._sites: dict[str, Iterator[int]] = {}
        self._publisher = self._device("latest-publisher")
        self._subscribers = [self._device(f"latest-{site}", FILTER) for site in SITES]
        self._subscribers.append(self._device("latest-named", TOPIC))
        self._received_counts = {device.name: Counter[int]() for device in self._subscribers}

    async def begin(self, tag: str) -> None:
        devices = [*self._subscribers, self._publisher]
        for site, device in enumerate(devices):
            self._sites[device.name] = itertools.count(site)
            self.spawn(device.run())
        await until(lambda: all(device.ready for device in devices), "the devices to connect", timeout_s=WAIT_S)
        self._sending = self.spawn(self._send())

    async def end(self) -> list[str]:
        await cancel([self._sending])
        await holds_within(WAIT_S, lambda: not self._publisher.out)
        problems = await self.converge(self._check_all_messages)

        self.counts["acknowledged"] += len(self._publisher.acknowledged)
        self._publisher.acknowledged = []
        for device in self._subscribers:
            problems += [f"{device.name} has lost its MQTT session"] * device.sessions_lost
            problems += self._check_repeats(device)
            device.got = []
            device.sessions_lost = 0
        return problems

    async def _check_all_messages(self) -> list[str]:
        missing = {device.name: self._find_missing(device)[:SHOWN_MAX] for device in self._subscribers}
        return [f"{name} has not received {numbers}" for name, numbers in missing.items() if numbers]

    def _check_repeats(self, device: Device) -> list[str]:
        counts = self._received_counts[device.name]
        numbers = [number for number, _ in device.got]
        counts.update(numbers)
        repeated = sorted({number for number in numbers if counts[number] > 1 and qos_of(number) == 2})
        return [f"{device.name} has received {repeated[:SHOWN_MAX]} twice with QoS 2"] if repeated else []

    def _find_missing(self, device: Device) -> list[int]:
        return sorted(set(self._publisher.acknowledged) - dict(device.got).keys())

    def _device(self, name: str, topic_filter: str = "") -> Device:
        return Device(name, partial(self._dial, name), topic_filter)

    async def _dial(self, name: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await self.dial_mqtt(next(self._sites[name]))

    async def _publish(self) -> None:
        number = next(self._numbers)
        await self._publisher.publish(TOPIC, number, qos_of(number))

    async def _send(self) -> None:
        while True:
            await self._publish()
            await asyncio.sleep(INTERVAL_S)
