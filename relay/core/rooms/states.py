"""Copies a room's state into JSON values and tables, so that it can be compared with the states of later ticks.

The copy descends through the small dictionaries and structs at the top of a state, in search of collections of similar
entities. It turns each of those into a ``Table``, and leaves everything else to msgspec.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import astuple

from relay.core.rooms.state_tables import ROW_TYPES_MAX, SCALARS, Table
from relay.wire.bodies import encode_custom
from relay.wire.rooms import State

TABLE_ROWS_MIN: Final = 8
"""A dictionary of this size is taken for a collection of entities."""
FIELDS_MAX: Final = 48
"""A struct or a dictionary with more keys is neither searched for collections nor made a row."""
SEARCH_DEPTH_MAX: Final = 4
"""How many levels of a state are searched for collections. It also leaves the detection of cycles to msgspec."""


def to_json_state(state: object) -> State:
    """Return a copy of ``state`` made of JSON types and tables. Raises ``TypeError`` if that is not possible."""
    copy = _copy_fields(state, SEARCH_DEPTH_MAX)
    if not isinstance(copy, dict):
        raise TypeError(f"the state of a room must be a dictionary or a struct, not {type(state).__name__}")
    return copy


def _convert(value: object) -> Any:
    return msgspec.to_builtins(value, str_keys=True, enc_hook=encode_custom)


def _copy(value: Any, depth_left: int) -> object:
    if type(value) in SCALARS:
        return value
    if type(value) is dict and len(value) >= TABLE_ROWS_MIN:
        return _copy_collection(value)
    return _copy_fields(value, depth_left)


def _copy_fields(record: Any, depth_left: int) -> object:
    """Copy a dictionary or a struct field by field. Any other value is converted as a whole."""
    keys = _keys_of(record) if depth_left else None
    if keys is None or len(keys) > FIELDS_MAX:
        return _convert(record)

    is_struct = type(record) is not dict
    values = astuple(record) if is_struct else tuple(record.values())
    copy = {}
    for position, value in enumerate(values):
        if value is not UNSET or not is_struct:
            copy[keys[position]] = _copy(value, depth_left - 1)
    return copy


def _copy_collection(collection: dict[Any, Any]) -> object:
    """Copy a large dictionary, as a table if its values allow that."""
    first = next(iter(collection.values()))
    if _keys_of(first) is not None and _has_string_keys(collection):
        return _tabulate(collection) or _convert(collection)

    # Integer keys, dataclasses and models fit in a table once they have been converted.
    converted = _convert(collection)
    return _tabulate(converted) or converted


def _tabulate(collection: dict[str, Any]) -> Table | None:
    """Return a table of ``collection``, or None unless its values are alike and contain no further objects."""
    keys = list(collection)
    rows = list(collection.values())
    fields = _keys_of(rows[0]) if rows else None
    if not fields or len(fields) > FIELDS_MAX:
        return None
    cells = _read_cells(rows, fields)
    if cells is None:
        return None

    columns = []
    types = []
    for position in range(len(fields)):
        column = cells[position :: len(fields)]
        column_types = _types_of(column)
        if not column_types <= SCALARS:
            # A delta must be able to remove a field that is not set, and to merge an object.
            if UnsetType in column_types or _keys_of(column[0]) is not None:
                return None
            column = _convert(column)
            column_types = _types_of(column)
            if dict in column_types:
                return None
        columns.append(column)
        types.append(column_types)
    return Table(keys, fields, columns, types)


def _read_cells(rows: list[Any], fields: tuple[str, ...]) -> list[object] | None:
    """Return the values of all rows in one list, or None unless each row has exactly the keys ``fields``."""
    if len(_types_of(rows)) > 1:
        return None

    cells: list[object] = []
    if type(rows[0]) is not dict:
        for row in rows:
            cells.extend(astuple(row))
        return cells

    if not all(map(str.isidentifier, fields)):
        return None  # These keys are data rather than fields, and msgspec cannot give a struct all of them.
    for row in rows:
        if tuple(row) != fields:
            return None
        cells.extend(row.values())
    return cells


def _keys_of(record: Any) -> tuple[str, ...] | None:
    """Return the keys of a dictionary or a struct whose JSON is an object with just those keys, or else None."""
    if type(record) is dict:
        return tuple(record) if _has_string_keys(record) else None
    if isinstance(record, msgspec.Struct):
        return _keys_of_struct(type(record))
    return None


@lru_cache(ROW_TYPES_MAX)
def _keys_of_struct(struct_type: Any) -> tuple[str, ...] | None:
    config = struct_type.__struct_config__
    if config.array_like or config.omit_defaults or config.tag is not None:
        return None
    return tuple(struct_type.__struct_encode_fields__)


def _has_string_keys(dictionary: dict[Any, Any]) -> bool:
    return _types_of(list(dictionary)) <= {str}


def _types_of(values: list[Any]) -> set[type]:
    """Return ``set(map(type, values))``. Compiled, this is several times faster if most have the same type."""
    types: set[type] = set()
    latest: object = None
    for value in values:
        if type(value) is not latest:
            latest = type(value)
            types.add(type(value))
    return types
