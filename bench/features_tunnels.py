"""The rows of ``bulk.py`` for a TCP tunnel. A cost includes the agent's. frp is measured too, if it is installed."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import attrs
import deployments
from bulk_rows import Row, Side
from deployments import LOCAL, Deployment

MIB: Final = 2**20
VISITS: Final = 1000
SMALL_BYTES: Final = 128

Visit = Callable[[int], Awaitable[None]]
Workload = Callable[[Visit, int], Awaitable[None]]


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send as many bytes as the visitor asks for. The check that the port is open asks for none."""
    with closing(writer):
        size = int(await reader.readline() or 0)
        for start in range(0, size, MIB):
            writer.write(bytes(min(MIB, size - start)))
            await writer.drain()


async def download(port: int, size: int) -> None:
    reader, writer = await asyncio.open_connection(LOCAL, port, limit=MIB)
    with closing(writer):
        writer.write(b"%d\n" % size)
        while data := await reader.read(MIB):
            size -= len(data)
    assert size == 0, size


async def visit_often(visit: Visit, concurrent_count: int) -> None:
    for batch in itertools.batched([SMALL_BYTES] * VISITS, concurrent_count, strict=False):
        await asyncio.gather(*map(visit, batch))


async def download_once(visit: Visit, size_mib: int) -> None:
    await visit(size_mib * MIB)


async def use_tunnel(workload: Workload, stack: AsyncExitStack, tunnel: Deployment, size: int) -> Side:
    service_port = int(str(tunnel.options["service"]).rpartition(":")[2])
    service = await asyncio.start_server(serve, LOCAL, service_port, backlog=VISITS)
    stack.callback(service.close)
    visit = partial(download, urlsplit(tunnel.address("tcp")).port)
    return attrs.evolve(tunnel, servers=tunnel.companions, stores=tunnel.servers), partial(workload, visit, size)


async def on_relay(workload: Workload, stack: AsyncExitStack, source: Path, size: int) -> Side:
    return await use_tunnel(workload, stack, stack.enter_context(deployments.tunnels_on_relay(source)), size)


async def on_frp(workload: Workload, stack: AsyncExitStack, size: int) -> Side:
    return await use_tunnel(workload, stack, stack.enter_context(deployments.tunnels_on_frp()), size)


def tunnel_row(workload: Workload, unit: str, sizes: tuple[int, int], count: int | None = None) -> Row:
    peers = {"frp": partial(on_frp, workload)} if deployments.has_frp() else {}
    return Row(partial(on_relay, workload), unit, sizes, count, peers)


ROWS: Final = {
    "tunnel-connections": tunnel_row(visit_often, "at once", (1, 200), VISITS),
    "tunnel-download": tunnel_row(download_once, "MiB", (4, 256)),
}
