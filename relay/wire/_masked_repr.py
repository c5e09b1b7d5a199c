"""Keeps credentials out of the ``repr`` of structs, and thus out of logs and error reports."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

_MASK: Final = "********"


def masked_repr(struct: Struct, *secret_fields: str) -> str:
    """Return the usual ``repr`` of ``struct``, with asterisks for those of ``secret_fields`` that are not empty."""
    fields = []
    for name in struct.__struct_fields__:
        value = getattr(struct, name)
        if name in secret_fields and value:
            value = _MASK
        fields.append(f"{name}={value!r}")
    return f"{type(struct).__name__}({', '.join(fields)})"
