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

Test = Callable[[Mapping[str, str]], bool]
"""A predicate on a publication's tags."""


class Filter(msgspec.Struct, frozen=True):
    """A node of the filter expression tree."""

    op: str = ""
    key: str = ""
    cmp: str = ""
    val: str = ""
    vals: tuple[str, ...] = ()
    nodes: tuple[Filter, ...] = ()


_TEXTS: Final[dict[str, Callable[[str | None, str, frozenset[str]], bool]]] = {
    "eq": lambda found, value, values: found == value,
    "neq": lambda found, value, values: found != value,
    "in": lambda found, value, values: (found or "") in values,
    "nin": lambda found, value, values: (found or "") not in values,
    "ex": lambda found, value, values: found is not None,
    "nex": lambda found, value, values: found is None,
    "sw": lambda found, value, values: found is not None and found.startswith(value),
    "ew": lambda found, value, values: found is not None and found.endswith(value),
    "ct": lambda found, value, values: found is not None and value in found,
}
_NUMBERS: Final[dict[str, Callable[[Decimal, Decimal], bool]]] = {
    "gt": operator.gt,
    "gte": operator.ge,
    "lt": operator.lt,
    "lte": operator.le,
}
_TOGETHER: Final = ("and", "or", "not")
CHARACTERS_MAX: Final = 4096
"""Limits the total length of a filter's strings, because a client may keep one filter per subscription."""


def test_of(tree: Filter, nodes_max: int) -> Test:
    """Compile a filter into a predicate. Raises ``BadBody`` if it is invalid, or ``LimitExceeded`` if too large."""
    count, characters, waiting = 0, 0, [tree]
    while waiting:
        count += 1
        node = waiting.pop()
        waiting += node.nodes
        characters += sum(map(len, (node.key, node.val, *node.vals)))
    if count > nodes_max:
        raise LimitExceeded(
            f"the filter has {count} nodes; at most {nodes_max} are allowed (centrifuge.filter_nodes_max)"
        )
    if characters > CHARACTERS_MAX:
        raise LimitExceeded(f"the filter's strings have {characters} characters; at most {CHARACTERS_MAX} are allowed")
    return _test(tree)


def _test(node: Filter) -> Test:
    if not node.op:
        return _comparison(node)
    tests = [_test(each) for each in node.nodes]
    if node.op not in _TOGETHER:
        raise BadBody(f"a filter's op is one of {', '.join(_TOGETHER)}, or absent; not {node.op!r}")
    if not tests or (node.op == "not" and len(tests) > 1):
        raise BadBody(f"a filter's {node.op!r} has {len(tests)} nodes")
    if node.op == "not":
        return lambda tags: not tests[0](tags)
    combine = all if node.op == "and" else any
    return lambda tags: combine(test(tags) for test in tests)


def _comparison(node: Filter) -> Test:
    key, value, values = node.key, node.val, frozenset(node.vals)
    if node.cmp in _TEXTS:
        fits = _TEXTS[node.cmp]
        return lambda tags: fits(tags.get(key), value, values)
    if node.cmp not in _NUMBERS:
        raise BadBody(f"a filter's cmp is one of {', '.join([*_TEXTS, *_NUMBERS])}; not {node.cmp!r}")
    compare, limit = _NUMBERS[node.cmp], _number(value)
    if limit is None:
        raise BadBody(f"a filter compares {key!r} with {value!r}, which is not a number")

    def compared(tags: Mapping[str, str]) -> bool:
        found = _number(tags.get(key))
        return found is not None and compare(found, limit)

    return compared


def _number(text: str | None) -> Decimal | None:
    try:
        found = Decimal(text or "")
    except InvalidOperation:
        return None
    return found if found.is_finite() else None
