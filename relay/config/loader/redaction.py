"""Masks secrets in the configuration excerpts that error messages quote."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec.inspect as inspect

from relay.config.loader import schema as shapes
from relay.util.redaction import MASK as MASK
from relay.util.redaction import is_secret_name, redact

_COMMON_SECRET_NAMES: Final = frozenset(("passwd", "password", "secret", "token"))
"""Common names for secrets, which are masked even where they are not valid settings."""


def masked(value: Any) -> Any:
    """Return ``value`` with its secrets replaced by asterisks."""
    if isinstance(value, dict):
        return {key: MASK if key in _names() else masked(each) for key, each in value.items()}
    if isinstance(value, list):
        return [masked(each) for each in value]
    return redact(value) if isinstance(value, str) else value


def masked_setting(value: Any) -> Any:
    """Mask the credentials inside a setting that is not itself a secret, such as a URL or free-form options."""
    if isinstance(value, dict):
        return {
            key: MASK if isinstance(each, str) and is_secret_name(str(key)) else masked_setting(each)
            for key, each in value.items()
        }
    return redact(value) if isinstance(value, str) else value


def masked_line(line: str) -> str:
    """Mask the rest of a line after the name of a secret setting."""
    found = _pattern().search(line)
    return redact(line if found is None else line[: found.end()] + MASK)


@functools.cache
def _pattern() -> re.Pattern[str]:
    return re.compile(rf"""\b(?:{"|".join(sorted(_names()))})["']?\s*[:=]\s*(?=\S)""", re.IGNORECASE)


@functools.cache
def _names() -> frozenset[str]:
    return _COMMON_SECRET_NAMES | frozenset(_secrets(shapes.root()))


def _secrets(type_info: inspect.StructType) -> Iterator[str]:
    for field in type_info.fields:
        inner = field.type
        for each in shapes.choices(inner):
            if isinstance(each, inspect.VarTupleType):
                inner = each.item_type
        section = shapes.section(inner)
        if shapes.is_secret(inner):
            yield field.encode_name
        elif section is not None:
            yield from _secrets(section)
