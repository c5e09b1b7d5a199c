"""Refuses a JSON number that has lost digits on its way into a ``Decimal``, because pydantic has read it as a float."""

from __future__ import annotations

import re
from decimal import Decimal, InvalidOperation
from typing import Any, Final

import msgspec

from relay.wire.typed.nested_objects import find_objects
from relay.wire.typed.pydantic_refusals import Refusal

_LONG_NUMBER: Final = re.compile(rb"[\d.]{16}|[eE][-+]?\d{3}")
"""A float keeps the value of any number without so many digits or so large an exponent."""


def refuse_rounded_decimals(body: bytes, value: Any, name: str) -> None:
    """Raise ``Refusal`` if a ``Decimal`` in ``value``, which pydantic has made of ``body``, is a rounded number."""
    if _LONG_NUMBER.search(body) is None:
        return

    numbers: list[str] = []
    msgspec.json.Decoder(float_hook=numbers.append).decode(body)
    rounded = {Decimal(repr(float(number))) for number in numbers if is_rounded(number)}
    if not rounded:
        return
    decimals = find_objects(value, lambda cls: cls is Decimal, enters_models=True)
    if any(decimal.is_finite() and decimal in rounded for decimal in decimals):
        reason = "a number has more digits than a Decimal in a model can keep; send it as a string"
        raise Refusal([((name,) if name else (), reason)], omitted=0)


def is_rounded(number: str) -> bool:
    """Return whether a JSON number changes if it is read as a float and written again."""
    try:
        return Decimal(number) != Decimal(repr(float(number)))
    except InvalidOperation:
        return True  # Its exponent is too large even for a Decimal.
