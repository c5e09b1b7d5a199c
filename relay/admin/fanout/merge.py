"""Merges replies from several nodes, using the rule declared for each field (``relay.admin.schema.base.Merged``)."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, zip_longest
from typing import Any, Final

import msgspec.inspect as inspect
from msgspec.structs import force_setattr

from relay.admin.schema.base import NODE, NODES, Reply

Key = tuple[Any, str]
Rule = Callable[[Sequence[Any]], Any]


def merge_replies[R: Reply](replies: Sequence[R]) -> R:
    """Merge one or more replies. A field that declares no rule gets the first non-empty value."""
    first = replies[0]
    if len(replies) == 1:
        return first

    fields = {}
    for name, rule in _rules_of(type(first)):
        fields[name] = rule([getattr(reply, name) for reply in replies])
    return type(first)(**fields)


def set_origin[R: Reply](reply: R, node: str) -> R:
    """Record ``node`` as the origin of ``reply`` and its rows.

    ``reply`` is modified in place even though it is a frozen struct, so no other code may be using it.
    """
    for name, row_type in _node_fields(type(reply)):
        value = getattr(reply, name)
        if row_type is None:
            force_setattr(reply, name, node if isinstance(value, str) else (node,))
        elif isinstance(value, Reply):
            set_origin(value, node)
        else:
            for row in value:
                set_origin(row, node)
    return reply


@functools.cache
def _rules_of(reply_type: type[Reply]) -> tuple[tuple[str, Rule], ...]:
    return tuple((field.name, _RULES[_metadata_of(field).get("merged", "first")]) for field in _fields_of(reply_type))


@functools.cache
def _node_fields(reply_type: type[Reply]) -> tuple[tuple[str, type[Reply] | None], ...]:
    """Return the fields that have to be filled in with a node number.

    Each result is a pair of the field's name and a type. If the field contains nested structs that need the node
    number, the type is that of the nested structs. If the field itself holds the number, the type is None.
    """
    result: list[tuple[str, type[Reply] | None]] = []
    for field in _fields_of(reply_type):
        if _metadata_of(field)["number"] == _NODE_FIELD_NUMBER:
            result.append((field.name, None))
            continue

        row_type = _find_struct_type(field.type)
        if row_type is not None and _node_fields(row_type):
            result.append((field.name, row_type))
    return tuple(result)


def _find_struct_type(type_info: Any) -> Any:
    """Return the struct class inside any annotations and containers, or None if there is none."""
    while type_info is not None:
        if isinstance(type_info, inspect.StructType):
            return type_info.cls
        type_info = getattr(type_info, "type", None) or getattr(type_info, "item_type", None)
    return None


def _fields_of(reply_type: type[Reply]) -> tuple[inspect.Field, ...]:
    type_info = inspect.type_info(reply_type)
    assert isinstance(type_info, inspect.StructType)
    return type_info.fields


def _metadata_of(field: inspect.Field) -> dict[str, Any]:
    assert isinstance(field.type, inspect.Metadata)
    return field.type.extra or {}


assert NODE.extra is not None and NODES.extra is not None
_NODE_FIELD_NUMBER: Final = NODE.extra["number"]


# --- merge rules -------------------------------------------------------------------------------------------------


def _first_nonempty(values: Sequence[Any]) -> Any:
    return next((value for value in values if value), values[0])


def _folding_rule(fold: Callable[[Iterable[Any]], Any]) -> Rule:
    """Return a merge rule that combines values with ``fold``.

    Time series are combined element by element, aligned at their newest values.
    """

    def rule(values: Sequence[Any]) -> Any:
        if not isinstance(values[0], tuple):
            return fold(values)
        newest_first = zip_longest(*map(reversed, values), fillvalue=0)
        folded = [fold(samples) for samples in newest_first]
        return tuple(reversed(folded))

    return rule


def _min_nonzero(values: Sequence[Any]) -> Any:
    return min(filter(None, values), default=values[0])


def _concatenate(values: Sequence[Any]) -> Any:
    return tuple(chain.from_iterable(values))


def _merge_rows(values: Sequence[Any]) -> Any:
    groups: dict[Key, list[Any]] = {}
    for row in chain.from_iterable(values):
        groups.setdefault(key_of_row(row), []).append(row)
    return tuple(map(merge_replies, groups.values()))


def key_of_row(row: Reply) -> Key:
    """Return a row's identity. Rows from different nodes with the same key describe the same object."""
    return getattr(row, row.__struct_fields__[0]), getattr(row, "realm", "")


def has_shared_rows(reply_type: type[Reply], name: str) -> bool:
    """Return whether several nodes can return rows that describe the same object in the list field ``name``."""
    return dict(_rules_of(reply_type))[name] is _merge_rows


_RULES: Final[dict[str, Rule]] = {
    "first": _first_nonempty,
    "sum": _folding_rule(sum),
    "least": _min_nonzero,
    "most": _folding_rule(max),
    "all": _concatenate,
    "rows": _merge_rows,
}
