"""Checks two key groups: one has the same clients as the default keys, while the other is full."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from functools import partial
from typing import Any, Final

from relay.cli.raft_run import call_raft
from relay.client.aio import Client
from relay.errors import Full
from relay.test.campaigns.faults.clients import patiently
from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.keys import Keys

FULL_GROUP: Final = "full"
FULL_KEYS: Final = ["a", "b", "c"]
BUSY_GROUP: Final = "busy"
GROUPS: Final = [{"name": BUSY_GROUP}, {"name": FULL_GROUP, "keys_max": len(FULL_KEYS), "bytes_max": 1000}]


def has_key_groups(python: str) -> bool:
    """Return whether the installation of the interpreter ``python`` has key groups."""
    if python == sys.executable:
        return True
    command = [python, "-IBc", "import relay.config.key_groups"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


class KeyGroups(Keys):
    """Works in the group ``busy``, and tries to overfill the group ``full`` during each fault."""

    group = BUSY_GROUP

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        self._workers = 1

    async def prepare(self) -> dict[str, Any]:
        return {"key_groups": GROUPS}

    async def open(self) -> None:
        await super().open()
        client = await self.connect(0)
        for key in FULL_KEYS:
            await patiently(partial(call_raft, client, "put", FULL_GROUP, key=key, value=""))

    async def act(self, site: int) -> None:
        await patiently(partial(self._overfill, await self.connect(site)))
        self.counts["overfilling_attempts"] += 1

    async def _overfill(self, client: Client) -> None:
        for key, value in (("one too many", ""), (FULL_KEYS[0], "x" * 1000)):
            with contextlib.suppress(Full):
                await call_raft(client, "put", FULL_GROUP, key=key, value=value)

    async def end(self) -> list[str]:
        problems = await super().end()
        reply = await patiently(partial(call_raft, await self.connect(0), "range", FULL_GROUP))
        sizes = {pair["key"]: len(pair["value"]) for pair in reply["pairs"]}
        if sizes != dict.fromkeys(FULL_KEYS, 0):
            problems.append(f"the full group has changed: {sizes}")
        return problems
