"""Masks secrets in the configuration excerpts that error messages quote."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec.inspect as inspect

from relay.config.loader import schema
from relay.util.redaction import MASK, is_secret_name, redact

_COMMON_SECRET_NAMES: Final = frozenset(("passwd", "password", "secret", "token"))
"""Common names for secrets, which are masked even where they are not valid settings."""


def masked(value: Any) -> Any:
    """Return ``value`` with its secrets replaced by asterisks."""
    if isinstance(value, dict):
        return {key: MASK if key in _secret_names() else masked(item) for key, item in value.items()}
    if isinstance(value, list):
        return [masked(item) for item in value]
    return redact(value) if isinstance(value, str) else value


def masked_setting(value: Any) -> Any:
    """Mask the credentials inside a setting that is not itself a secret, such as a URL or free-form options."""
    if isinstance(value, dict):
        return {
            key: MASK if isinstance(item, str) and is_secret_name(str(key)) else masked_setting(item)
            for key, item in value.items()
        }
    return redact(value) if isinstance(value, str) else value


def masked_line(line: str) -> str:
    """Mask the rest of a line after the name of a secret setting."""
    match = _secret_assignment_pattern().search(line)
    return redact(line if match is None else line[: match.end()] + MASK)


@functools.cache
def _secret_assignment_pattern() -> re.Pattern[str]:
    names = "|".join(sorted(_secret_names()))
    endings = "|".join(sorted(_COMMON_SECRET_NAMES))  # as in a plugin's ``registry_token``
    return re.compile(rf"""(?:\b(?:{names})|_(?:{endings}))["']?\s*[:=]\s*(?=\S)""", re.IGNORECASE)


@functools.cache
def _secret_names() -> frozenset[str]:
    return _COMMON_SECRET_NAMES | frozenset(_secret_settings(schema.root()))


def _secret_settings(type_info: inspect.StructType) -> Iterator[str]:
    for field in type_info.fields:
        inner = field.type
        for choice in schema.choices(inner):
            if isinstance(choice, inspect.VarTupleType):
                inner = choice.item_type
        section = schema.section(inner)
        if schema.is_secret(field):
            yield field.encode_name
        elif section is not None and not schema.accepts_reference(inner):
            yield from _secret_settings(section)
