"""Predicts from the declarations of its classes what a stored value loses, without encoding or decoding it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from typing import Any, Final, NamedTuple

from relay.wire.typed.decoding_hooks import EMPTY_FACTORIES
from relay.wire.typed.pydantic_bodies import CACHED_TYPES_MAX, is_model_class
from relay.wire.typed.results.fields import fields_of, is_record_class
from relay.wire.typed.results.shapes import ARRAY_TYPES, SCALAR_TYPES
from relay.wire.typed.type_hints import parts_of
from relay.wire.typed.value_differences import (
    MASKED,
    Difference,
    RecordField,
    fields_of_class,
    is_secret,
    pydantic_config,
)

PARTS_MAX: Final = 200
"""The number of parts of a value, outermost first, after which a search takes no more items from collections."""
REFUSED: Final = "is written in a form that its class refuses"
SERIALIZED: Final = "has a serializer, whose output relay cannot check"


class _Declaration(NamedTuple):
    """What a class says about one field.

    Attributes:
        is_dropped: Whether pydantic does not write the field, or does not read it where it is written.
        is_refused: Whether pydantic refuses what it writes for the field.
        classes: The classes in the field's annotation.
    """

    field: RecordField
    is_dropped: bool
    is_refused: bool = False
    has_serializer: bool = False
    classes: tuple[Any, ...] = ()


def predict_losses(value: Any) -> Iterator[Difference]:
    """Yield the likely differences. A validator might make up for one, such as by reversing a serializer."""
    parts: list[tuple[Any, _Declaration | None, bool]] = [(value, None, False)]
    for part, holder, is_in_model in islice(parts, PARTS_MAX):  # The list grows meanwhile.
        if type(part) in SCALAR_TYPES:
            continue
        if isinstance(part, (dict, *ARRAY_TYPES)):
            parts += [(item, holder, is_in_model) for item in first_items(part, PARTS_MAX - len(parts))]
            continue

        place = (holder.field,) if holder else ()
        declarations = _declarations_of(part.__class__)
        if is_secret(part):
            yield Difference("", MASKED, place)
        elif declarations and holder and holder.classes and type(part) not in holder.classes:
            yield Difference("", f"holds a {type(part).__name__}, which it does not declare", place)

        # Outside a model, msgspec writes a dataclass, and ignores what it declares for pydantic.
        uses_pydantic = is_in_model or is_model_class(type(part))
        if uses_pydantic and _has_model_serializer(part.__class__):
            yield Difference("", SERIALIZED, place)
        for declaration in declarations:
            field = declaration.field
            if uses_pydantic and declaration.is_refused:
                yield Difference("", REFUSED, (field,))
            elif uses_pydantic and declaration.is_dropped:
                if not _is_default(field, _read_field(part, field)):
                    yield Difference("", "is lost", (field,))
            elif uses_pydantic and declaration.has_serializer:
                yield Difference("", SERIALIZED, (field,))
            else:
                parts.append((_read_field(part, field), declaration, uses_pydantic))


def first_items(collection: Any, count: int) -> Iterator[Any]:
    """Return up to ``count`` items of a collection, or values of a dictionary."""
    return islice(collection.values() if isinstance(collection, dict) else collection, max(count, 0))


@lru_cache(CACHED_TYPES_MAX)
def _declarations_of(cls: Any) -> list[_Declaration]:
    if not is_record_class(cls):
        return []
    if _has_model_serializer(cls):
        return []  # What it writes need not have anything to do with its fields.

    declarations = [_Declaration(field, is_dropped=True) for field in fields_of_class(cls) if field.is_private]
    for declared in fields_of(cls, None):
        field = RecordField(cls, declared.name)
        if declared.is_computed:
            if pydantic_config(cls).get("extra") == "forbid":
                declarations.append(_Declaration(field, is_dropped=False, is_refused=True))
            continue
        parts = parts_of(declared.annotation)
        markers = {type(part).__name__ for part in parts}
        declaration = _Declaration(
            field,
            is_dropped=field.is_excluded or field.written_key not in field.read_keys,
            is_refused="Json" in markers,
            has_serializer=declared.has_serializer or bool(markers & {"PlainSerializer", "WrapSerializer"}),
            classes=tuple(part for part in parts if isinstance(part, type)),
        )
        declarations.append(declaration)
    return declarations


def _has_model_serializer(cls: Any) -> bool:
    decorators = getattr(cls, "__pydantic_decorators__", None)
    return decorators is not None and bool(decorators.model_serializers)


def _read_field(record: Any, field: RecordField) -> Any:
    """Return a field's value. ``getattr`` comes last, because it warns of a deprecated field."""
    attributes = getattr(record, "__dict__", {})
    return attributes[field.name] if field.name in attributes else getattr(record, field.name, None)


def _is_default(field: RecordField, value: Any) -> bool:
    owner: Any = field.owner
    info = owner.__private_attributes__[field.name] if field.is_private else field.info
    default = info.default_factory() if info.default_factory in EMPTY_FACTORIES else info.default
    is_plain = type(value) in SCALAR_TYPES or type(value) in EMPTY_FACTORIES
    return value is default or (is_plain and value == default)
