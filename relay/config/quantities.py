"""Parses numbers that are written as text or with a unit, such as ``"200"``, ``1m30s`` or ``1MB``.

The name of the setting or option determines its unit (see ``relay.config.types``). Sizes are powers of 1024, and are
rounded up to whole bytes.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from fractions import Fraction
from typing import Final

_TERM: Final = re.compile(r"(\d{1,20}(?:_\d{3}){0,6}(?:\.\d{1,20})?(?:[eE][+-]?\d{1,2})?)\s*([a-zA-Z%]*)\s*", re.ASCII)
_SECONDS: Final = {
    name: Fraction(seconds)
    for seconds, names in (
        ("1/1000", "ms"),
        (1, "s sec secs second seconds"),
        (60, "m min mins minute minutes"),
        (3600, "h hr hrs hour hours"),
        (86_400, "d day days"),
        (604_800, "w week weeks"),
    )
    for name in names.split()
}
_MILLISECONDS: Final = {name: seconds * 1000 for name, seconds in _SECONDS.items()}
_BYTES: Final = {"b": Fraction(1)} | {
    letter + end: Fraction(1024**power) for power, letter in enumerate("kmgt", 1) for end in ("", "b", "i", "ib")
}


def parse_quantity(name: str, text: str) -> int | float | None:
    """Parse ``text`` as a number in the unit of the setting ``name``. Return None if it is invalid or ambiguous."""
    units = _units(name)
    is_duration = units in (_SECONDS, _MILLISECONDS)
    text = " ".join(text.split())

    terms = []
    position = 0
    while term := _TERM.match(text, position):
        terms.append(term.groups())
        position = term.end()
    if not terms or position < len(text) or (len(terms) > 1 and not is_duration):
        return None

    total = Fraction(0)
    for number, unit in terms:
        factor = Fraction(1) if not unit and len(terms) == 1 else units.get(unit.lower())
        if factor is None or (is_duration and unit == "M"):  # M could mean months
            return None
        total += Fraction(number) * factor
        if units is _BYTES and factor > 1:
            total = Fraction(math.ceil(total))  # Rounding down could give 0, which often means "no limit".
    return int(total) if total.denominator == 1 else float(total)


def _units(name: str) -> Mapping[str, Fraction]:
    words = name.split("_")
    if "bytes" in words or name == "size_max":  # The latter is in the tunnels file.
        return _BYTES
    if "percent" in words:
        return {"%": Fraction(1)}
    if "per" in words and words[words.index("per") + 1 :][:1] == ["s"]:
        return {}  # a rate, not a duration
    if "ms" in words:
        return _MILLISECONDS
    if "s" in words or "seconds" in words:
        return _SECONDS
    return {}
