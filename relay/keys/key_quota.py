"""Keeps relay's shared tables and the application's keys from using up each other's space.

The state machine has one limit for all keys. Every version must apply it in the same way, or their states would
diverge during an upgrade. That limit is therefore raised by the space for the tables, and a node checks the
configured one before it proposes an application's write. Nodes that write at the same moment can exceed it by their
writes in flight. Each table has its own limit, such as ``limits.memberships_max``.

A realm's share for its documents, ``limits.realm_documents_percent``, is checked in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from msgspec import structs

from relay.keys.kv.commands import Campaign, Limits, Operation, Put, Txn, utf8_bytes
from relay.keys.kv.document_usage import DocumentUsage, realm_of_document
from relay.keys.kv.elections import candidate_key
from relay.keys.kv.internal_keys import SHARED_PREFIX
from relay.keys.kv.state import CommandRejected, KeyValueState
from relay.keys.kv.transactions import conditions_hold

SHARED_SPACE: Final = 1 << 48
"""What the leader adds to its limits. It exceeds any real limit, so other nodes can tell that it was added."""


class Growth(NamedTuple):
    """The space that a write adds, and the percent-encoded realm whose document it writes, if any."""

    keys: int = 0
    bytes: int = 0
    realm: str | None = None


def with_shared_space(limits: Limits) -> Limits:
    """Return the state machine's limits for a store whose application has ``limits``."""
    return structs.replace(limits, keys_max=limits.keys_max + SHARED_SPACE, bytes_max=limits.bytes_max + SHARED_SPACE)


def limits_to_replicate(state: KeyValueState, limits: Limits) -> Limits:
    """Return ``limits``, or raised ones while the stored keys exceed them, as they can after a quota was lowered.

    A state machine above its limits refuses every transaction, even a deletion, and old logs must replay that way. With
    raised limits, each node's ``KeyQuota`` applies the same quota instead, and refuses only the writes that need space.
    """
    is_exceeded = len(state.keys) > limits.keys_max or state.keys.bytes > limits.bytes_max
    return with_shared_space(limits) if is_exceeded else limits


def application_limits(state: KeyValueState) -> tuple[int, int]:
    """Return the limits on the number and on the size of the keys outside the shared tables."""
    limits = state.limits
    added_space = SHARED_SPACE if limits.keys_max > SHARED_SPACE else 0
    return limits.keys_max - added_space, limits.bytes_max - added_space


class KeyQuota:
    """Applies the leader's limits to the keys outside the shared tables, counting this node's writes in flight.

    Args:
        documents_percent: Returns the share of those limits that the documents of one realm may take.
    """

    def __init__(self, documents_percent: Callable[[], int]) -> None:
        self._documents_percent = documents_percent
        self._reserved_keys = 0
        self._reserved_bytes = 0
        self._reserved_for_documents = DocumentUsage()

    def refusal(self, state: KeyValueState, operation: Operation) -> str:
        """Return why there is no space for ``operation``, or "" if there is."""
        return self._refusal_for_realm(state, operation) or self._refusal_for_total(state, operation)

    def _refusal_for_realm(self, state: KeyValueState, operation: Operation) -> str:
        percent = self._documents_percent()
        if percent == 100:
            return ""
        growth = _growth_of(state, operation)
        realm = growth.realm
        if realm is None:
            return ""

        stored = state.keys.documents
        reserved = self._reserved_for_documents
        keys_max, bytes_max = (limit * percent // 100 for limit in application_limits(state))
        remedy = "(limits.realm_documents_percent); delete some"
        if growth.keys and stored.count_by_realm[realm] + reserved.count_by_realm[realm] + growth.keys > keys_max:
            return f"a realm may have {keys_max} documents {remedy}"
        if growth.bytes and stored.bytes_by_realm[realm] + reserved.bytes_by_realm[realm] + growth.bytes > bytes_max:
            return f"a realm's documents may take {bytes_max} bytes {remedy}"
        return ""

    def _refusal_for_total(self, state: KeyValueState, operation: Operation) -> str:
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
        self._add_reserved(growth.keys, growth.bytes, growth.realm)
        try:
            yield
        finally:
            self._add_reserved(-growth.keys, -growth.bytes, growth.realm)

    def _add_reserved(self, added_keys: int, added_bytes: int, realm: str | None) -> None:
        self._reserved_keys += added_keys
        self._reserved_bytes += added_bytes
        if realm is not None:
            self._reserved_for_documents.add(realm, added_keys, added_bytes)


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
    realm = None
    for step in steps:
        if not isinstance(step, Put) or step.key.startswith(SHARED_PREFIX):
            continue
        # A transaction writes at most one document, and perhaps its record.
        realm = realm or realm_of_document(step.key)
        existing = state.keys.get(step.key)
        if existing is None:
            added_keys += 1
            added_bytes += utf8_bytes(step.key) + len(step.value)
        else:
            added_bytes += len(step.value) - len(existing.value)
    return Growth(added_keys, max(0, added_bytes), realm)
