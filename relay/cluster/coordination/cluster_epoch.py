"""Gives a Raft cluster's keys an epoch, by which a watch notices that the cluster has been founded again.

The epoch is a random value in an internal key, which a backup does not restore. It is written when a watch first needs
it. Key groups share it, because they cannot outlive their cluster.
"""

from __future__ import annotations

import secrets
from typing import Final

from relay.errors import Full, LimitExceeded
from relay.keys.kv import internal_keys
from relay.keys.kv.commands import Compare, Put, Txn
from relay.keys.kv_client import KeyValueClient

EPOCH_KEY: Final = internal_keys.PREFIX + "epoch"
EPOCH_BYTES: Final = 8


async def read_cluster_epoch(keys: KeyValueClient) -> str:
    """Return the epoch, or "" if there is none and no room for one. Raises ``RelayError``."""
    if keys.state.keys.get(EPOCH_KEY) is None:
        put = Put(EPOCH_KEY, secrets.token_hex(EPOCH_BYTES).encode())
        try:
            await keys.execute(Txn((put,), compare=(Compare(EPOCH_KEY, "create", "=", 0),)))
        except Full, LimitExceeded:
            return ""  # A full store can still be watched, and the next call tries again.
    pair = keys.state.keys.get(EPOCH_KEY)
    return "" if pair is None else pair.value.decode()
