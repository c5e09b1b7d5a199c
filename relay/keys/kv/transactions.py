"""Atomic, conditional transactions on the key-value store.

Sizes, counts and leases are validated before any step runs, so a rejected transaction changes nothing. Reads see the
state from before the transaction.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from relay.keys.kv.commands import (
    Compare,
    Delete,
    DeleteClientKeys,
    DeletePrefix,
    Get,
    Pair,
    Put,
    Result,
    Step,
    Txn,
    pair_bytes,
    utf8_bytes,
)
from relay.keys.kv.internal_keys import is_internal
from relay.keys.kv.state import RESERVED, CommandRejected, KeyValueState


def transact(state: KeyValueState, txn: Txn) -> Result:
    """Run a transaction. Raises ``CommandRejected``."""
    if len(txn.then) + len(txn.otherwise) + len(txn.compare) > state.limits.txn_operations_max:
        raise CommandRejected("limit", f"a transaction has at most {state.limits.txn_operations_max} operations")

    succeeded = conditions_hold(state, txn)
    steps = txn.then if succeeded else txn.otherwise
    keys_under_prefix = _check_steps(state, steps)

    # Reads run first, so that they see the state from before the transaction.
    get = state.keys.get
    outputs: list[Pair | int | None] = [get(step.key) if isinstance(step, Get) else None for step in steps]
    for position, step in enumerate(steps):
        if isinstance(step, Put):
            outputs[position] = state.put(step.key, step.value, step.lease)
        elif isinstance(step, Delete):
            outputs[position] = state.delete((step.key,))
        elif isinstance(step, DeletePrefix):
            outputs[position] = state.delete(keys_under_prefix)
    return Result(0, succeeded=succeeded, outputs=tuple(outputs))


def conditions_hold(state: KeyValueState, txn: Txn) -> bool:
    """Return whether all comparisons of a transaction are true. Raises ``CommandRejected``."""
    return not txn.compare or all(_evaluate(state, compare) for compare in txn.compare)


def _evaluate(state: KeyValueState, compare: Compare) -> bool:
    pair = state.keys.get(compare.key)
    actual: int | bytes | None
    match compare.what:
        case "value":
            actual = None if pair is None else pair.value
        case "create":
            actual = 0 if pair is None else pair.create_revision
        case "mod":
            actual = 0 if pair is None else pair.mod_revision
        case "version":
            actual = 0 if pair is None else pair.version
        case "lease":
            actual = 0 if pair is None else pair.lease

    if isinstance(compare.operand, bytes) != (compare.what == "value"):
        raise CommandRejected("invalid", f"{compare.what} of {compare.key} is compared with the wrong type")
    match compare.relation:
        case "=":
            return actual == compare.operand
        case "!=":
            return actual != compare.operand
        case "<":
            return actual is not None and actual < compare.operand  # type: ignore[operator]  # checked above
        case ">":
            return actual is not None and actual > compare.operand  # type: ignore[operator]  # checked above


def _check_steps(state: KeyValueState, steps: tuple[Step, ...]) -> list[str]:
    """Raise ``CommandRejected`` unless all steps can succeed. Return the keys that they delete by prefix."""
    limits = state.limits
    get = state.keys.get
    written: set[str] = set()
    prefix: str | None = None
    keys_under_prefix: list[str] = []
    key_count = len(state.keys)
    stored_bytes = state.keys.bytes
    result_bytes = 0

    for step in steps:
        if isinstance(step, DeletePrefix):
            _check_not_reserved(step.prefix)
            keys_under_prefix = list(islice(_deleted_by(state, step), limits.delete_keys_max + 1))
            if prefix is not None or len(keys_under_prefix) > limits.delete_keys_max:
                raise CommandRejected("limit", f"one prefix with at most {limits.delete_keys_max} keys is deleted")
            prefix = step.prefix
            continue

        key = step.key
        existing = get(key)
        if isinstance(step, Get):
            if existing is not None:
                result_bytes += pair_bytes(existing)
            continue

        _check_not_reserved(key)
        if isinstance(step, Put):
            value = step.value
            key_bytes = utf8_bytes(key)
            if not 0 < key_bytes <= limits.key_bytes_max:
                raise CommandRejected("limit", f"a key has 1 to {limits.key_bytes_max} bytes")
            if len(value) > limits.value_bytes_max:
                raise CommandRejected("limit", f"a value has at most {limits.value_bytes_max} bytes")
            if step.lease and state.leases.get(step.lease) is None:
                raise CommandRejected("no_lease", f"no lease {step.lease}")
            if existing is None:
                key_count += 1
                stored_bytes += key_bytes + len(value)
            else:
                stored_bytes += len(value) - len(existing.value)
        if key in written:
            raise CommandRejected("invalid", f"{key} is written twice")
        written.add(key)

    if prefix is not None and any(key.startswith(prefix) for key in written):
        raise CommandRejected("invalid", "a key is written twice")
    _check_totals(state, key_count, stored_bytes, result_bytes)
    return keys_under_prefix


def _check_totals(state: KeyValueState, key_count: int, stored_bytes: int, result_bytes: int) -> None:
    limits = state.limits
    if key_count > limits.keys_max:
        raise CommandRejected("full", f"{limits.keys_max} keys are the limit")
    if stored_bytes > limits.bytes_max:
        raise CommandRejected("full", f"{limits.bytes_max} bytes of keys and values are the limit")
    if result_bytes > limits.result_bytes_max:
        raise CommandRejected("limit", f"a transaction reads at most {limits.result_bytes_max} bytes")


def _deleted_by(state: KeyValueState, step: DeletePrefix) -> Iterator[str]:
    """Yield the keys that ``step`` deletes."""
    spares_internal = isinstance(step, DeleteClientKeys)
    for pair in state.keys.with_prefix(step.prefix):
        if not pair.key.startswith(RESERVED) and not (spares_internal and is_internal(pair.key)):
            yield pair.key


def read_bytes(state: KeyValueState, steps: Iterable[Step]) -> int:
    """Return the size of the pairs that ``steps`` would read."""
    size = 0
    for step in steps:
        if isinstance(step, Get):
            pair = state.keys.get(step.key)
            if pair is not None:
                size += pair_bytes(pair)
    return size


def _check_not_reserved(key: str) -> None:
    if key.startswith(RESERVED):
        raise CommandRejected("invalid", f"keys that begin with {RESERVED} are the state's own")
