"""Compares a value with the copy that comes back from its encoded form, and explains what differs."""

from __future__ import annotations

import dataclasses
import reprlib
from collections import deque
from collections.abc import Iterator, Mapping
from datetime import date, time, timedelta
from enum import Enum
from functools import lru_cache
from numbers import Number
from typing import Any, Final, NamedTuple

import attrs
import msgspec

from relay.wire.typed.pydantic_bodies import CACHED_TYPES_MAX, belongs_to_pydantic, is_model_class

COMPARABLE_TYPES: Final = (str, bytes, bytearray, Number, set, frozenset, Enum, date, time, timedelta)
"""The types that are compared by value. For an object such as a timer or a connection, only the type is compared."""
COMPARABLE_MODULES: Final = ("uuid", "pydantic.networks")
"""The modules whose classes are compared by value too."""
MASKED: Final = "becomes asterisks"
SECRET_REMEDY: Final = "relay never reveals a secret, so keep it elsewhere"


class RecordField(NamedTuple):
    """A field of a model, a struct, a dataclass or an attrs class."""

    owner: type
    name: str

    def __str__(self) -> str:
        return f"{self.owner.__name__}.{self.name}"

    @property
    def info(self) -> Any:
        """pydantic's ``FieldInfo``, or None if there is none."""
        return pydantic_fields(self.owner).get(self.name)

    @property
    def is_private(self) -> bool:
        """Whether this is a model's private attribute."""
        return self.name in getattr(self.owner, "__private_attributes__", ())

    @property
    def is_excluded(self) -> bool:
        """Whether pydantic leaves this field out, always or under a condition."""
        return bool(getattr(self.info, "exclude", None) or getattr(self.info, "exclude_if", None))

    @property
    def written_key(self) -> str:
        """The key under which pydantic writes this field."""
        return getattr(self.info, "serialization_alias", None) or self.name

    @property
    def read_keys(self) -> list[str]:
        """The keys under which pydantic looks for this field, in order. Nested paths are left out."""
        config = pydantic_config(self.owner)
        alias = getattr(self.info, "validation_alias", None)
        if alias is None or config.get("validate_by_alias") is False:
            return [self.name]
        keys = [choice for choice in getattr(alias, "choices", [alias]) if isinstance(choice, str)]
        if config.get("populate_by_name") or config.get("validate_by_name"):
            keys.append(self.name)
        return keys


class Difference(NamedTuple):
    """One change.

    Attributes:
        path: An expression such as ``self.state['board']``.
        change: The words that continue that sentence.
        fields: The fields through which the path leads, outermost first.
    """

    path: str
    change: str
    fields: tuple[RecordField, ...] = ()


def pydantic_fields(cls: type) -> Mapping[str, Any]:
    """Return the ``FieldInfo`` of each field of a model or a pydantic dataclass. Other classes have none."""
    return getattr(cls, "model_fields" if is_model_class(cls) else "__pydantic_fields__", {})


def pydantic_config(cls: type) -> Any:
    """Return the configuration of a model or a pydantic dataclass."""
    return getattr(cls, "model_config" if is_model_class(cls) else "__pydantic_config__", {})


@lru_cache(CACHED_TYPES_MAX)
def fields_of_class(cls: Any) -> tuple[RecordField, ...]:
    """Return the fields of a class, including a model's private attributes and its dictionary of extra fields."""
    names: list[str] = []
    if is_model_class(cls):
        names += [*cls.model_fields, *cls.__private_attributes__, "model_extra"]
    elif issubclass(cls, msgspec.Struct):
        names += cls.__struct_fields__
    elif dataclasses.is_dataclass(cls):
        names += [field.name for field in dataclasses.fields(cls)]
    elif attrs.has(cls):
        names += attrs.fields_dict(cls)
    return tuple(RecordField(cls, name) for name in names)


def is_secret(value: object) -> bool:
    """Return whether ``value`` is one of pydantic's secrets, such as a ``SecretStr``."""
    return is_secret_class(type(value))


def is_secret_class(cls: object) -> bool:
    """Return whether ``cls`` is the class of such a secret."""
    return isinstance(cls, type) and hasattr(cls, "get_secret_value") and belongs_to_pydantic(cls)


def compare_values(root_path: str, original: Any, restored: Any) -> Iterator[Difference]:
    """Yield the differences between two values, outermost first. The values may contain cycles."""
    pending: deque[tuple[str, tuple[RecordField, ...], Any, Any]] = deque([(root_path, (), original, restored)])
    visited = set()
    while pending:
        path, fields, before, after = pending.popleft()
        pair = id(before), id(after)
        if before is after or pair in visited:
            continue

        change = _describe_change(before, after)
        if change:
            yield Difference(path, change, fields)
            continue

        visited.add(pair)
        if isinstance(before, dict):
            for key, item in before.items():
                pending.append((f"{path}[{reprlib.repr(key)}]", fields, item, after[key]))
        elif isinstance(before, list | tuple | deque):
            for index, item in enumerate(before):
                pending.append((f"{path}[{index}]", fields, item, after[index]))
        else:
            for field in fields_of_class(before.__class__):
                items = getattr(before, field.name, None), getattr(after, field.name, None)
                pending.append((f"{path}.{field.name}", (*fields, field), *items))


def _describe_change(before: Any, after: Any) -> str:
    """Describe how two values differ, without looking at their children. Return "" if they do not."""
    if is_secret(before) and before != after and (is_secret(after) or isinstance(after, str)):
        return MASKED

    # A field that is annotated as float often holds an int, and converting it does no harm.
    is_widened = type(before) is int and type(after) is float
    if type(before) is not type(after) and not is_widened:
        return f"changes from {type(before).__name__} to {type(after).__name__}"

    if isinstance(before, dict | list | tuple | deque) and len(before) != len(after):
        return "changes its length"
    if isinstance(before, dict):
        for key in before:
            if key not in after:
                return f"loses its {type(key).__name__} keys"
    is_comparable = isinstance(before, COMPARABLE_TYPES) or type(before).__module__ in COMPARABLE_MODULES
    if is_comparable and before != after:
        return "changes its value"
    return ""
