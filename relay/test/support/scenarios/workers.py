"""Connects clients to the different worker processes of one node."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Any

from relay.client.aio import Client, connect
from relay.test.support.polling import until

WORKERS = 2
WORKER_PREFIX_LENGTH = 12
"""The number of characters at the start of a session ID that identify the node and the worker."""


class Values(list[Any]):
    """A subscription callback that collects the values of the events."""

    def __call__(self, event: Any) -> None:
        self.append(event.value)


def worker_of(client: Client) -> str:
    """Return the part of the client's session ID that identifies its worker."""
    return client.welcome.session[:WORKER_PREFIX_LENGTH]


async def connect_to_each_worker(stack: AsyncExitStack, *urls: str, **options: Any) -> list[Client]:
    """Return one client per worker, using ``urls`` in turn. The kernel chooses the worker, so this retries."""
    clients: dict[str, Client] = {}

    async def connect_another() -> bool:
        client = await connect(urls[len(clients) % len(urls)], **options)
        if worker_of(client) in clients:
            await client.close()
        else:
            clients[worker_of(client)] = await stack.enter_async_context(client)
        return len(clients) == WORKERS

    await until(connect_another, "a connection to each worker", interval_s=0)
    return list(clients.values())
