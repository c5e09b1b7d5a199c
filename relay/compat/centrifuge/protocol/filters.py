"""Filters publications by their tags, using the expression tree that a subscriber sends as ``tf``.

    {"key": "ticker", "cmp": "eq", "val": "BTC"}      a comparison
    {"op": "and", "nodes": [{…}, {…}]}                a combination with and, or, or not

For the operators ``in`` and ``nin``, a missing tag counts as an empty string. For the other operators, a missing tag is
unequal to every value, and fails all string and numeric comparisons.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping
from decimal import Decimal, InvalidOperation
from typing import Final

import msgspec

from relay.errors import BadBody, LimitExceeded

TagPredicate = Callable[[Mapping[str, str]], bool]
"""A predicate on a publication's tags."""


class Filter(msgspec.Struct, frozen=True):
    """A node of the filter expression tree."""

    op: str = ""
    key: str = ""
    cmp: str = ""
    val: str = ""
    vals: tuple[str, ...] = ()
    nodes: tuple[Filter, ...] = ()


_STRING_COMPARISONS: Final[dict[str, Callable[[str | None, str, frozenset[str]], bool]]] = {
    "eq": lambda tag, value, values: tag == value,
    "neq": lambda tag, value, values: tag != value,
    "in": lambda tag, value, values: (tag or "") in values,
    "nin": lambda tag, value, values: (tag or "") not in values,
    "ex": lambda tag, value, values: tag is not None,
    "nex": lambda tag, value, values: tag is None,
    "sw": lambda tag, value, values: tag is not None and tag.startswith(value),
    "ew": lambda tag, value, values: tag is not None and tag.endswith(value),
    "ct": lambda tag, value, values: tag is not None and value in tag,
}
_NUMERIC_COMPARISONS: Final[dict[str, Callable[[Decimal, Decimal], bool]]] = {
    "gt": operator.gt,
    "gte": operator.ge,
    "lt": operator.lt,
    "lte": operator.le,
}
_LOGICAL_OPERATORS: Final = ("and", "or", "not")
CHARACTERS_MAX: Final = 4096
"""Limits the total length of a filter's strings, because a client may keep one filter per subscription."""


def compile_filter(tree: Filter, nodes_max: int) -> TagPredicate:
    """Compile a filter into a predicate. Raises ``BadBody`` if it is invalid, or ``LimitExceeded`` if too large."""
    count = 0
    characters = 0
    unvisited = [tree]
    while unvisited:
        count += 1
        node = unvisited.pop()
        unvisited += node.nodes
        characters += sum(map(len, (node.key, node.val, *node.vals)))

    if count > nodes_max:
        raise LimitExceeded(
            f"the filter has {count} nodes; at most {nodes_max} are allowed (centrifuge.filter_nodes_max)"
        )
    if characters > CHARACTERS_MAX:
        raise LimitExceeded(f"the filter's strings have {characters} characters; at most {CHARACTERS_MAX} are allowed")
    return _compile_node(tree)


def _compile_node(node: Filter) -> TagPredicate:
    if not node.op:
        return _compile_comparison(node)
    predicates = [_compile_node(child) for child in node.nodes]
    if node.op not in _LOGICAL_OPERATORS:
        raise BadBody(f"a filter's op is one of {', '.join(_LOGICAL_OPERATORS)}, or absent; not {node.op!r}")
    if not predicates or (node.op == "not" and len(predicates) > 1):
        raise BadBody(f"a filter's {node.op!r} has {len(predicates)} nodes")

    if node.op == "not":
        return lambda tags: not predicates[0](tags)
    combine = all if node.op == "and" else any
    return lambda tags: combine(predicate(tags) for predicate in predicates)


def _compile_comparison(node: Filter) -> TagPredicate:
    key = node.key
    value = node.val
    values = frozenset(node.vals)
    if node.cmp in _STRING_COMPARISONS:
        compare_strings = _STRING_COMPARISONS[node.cmp]
        return lambda tags: compare_strings(tags.get(key), value, values)

    if node.cmp not in _NUMERIC_COMPARISONS:
        raise BadBody(
            f"a filter's cmp is one of {', '.join([*_STRING_COMPARISONS, *_NUMERIC_COMPARISONS])}; not {node.cmp!r}"
        )
    compare = _NUMERIC_COMPARISONS[node.cmp]
    limit = _parse_number(value)
    if limit is None:
        raise BadBody(f"a filter compares {key!r} with {value!r}, which is not a number")

    def compare_number(tags: Mapping[str, str]) -> bool:
        number = _parse_number(tags.get(key))
        return number is not None and compare(number, limit)

    return compare_number


def _parse_number(text: str | None) -> Decimal | None:
    try:
        number = Decimal(text or "")
    except InvalidOperation:
        return None
    return number if number.is_finite() else None
