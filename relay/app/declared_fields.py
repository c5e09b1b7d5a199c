"""Finds the keys of a plain result that the pydantic models in its annotation do not declare.

FastAPI leaves such keys out, so a handler may return a row with a password and rely on its model to hide that. By
default, relay sends a plain result as it is, and uses this module to warn the handler's author.
"""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Iterable, Iterator, Mapping
from types import NoneType
from typing import Annotated, Any, Final

import attrs
import msgspec

from relay.wire.pydantic_bodies import is_model_class
from relay.wire.type_hints import members_of

_SCALARS: Final = (NoneType, bool, int, float, str, bytes)


def undeclared_keys(value: Any, annotation: Any) -> Iterator[Any]:
    """Yield the keys in ``value`` that ``annotation`` has no field for, at any depth."""
    members = [member for member in _unwrapped_members(annotation) if member not in _SCALARS]
    if isinstance(value, list | tuple):
        item_types = [typing.get_args(member)[0] for member in members if _is_collection(member)]
        if len(item_types) == 1:
            for item in value:
                yield from undeclared_keys(item, item_types[0])
        return

    record = _as_mapping(value)
    candidates = [member for member in members if not _is_collection(member)]
    if record is None or not candidates:
        return
    if len(candidates) == 1 and _is_mapping(candidates[0]):
        for item in record.values():
            yield from undeclared_keys(item, typing.get_args(candidates[0])[1])
        return
    if not all(map(_has_fixed_fields, candidates)):
        return  # One of the types allows any key.

    field_types: dict[str, Any] = {}
    for model in candidates:
        for key, field_type in _field_types(model):
            field_types[key] = typing.Union[field_types.get(key, field_type), field_type]  # noqa: UP007
    for key, item in record.items():
        if key in field_types:
            yield from undeclared_keys(item, field_types[key])
        else:
            yield key


def _unwrapped_members(annotation: Any) -> Iterable[Any]:
    """Yield the alternatives of an annotation, without their ``Annotated`` metadata and root models."""
    for member in members_of(annotation):
        if typing.get_origin(member) is Annotated:
            yield from _unwrapped_members(typing.get_args(member)[0])
        elif is_model_class(member) and member.__pydantic_root_model__:
            yield from _unwrapped_members(member.model_fields["root"].annotation)
        else:
            yield member


def _is_mapping(member: Any) -> bool:
    origin = typing.get_origin(member)
    return isinstance(origin, type) and issubclass(origin, Mapping) and len(typing.get_args(member)) == 2


def _is_collection(member: Any) -> bool:
    """Return whether ``member`` is a type such as ``list[Order]``, whose items all have one type."""
    origin = typing.get_origin(member)
    arguments = typing.get_args(member)
    if origin is tuple:
        return arguments[1:] == (...,)
    return isinstance(origin, type) and issubclass(origin, Iterable) and len(arguments) == 1


def _has_fixed_fields(member: Any) -> bool:
    if not is_model_class(member):
        return False
    return member.model_config.get("extra") != "allow" and not member.__pydantic_decorators__.model_serializers


def _field_types(model: Any) -> Iterable[tuple[str, Any]]:
    """Yield each key under which ``model`` can write a field, with the field's type."""
    for name, field in model.model_fields.items():
        if not field.exclude:
            yield from ((key, field.annotation) for key in (name, field.alias, field.serialization_alias) if key)
    for name, computed in model.model_computed_fields.items():
        yield from ((key, Any) for key in (name, computed.alias) if key)


def _as_mapping(value: Any) -> Mapping[Any, Any] | None:
    """Return the keys and values with which msgspec would encode ``value``, if it becomes an object."""
    if isinstance(value, dict):
        return value
    if isinstance(value, msgspec.Struct) or dataclasses.is_dataclass(value) or attrs.has(type(value)):
        converted = msgspec.to_builtins(value)
        return converted if isinstance(converted, dict) else None
    return None
