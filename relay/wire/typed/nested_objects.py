"""Finds the objects of certain classes in a value that is being encoded."""

from __future__ import annotations

import marshal
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import Any

import msgspec

from relay.wire.typed.pydantic_bodies import CACHED_TYPES_MAX, is_model_class
from relay.wire.typed.results.shapes import ARRAY_TYPES, SCALAR_TYPES
from relay.wire.typed.value_differences import fields_of_class


def find_objects(value: Any, is_wanted: Callable[[Any], bool], enters_models: bool) -> Iterator[Any]:
    """Yield each object in ``value`` whose class ``is_wanted``. The value may be of any depth, or contain itself."""
    visited = set()
    pending = [value]
    while pending:
        part = pending.pop()
        cls: Any = type(part)
        if cls in SCALAR_TYPES or id(part) in visited:
            continue
        visited.add(id(part))
        if isinstance(part, dict):
            pending += (*part, *part.values())
        elif isinstance(part, ARRAY_TYPES):
            pending += part
        elif is_wanted(cls):
            yield part
        elif isinstance(part, msgspec.Struct):
            pending += msgspec.structs.astuple(part)  # These are what msgspec writes, even if a subclass hides one.
        elif (names := field_names_of(cls)) is not None:
            pending += [getattr(part, name, None) for name in names]
        elif enters_models:
            pending += (*vars(part).values(), part.model_extra)


def is_builtin(value: Any) -> bool:
    """Return whether ``value`` consists only of built-in types. ``marshal`` tells that much faster than a search."""
    try:
        marshal.dumps(value)
    except ValueError:
        return False
    return True


@lru_cache(CACHED_TYPES_MAX)
def field_names_of(cls: Any) -> tuple[str, ...] | None:
    """Return the fields that msgspec writes for an instance of ``cls``, or None if pydantic writes it as a model."""
    return None if is_model_class(cls) else tuple(field.name for field in fields_of_class(cls))
