"""Applies the serializers of pydantic's dataclasses, which may be masks.

msgspec encodes a dataclass itself, and calls no hook for it. So a value is searched before it is encoded, but only in a
process that has imported pydantic's module for dataclasses.

Such a dataclass keeps the names of its fields, whatever their aliases, because keys and queues hold it in that form.
"""

from __future__ import annotations

import copy
import sys
from functools import lru_cache
from typing import Any, Final

import msgspec

from relay.wire.typed.nested_objects import field_names_of, find_objects, is_builtin
from relay.wire.typed.pydantic_bodies import CACHED_TYPES_MAX, Validator
from relay.wire.typed.pydantic_refusals import walk_containers
from relay.wire.typed.pydantic_versions import is_usable
from relay.wire.typed.results.shapes import ARRAY_TYPES
from relay.wire.typed.type_hints import parts_of

DATACLASSES_MODULE: Final = "pydantic.dataclasses"

_MASKING_KEYS: Final = ("serialization", "serialization_exclude", "serialization_exclude_if")


def mask_dataclasses(value: Any, keeps_bytes: bool = False) -> Any:
    """Return ``value``, or a copy in which pydantic has written each of its dataclasses that may hide something.

    Args:
        keeps_bytes: Whether the codec can represent bytes.

    Raises:
        ValueError, RecursionError: Such a dataclass cannot be written, or the value contains itself.
    """
    if DATACLASSES_MODULE not in sys.modules or is_builtin(value):
        return value
    if next(find_objects(value, _has_masks, enters_models=False), None) is None:
        return value
    return _mask(value, keeps_bytes)


def _mask(value: Any, keeps_bytes: bool) -> Any:
    if isinstance(value, dict):
        return {key: _mask(item, keeps_bytes) for key, item in value.items()}
    if isinstance(value, ARRAY_TYPES):
        return [_mask(item, keeps_bytes) for item in value]
    if _has_masks(value.__class__):
        return _serialize(value, keeps_bytes)

    names = field_names_of(value.__class__)
    if not names:
        return value
    record = copy.copy(value)
    assign = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
    for name in names:
        if hasattr(value, name):
            assign(record, name, _mask(getattr(value, name), keeps_bytes))
    return record


def _serialize(value: Any, keeps_bytes: bool) -> Any:
    validator = _validator_of(value.__class__)
    # Outside models, relay reads bytes as msgspec writes them.
    output = validator.serialize(value, keeps_bytes or not validator.has_models)
    if value.__pydantic_decorators__.model_serializers:
        return output
    names = {info.serialization_alias: name for name, info in value.__pydantic_fields__.items()}
    return {names.get(key, key): item for key, item in output.items()}


@lru_cache(CACHED_TYPES_MAX)
def _has_masks(cls: Any) -> bool:
    """Return whether ``cls`` is a dataclass of pydantic's that has a serializer or an excluded field at any depth."""
    if not (hasattr(cls, "__dataclass_fields__") and hasattr(cls, "__pydantic_validator__") and is_usable()):
        return False
    nodes = walk_containers(dict(_validator_of(cls).adapter.core_schema))
    return any(node.get(key) for node in nodes if isinstance(node, dict) for key in _MASKING_KEYS)


@lru_cache(CACHED_TYPES_MAX)
def _validator_of(cls: Any) -> Validator:
    return Validator(cls, parts_of(cls))
