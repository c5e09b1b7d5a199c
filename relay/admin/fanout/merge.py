"""Merges replies from several nodes, using the rule declared for each field (``relay.admin.schema.base.Merged``)."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, zip_longest
from typing import Any, Final, TypeVar

import msgspec.inspect as inspect
from msgspec.structs import force_setattr

from relay.admin.schema.base import NODE, NODES, Reply

R = TypeVar("R", bound=Reply)
Key = tuple[Any, str]
Rule = Callable[[Sequence[Any]], Any]


def merged(replies: Sequence[R]) -> R:
    """Merge one or more replies. A field that declares no rule gets the first non-empty value."""
    first = replies[0]
    if len(replies) == 1:
        return first
    return type(first)(**{name: rule([getattr(each, name) for each in replies]) for name, rule in _rules(type(first))})


def set_origin(reply: R, node: str) -> R:
    """Record ``node`` as the origin of ``reply`` and its rows.

    ``reply`` is modified in place even though it is a frozen struct, so no other code may be using it.
    """
    for name, inner in _node_fields(type(reply)):
        value = getattr(reply, name)
        if inner is None:
            force_setattr(reply, name, node if isinstance(value, str) else (node,))
        elif isinstance(value, Reply):
            set_origin(value, node)
        else:
            for each in value:
                set_origin(each, node)
    return reply


@functools.cache
def _rules(kind: type[Reply]) -> tuple[tuple[str, Rule], ...]:
    return tuple((each.name, _RULES[_extra(each).get("merged", "first")]) for each in _fields(kind))


@functools.cache
def _node_fields(kind: type[Reply]) -> tuple[tuple[str, type[Reply] | None], ...]:
    """Return the fields that have to be filled in with a node number.

    Each result is a pair of the field's name and a type. If the field contains nested structs that need the node
    number, the type is that of the nested structs. If the field itself holds the number, the type is None.
    """
    result: list[tuple[str, type[Reply] | None]] = []
    for each in _fields(kind):
        if _extra(each)["number"] == _NUMBER:
            result.append((each.name, None))
            continue
        field_type: Any = each.type
        while not isinstance(field_type, inspect.StructType):
            field_type = getattr(field_type, "type", None) or getattr(field_type, "item_type", None)
            if field_type is None:
                break
        else:
            kind_of_row: Any = field_type.cls
            if _node_fields(kind_of_row):
                result.append((each.name, kind_of_row))
    return tuple(result)


def _fields(kind: type[Reply]) -> tuple[inspect.Field, ...]:
    found = inspect.type_info(kind)
    assert isinstance(found, inspect.StructType)
    return found.fields


def _extra(field: inspect.Field) -> dict[str, Any]:
    assert isinstance(field.type, inspect.Metadata)
    return field.type.extra or {}


assert NODE.extra is not None and NODES.extra is not None
_NUMBER: Final = NODE.extra["number"]


# --- merge rules -------------------------------------------------------------------------------------------------


def _first(values: Sequence[Any]) -> Any:
    return next((each for each in values if each), values[0])


def _series(fold: Callable[[Iterable[Any]], Any]) -> Rule:
    """Return a merge rule that combines values with ``fold``.

    Time series are combined element by element, aligned at their newest values.
    """

    def rule(values: Sequence[Any]) -> Any:
        if not isinstance(values[0], tuple):
            return fold(values)
        return tuple(map(fold, zip_longest(*map(reversed, values), fillvalue=0)))[::-1]

    return rule


def _min_nonzero(values: Sequence[Any]) -> Any:
    return min(filter(None, values), default=values[0])


def _concatenate(values: Sequence[Any]) -> Any:
    return tuple(chain.from_iterable(values))


def _rows(values: Sequence[Any]) -> Any:
    groups: dict[Key, list[Any]] = {}
    for row in chain.from_iterable(values):
        groups.setdefault(key(row), []).append(row)
    return tuple(map(merged, groups.values()))


def key(row: Reply) -> Key:
    """Return a row's identity. Rows from different nodes with the same key describe the same object."""
    return getattr(row, row.__struct_fields__[0]), getattr(row, "realm", "")


def same_rows(kind: type[Reply], name: str) -> bool:
    """Return whether several nodes can return rows that describe the same object in the list field ``name``."""
    return dict(_rules(kind))[name] is _rows


_RULES: Final[dict[str, Rule]] = {
    "first": _first,
    "sum": _series(sum),
    "least": _min_nonzero,
    "most": _series(max),
    "all": _concatenate,
    "rows": _rows,
}
