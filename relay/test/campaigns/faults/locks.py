"""Checks that a lock lasts as long as its lease, and is released afterwards."""

from __future__ import annotations

import asyncio
import contextlib
import time
from functools import partial
from typing import Final

from relay.cli.raft_run import call_raft
from relay.client.aio import Client
from relay.errors import NotFound
from relay.test.campaigns.faults.clients import patiently
from relay.test.campaigns.faults.workload import POLL_S, Workload

TTL_S: Final = 4


class Locks(Workload):
    """Takes one lock before the fault, and one through each node during it. A rival on the next node waits for each."""

    async def begin(self, tag: str) -> None:
        self._tag = tag
        self._held: set[str] = set()
        self._problems: list[str] = []
        await self._contend(f"locks/{tag}/before", 0)

    async def act(self, site: int) -> None:
        await self._contend(f"locks/{self._tag}/{site}", site)

    async def end(self) -> list[str]:
        return await self.converge(self._find_held) + self._problems

    async def _find_held(self) -> list[str]:
        return [f"{key} is never released" for key in self._held]

    async def _contend(self, key: str, site: int) -> None:
        asked_s = await self._acquire(await self.connect(site), key)
        self._held.add(key)
        self.counts["taken"] += 1
        self.spawn(self._wait_until_free(key, site + 1, asked_s))

    async def _acquire(self, client: Client, key: str) -> float:
        """Take a lock, and return the time from which its holder may count."""
        while True:
            asked_s = time.monotonic()
            grant = await patiently(partial(call_raft, client, "lease_grant", ttl_s=TTL_S))
            try:
                await patiently(partial(call_raft, client, "put", key=key, value="held", lease=grant["lease"]))
            except NotFound:
                continue  # The fault has outlasted the lease.
            return asked_s

    async def _wait_until_free(self, key: str, site: int, asked_s: float) -> None:
        rival = await self.connect(site)
        with contextlib.suppress(NotFound):
            while True:
                await patiently(partial(call_raft, rival, "get", key=key))
                await asyncio.sleep(POLL_S)

        # A slow machine can only make this longer.
        lasted_s = time.monotonic() - asked_s
        if lasted_s < TTL_S:
            self._problems.append(f"{key} was free {lasted_s:.1f} s after it had been taken for {TTL_S} s")
        self._held.remove(key)
