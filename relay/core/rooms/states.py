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

from relay.core.rooms.state_tables import ROW_TYPES_MAX, SCALARS, Path, Table
from relay.wire.bodies import encode_custom
from relay.wire.rooms import State
from relay.wire.typed.pydantic_dataclasses import mask_dataclasses

COLLECTION_SIZE_MIN: Final = 8
"""A dictionary of this size is taken for a collection of entities, and is not searched for further ones."""
TABLE_ROWS_MIN: Final = 32
"""For a smaller collection, a table costs more than it saves."""
FIELDS_MAX: Final = 48
"""A struct or a dictionary with more keys is neither searched for collections nor made a row."""
SEARCH_DEPTH_MAX: Final = 4
"""How many levels of a state are searched for collections, and of an entity for fields.

This also leaves the detection of cycles to msgspec.
"""


def to_json_state(state: object) -> State:
    """Return a copy of ``state`` made of JSON types and tables. Raises ``TypeError`` if that is not possible."""
    copy = _copy_fields(state, SEARCH_DEPTH_MAX)
    if not isinstance(copy, dict):
        raise TypeError(f"the state of a room must be a dictionary or a struct, not {type(state).__name__}")
    return copy


def _convert(value: object) -> Any:
    return msgspec.to_builtins(mask_dataclasses(value), str_keys=True, enc_hook=encode_custom)


def _copy(value: Any, depth_left: int) -> object:
    if type(value) in SCALARS:
        return value
    if type(value) is dict and len(value) >= COLLECTION_SIZE_MIN:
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
    """Copy a collection of entities, as a table if its size and its values allow that."""
    if len(collection) < TABLE_ROWS_MIN:
        return _convert(collection)

    first = next(iter(collection.values()))
    if _keys_of(first) is not None and _has_string_keys(collection):
        return _tabulate(collection) or _convert(collection)

    # Integer keys, dataclasses and models fit in a table once they have been converted.
    converted = _convert(collection)
    return _tabulate(converted) or converted


def _tabulate(collection: dict[str, Any]) -> Table | None:
    """Return a table of ``collection``, or None unless its values have the same fields at every level."""
    table = Table(list(collection), [], [], [])
    return table if collection and _add_columns(table, list(collection.values()), ()) else None


def _add_columns(table: Table, rows: list[Any], path: Path) -> bool:
    """Add a column for each field of the objects ``rows``, which are at ``path``. Return False if they differ."""
    keys = _keys_of(rows[0])
    if not keys or len(keys) > FIELDS_MAX or len(path) == SEARCH_DEPTH_MAX:
        return False
    cells = _read_cells(rows, keys)
    if cells is None:
        return False

    width = len(keys)
    return all(_add_column(table, cells[position::width], (*path, key)) for position, key in enumerate(keys))


def _add_column(table: Table, column: list[Any], path: Path) -> bool:
    """Add a copy of ``column``, or the columns of its objects. Return False if a table cannot hold it."""
    types = _types_of(column)
    if not types <= SCALARS:
        if _keys_of(column[0]) is not None:
            return _add_columns(table, column, path)
        if UnsetType in types:
            return False  # The rows do not all have this field.
        column = _convert(column)
        types = _types_of(column)
        if dict in types:
            return _add_columns(table, column, path)

    table.fields.append(path)
    table.columns.append(column)
    table.types.append(types)
    return True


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
