"""The handler of ``bench/garbage.py``, as a relay plugin and as an ASGI application.

An httpx response is a reference cycle, so only the garbage collector frees its body.
"""

from __future__ import annotations

import asyncio
import gc
from typing import Any

import httpx

from relay.app import use_asyncio

BODY_BYTES = 200_000
supplier = httpx.AsyncClient(transport=httpx.MockTransport(lambda _: httpx.Response(200, content=b"x" * BODY_BYTES)))


class Service:
    """Provides the procedures ``service.…``, which the benchmarks' tokens may call."""

    async def fetch(self) -> int:
        """Fetch 200 kB, and keep them while waiting for something else."""
        response = await supplier.get("http://supplier.invalid/prices")
        rows = [[number] for number in range(200)]  # These stand for the parsed body.
        await asyncio.sleep(0.3)
        return len(response.content) + len(rows)

    def collect(self) -> None:
        """Run a full collection."""
        gc.collect()


@use_asyncio
class PricesPlugin:
    """Serves the handler in relay."""

    name = "prices"

    def routes(self) -> list[object]:
        """Return the handlers."""
        return [Service()]


async def application(scope: Any, receive: Any, send: Any) -> None:
    """Serve the handler in uvicorn."""
    result = await Service().fetch()
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"%d" % result})
