"""Refuses the unknown arguments of the key-value procedures, where an ignored condition would let a write through."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from relay.errors import BadBody

NAME_CHARACTERS_MAX: Final = 60


def create_strict_decoder(
    procedure: str, decode: Callable[..., Any], body_type: type[msgspec.Struct]
) -> Callable[[bytes], Any]:
    """Return a function that decodes a body as ``body_type`` with msgspec's ``decode``, and refuses other keys."""
    closed_type = msgspec.defstruct(body_type.__name__, [], bases=(body_type,), forbid_unknown_fields=True)

    def decode_strictly(body: bytes) -> Any:
        try:
            arguments = decode(body, type=closed_type)
        except msgspec.ValidationError as error:
            decode(body, type=body_type)  # This raises again unless an unknown key was the cause.
            name = str(error).partition("`")[2].removesuffix("`")
            known = ", ".join(body_type.__struct_fields__)
            raise BadBody(f"{procedure} has no argument {name[:NAME_CHARACTERS_MAX]!r}; it takes {known}") from None
        _check_operands(procedure, getattr(arguments, "compare", None) or ())
        return arguments

    return decode_strictly


def _check_operands(procedure: str, conditions: Iterable[Any]) -> None:
    """Refuse a transaction's condition whose operand is in the wrong field, and so would count as 0."""
    for condition in conditions:
        if condition.what != "value" and (condition.value or condition.data):
            raise BadBody(f"{procedure} has no argument value or data for {condition.what}; it takes number")
