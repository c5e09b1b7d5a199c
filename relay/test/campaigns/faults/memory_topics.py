"""Checks what stored MQTT sessions receive on a topic whose history has ``kind: memory``."""

from __future__ import annotations

import asyncio
import itertools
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
WARNING: Final = "the history of latest.* has kind: memory"
INTERVAL_S: Final = 0.25


class MemoryTopics(Workload):
    """Has a subscriber with a wildcard at each site.

    With the Redis store, they must get every acknowledged message. A cluster may lose those that are published during
    a fault, but must have warned of that.
    """

    async def open(self) -> None:
        self._numbers = itertools.count(1)
        self._sites: dict[str, Iterator[int]] = {}
        self._publisher = self._device("latest-publisher")
        self._subscribers = [self._device(f"latest-{site}", FILTER) for site in SITES]
        self._may_miss = bool(self.deployment.memory_channels)
        self._is_warned = False

    async def begin(self, tag: str) -> None:
        devices = [*self._subscribers, self._publisher]
        for site, device in enumerate(devices):
            self._sites[device.name] = itertools.count(site)
            self.spawn(device.run())
        await until(lambda: all(device.ready for device in devices), "the devices to connect", timeout_s=WAIT_S)
        self._is_warned = self._is_warned or any(WARNING in node.log for node in self.deployment.nodes.values())
        self._sending = self.spawn(self._send())

    async def end(self) -> list[str]:
        await cancel([self._sending])
        await holds_within(WAIT_S, lambda: not self._publisher.out)
        if self._may_miss:
            first_number = await self._publish()
            problems = await self.converge(partial(self._check_new_messages, first_number))
            if not self._is_warned:
                problems.append("no node has warned of the memory history")
            self.counts["missed"] += sum(len(self._find_missing(device)) for device in self._subscribers)
        else:
            problems = await self.converge(self._check_all_messages)

        self.counts["acknowledged"] += len(self._publisher.acknowledged)
        self._publisher.acknowledged = []
        for device in self._subscribers:
            problems += [f"{device.name} has lost its MQTT session"] * device.sessions_lost
            device.got = []
            device.sessions_lost = 0
        return problems

    async def _check_all_messages(self) -> list[str]:
        missing = {device.name: self._find_missing(device)[:SHOWN_MAX] for device in self._subscribers}
        return [f"{name} has not received {numbers}" for name, numbers in missing.items() if numbers]

    async def _check_new_messages(self, first_number: int) -> list[str]:
        deaf = [device for device in self._subscribers if max(dict(device.got), default=0) < first_number]
        if deaf:
            await self._publish()
        return [f"{device.name} has received nothing since the repair" for device in deaf]

    def _find_missing(self, device: Device) -> list[int]:
        return sorted(set(self._publisher.acknowledged) - dict(device.got).keys())

    def _device(self, name: str, topic_filter: str = "") -> Device:
        return Device(name, partial(self._dial, name), topic_filter)

    async def _dial(self, name: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await self.dial_mqtt(next(self._sites[name]))

    async def _publish(self) -> int:
        number = next(self._numbers)
        await self._publisher.publish(TOPIC, number, qos_of(number))
        return number

    async def _send(self) -> None:
        while True:
            await self._publish()
            await asyncio.sleep(INTERVAL_S)
