"""Inspects the type annotations by which bodies are decoded and encoded."""

from __future__ import annotations

import builtins
import dataclasses
import sys
import typing
from types import SimpleNamespace, UnionType
from typing import Annotated, Any, Final, Literal

import attrs
import msgspec

UNRESOLVED: Final = (AttributeError, NameError, SyntaxError, TypeError)
"""What evaluating the annotations of a class can raise. A class that is only ever encoded may have such errors."""


def parts_of(annotation: Any) -> list[Any]:
    """Return the classes and the ``Annotated`` metadata in ``annotation``, including those in the fields of classes."""
    parts: list[Any] = []
    expanded: set[Any] = set()  # Classes and aliases can refer to themselves.
    pending = [annotation]
    while pending:
        current = pending.pop()
        origin = typing.get_origin(current)
        arguments = typing.get_args(current)
        if origin is Annotated:
            parts += arguments[1:]
            pending.append(arguments[0])
        elif origin in (typing.Union, UnionType):
            pending += arguments
        elif origin is not None:
            if origin is not Literal:
                pending += (origin, *arguments)
        elif isinstance(current, typing.NewType):
            pending.append(current.__supertype__)
        elif type(current).__name__ == "TypeAliasType" and current not in expanded:
            expanded.add(current)
            pending.append(current.__value__)
        elif isinstance(current, type) and current not in expanded:
            expanded.add(current)
            parts.append(current)
            pending += _field_annotations(current)
    return parts


def members_of(annotation: Any) -> tuple[Any, ...]:
    """Return the members of a union, or else just ``annotation``."""
    is_union = typing.get_origin(annotation) in (typing.Union, UnionType)
    return typing.get_args(annotation) if is_union else (annotation,)


def is_custom_class(part: Any) -> bool:
    """Return whether ``part`` is a class that msgspec leaves to a hook."""
    if not isinstance(part, type):
        return False
    try:
        return isinstance(msgspec.inspect.type_info(part), msgspec.inspect.CustomType)
    except UNRESOLVED:
        return False  # msgspec knows this kind of class, and objects to one of its fields.


def is_named_tuple(cls: type) -> bool:
    """Return whether ``cls`` is a named tuple."""
    return issubclass(cls, tuple) and hasattr(cls, "_fields")


def is_typed_dict(cls: type) -> bool:
    """Return whether ``cls`` is a ``TypedDict``, from either ``typing`` or ``typing_extensions``."""
    return issubclass(cls, dict) and hasattr(cls, "__total__")


def resolve_annotation(annotation: Any, owner: Any) -> Any:
    """Evaluate the strings in one annotation of a function, class or alias. Raises one of ``UNRESOLVED``."""
    module = sys.modules.get(getattr(owner, "__module__", ""))
    names = dict(getattr(owner, "__globals__", None) or getattr(module, "__dict__", {}))
    if isinstance(owner, type):
        # As in ``get_type_hints``, the module comes first, so that a field called ``date`` does not hide the class.
        names = {**vars(owner), **vars(builtins), owner.__name__: owner, **names}
    parameters = {parameter.__name__: parameter for parameter in getattr(owner, "__type_params__", ())}
    if isinstance(annotation, str):
        annotation = typing.ForwardRef(annotation, is_argument=False, is_class=True)  # This allows ``Final``.
    holder = SimpleNamespace(__annotations__={"value": annotation})
    return typing.get_type_hints(holder, names, parameters, include_extras=True)["value"]


def _field_annotations(cls: type) -> list[Any]:
    """Return the types of the fields of a class that msgspec decodes field by field."""
    is_record = issubclass(cls, msgspec.Struct) or dataclasses.is_dataclass(cls) or attrs.has(cls)
    if not (is_named_tuple(cls) or is_typed_dict(cls) or is_record):
        return []
    try:
        hints = typing.get_type_hints(cls, include_extras=True)
    except UNRESOLVED:
        return []  # Whichever library decodes the class reports this, if it cannot resolve the names either.
    return [hint for hint in hints.values() if typing.get_origin(hint) is not typing.ClassVar]
