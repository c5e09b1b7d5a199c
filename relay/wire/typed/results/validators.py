"""Finds the application's code that pydantic runs when it converts a row. Any such *validator* may be a mask."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Any, Final

from relay.wire.typed.pydantic_bodies import is_model_class

_SCHEMA_HOOK: Final = "__get_pydantic_core_schema__"
_VALIDATING_METADATA: Final = frozenset(
    (
        "AfterValidator",
        "BeforeValidator",
        "GetPydanticSchema",
        "PlainValidator",
        "ValidateAs",
        "WrapValidator",
        "_Pipeline",
    )
)
"""The classes of pydantic's own whose instances, in an ``Annotated``, call a function of the application."""


def is_validating_metadata(metadata: object) -> bool:
    """Return whether an item of an ``Annotated`` is a validator."""
    if not hasattr(metadata, _SCHEMA_HOOK):
        return False
    return type(metadata).__name__ in _VALIDATING_METADATA or has_custom_schema(metadata)


def has_custom_schema(owner: object) -> bool:
    """Return whether a class, or an item of an ``Annotated``, has told pydantic itself how to validate it."""
    return _is_defined_by_application(owner, _SCHEMA_HOOK)


def validates_all_fields(cls: Any) -> bool:
    """Return whether a record class has a validator or an initializer that can change any of its fields."""
    decorators = getattr(cls, "__pydantic_decorators__", None)
    if decorators is not None and (decorators.model_validators or decorators.root_validators):
        return True
    if has_custom_schema(cls):
        return True
    if is_model_class(cls):
        return bool(cls.__pydantic_custom_init__) or _is_defined_by_application(cls, "model_post_init")
    return dataclasses.is_dataclass(cls) and hasattr(cls, "__post_init__")


def fields_with_validators(cls: Any, names: Iterable[str]) -> set[str]:
    """Return those of the fields ``names`` that a ``field_validator`` of the record class ``cls`` covers."""
    decorators = getattr(cls, "__pydantic_decorators__", None)
    if decorators is None:
        return set()
    validators = (*decorators.field_validators.values(), *decorators.validators.values())
    covered = {name for validator in validators for name in validator.info.fields}
    return {name for name in names if name in covered or "*" in covered}


def _is_defined_by_application(owner: object, method_name: str) -> bool:
    method = getattr(owner, method_name, None)
    if method is None:
        return False
    module: str = getattr(method, "__module__", None) or ""
    return module.partition(".")[0] != "pydantic"
