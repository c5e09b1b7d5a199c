"""Data that a campaign stores before a fault and leaves alone until afterwards.

The other clients consume their messages within milliseconds and never read them again, so they would not notice damage
to data at rest, or its early expiry.
"""

from __future__ import annotations

import asyncio
import secrets
from functools import partial
from typing import Any, Final

from relay.cli.raft_run import call_raft
from relay.client.aio import Client, connect
from relay.errors import NotFound
from relay.test.campaigns.faults.clients import CLIENT, WAIT_S, patiently, read_history
from relay.test.campaigns.faults.node import FaultNode
from relay.test.support.polling import holds_within

CHANNELS: Final = ("still.1", "still.2", "still.3")
QUEUES: Final = ("parked.0", "parked.1", "parked.2")
"""Like the channels, one queue is in each Raft group."""
MESSAGES: Final = 10
"""The number of messages that ``store`` adds to each channel and queue."""
TTL_MS: Final = 1_800_000
"""Every second message has this TTL. The others expire after a day, by the rule of their channel or queue."""

Contents = dict[str, list[tuple[int, bytes]]]
"""The offsets and bodies in each channel or queue."""


def differences(where: str, stored: Contents, found: Contents) -> list[str]:
    """Describe each channel or queue in which ``found`` is not exactly what was ``stored``."""
    problems = []
    for name, expected in stored.items():
        if (actual := found.get(name, [])) != expected:
            missing = sorted(set(expected) - set(actual))
            wrong = sorted(set(actual) - set(expected))
            problems.append(
                f"{name} on {where} has {len(actual)} of {len(expected)} messages; missing: {missing[:2]}, "
                f"unexpected: {wrong[:2]}"
            )
    return problems


class Canaries:
    """A few publications, queue messages and keys, whose bodies can be recognized in a database file."""

    def __init__(self) -> None:
        self.tag = f"canary-{secrets.token_hex(6)}"
        self._channels: Contents = {name: [] for name in CHANNELS}
        self._queues: Contents = {name: [] for name in QUEUES}
        self._keys: dict[str, str] = {}

    def body(self, name: str, number: int) -> bytes:
        """Return the body of a message."""
        return f"{self.tag}/{name}/{number:04}".encode()

    async def store(self, node: FaultNode) -> None:
        """Store more data through ``node``."""
        async with await connect(node.url, options=CLIENT) as client:
            # Queues come first, so that a node that has the publications has applied the queue messages too.
            await asyncio.gather(*(self._fill(client.enqueue, *item) for item in self._queues.items()))
            await asyncio.gather(*(self._fill(client.publish, *item) for item in self._channels.items()))
            key = f"{self.tag}/{len(self._keys)}"
            value = f"through node {node.node}"
            await patiently(partial(call_raft, client, "put", key=key, value=value))
            self._keys[key] = value

    async def check(self, node: FaultNode) -> list[str]:
        """Read the histories and keys from ``node``, and return the problems."""
        contents: Contents = {}
        async with await connect(node.url, options=CLIENT) as client:
            for name, stored in self._channels.items():
                page = await read_history(client, name, after=stored[0][0] - 1, reaching=stored[-1][0])
                contents[name] = [(event.offset or 0, event.body) for event in page.events]
            lost = [key for key, value in self._keys.items() if await _value(client, key) != value]
        problems = differences(f"node {node.node}", self._channels, contents)
        return problems + [f"node {node.node} has lost the key {key}" for key in lost]

    async def consume(self, node: FaultNode) -> list[str]:
        """Empty the queues, and return the problems. The messages come from the file of each queue's leader."""
        delivered: dict[str, dict[int, bytes]] = {name: {} for name in QUEUES}

        async def work(name: str, delivery: Any) -> None:
            if delivery.offset >= self._queues[name][0][0]:  # earlier ones are left over from a lost acknowledgement
                delivered[name][delivery.offset] = delivery.body

        async with await connect(node.url, options=CLIENT) as client:
            for name in QUEUES:
                await patiently(partial(client.consume, name, partial(work, name), credits=MESSAGES))
            await holds_within(
                WAIT_S, lambda: all(len(delivered[name]) >= len(stored) for name, stored in self._queues.items())
            )
        return differences(
            f"node {node.node}", self._queues, {name: sorted(delivered[name].items()) for name in QUEUES}
        )

    async def _fill(self, send: Any, name: str, stored: list[tuple[int, bytes]]) -> None:
        for number in range(len(stored), len(stored) + MESSAGES):
            body = self.body(name, number)
            ttl = {"ttl_ms": TTL_MS} if number % 2 else {}
            result = await patiently(partial(send, name, body, idempotency_key=f"{self.tag}-{number}", **ttl))
            stored.append((result.offset, body))


async def _value(client: Client, key: str) -> str | None:
    try:
        return str((await patiently(partial(call_raft, client, "get", key=key)))["value"])
    except NotFound:
        return None
