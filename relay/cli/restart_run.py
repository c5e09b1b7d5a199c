"""``relay node restart --wait``: restarts a node, and waits until it runs again."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, Final

from relay.admin.schema.catalog import PREFIX
from relay.cli.client_run import Command, Options, connect_and_run
from relay.cli.node_names import fetch_names
from relay.client.aio import Client
from relay.errors import RelayError, Unavailable

POLL_S: Final = 0.25


def waiting_for_restart(restart: Command, node: str, wait_s: float) -> Command:
    """Extend the command ``restart``, so that it raises ``Unavailable`` unless the node is back within ``wait_s``.

    Args:
        node: The node that the user has selected, or "" for the one that the command connects to.
    """

    async def show(client: Client) -> dict[str, Any]:
        shown: dict[str, Any] = (await client.call(f"{PREFIX}.node.show", {"node": node} if node else {})).value
        return shown

    async def command(client: Client, options: Options) -> int:
        nonlocal node
        if node.isdecimal():  # In some deployments, a node gets a new number whenever it starts.
            node = (await fetch_names(client)).get(node, node)
        before = await show(client)
        status = await restart(client, options)
        if status:
            return status

        await client.close()
        reason = "it does not answer"

        async def check(client: Client, options: Options) -> int:
            nonlocal reason
            now = await show(client)
            if now["node"] != before["node"]:
                reason = "another node answers at its address"
            elif now["started_at_ms"] == before["started_at_ms"] or now["draining"] or now.get("starting"):
                reason = "it is still restarting"
            else:
                return True
            return False

        # No failure is final. A node whose address has changed refuses connections until it has started.
        quiet_options = {**options, "as_json": True}
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while True:
                    try:
                        if await connect_and_run(check, quiet_options):
                            return status
                    except RelayError as error:
                        reason = str(error)
                    await asyncio.sleep(POLL_S)
        raise Unavailable(
            f"the restart has begun, but the node was not running again within {wait_s:g} s ({reason}); see its log",
            outcome="unknown",
        )

    return command
