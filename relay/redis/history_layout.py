"""Records on which kind of Redis the histories were stored, and notices when they have been copied to another kind.

The kinds need different keys for a history, and nothing converts them, so all channels would appear to be empty.

Stored by relay 1.1: no such record. If its data is copied before the upgrade, only ``history_expiry`` can warn.
"""

from __future__ import annotations

from typing import Final

from relay.redis.client import RedisClient
from relay.redis.lua_files import read_lua
from relay.redis.state.keyspace import PRELUDE, Keyspace

TAG: Final = "layout"
DESCRIPTIONS: Final = {
    "single": "a single server",
    "cluster": "a Redis Cluster",
    "proxied": "a service with several shards behind one address",
}

_RECORD: Final = PRELUDE + read_lua("history/record_layout")


async def find_layout_conflict(client: RedisClient, names: str) -> str:
    """Record the kind of Redis, unless one is recorded, and describe a difference or return "".

    Raises ``RelayError``.
    """
    keyspace = Keyspace(client, names, TAG)
    layout = _layout_of(client)
    # Until the client is connected, it does not know the kind, but then it cannot send the script either.
    stored = (await keyspace.run(_RECORD, layout)).decode()
    if stored == layout:
        return ""
    return (
        f"the histories in Redis were stored on {DESCRIPTIONS.get(stored, stored)}, and cannot be read on "
        f"{DESCRIPTIONS[layout]}; return to the former kind of Redis, or delete the key {keyspace.state_key} to start "
        "with empty histories"
    )


def _layout_of(client: RedisClient) -> str:
    if client.cluster is not None:
        return "cluster"
    return "proxied" if client.entry.requires_hash_tags else "single"
