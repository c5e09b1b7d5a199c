"""Describes the rows of ``bulk.py``, starts their servers, and measures them."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from typing import Final

import attrs
import deployments
import last_values
from deployments import Deployment
from last_values import LOAD_S_MAX, ROOT, Round

from relay.backend import Backend

CLIENT: Final = """
import asyncio, sys
from relay.client import ClientOptions, TlsFiles
from relay.client.aio import connect
async def main():
    async with await connect(sys.argv[1], options=ClientOptions(tls=TlsFiles(ca=sys.argv[2]))) as client:
        {code}
asyncio.run(main())
"""


@attrs.frozen
class Supply:
    """A workload that uses up its data. ``add_round`` gives the servers the data of a further round, and returns it."""

    add_round: Callable[[], Awaitable[Round]]


Side = tuple[Deployment, Round | Supply]
Prepare = Callable[[AsyncExitStack, Path, int], Awaitable[Side]]
"""Starts and fills the servers of a checkout, for one size of a row."""


@attrs.frozen
class Row:
    """A workload, with a small and a large size.

    Attributes:
        unit: What the sizes count.
        count: The number of operations in a round, unless that is the size.
        peers: Like ``prepare``, by the name of another server.
        is_new: Whether only this checkout is measured, because 1.1.0 lacks the feature.
    """

    prepare: Prepare
    unit: str
    sizes: tuple[int, int]
    count: int | None = None
    peers: dict[str, Callable[[AsyncExitStack, int], Awaitable[Side]]] = attrs.field(factory=dict)
    is_new: bool = False


def start(stack: AsyncExitStack, source: Path, on: str = "single", **sections: object) -> tuple[Deployment, Backend]:
    stores = stack.enter_context(deployments.redis_server()).servers if on == "redis" else []
    sections.setdefault("api", {"this_machine": "operate"})
    if on == "workers":
        sections["workers"] = 2
    for redis in stores:
        sections |= {"store": {"kind": "redis"}, "redis": {"address": redis.addresses["tcp"].replace("//", "")}}
    nodes = deployments.relay(3 if on == "cluster" else 1, production=False, source=source, **sections)
    deployment = attrs.evolve(stack.enter_context(nodes), stores=stores)
    return deployment, Backend(deployment.servers[0].addresses["http"], timeout_s=LOAD_S_MAX)


async def run_client(source: Path, deployment: Deployment, code: str, on: str = "single") -> None:
    """Run a line of code with the checkout's own client, since a newer one may refuse its node."""
    address = deployment.servers[-1].addresses["wss" if on == "tls" else "tcp"]
    command = [sys.executable, "-c", CLIENT.format(code=code), address, deployment.ca]
    await asyncio.to_thread(subprocess.run, command, cwd=source, check=True)


async def measure(name: str, row: Row, sources: dict[str, Path], rounds: int) -> None:
    for size in row.sizes:
        async with AsyncExitStack() as stack:
            sides = {}
            for label, source in sources.items():
                if source == ROOT or not row.is_new:
                    sides[label] = await row.prepare(stack, source, size)
            for label, prepare in row.peers.items():
                sides[label] = await prepare(stack, size)
            # One more round warms up, and another finds the stalls.
            supplied = {label: await supply_rounds(*side, rounds + 2) for label, side in sides.items()}
            await last_values.compare(f"{name}, {size} {row.unit}", supplied, rounds, row.count or size)
            await report_stall(*next(iter(supplied.values())))


async def supply_rounds(deployment: Deployment, workload: Round | Supply, count: int) -> tuple[Deployment, Round]:
    """Return a side that can run ``count`` rounds."""
    if not isinstance(workload, Supply):
        return deployment, workload
    rounds = iter([await workload.add_round() for _ in range(count)])
    return deployment, lambda: next(rounds)()


async def report_stall(deployment: Deployment, run_round: Round) -> None:
    """Print the longest stall of any node in a round of its own, because watching for stalls has a cost too."""
    with ExitStack() as stack:
        stalls_s = [stack.enter_context(last_values.watching_for_stalls(node)) for node in deployment.servers]
        await asyncio.sleep(last_values.SETTLE_S)
        await run_round()
        await asyncio.sleep(last_values.SETTLE_S)
    longest_s = max(stall_s.get_obj().value for stall_s in stalls_s)
    print(f"  {'longest stall':16} {1000 * longest_s:9.1f} ms of processor time", flush=True)
