"""The interface of a workload: a group of clients, and the checks of what they were told."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from relay.client.aio import Client, connect
from relay.client.options import ClientOptions
from relay.test.campaigns.faults.clients import PATIENT, cancel, patiently
from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.node import FaultNode

SITES: Final = range(3)
"""The places where clients connect. Each is another node, if the deployment has that many."""
FULL_RATE: Final = 300
POLL_S: Final = 0.2
SHOWN_MAX: Final = 5


class Workload:
    """The campaign calls ``prepare`` and ``open``, then ``begin``, ``act`` and ``end`` in each round, then ``finish``.

    Attributes:
        counts: What the workload has done and found, for the report.
        slowdown: The factor by which pauses and polls are longer under a light load.
    """

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.options = deployment.options
        self.counts: Counter[str] = Counter()
        self.slowdown = max(1.0, FULL_RATE / self.options.rate)
        self._round_clients: list[Client] = []
        self._round_tasks: list[asyncio.Task[None]] = []

    async def prepare(self) -> dict[str, Any]:
        """Return the settings that the nodes need for this workload. They have not started yet."""
        return {}

    async def open(self) -> None:
        """Set up what lasts for all rounds."""

    async def begin(self, tag: str) -> None:
        """Start a round. ``tag`` makes its names unique."""

    async def act(self, site: int) -> None:
        """Change something through ``site`` during the fault. On an affected node, this ends after the repair."""

    def recovered_s(self, since_s: float) -> float | None:
        """Return the time by which writes sent after ``since_s`` were acknowledged, or None if they are not yet."""
        return since_s

    async def end(self) -> list[str]:
        """Return the round's problems. The fault has been repaired."""
        return []

    async def finish(self) -> list[str]:
        """Return the problems that concern the whole campaign."""
        return []

    async def clean_up_round(self) -> None:
        """Stop what ``spawn`` and ``connect`` have started."""
        await cancel(self._round_tasks)
        await asyncio.gather(*(client.close() for client in self._round_clients))
        self._round_tasks.clear()
        self._round_clients.clear()

    async def close(self) -> None:
        """Stop all clients."""
        await self.clean_up_round()

    def spawn(self, coroutine: Any) -> asyncio.Task[None]:
        """Run a coroutine until the end of the round at most."""
        task = asyncio.create_task(coroutine)
        self._round_tasks.append(task)
        return task

    async def connect(self, site: int, options: ClientOptions = PATIENT, **arguments: Any) -> Client:
        """Connect a client for this round. By default, it replaces a lost connection with a new session anywhere."""
        urls = [node.url for node in self._nodes_from(site)]
        arguments["on_notice"] = lambda name, error: self.counts.update(notices=1)
        client = await patiently(partial(connect, *urls, prefer=True, options=options, **arguments))
        self._round_clients.append(client)
        return client

    async def dial_mqtt(self, site: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open an MQTT connection to the node at ``site``."""
        return await asyncio.open_unix_connection(self._nodes_from(site)[0].folder / "mqtt")

    async def dial_wamp(self, site: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a connection for WAMP over RawSocket to the node at ``site``."""
        return await asyncio.open_unix_connection(self._nodes_from(site)[0].folder / "wamp")

    async def converge(self, find_problems: Callable[[], Awaitable[list[str]]]) -> list[str]:
        """Poll until there are no problems, or return those that remain after ``--patience`` seconds."""
        until_s = time.monotonic() + self.options.patience
        while True:
            problems = await find_problems()
            if not problems or time.monotonic() > until_s:
                return problems[:SHOWN_MAX]
            await asyncio.sleep(POLL_S)

    def _nodes_from(self, site: int) -> list[FaultNode]:
        nodes = list(self.deployment.nodes.values())
        first = site % len(nodes)
        return nodes[first:] + nodes[:first]
