"""Checks that every node ends up with the last value that was acknowledged on each channel.

Each site also has views, which must end up right and current, and must never be current while they are too far behind.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Mapping
from functools import partial
from typing import Final

from relay.client.aio import connect
from relay.test.campaigns.faults.clients import PATIENT, patiently
from relay.test.campaigns.faults.workload import POLL_S, SHOWN_MAX, SITES, Workload

PREFIXES: Final = ("gauges", "meters")
"""The channels with the second prefix also have a durable history."""
PROMISE_S: Final = 10.0
"""A current view has every change that was acknowledged longer ago than this."""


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
        self._acknowledged_s: dict[str, float] = {}
        """When each channel was last changed. A channel that is being changed is absent."""

    async def begin(self, tag: str) -> None:
        self._tag = tag
        self._clients = [await self.connect(site) for site in SITES]
        channels = itertools.product(SITES, ("kept", "replaced", "deleted"))
        await asyncio.gather(*(self._retain(site, kind, "before") for site, kind in channels))
        self._views = {
            (site, prefix): await patiently(partial(client.last_values_view, f"{prefix}.*"))
            for site, client in enumerate(self._clients)
            for prefix in PREFIXES
        }
        self._broken_promises: set[str] = set()
        self.spawn(self._watch_views())

    async def act(self, site: int) -> None:
        changes = {"new": "during", "replaced": "during", "deleted": ""}
        await asyncio.gather(*(self._retain(site, kind, text) for kind, text in changes.items()))

    async def end(self) -> list[str]:
        problems = await self.converge(self._compare)
        return problems + sorted(self._broken_promises)[:SHOWN_MAX]

    async def _retain(self, site: int, kind: str, text: str) -> None:
        for prefix in PREFIXES:
            channel = f"{prefix}.{self._tag}-{kind}-{site}"
            self._acknowledged_s.pop(channel, None)
            await patiently(partial(self._clients[site].publish, channel, text.encode(), flags=("retained",)))
            self._acknowledged_s[channel] = time.monotonic()
            self.counts["publications"] += 1
            if text:
                self._expected[channel] = text
            else:
                del self._expected[channel]

    async def _watch_views(self) -> None:
        while True:
            due_s = time.monotonic() - PROMISE_S
            due = [channel for channel, at_s in self._acknowledged_s.items() if at_s < due_s]
            for (site, prefix), view in self._views.items():
                self.counts["current_views" if view.is_current else "stale_views"] += 1
                if view.is_current:
                    channels = [channel for channel in due if channel.startswith(prefix)]
                    expected = {channel: self._expected[channel] for channel in channels if channel in self._expected}
                    found = {channel: view[channel].body.decode() for channel in channels if channel in view}
                    self._broken_promises.update(compare_values(f"a current view at site {site}", expected, found))
            await asyncio.sleep(POLL_S)

    async def _compare(self) -> list[str]:
        problems = []
        for number, node in list(self.deployment.nodes.items()):
            found = await patiently(partial(_read_values, node.url))
            problems += compare_values(f"node {number}", self._expected, found)

        for (site, prefix), view in self._views.items():
            expected = {channel: text for channel, text in self._expected.items() if channel.startswith(prefix)}
            found = {channel: event.body.decode() for channel, event in view.items()}
            problems += compare_values(f"the view at site {site}", expected, found)
            if not view.is_current and "earlier version" not in view.stale_reason:
                problems.append(f"the view at site {site} is not current: {view.stale_reason}")
        return problems


async def _read_values(url: str) -> dict[str, str]:
    async with await connect(url, options=PATIENT) as client:
        pages = [await client.last_values(f"{prefix}.*") for prefix in PREFIXES]
    return {event.name: event.body.decode() for events in pages for event in events}
