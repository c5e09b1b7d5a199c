"""The compact form that a copy of a room's state gives to a collection of similar entities.

A dictionary for each entity would be costly to create, compare and free, and a node's rooms do not fit in the
processor's cache. A ``Table`` has one list for each field instead, so a field that has changed in no entity is skipped
with one comparison. Its JSON is that of the dictionaries.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import lru_cache
from types import NoneType
from typing import Any, Final

import msgspec
from msgspec import UNSET

from relay.wire.rooms import State

ROW_TYPES_MAX: Final = 256
SCALARS: Final = frozenset((int, float, str, bool, NoneType))

Path = tuple[str, ...]


class Table:
    """A JSON object whose values are objects with the same keys. Once filled, its lists must not be modified.

    Attributes:
        keys: The key of each row.
        fields: The path of keys that leads to each field of a row. The fields of a nested object are consecutive.
        columns: For each field, its value in each row. No value is a dictionary. In a delta, the unchanged ones are
            ``UNSET``.
        types: For each field, the types of its values. A delta has those of the table from which it is taken.
        last_delta: The latest delta that led to this table, or None.
        last_changes: What ``last_delta`` contains: for each field, a byte for each row that is 1 if it has changed.
    """

    __slots__ = ("_json", "columns", "fields", "keys", "last_changes", "last_delta", "types")

    def __init__(self, keys: list[str], fields: list[Path], columns: list[list[Any]], types: list[set[type]]) -> None:
        self.keys = keys
        self.fields = fields
        self.columns = columns
        self.types = types
        self.last_delta: Table | None = None
        self.last_changes: list[bytes] = []
        self._json: msgspec.Raw | None = None

    def to_dict(self) -> State:
        """Return the rows as dictionaries, by their keys."""
        rows: State = msgspec.to_builtins(self._rows_by_key())
        return rows

    def to_json(self) -> msgspec.Raw:
        """Return the table's JSON, which is encoded only once."""
        if self._json is None:
            self._json = msgspec.Raw(msgspec.json.encode(self._rows_by_key()))
        return self._json

    def _rows_by_key(self) -> State:
        return dict(zip(self.keys, _build_rows(self.fields, self.columns), strict=True))


def _build_rows(fields: list[Path], columns: list[list[Any]]) -> Iterator[Any]:
    """Return a struct for each row of ``columns``."""
    keys = [path[0] for path in fields]
    columns_by_key = {}
    for key in dict.fromkeys(keys):
        start = keys.index(key)
        if len(fields[start]) == 1:
            columns_by_key[key] = columns[start]
        else:
            end = start + keys.count(key)
            inner_fields = [path[1:] for path in fields[start:end]]
            columns_by_key[key] = _build_inner_rows(inner_fields, columns[start:end])
    return map(_row_type(tuple(columns_by_key)), *columns_by_key.values(), strict=True)


def _build_inner_rows(fields: list[Path], columns: list[list[Any]]) -> list[Any]:
    """Return the nested object of each row, or ``UNSET`` if none of its fields is set."""
    rows = list(_build_rows(fields, columns))
    empty_row = type(rows[0])()
    return [UNSET if row == empty_row else row for row in rows]


@lru_cache(ROW_TYPES_MAX)
def _row_type(keys: tuple[str, ...]) -> Callable[..., Any]:
    """Return a struct that is encoded as an object with these keys, apart from those that are ``UNSET``."""
    keys_by_name = {f"field_{position}": key for position, key in enumerate(keys)}
    fields = [(name, object, UNSET) for name in keys_by_name]
    return msgspec.defstruct("Row", fields, rename=keys_by_name, gc=False)


encode_state: Final = msgspec.json.Encoder(enc_hook=Table.to_json).encode
"""Encodes a copy of a state, a delta, or a message that contains one."""
