"""Implements ``relay queue purge --pattern`` with the admin operations ``queue.list`` and ``queue.purge``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from relay.admin.schema.base import PAGE_MAX
from relay.cli.client_run import Options
from relay.cli.output import show_result
from relay.cli.terminal import echo
from relay.client.aio import Client
from relay.errors import Unavailable

CONCURRENT_PURGES: Final = 50
"""Concurrent purges share the store's commits."""


async def purge_matching(client: Client, options: Options) -> int:
    """List the matching queues that have messages, and purge them if ``--execute`` is given."""
    is_dry_run = not options["execute"]
    slots = asyncio.Semaphore(CONCURRENT_PURGES)

    async def purge_queue(name: str, waiting: int) -> int:
        count = waiting
        if not is_dry_run:
            async with slots:
                reply = await client.call("$admin.queue.purge", {"queue": name})
            count = reply.value.get("messages", 0)
        result = {"queue": name, "waiting" if is_dry_run else "removed": count}
        show_result(options["as_json"], result, f"{count:8}  {name}")
        return count

    queue_count = 0
    message_count = 0
    async for page in _list_queues(client, options["pattern"], options["search"]):
        counts = await asyncio.gather(*(purge_queue(name, waiting) for name, waiting in page.items()))
        queue_count += len(counts)
        message_count += sum(counts)

    totals = f"queues: {queue_count}, messages: {message_count}"
    if not queue_count:
        echo("relay: no queue with messages matches; * is a whole segment, so use --search for a part of one", err=True)
    elif is_dry_run:
        echo(f"relay: nothing was changed; add --execute to purge these ({totals})", err=True)
    else:
        echo(f"relay: purged ({totals})", err=True)
    return 0


async def _list_queues(client: Client, pattern: str, search: str) -> AsyncIterator[dict[str, int]]:
    """Yield pages that map each matching queue's name to its number of messages. Raises ``RelayError``."""
    request = {"pattern": pattern, "search": search, "limit": PAGE_MAX}
    while True:
        reply = await client.call("$admin.queue.list", request)
        page = reply.value
        # A dry run must not hide queues that the real run would purge.
        if page.get("missing"):
            raise Unavailable("some nodes do not answer, so the list of queues is incomplete; try again later")
        yield {row["queue"]: row["waiting"] for row in page.get("queues", ()) if row.get("waiting")}
        if not page.get("next"):
            return
        request["after"] = page["next"]
