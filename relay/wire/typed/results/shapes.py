"""Reads an annotation into a tree of shapes, which says where in a value there are records, and which fields they have.

Most results are instances of exactly the annotated classes. ``Shape.is_exact`` recognizes those without copying them,
and looks at each field, because an object that stands where a plain type is declared would be sent whole.

A type can contain itself, so records and aliases read their contents on first use, and are cached.
"""

from __future__ import annotations

import typing
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property, lru_cache
from operator import attrgetter
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, TypeVar
from uuid import UUID

import msgspec

from relay.wire.typed.pydantic_bodies import (
    CACHED_TYPES_MAX,
    Validator,
    belongs_to_pydantic,
    find_validator,
    is_model_class,
)
from relay.wire.typed.results.fields import (
    AliasFunction,
    Field,
    Unresolved,
    alias_function_of,
    fields_of,
    is_record_class,
    pydantic_config_of,
    resolve_leniently,
    substitute,
)
from relay.wire.typed.type_hints import is_custom_class, is_typed_dict, parts_of

ARRAY_TYPES: Final = (list, tuple, set, frozenset)
SCALAR_TYPES: Final = frozenset((NoneType, bool, int, float, str, bytes))

_PLAIN_TYPES: Final = SCALAR_TYPES | {date, datetime, time, timedelta, Decimal, UUID, msgspec.UnsetType}
_CONTAINER_MODULES: Final = ("builtins", "collections", "collections.abc")


class Shape:
    """An annotation, or a part of one. This base class allows any value.

    Attributes:
        cls: The usual class of its values, by which a union chooses among its members.
        children: Its parts, unless it is a record or an alias.
        has_records: Whether its values can contain a record, and so a field that is not declared.
        has_secrets: Whether it has a type such as ``SecretStr``, outside any record.
        needs_check: Whether ``is_exact`` can be false.
        has_serializer: Whether a serializer of its own writes it, which may be a mask.
        plain_types: For a type without parts or serializers, the classes whose instances are exact. They include those
            of other such types, because a single value of the wrong type reveals no field.
    """

    cls: Any = None
    has_serializer = False
    plain_types: frozenset[type] = frozenset()

    def __init__(self, annotation: Any, children: Sequence[Shape] = ()) -> None:
        self.annotation = annotation
        self.children = children
        self.has_records: bool = any(child.has_records for child in children)
        self.has_secrets: bool = any(child.has_secrets for child in children)
        self.needs_check: bool = any(child.needs_check for child in children)

    @cached_property
    def validator(self) -> Validator | None:
        """pydantic's validator, if the annotation has types of pydantic and none of msgspec."""
        return find_validator(self.annotation)

    @cached_property
    def nested_validator(self) -> Validator | None:
        """The same for a part of a type that msgspec reads, where the bytes beside a model must stay base64."""
        validator = self.validator
        if validator is not None and validator.has_models and any(part is bytes for part in parts_of(self.annotation)):
            return None
        return validator

    @cached_property
    def has_literals(self) -> bool:
        """Whether it has a ``Literal`` at any depth. pydantic writes any value in its place without a complaint."""
        pending: list[Shape] = [self]
        for named in named_shapes_in(self):
            pending += named.field_shapes.values() if isinstance(named, RecordShape) else [named.inner]
        while pending:
            shape = pending.pop()
            if isinstance(shape, LeafShape) and shape.choices:
                return True
            pending += shape.children
        return False

    @cached_property
    def has_duck_typing(self) -> bool:
        """Whether pydantic may write a part by its own class, although it describes the declared one.

        It does so for a generic model that lacks its arguments, and at least in version 2.11 for a named tuple.
        """
        records = [shape for shape in named_shapes_in(self) if shape.cls is not None]
        if any(issubclass(shape.cls, tuple) for shape in records):
            return True
        return any(
            is_model_class(shape.cls) and shape.cls.__pydantic_generic_metadata__["parameters"] for shape in records
        )

    def is_exact(self, value: Any) -> bool:
        """Return whether ``value`` can certainly be encoded as it is."""
        return True

    def are_exact(self, values: Collection[Any]) -> bool:
        """Return whether each of ``values`` is exact."""
        if self.plain_types:
            return self.plain_types.issuperset(map(type, values))
        return not self.needs_check or all(map(self.is_exact, values))


class LeafShape(Shape):
    """A type without parts, such as a number, a date, an enumeration or a ``Literal``."""

    def __init__(self, annotation: Any) -> None:
        super().__init__(annotation)
        self.choices = typing.get_args(annotation) if typing.get_origin(annotation) is Literal else ()
        self.cls = type(self.choices[0]) if self.choices else typing.get_origin(annotation) or annotation
        self.needs_check = True
        if self.cls in SCALAR_TYPES or not is_custom_class(self.cls):
            self.plain_types = _PLAIN_TYPES | {self.cls}
        self._encodes_itself = belongs_to_pydantic(self.cls)
        self.has_serializer = self.has_secrets = self._encodes_itself and hasattr(self.cls, "get_secret_value")

    def is_exact(self, value: Any) -> bool:
        return type(value) in self.plain_types or (self._encodes_itself and type(value) is self.cls)


class AnnotatedShape(Shape):
    """A type with ``Annotated`` metadata.

    Attributes:
        has_serializer: Whether the metadata replaces or wraps pydantic's serializer.
        allows_subclasses: Whether the author has asked for the fields of subclasses, with ``SerializeAsAny``.
    """

    def __init__(self, annotation: Any, inner: Shape) -> None:
        super().__init__(annotation, [inner])
        self.inner = inner
        self.cls = inner.cls
        self.metadata = annotation.__metadata__
        hooks = {type(each).__name__ for each in self.metadata if hasattr(each, "__get_pydantic_core_schema__")}
        self.has_serializer = bool(hooks & {"PlainSerializer", "WrapSerializer"})
        self.allows_subclasses = "SerializeAsAny" in hooks
        self._has_hooks = bool(hooks)
        self.needs_check |= self._has_hooks
        if not self._has_hooks:
            self.plain_types = inner.plain_types

    def is_exact(self, value: Any) -> bool:
        return not self._has_hooks and self.inner.is_exact(value)


class ArrayShape(Shape):
    """A list, set or other collection whose items have one type."""

    def __init__(self, annotation: Any, item: Shape) -> None:
        super().__init__(annotation, [item])
        self.item = item
        origin = typing.get_origin(annotation) or annotation
        self.cls = origin if origin in ARRAY_TYPES else list

    def is_exact(self, value: Any) -> bool:
        return type(value) in ARRAY_TYPES and self.item.are_exact(value)


class TupleShape(Shape):
    """A tuple with a type for each position."""

    cls = tuple

    def __init__(self, annotation: Any, items: list[Shape]) -> None:
        super().__init__(annotation, items)
        self.items = items

    def is_exact(self, value: Any) -> bool:
        if type(value) is not tuple or len(value) != len(self.items):
            return False
        return all(shape.is_exact(item) for shape, item in zip(self.items, value, strict=True))


class MappingShape(Shape):
    """A dictionary whose values have one type."""

    cls = dict

    def __init__(self, annotation: Any, key: Shape, item: Shape) -> None:
        super().__init__(annotation, [key, item])
        self.key = key
        self.item = item
        self._checks_keys = key.needs_check and not key.plain_types
        self.needs_check = self._checks_keys or item.needs_check

    def is_exact(self, value: Any) -> bool:
        if type(value) is not dict or (self._checks_keys and not self.key.are_exact(value)):
            return False
        return self.item.are_exact(value.values())


class UnionShape(Shape):
    """A union.

    Attributes:
        members_by_class: The members that are meant for the values of each class.
    """

    def __init__(self, annotation: Any, members: list[Shape]) -> None:
        super().__init__(annotation, members)
        self.members = members
        self.members_by_class: dict[Any, list[Shape]] = {}
        for member in members:
            inner = member.inner if isinstance(member, AnnotatedShape) else member
            for cls in inner.members_by_class if isinstance(inner, UnionShape) else [inner.cls]:
                self.members_by_class.setdefault(cls, []).append(member)
        if all(member.plain_types for member in members):
            self.plain_types = frozenset().union(*(member.plain_types for member in members))

    def is_exact(self, value: Any) -> bool:
        if type(value) in self.plain_types:
            return True
        # With several, ``list[int] | list[User]`` would pass for its first member, whose items are not looked at.
        members = self.members_by_class.get(type(value), ())
        return len(members) == 1 and members[0].is_exact(value)


class AliasShape(Shape):
    """A name for another type: the result of a ``type`` statement, or a ``RootModel``."""

    def __init__(self, annotation: Any, generate_alias: AliasFunction | None) -> None:
        super().__init__(annotation)
        self._generate_alias = generate_alias
        self.cls = annotation if is_model_class(annotation) else None
        decorators = getattr(self.cls, "__pydantic_decorators__", None)
        self.has_serializer = bool(decorators and (decorators.model_serializers or decorators.field_serializers))
        parts = parts_of(self.cls or _value_of_alias(annotation))
        self.has_records = any(map(is_record_class, parts))
        self.needs_check = True

    @cached_property
    def inner(self) -> Shape:
        """The type that is named."""
        return shape_of(self.read_target(), self._generate_alias if self.cls is None else None)

    def read_target(self) -> Any:
        """Return the annotation that is named."""
        return _value_of_alias(self.annotation) if self.cls is None else fields_of(self.cls, None)[0].annotation

    def is_exact(self, value: Any) -> bool:
        if self.cls is None:
            return self.inner.is_exact(value)
        return type(value) is self.cls and self.inner.is_exact(value.root)


class RecordShape(Shape):
    """A class with named fields.

    Attributes:
        record_class: The class, without generic arguments. It differs from ``cls`` for a ``TypedDict``.
        is_array: Whether it is written as an array.
        tag: The key and value with which a tagged struct begins, or an empty dictionary.
        allows_extra: Whether it declares that it has further keys.
        has_serializer: Whether a ``model_serializer`` writes it.
    """

    def __init__(self, annotation: Any, generate_alias: AliasFunction | None) -> None:
        super().__init__(annotation)
        self.has_records = self.needs_check = True
        cls = self.record_class = typing.get_origin(annotation) or annotation
        self.cls = dict if is_typed_dict(cls) else cls
        self.is_model = is_model_class(cls)

        struct = cls.__struct_config__ if issubclass(cls, msgspec.Struct) else None
        self.is_array = issubclass(cls, tuple) or bool(struct and struct.array_like)
        self.omits_defaults = bool(struct and struct.omit_defaults)
        self.forbids_unknown = bool(struct and struct.forbid_unknown_fields)
        self.tag: dict[str, Any] = {struct.tag_field: struct.tag} if struct and struct.tag_field else {}

        config = pydantic_config_of(cls)
        self._generate_alias = generate_alias if config is None else alias_function_of(config)
        self.allows_extra = config is not None and config.get("extra") == "allow"
        decorators = getattr(cls, "__pydantic_decorators__", None)
        self.has_serializer = bool(decorators and decorators.model_serializers)
        self._has_config = bool(config)

    @cached_property
    def fields(self) -> dict[str, Field]:
        """All fields by name, including excluded and computed ones."""
        return {field.name: field for field in fields_of(self.annotation, self._generate_alias)}

    @cached_property
    def field_shapes(self) -> dict[str, Shape]:
        """The shape of each field, by name."""
        return {name: shape_of(field.annotation, self._generate_alias) for name, field in self.fields.items()}

    @cached_property
    def fields_by_key(self) -> dict[str, Field]:
        """The fields by each key that a dictionary may use for them. The keys that are written take precedence."""
        found = {key: field for field in self.fields.values() for key in (field.input_alias, field.name) if key}
        return found | {field.alias or field.key: field for field in self.fields.values() if not field.is_excluded}

    @cached_property
    def serialized_fields(self) -> set[str]:
        """The names of the fields that a ``field_serializer`` or one of the ``json_encoders`` writes."""
        config = pydantic_config_of(self.record_class) or {}
        encoded_types = list(config.get("json_encoders") or ())
        names = set()
        for field in self.fields.values():
            bases = (base for part in parts_of(field.annotation) for base in getattr(part, "__mro__", ()))
            if field.has_serializer or any(base in encoded_types for base in bases):
                names.add(field.name)
        return names

    @cached_property
    def has_unread_decorators(self) -> bool:
        """Whether its methods are still wrapped in pydantic's decorators. This does not resolve the fields' types."""
        attributes = (each for base in self.cls.__mro__ for each in vars(base).values())
        return any(belongs_to_pydantic(each) and hasattr(each, "__get__") for each in attributes)

    @cached_property
    def has_masks(self) -> bool:
        """Whether the class has a serializer or a condition that may hide a value, which only pydantic can apply."""
        has_conditions = any(field.excludes for field in self.fields.values())
        return has_conditions or self.has_serializer or bool(self.serialized_fields)

    @cached_property
    def _exact_class(self) -> Any:
        """The class whose instances write just the declared fields, or None if not even its own do."""
        if self.is_model:
            # Nothing validates what a computed field returns.
            return None if any(field.is_computed for field in self.fields.values()) else self.cls
        needs_pydantic = any(field.needs_pydantic for field in self.fields.values())
        # msgspec writes all the attributes of an attrs instance, including those that were added later.
        has_open_attributes = hasattr(self.cls, "__attrs_attrs__") and self.cls.__dictoffset__ != 0
        return None if needs_pydantic or self.has_serializer or self._has_config or has_open_attributes else self.cls

    @cached_property
    def _checked_fields(self) -> list[tuple[str, Shape]]:
        shapes = self.field_shapes.items()
        return [(name, shape) for name, shape in shapes if shape.needs_check and not self.fields[name].is_excluded]

    @cached_property
    def _plain_columns(self) -> list[tuple[attrgetter[Any], frozenset[type]]] | None:
        """A getter and the plain types for each checked field, or None unless they are all plain attributes."""
        if self.is_model or self.cls is dict or not all(shape.plain_types for _, shape in self._checked_fields):
            return None
        return [(attrgetter(name), shape.plain_types) for name, shape in self._checked_fields]

    def is_exact(self, value: Any) -> bool:
        if type(value) is not self._exact_class:
            return False
        if self.cls is dict and not value.keys() <= self.fields.keys():
            return False

        # Reading a model's attribute would warn of a deprecated field.
        entries = vars(value) if self.is_model else value if self.cls is dict else None
        for name, shape in self._checked_fields:
            item = getattr(value, name, None) if entries is None else entries.get(name)
            if item is not None and type(item) not in shape.plain_types and not shape.is_exact(item):
                return False
        return True

    def are_exact(self, values: Collection[Any]) -> bool:
        if self._plain_columns is None:
            return all(map(self.is_exact, values))
        # Fast path: a column of many records is checked without a step in Python for each.
        if not {self._exact_class}.issuperset(map(type, values)):
            return False
        try:
            return all(types.issuperset(map(type, map(read, values))) for read, types in self._plain_columns)
        except AttributeError:  # A field that has no value is not written.
            return all(map(self.is_exact, values))


ANYTHING: Final = Shape(Any)
UNRESOLVED_SHAPE: Final = Shape(Any)
"""It allows any value too, although the author has declared a type."""


def shape_of(annotation: Any, generate_alias: AliasFunction | None = None) -> Shape:
    """Return the shape of ``annotation``.

    Args:
        generate_alias: The ``alias_generator`` of the model that contains it, which its dataclasses inherit.
    """
    origin = typing.get_origin(annotation) or annotation
    arguments = typing.get_args(annotation)
    if origin is Any:
        return ANYTHING
    if origin is Unresolved or isinstance(origin, str | typing.ForwardRef):
        return UNRESOLVED_SHAPE
    if origin is Annotated:
        return AnnotatedShape(annotation, shape_of(arguments[0], generate_alias))
    if origin in (typing.Union, UnionType):
        return UnionShape(annotation, [shape_of(member, generate_alias) for member in arguments])
    if origin is Literal or annotation is None:
        return LeafShape(annotation or NoneType)
    if isinstance(origin, typing.NewType):
        return shape_of(origin.__supertype__, generate_alias)
    if isinstance(origin, TypeVar):
        return shape_of(origin.__bound__ or Any, generate_alias)
    if is_record_class(origin) or type(origin).__name__ == "TypeAliasType":
        create = _create_named_shape if _is_hashable(annotation) else _create_named_shape.__wrapped__
        return create(annotation, generate_alias)
    if not isinstance(origin, type):
        # A qualifier such as ``Final[int]`` has one argument.
        return shape_of(arguments[0], generate_alias) if len(arguments) == 1 else ANYTHING
    return _shape_of_class(annotation, origin, generate_alias)


def named_shapes_in(outermost: Shape) -> list[RecordShape | AliasShape]:
    """Return the records and aliases in a shape, at any depth."""
    found: list[RecordShape | AliasShape] = []
    pending = [outermost]
    while pending:
        shape = pending.pop()
        if not isinstance(shape, RecordShape | AliasShape):
            pending += shape.children
        elif all(shape.annotation != each.annotation for each in found):
            found.append(shape)
            pending += shape.field_shapes.values() if isinstance(shape, RecordShape) else [shape.inner]
    return found


def _shape_of_class(annotation: Any, cls: type, generate_alias: AliasFunction | None) -> Shape:
    is_text_or_bytes = issubclass(cls, str | bytes | bytearray | memoryview)
    if cls.__module__ not in _CONTAINER_MODULES or not issubclass(cls, Iterable) or is_text_or_bytes:
        return LeafShape(annotation)

    arguments = typing.get_args(annotation)
    items = [shape_of(argument, generate_alias) for argument in arguments if argument is not ...]
    if cls is tuple and hasattr(annotation, "__args__") and ... not in arguments:
        return TupleShape(annotation, items)
    first, second, *_ = *items, ANYTHING, ANYTHING
    return MappingShape(annotation, first, second) if issubclass(cls, Mapping) else ArrayShape(annotation, first)


@lru_cache(CACHED_TYPES_MAX)
def _create_named_shape(annotation: Any, generate_alias: AliasFunction | None) -> Shape:
    origin = typing.get_origin(annotation) or annotation
    if isinstance(origin, type) and not getattr(origin, "__pydantic_root_model__", False):
        return RecordShape(annotation, generate_alias)
    return AliasShape(annotation, generate_alias)


def _value_of_alias(annotation: Any) -> Any:
    alias = typing.get_origin(annotation) or annotation
    arguments = dict(zip(alias.__type_params__, typing.get_args(annotation), strict=False))
    return substitute(resolve_leniently(alias.__value__, alias), arguments)


def _is_hashable(annotation: Hashable) -> bool:
    try:
        hash(annotation)
    except TypeError:
        return False
    return True
