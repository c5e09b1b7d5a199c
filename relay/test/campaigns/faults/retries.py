"""Checks that messages which are retried with an idempotency key are stored exactly once, and in order."""

from __future__ import annotations

import asyncio
import itertools
import math
from functools import partial

from relay.test.campaigns.faults.clients import patiently, stored_payloads
from relay.test.campaigns.faults.producers import PAUSE_S, Load, choose_names, slot_of_channel, slot_of_queue
from relay.test.campaigns.faults.workload import SITES, Workload


class Retries(Workload):
    """Runs retrying producers on new channels and queues in each round."""

    async def begin(self, tag: str) -> None:
        options = self.options
        clients = [await self.connect(site) for site in SITES]
        channels = choose_names(f"stream.{tag}-", options.channels, slot_of_channel)
        pause_s = PAUSE_S * min(self.slowdown, 3)
        self.load = Load(clients, channels, self.choose_queues(tag), options.burst, pause_s)
        await self.start_receivers()

        self._producers = [self.spawn(self.load.abandon_disconnected_attempts())]
        for names, total in ((channels, options.publications), (self.load.job_streams, options.jobs)):
            self._producers += [self.spawn(self.load.produce(name, total / len(names))) for name in names]

    def choose_queues(self, tag: str) -> list[str]:
        """Return the names of a round's queues."""
        return choose_names(f"tasks.{tag}-", math.ceil(self.options.channels / 8), slot_of_queue)

    async def start_receivers(self) -> None:
        """Consume every queue on every node."""
        load = self.load
        for client, queue in itertools.product(load.clients, set(load.job_streams.values())):
            await patiently(partial(client.consume, queue, load.job_received, credits=self.options.burst))

    async def end(self) -> list[str]:
        load = self.load
        load.faults_are_over = True
        await asyncio.gather(*self._producers)
        await load.wait_for_jobs()
        self.counts["retries"] += load.retries
        self.counts["longest_wait_s"] = max(self.counts["longest_wait_s"], round(load.longest_wait_s))

        problems = []
        for name in load.channels:
            self.counts["publications"] += load.acknowledged[name]
            stored = await patiently(partial(stored_payloads, load.clients[0], name))
            problems += await self.check_channel(name, stored)
        for name in load.job_streams:
            first_deliveries = list(dict.fromkeys(load.delivered[name]))
            self.counts["jobs"] += load.acknowledged[name]
            self.counts["delivered_again"] += len(load.delivered[name]) - len(first_deliveries)
            problems += load.compare(name, first_deliveries)
        return problems

    async def check_channel(self, name: str, stored: list[int]) -> list[str]:
        """Return the problems of a channel that has ``stored`` these numbers."""
        return self.load.compare(name, stored)
