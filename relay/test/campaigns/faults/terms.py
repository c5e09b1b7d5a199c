"""Checks that each Raft term has at most one leader."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict

from relay.cli.raft_run import call_raft
from relay.client.aio import connect
from relay.errors import RelayError
from relay.test.campaigns.faults.clients import CLIENT, LOOK_S
from relay.test.campaigns.faults.workload import Workload


class Terms(Workload):
    """Polls the nodes, and records the leader that each reports for each term."""

    async def open(self) -> None:
        self._leaders: dict[int, set[int]] = defaultdict(set)

    async def begin(self, tag: str) -> None:
        for url in self.deployment.urls.values():
            self.spawn(self._poll(url))

    async def end(self) -> list[str]:
        self.counts["seen"] = len(self._leaders)
        return [f"term {term} had the leaders {nodes}" for term, nodes in self._leaders.items() if len(nodes) > 1]

    async def _poll(self, url: str) -> None:
        async with await connect(url, options=CLIENT) as client:
            while True:
                with contextlib.suppress(RelayError):
                    status = await call_raft(client, "status")
                    if status["leader"]:
                        self._leaders[status["term"]].add(status["leader"])
                await asyncio.sleep(LOOK_S * self.slowdown)
