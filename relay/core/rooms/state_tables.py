"""The compact form that a copy of a room's state gives to a collection of similar entities.

A dictionary for each entity would be costly to create, compare and free, and a node's rooms do not fit in the
processor's cache. A ``Table`` has one list for each field instead, so a field that has changed in no entity is skipped
with one comparison. Its JSON is that of the dictionaries.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from types import NoneType
from typing import Any, Final

import msgspec

from relay.wire.rooms import State

ROW_TYPES_MAX: Final = 256
SCALARS: Final = frozenset((int, float, str, bool, NoneType))


class Table:
    """A JSON object whose values are objects with the same keys. Its lists must not be modified.

    Attributes:
        keys: The key of each row.
        fields: The keys that each row has.
        columns: For each field, its value in each row. No value is a dictionary. In a delta, the unchanged ones are
            ``UNSET``.
        types: For each field, the types of its values. A delta has those of the table from which it is taken.
        last_delta: The latest delta that led to this table, or None.
        last_changes: What ``last_delta`` contains: for each field, a byte for each row that is 1 if it has changed.
    """

    __slots__ = ("_json", "columns", "fields", "keys", "last_changes", "last_delta", "types")

    def __init__(
        self, keys: list[str], fields: tuple[str, ...], columns: list[list[Any]], types: list[set[type]]
    ) -> None:
        self.keys = keys
        self.fields = fields
        self.columns = columns
        self.types = types
        self.last_delta: Table | None = None
        self.last_changes: list[bytes] = []
        self._json: msgspec.Raw | None = None

    def to_dict(self) -> State:
        """Return the rows as dictionaries, by their keys."""
        rows = [dict(zip(self.fields, row, strict=True)) for row in zip(*self.columns, strict=True)]
        return dict(zip(self.keys, rows, strict=True))

    def to_json(self) -> msgspec.Raw:
        """Return the table's JSON, which is encoded only once."""
        if self._json is None:
            rows = map(_row_type(self.fields), *self.columns, strict=True)
            self._json = msgspec.Raw(msgspec.json.encode(dict(zip(self.keys, rows, strict=True))))
        return self._json


@lru_cache(ROW_TYPES_MAX)
def _row_type(fields: tuple[str, ...]) -> Callable[..., Any]:
    """Return a struct that is encoded as an object with the keys ``fields``, apart from those that are ``UNSET``."""
    keys_by_name = {f"field_{position}": key for position, key in enumerate(fields)}
    return msgspec.defstruct("Row", list(keys_by_name), rename=keys_by_name, gc=False)


encode_state: Final = msgspec.json.Encoder(enc_hook=Table.to_json).encode
"""Encodes a copy of a state, a delta, or a message that contains one."""
