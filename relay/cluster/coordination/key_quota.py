"""Keeps relay's shared tables and the application's keys from using up each other's space.

The state machine has one limit for all keys. Every version must apply it in the same way, or their states would
diverge during an upgrade. That limit is therefore raised by the space for the tables, and a node checks the
configured one before it proposes an application's write. Nodes that write at the same moment can exceed it by their
writes in flight. Each table has its own limit, such as ``limits.memberships_max``.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from msgspec import structs

from relay.cluster.kv.commands import Campaign, Limits, Operation, Put, Txn, utf8_bytes
from relay.cluster.kv.elections import candidate_key
from relay.cluster.kv.internal_keys import SHARED_PREFIX
from relay.cluster.kv.state import CommandRejected, KeyValueState
from relay.cluster.kv.transactions import conditions_hold

SHARED_SPACE: Final = 1 << 48
"""What the leader adds to its limits. It exceeds any real limit, so other nodes can tell that it was added."""


class Growth(NamedTuple):
    """The space that a write adds."""

    keys: int = 0
    bytes: int = 0


def with_shared_space(limits: Limits) -> Limits:
    """Return the state machine's limits for a store whose application has ``limits``."""
    return structs.replace(limits, keys_max=limits.keys_max + SHARED_SPACE, bytes_max=limits.bytes_max + SHARED_SPACE)


class KeyQuota:
    """Applies the leader's limits to the keys outside the shared tables, counting this node's writes in flight."""

    def __init__(self) -> None:
        self._reserved_keys = 0
        self._reserved_bytes = 0

    def refusal(self, state: KeyValueState, operation: Operation) -> str:
        """Return why there is no space for ``operation``, or "" if there is."""
        keys_max = state.limits.keys_max - SHARED_SPACE
        bytes_max = state.limits.bytes_max - SHARED_SPACE
        if keys_max < 0:
            return ""  # The limits have not been raised, so the state machine applies them.

        growth = _growth_of(state, operation)
        used_keys = len(state.keys) - state.keys.shared_count + self._reserved_keys
        if growth.keys and used_keys + growth.keys > keys_max:
            return f"{keys_max} keys are the limit"
        used_bytes = state.keys.bytes - state.keys.shared_bytes + self._reserved_bytes
        if growth.bytes and used_bytes + growth.bytes > bytes_max:
            return f"{bytes_max} bytes of keys and values are the limit"
        return ""

    @contextmanager
    def reserve(self, state: KeyValueState, operation: Operation) -> Iterator[None]:
        """Count the space for ``operation`` as used while it is in flight."""
        growth = _growth_of(state, operation)
        self._reserved_keys += growth.keys
        self._reserved_bytes += growth.bytes
        try:
            yield
        finally:
            self._reserved_keys -= growth.keys
            self._reserved_bytes -= growth.bytes


def _growth_of(state: KeyValueState, operation: Operation) -> Growth:
    if isinstance(operation, Campaign):
        key = candidate_key(operation.election, operation.candidate)
        if state.keys.get(key) is None:
            # A candidate can add two keys: its own, and the one that records the leader.
            return Growth(2, 2 * (utf8_bytes(key) + len(operation.value)))
    if not isinstance(operation, Txn):
        return Growth()

    try:
        steps = operation.then if conditions_hold(state, operation) else operation.otherwise
    except CommandRejected:
        return Growth()  # The state machine rejects the transaction for the same reason.

    added_keys = added_bytes = 0
    for step in steps:
        if not isinstance(step, Put) or step.key.startswith(SHARED_PREFIX):
            continue
        existing = state.keys.get(step.key)
        if existing is None:
            added_keys += 1
            added_bytes += utf8_bytes(step.key) + len(step.value)
        else:
            added_bytes += len(step.value) - len(existing.value)
    return Growth(added_keys, max(0, added_bytes))
