"""Finds out whether decoding or encoding a class would run the application's code, which may have side effects."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

import attrs

from relay.wire.typed.pydantic_bodies import find_validator, is_model_class
from relay.wire.typed.pydantic_refusals import walk_containers
from relay.wire.typed.results.fields import fields_of, is_record_class
from relay.wire.typed.type_hints import parts_of

EMPTY_FACTORIES: Final = (list, dict, set, frozenset, tuple)

_HOOKS: Final = ("__post_init__", "__attrs_pre_init__", "__attrs_post_init__", "__del__")
_BUILT_IN_MODULES: Final = (
    "pydantic.main",
    "pydantic.networks",
    "pydantic.types",
    "pydantic._internal._generate_schema",
    "pydantic._internal._model_construction",
    "pydantic._internal._serializers",
    "pydantic._internal._validators",
)
"""Where pydantic implements its own types. Its other modules may wrap a function of the application."""


def has_decoding_hooks(cls: type) -> bool:
    """Return whether ``cls``, or a type in it, has a validator, an initializer, a finalizer or a default factory."""
    for part in parts_of(cls):
        if not isinstance(part, type):
            continue
        if _class_has_hooks(part):
            return True
        validator = find_validator(part)
        if validator is not None:
            nodes = walk_containers(dict(validator.adapter.core_schema))
            if any(_schema_has_hooks(node) for node in nodes if isinstance(node, dict)):
                return True
    return False


def has_encoding_hooks(cls: type) -> bool:
    """Return whether ``cls``, or a type in it, has a serializer, a computed field or a condition for excluding one."""
    for part in parts_of(cls):
        validator = find_validator(part) if isinstance(part, type) else None
        if validator is not None:
            nodes = walk_containers(dict(validator.adapter.core_schema))
            if any(_schema_has_encoding_hooks(node) for node in nodes if isinstance(node, dict)):
                return True
    return False


def _schema_has_encoding_hooks(schema: dict[str, Any]) -> bool:
    match schema:
        case {"type": "computed-field"}:
            return True
        case {"serialization": {"function": function}} | {"serialization_exclude_if": function}:
            return callable(function) and not _is_built_in(function)
    return False


def _class_has_hooks(cls: Any) -> bool:
    if any(hasattr(cls, name) for name in _HOOKS):
        return True
    if is_model_class(cls):
        factories = [private.default_factory for private in cls.__private_attributes__.values()]
        return not _is_built_in(cls.model_post_init) or any(map(_is_custom_factory, factories))
    if attrs.has(cls) and any(field.validator for field in attrs.fields(cls)):
        return True
    fields = fields_of(cls, None) if is_record_class(cls) else []
    return any(field.has_factory and _is_custom_factory(field.create_default) for field in fields)


def _schema_has_hooks(schema: dict[str, Any]) -> bool:
    """Look at one node of a core schema, without its children."""
    match schema:
        case {"type": "no-info" | "with-info", "function": validate}:
            return not _is_built_in(validate)
        case {"type": "model" | "dataclass", "cls": type() as cls}:
            return bool(schema.get("custom_init")) or _class_has_hooks(cls)
        case {"type": "tagged-union", "discriminator": choose}:
            return callable(choose) and not _is_built_in(choose)
        case {"type": "default", "default_factory": factory}:
            return _is_custom_factory(factory)
    return False


def _is_custom_factory(factory: Any) -> bool:
    return factory is not None and factory not in EMPTY_FACTORIES


def _is_built_in(function: Any) -> bool:
    if isinstance(function, partial):
        function = function.func
    return getattr(function, "__module__", None) in _BUILT_IN_MODULES
