"""Test data and admin requests that the tunnel tests share."""

from __future__ import annotations

import random
from typing import Any

from relay.client.api import Client

DATA = random.Random(0).randbytes(3_000_000)


async def listed(admin: Client, name: str) -> list[dict[str, Any]]:
    """Return the admin API's entries for the tunnel ``name``."""
    return [entry for entry in (await admin.pull("$admin.tunnel.list", {})).value["tunnels"] if entry["tunnel"] == name]
