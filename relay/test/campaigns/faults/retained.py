"""Checks that every node ends up with the last value that was acknowledged on each channel."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Mapping
from functools import partial
from typing import Final

from relay.test.campaigns.faults.clients import patiently
from relay.test.campaigns.faults.workload import SITES, Workload

PREFIXES: Final = ("gauges", "meters")
"""The channels with the second prefix also have a durable history."""


def compare_values(where: str, expected: Mapping[str, str], found: Mapping[str, str]) -> list[str]:
    """Describe each channel whose last value is missing, outdated or should have been deleted."""
    return [
        f"{where} has {found.get(channel)!r} as the last value of {channel}, instead of {expected.get(channel)!r}"
        for channel in sorted({*expected, *found})
        if found.get(channel) != expected.get(channel)
    ]


class RetainedValues(Workload):
    """During the fault, each site adds, replaces and deletes values. Those of earlier rounds must stay as they are."""

    async def open(self) -> None:
        self._expected: dict[str, str] = {}

    async def begin(self, tag: str) -> None:
        self._tag = tag
        self._clients = [await self.connect(site) for site in SITES]
        channels = itertools.product(SITES, ("kept", "replaced", "deleted"))
        await asyncio.gather(*(self._retain(site, kind, "before") for site, kind in channels))

    async def act(self, site: int) -> None:
        changes = {"new": "during", "replaced": "during", "deleted": ""}
        await asyncio.gather(*(self._retain(site, kind, text) for kind, text in changes.items()))

    async def end(self) -> list[str]:
        return await self.converge(self._compare)

    async def _retain(self, site: int, kind: str, text: str) -> None:
        for prefix in PREFIXES:
            channel = f"{prefix}.{self._tag}-{kind}-{site}"
            await patiently(partial(self._clients[site].publish, channel, text.encode(), flags=("retained",)))
            self.counts["publications"] += 1
            if text:
                self._expected[channel] = text
            else:
                del self._expected[channel]

    async def _compare(self) -> list[str]:
        problems = []
        for site, client in enumerate(self._clients):
            found = {}
            for prefix in PREFIXES:
                events = await patiently(partial(client.last_values, f"{prefix}.*"))
                found |= {event.name: event.body.decode() for event in events}
            problems += compare_values(f"site {site}", self._expected, found)
        return problems
