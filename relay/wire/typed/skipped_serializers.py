"""Warns when a dataclass is encoded without the serializers that it declares for pydantic, which may be masks.

msgspec encodes a dataclass itself, and calls no hook for it. Released programs rely on reading such values back whole,
so the encoding stays as it is. Searching every value would cost more than encoding it, so only a sample is searched.
"""

from __future__ import annotations

import dataclasses
import itertools
import logging
import sys
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final

from relay.wire.typed.declared_losses import first_items
from relay.wire.typed.pydantic_bodies import CACHED_TYPES_MAX, is_model_class
from relay.wire.typed.results.fields import fields_of
from relay.wire.typed.results.shapes import ARRAY_TYPES, SCALAR_TYPES
from relay.wire.typed.type_hints import parts_of
from relay.wire.typed.value_differences import fields_of_class

log = logging.getLogger("relay.dataclasses")

SAMPLING_PERIOD: Final = 251
"""So many values of each class are searched, and then one in so many. A prime avoids the rhythm of the messages."""
PARTS_MAX: Final = 50
"""The number of parts of a value, outermost first, after which the search ends."""

_COLLECTIONS: Final = (dict, *ARRAY_TYPES)
_SERIALIZER_METADATA: Final = ("PlainSerializer", "WrapSerializer")
_SERIALIZER_DECORATORS: Final = ("FieldSerializerDecoratorInfo", "ModelSerializerDecoratorInfo")


def check_dataclasses(value: Any) -> None:
    """Log a warning, once for each class, if ``value`` has a dataclass whose serializers msgspec skips."""
    if "pydantic" not in sys.modules:
        return
    count = next(_counter_for(value.__class__))
    if count < SAMPLING_PERIOD or not count % SAMPLING_PERIOD:
        _search(value)


@lru_cache(CACHED_TYPES_MAX)
def _counter_for(cls: Any) -> Iterator[int]:
    return itertools.count()


def _search(value: Any) -> None:
    parts = [value]
    for part in itertools.islice(parts, PARTS_MAX):  # The list grows meanwhile.
        if part.__class__ in SCALAR_TYPES:
            continue
        if isinstance(part, _COLLECTIONS):
            parts += first_items(part, PARTS_MAX - len(parts))
        else:
            parts += [getattr(part, name, None) for name in _examine_class(part.__class__)]


@lru_cache(CACHED_TYPES_MAX)
def _examine_class(cls: Any) -> list[str]:
    """Return the names of the fields that msgspec writes for ``cls``. Because of the cache, this warns only once."""
    if is_model_class(cls):
        return []  # pydantic writes it, and applies the serializers of the dataclasses in it.
    name = cls.__name__
    try:
        if dataclasses.is_dataclass(cls) and _declares_masks(cls):
            log.warning(
                "the dataclass %s is sent with all its fields, and without its pydantic serializers; "
                "to apply them, make it a pydantic model",
                name,
            )
    except Exception as error:  # noqa: BLE001 - a postponed annotation can raise anything, and must not fail a message
        log.warning("cannot tell whether the dataclass %s has serializers: %r", name, error)
    return [field.name for field in fields_of_class(cls)]


def _declares_masks(cls: Any) -> bool:
    """Return whether a dataclass has a serializer or an excluded field."""
    decorators = getattr(cls, "__pydantic_decorators__", None)
    if decorators is not None and (decorators.field_serializers or decorators.model_serializers):
        return True

    # In a standard dataclass, the methods are still wrapped in their decorators.
    attributes = (each for base in cls.__mro__ for each in vars(base).values())
    if any(type(getattr(each, "decorator_info", None)).__name__ in _SERIALIZER_DECORATORS for each in attributes):
        return True

    for field in fields_of(cls, None):
        has_serializer = any(type(part).__name__ in _SERIALIZER_METADATA for part in parts_of(field.annotation))
        if has_serializer or field.is_excluded or field.excludes:
            return True
    return False
