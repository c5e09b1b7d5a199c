"""Client options and retrying requests for the fault campaign."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final, TypeVar

import msgspec

from relay.client.aio import Client
from relay.client.events import History
from relay.client.options import ClientOptions
from relay.errors import RelayError
from relay.test.campaigns.faults.settings import KEPT_MAX

WAIT_S: Final = 90.0
"""The timeout for anything that must happen eventually. It is long because the machine may be loaded."""
LOOK_S: Final = 0.05
CLIENT: Final = ClientOptions(
    connect_timeout_s=2.0,
    connect_rounds_max=0,
    backoff_s_min=0.02,
    backoff_s_max=0.2,
    request_timeout_s=4.0,
    resume=False,
)
"""Options for a client that reconnects quickly and never gives up."""
ONCE: Final = ClientOptions(connect_timeout_s=2.0, request_timeout_s=2.0, resume=False)
PATIENT: Final = msgspec.structs.replace(CLIENT, request_timeout_s=WAIT_S, close_timeout_s=1.0)
"""Options for a client whose requests outlast a fault."""

T = TypeVar("T")


async def patiently(asking: Callable[[], Awaitable[T]]) -> T:
    """Retry an idempotent request until it succeeds or ``WAIT_S`` has passed.

    Even a healthy cluster transfers leadership, which can make a request fail.
    """
    until = time.monotonic() + WAIT_S
    while True:
        try:
            return await asking()
        except RelayError as error:
            if not (error.temporary or error.outcome == "unknown") or time.monotonic() > until:
                raise
        await asyncio.sleep(LOOK_S)


async def cancel(tasks: Iterable[asyncio.Task[None]]) -> None:
    """Cancel the tasks and wait for them. If one had failed, raise its exception."""
    tasks = list(tasks)
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result


async def read_history(client: Client, channel: str, *, after: int, before: int = 0, reaching: int = 0) -> History:
    """Read a history as soon as the node has confirmed its copy and has the offset ``reaching``.

    After ``WAIT_S``, return whatever the node has.
    """
    until_s = time.monotonic() + WAIT_S
    while True:
        page = await patiently(partial(client.history, channel, after=after, before=before, limit=KEPT_MAX))
        if (not page.stale and page.last >= reaching) or time.monotonic() > until_s:
            return page
        await asyncio.sleep(LOOK_S)


async def stored_payloads(client, channel):
    payloads = []
    after = 0
    while True:
        page = await read_history(client, channel, after=after)
        payloads += [event.value for event in page.events]
        if not (after := page.next):
            return payloads
