"""The functions that each node of Majula has under the provider ``init``, to try a network out."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

from relay.errors import BadBody

OWN: Final = ("allrpcs", "whoami")
"""They tell of the node itself, so no procedure takes their place."""
SAMPLES: Final = ("add", "echo", "longtext", "randint", "reverse", "time")
NUMBER_MAX: Final = 2**53
"""Majula's numbers are doubles."""


def sample(function: str, args: dict[str, Any], now_s: float, between: Callable[[int, int], int]) -> object:
    """The result of one of ``SAMPLES``. Any: JSON. Raises ``BadBody``."""
    match function:
        case "add":
            total = _number(args, "a") + _number(args, "b")
            return {"sum": int(total) if total.is_integer() else total}
        case "echo":
            return {"echo": args}
        case "longtext":
            return {"data": "HelloWorld " * 100}
        case "randint":
            return {"value": between(*sorted((int(_number(args, "min")), int(_number(args, "max")))))}
        case "reverse":
            if not isinstance(args.get("s"), str):
                raise BadBody("s: a text is expected")
            return {"reversed": args["s"][::-1]}
    return {"time": datetime.fromtimestamp(int(now_s), UTC)}


def _number(args: dict[str, Any], key: str) -> float:  # Any: JSON
    value = args.get(key)
    if isinstance(value, bool) or not isinstance(value, int | float) or not abs(value) <= NUMBER_MAX:
        raise BadBody(f"{key}: a JSON number up to 2^53 is expected; a query has texts only")
    return float(value)
