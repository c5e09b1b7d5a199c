"""Checks what subscribers see when a failover of Redis loses acknowledged publications.

Each node has two subscribers to each channel. Every event of relay's client must follow the previous one, unless it was
told of a gap. MQTT cannot fetch missed messages, so it shows what the node itself delivers: exactly the stored history,
plus any publications that were rolled back.
"""

from __future__ import annotations

import itertools
import os
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Final

from relay.client.aio import Client
from relay.client.events import Event
from relay.test.campaigns.faults.clients import patiently
from relay.test.campaigns.faults.producers import slot_of_channel
from relay.test.campaigns.faults.retries import Retries
from relay.test.campaigns.faults.workload import SITES
from relay.test.campaigns.mqtt_device import Device
from relay.test.support.polling import until

GAP: Final = None
LAST: Final = -1
FILL_BYTES: Final = 8192


def count_violations(events: Sequence[Event | None]) -> int:
    """Count the events that neither follow their predecessor nor come after a reported gap, and repeated ones."""
    wrong = int(events[0] is not GAP and events[0].offset != 1)
    for before, event in itertools.pairwise(events):
        if before is not GAP and event is not GAP:
            wrong += (event.epoch, event.offset) != (before.epoch, before.offset + 1)
    positions = [(event.epoch, event.offset) for event in events if event is not GAP]
    return wrong + len(positions) - len(set(positions))


def matches_history(received: list[int], history: list[int], *, failed_over: bool) -> bool:
    """Return whether ``received`` is ``history``, with at most one extra run of numbers after a failover."""
    if not failed_over or len(received) <= len(history):
        return received == history
    common = next((at for at, number in enumerate(history) if received[at] != number), len(history))
    return received[common + len(received) - len(history) :] == history[common:]


class Rollbacks(Retries):
    """Runs the retrying publishers on a Redis Cluster whose failed shard may lose their publications."""

    async def open(self) -> None:
        """Fill other channels, to show how data is spread over the shards."""
        self._measure_shards("empty")
        client = await self.connect(0)
        for number in range(self.options.fill):
            await patiently(partial(client.publish, f"stream.fill{number}", os.urandom(FILL_BYTES)))
        self._measure_shards("filled")

    async def finish(self) -> list[str]:
        self._measure_shards("final")
        return []

    def choose_queues(self, tag: str) -> list[str]:
        return []

    async def start_receivers(self) -> None:
        self.deployment.failed_shard = None
        self._events: dict[tuple[int, str], list[Event | None]] = defaultdict(list)
        self._devices: dict[tuple[int, str], Device] = {}
        self._sessions: dict[Client, str] = {}
        self._shards = {channel: self._shard_of(channel) for channel in self.load.channels}
        for site in SITES:
            client = await self.connect(site, on_recovered=partial(self._recovered, site))
            self._sessions[client] = client.welcome.session
            for channel in self.load.channels:
                await patiently(partial(client.subscribe, channel, self._events[site, channel].append))
                device = Device(
                    f"{channel}-{site}", partial(self.dial_mqtt, site), channel.replace(".", "/"), clean=True
                )
                self._devices[site, channel] = device
                self.spawn(device.run())
        await until(lambda: all(device.ready for device in self._devices.values()), "the MQTT subscriptions")

    def recovered_s(self, since_s: float) -> float | None:
        sent_s = min(self.load.last_sent_s[channel] for channel in self.load.channels)
        return sent_s if sent_s >= since_s else None

    async def end(self) -> list[str]:
        problems = await super().end()
        lost = sum(client.welcome.session != session for client, session in self._sessions.items())
        lost += sum(device.sessions_lost for device in self._devices.values())
        if lost:
            problems.append(f"{lost} sessions were lost")
        return problems

    async def check_channel(self, name: str, stored: list[int]) -> list[str]:
        failed_over = self._shards[name] == self.deployment.failed_shard
        rolled_back = self.load.acknowledged[name] - len(set(stored))
        self.counts["rolled_back"] += rolled_back
        self.counts["channels_moved"] += self._shard_of(name) != self._shards[name]
        problems = [] if failed_over else self.load.compare(name, stored)
        if len(stored) != len(set(stored)):
            problems.append(f"{name} has stored a publication twice")

        await patiently(partial(self.load.clients[0].publish, name, LAST, idempotency_key="last"))
        for site in SITES:
            await until(partial(self._has_caught_up, site, name), f"the end of {name}")
            events = self._events[site, name]
            self.counts["gaps_reported"] += events.count(GAP)
            if count_violations(events) or (rolled_back and GAP not in events):
                problems.append(f"subscriber {site} has an unreported gap, a repeat or disorder in {name}")
            received = [number for number, _ in self._devices[site, name].got]
            if not matches_history(received, [*stored, LAST], failed_over=failed_over):
                problems.append(f"MQTT subscriber {site} got {received[:50]} of {name} for {stored[:50]}")
        return problems

    def _has_caught_up(self, site: int, channel: str) -> bool:
        values = [event.value for event in self._events[site, channel] if event is not GAP]
        return LAST in values and LAST in dict(self._devices[site, channel].got)

    def _recovered(self, site: int, channel: str, whole: bool) -> None:
        if not whole:
            self._events[site, channel].append(GAP)

    def _shard_of(self, channel: str) -> int:
        return self.deployment.redis.shard_of(slot_of_channel(channel))

    def _measure_shards(self, when: str) -> None:
        for shard, primary in enumerate(self.deployment.redis.primaries):
            self.counts[f"{when}_kib_{shard}"] = int(primary.info()["used_memory"]) // 1024
            self.counts[f"{when}_keys_{shard}"] = primary.call("DBSIZE")
