"""A slow export, which a page can follow and cancel."""

import asyncio
from collections.abc import AsyncIterator

from relay.app import Context, use_asyncio
from relay.client import Client, Delivery, JobStatus
from relay.interfaces import IConnectableNode, IRelayPlugin, implementer


async def write_table(job: Delivery) -> dict[str, str]:
    """Export the reciprocals of some numbers. A range that includes 0 fails at every attempt."""
    numbers = range(job.value["first"], job.value["last"] + 1)
    lines: list[str] = []
    for number in numbers:
        await asyncio.sleep(0.1)  # This stands for a slow query.
        lines.append(f"{number},{1 / number}\n")
        job.progress({"percent": 100 * len(lines) // len(numbers)})
    return {"csv": "".join(lines)}


class Export:
    client: Client

    async def begin(self, ctx: Context, first: int, last: int) -> str:
        job = await self.client.enqueue("exports", {"first": first, "last": last}, track=True)
        return job.handle

    # Only an Autobahn page needs the next two procedures.
    async def follow(self, ctx: Context, handle: str) -> AsyncIterator[JobStatus]:
        async for status in self.client.follow_job(handle):
            yield status

    async def cancel(self, ctx: Context, handle: str) -> str:
        return (await self.client.cancel_job(handle)).outcome


@implementer(IRelayPlugin)
@use_asyncio
class Exports:
    name = "exports"
    procedures = Export()

    def routes(self) -> list[object]:
        return [self.procedures]

    async def start(self, node: IConnectableNode) -> None:
        client = self.procedures.client = await node.connect()
        await client.consume("exports", write_table, cancellable=True, time_limit_s=300)
