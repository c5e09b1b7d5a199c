"""Compares two copies of a room's state. ``relay.wire.rooms`` describes the deltas, and applies them."""

from __future__ import annotations

from itertools import compress, repeat
from typing import Any, Final

import msgspec
from msgspec import UNSET

from relay.core.rooms.state_tables import SCALARS, Path, Table
from relay.wire.rooms import State

_CONTAINERS: Final = frozenset((dict, list, tuple, Table))
DEPTH_MAX: Final = 1000
"""Deeper states are refused, because compiled recursion would overflow the stack without raising an exception."""
_pack: Final = msgspec.msgpack.Encoder().encode


def values_differ(old: Any, new: Any, depth: int = 0) -> bool:
    """Compare two JSON values like ``!=``, except that a boolean equals no number, at any depth."""
    if old is new:
        return False
    _check_depth(depth)
    if type(old) is Table or type(new) is Table:
        gone: list[Path] = []
        return bool(compute_delta({"": old}, {"": new}, gone) or gone)
    if old == new:
        return _booleans_differ(old, new)
    if type(old) is not dict or type(new) is not dict or len(old) != len(new):
        return True

    # Tables are compared by identity, so the dictionaries may still have the same content.
    return any(values_differ(old.get(key, UNSET), value, depth + 1) for key, value in new.items())


def compute_delta(old: dict[Any, Any], new: dict[Any, Any], gone: list[Path], path: Path = ()) -> State:
    """Return the delta from ``old`` to ``new``. Paths of deleted keys are added to ``gone``."""
    _check_depth(len(path))
    delta = {}
    added = 0
    for key, value in new.items():
        old_value = old.get(key, UNSET)
        if old_value is value:
            continue
        if old_value is UNSET:
            added += 1
            delta[key] = value
        elif old_value != value or _booleans_differ(old_value, value):
            if _is_object(value) and _is_object(old_value):
                value = _compare_objects(old_value, value, gone, (*path, key))
                if value is None:
                    continue
            delta[key] = value

    if len(old) + added != len(new):
        gone += [(*path, key) for key in old if key not in new]
    return delta


def is_nested_within(value: Any, depth: int) -> bool:
    """Return whether a dictionary, a table or a list has at most ``depth`` levels of objects and arrays as JSON."""
    if depth == 0:
        return False
    if type(value) is dict:
        for item in value.values():
            if type(item) in _CONTAINERS and not is_nested_within(item, depth - 1):
                return False
    elif type(value) is Table:
        for path, column, types in zip(value.fields, value.columns, value.types, strict=True):
            depth_left = depth - len(path)  # The column takes the place of the innermost object.
            if depth_left <= 0 or not (types <= SCALARS or is_nested_within(column, depth_left)):
                return False
    elif not _CONTAINERS.isdisjoint(map(type, value)):
        return all(type(item) not in _CONTAINERS or is_nested_within(item, depth - 1) for item in value)
    return True


def _is_object(value: object) -> bool:
    return type(value) is dict or type(value) is Table


def _check_depth(depth: int) -> None:
    if depth > DEPTH_MAX:
        raise RecursionError(f"the state has more than {DEPTH_MAX} levels")


def _booleans_differ(old: Any, new: Any, depth: int = 0) -> bool:
    """Return whether one of two equal values has a boolean where the other has a number."""
    if old is new:
        return False
    if not isinstance(new, (dict, list, tuple)):
        return isinstance(old, bool) != isinstance(new, bool)
    try:
        if _pack(old) == _pack(new):  # This is the usual case, and much faster than visiting the items.
            return False
    except OverflowError, TypeError, UnicodeEncodeError:
        pass  # MessagePack cannot hold one of the items, such as a very large integer.
    _check_depth(depth)
    old_items = map(old.get, new) if isinstance(new, dict) else old
    new_items = new.values() if isinstance(new, dict) else new
    return any(_booleans_differ(one, other, depth + 1) for one, other in zip(old_items, new_items, strict=False))


def _compare_objects(old: Any, new: Any, gone: list[Path], path: Path) -> State | Table | None:
    """Return the delta between two dictionaries or tables, or None if it is empty."""
    if type(old) is Table and type(new) is Table and old.fields == new.fields:
        return _compare_tables(old, new, gone, path)
    old_dict = old.to_dict() if type(old) is Table else old
    new_dict = new.to_dict() if type(new) is Table else new
    return compute_delta(old_dict, new_dict, gone, path) or None


def _compare_tables(old: Table, new: Table, gone: list[Path], path: Path) -> Table | None:
    if old.keys == new.keys:
        old_columns = old.columns
    else:
        old_columns = _rearrange_rows(old, new.keys)
        kept = set(new.keys)
        gone += [(*path, key) for key in old.keys if key not in kept]

    types = map(set.union, old.types, new.types, strict=True)
    changes = list(map(_find_changes, old_columns, new.columns, types, strict=True))
    # Members have confirmed different ticks, but the same fields have often changed since each of them.
    if changes != new.last_changes:
        new.last_changes = changes
        new.last_delta = _select_changes(new, changes)
    return new.last_delta


def _rearrange_rows(table: Table, keys: list[str]) -> list[list[Any]]:
    """Return the columns for the rows ``keys``. The values of a row that ``table`` lacks are ``UNSET``."""
    size = len(table.keys)
    positions_by_key = dict(zip(table.keys, range(size), strict=True))
    positions = list(map(positions_by_key.get, keys, repeat(size)))
    return [list(map([*column, UNSET].__getitem__, positions)) for column in table.columns]


def _find_changes(old: list[Any], new: list[Any], types: set[type]) -> bytes:
    """Compare two columns whose values have ``types``. Return a byte for each row, which is 1 if it has changed."""
    may_confuse_booleans = not types <= SCALARS or (bool in types and (int in types or float in types))
    if may_confuse_booleans and values_differ(old, new):
        return bytes(map(values_differ, old, new, strict=True))
    if old == new:
        return bytes(len(new))
    return bytes([value is not old[row] and value != old[row] for row, value in enumerate(new)])


def _select_changes(table: Table, changes: list[bytes]) -> Table | None:
    """Return the changed rows of ``table``, with ``UNSET`` for their unchanged fields, or None if there are none."""
    union = 0
    for changed in changes:
        union |= int.from_bytes(changed)
    if not union:
        return None

    changed_rows = union.to_bytes(len(table.keys))
    keys = _select_rows(table.keys, changed_rows)
    columns = []
    for column, changed in zip(table.columns, changes, strict=True):
        if changed == changed_rows:
            columns.append(_select_rows(column, changed))
        elif 1 in changed:
            cells = compress(zip(column, changed, strict=True), changed_rows)
            columns.append([value if has_changed else UNSET for value, has_changed in cells])
        else:
            columns.append([UNSET] * len(keys))
    return Table(keys, table.fields, columns, table.types)


def _select_rows(values: list[Any], selected: bytes) -> list[Any]:
    return list(compress(values, selected)) if 0 in selected else values
