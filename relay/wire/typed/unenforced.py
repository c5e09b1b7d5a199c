"""Finds the parts of an annotation that relay cannot apply, so that the handler is refused at the start.

Each such *gap* is described by a sentence that includes the remedy.
"""

from __future__ import annotations

import inspect
import typing
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec

from relay.errors import ConfigError
from relay.wire.typed.pydantic_bodies import belongs_to_pydantic, find_validator, is_field_info, is_model_class
from relay.wire.typed.pydantic_versions import describe_unchecked
from relay.wire.typed.results.fields import Field, declared_defaults, fields_of, is_record_class
from relay.wire.typed.results.shapes import UNRESOLVED_SHAPE, AliasShape, RecordShape, Shape, shape_of
from relay.wire.typed.type_hints import is_custom_class, parts_of

VARIANTS_MAX: Final = 20
"""How many variants of one generic class are examined. One that contains itself can have infinitely many."""

_CONSTRAINTS: Final = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")


def refuse_gaps(gaps: list[str]) -> None:
    """Raise ``ConfigError`` if there are any."""
    if gaps:
        raise ConfigError("\n".join(gaps))


def parameter_gaps(parameter: inspect.Parameter) -> list[str]:
    """Return a sentence for each kind of constraint that the arguments of a parameter are not checked against."""
    return _collect(_find_parameter_gaps(parameter.name, parameter.annotation, parameter.default))


def alias_gaps(name: str, declarations: Iterable[Any]) -> list[str]:
    """Return a sentence if one of a parameter's ``declarations`` is a ``Field()`` that gives it another name."""
    if all(info.validation_alias in (None, name) for info in filter(is_field_info, declarations)):
        return []
    return [f"relay ignores the alias of its parameter {name}; remove it, or take a model that has this field"]


def result_gaps(annotation: Any) -> list[str]:
    """Return a sentence for each field of a result that cannot be filtered."""
    return _collect(_find_result_gaps(annotation))


def _collect(gaps: Iterator[str]) -> list[str]:
    try:
        return list(dict.fromkeys(gaps))
    except Exception as error:  # noqa: BLE001 - a postponed annotation is an expression, and can raise anything
        return [f"the annotation of a field cannot be evaluated ({error!r}); correct it"]


def _find_parameter_gaps(name: str, annotation: Any, default: Any) -> Iterator[str]:
    yield from _find_pydantic_1([default, *parts_of(annotation)])
    if is_field_info(default) and default.metadata:
        yield f"relay ignores the Field() that is the default of its parameter {name}; move it into Annotated[...]"
    yield from alias_gaps(name, [default, *getattr(annotation, "__metadata__", ())])

    is_validated = find_validator(annotation) is not None
    if not is_validated and any(map(_needs_pydantic, parts_of(annotation))):
        yield (
            f"msgspec decodes its parameter {name}, and ignores the pydantic constraints and dataclasses in "
            "it; use msgspec.Meta there, or only pydantic models"
        )
    for record, field in _fields_in(annotation):
        if record.is_model and any(map(_is_msgspec_constraint, parts_of(field.annotation))):
            yield (
                f"pydantic ignores the msgspec.Meta of {record.record_class.__name__}.{field.name} in its parameter "
                f"{name}; use pydantic's Field there"
            )
    yield from _find_ignored_decorators(annotation)


def _find_pydantic_1(parts: list[Any]) -> Iterator[str]:
    """Find the types and constraints of pydantic 1 among ``parts``, and among the defaults of their fields."""
    records = [part for part in parts if is_record_class(part) and not is_model_class(part)]
    defaults = [default for record in records for default in declared_defaults(record)]
    for part in parts + defaults:
        if gap := describe_unchecked(part if isinstance(part, type) else type(part)):
            yield gap


def _find_result_gaps(annotation: Any) -> Iterator[str]:
    for record, field in _fields_in(annotation):
        shapes = _parts_outside_records(shape_of(field.annotation))
        if not field.is_excluded and not field.has_serializer and UNRESOLVED_SHAPE in shapes:
            yield (
                f"the field {record.record_class.__name__}.{field.name} cannot be filtered, because its type cannot "
                "be resolved; import that at the top of the module, and not under TYPE_CHECKING"
            )
    yield from _find_ignored_decorators(annotation)


def _find_ignored_decorators(annotation: Any) -> Iterator[str]:
    """Find the classes with pydantic's validators or serializers in an annotation that only msgspec handles."""
    records = [record for record, _ in _fields_in(annotation)]
    decorated = [record for record in records if record.has_unread_decorators]
    if not decorated or find_validator(annotation) is not None:
        return
    if any(belongs_to_pydantic(record.record_class) for record in records):
        return  # A model within a struct may enclose them.
    for record in decorated:
        yield (
            f"msgspec ignores the pydantic validators and serializers of {record.record_class.__name__}; "
            "make that class a pydantic model or a pydantic dataclass"
        )


def _needs_pydantic(part: Any) -> bool:
    """Return whether msgspec decodes ``part`` itself, although it has rules that only pydantic knows."""
    if belongs_to_pydantic(part):
        return not is_custom_class(part)
    defaults = declared_defaults(part) if is_record_class(part) else ()
    return any(is_field_info(default) and default.metadata for default in defaults)


def _is_msgspec_constraint(part: Any) -> bool:
    return isinstance(part, msgspec.Meta) and any(getattr(part, name) is not None for name in _CONSTRAINTS)


def _fields_in(annotation: Any) -> Iterator[tuple[RecordShape, Field]]:
    """Yield each field of each record in ``annotation``, at any depth."""
    examined: list[Any] = []
    variants: Counter[Any] = Counter()
    pending = [annotation]
    while pending:
        for shape in _parts_outside_records(shape_of(pending.pop())):
            if not isinstance(shape, RecordShape | AliasShape) or shape.annotation in examined:
                continue
            examined.append(shape.annotation)
            generic = typing.get_origin(shape.annotation) or shape.annotation
            variants[generic] += 1
            if variants[generic] > VARIANTS_MAX:
                continue
            if isinstance(shape, AliasShape):
                pending.append(shape.read_target())
                continue
            # ``shape.fields`` would cache a failure, although the name may be defined before the first result.
            for field in fields_of(shape.annotation, None):
                yield shape, field
                if not field.is_excluded:
                    pending.append(field.annotation)


def _parts_outside_records(shape: Shape) -> list[Shape]:
    return [shape, *(part for child in shape.children for part in _parts_outside_records(child))]
