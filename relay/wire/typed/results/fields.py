"""Reads the fields of a *record*: a struct, dataclass, attrs class, ``TypedDict``, named tuple or pydantic model."""

from __future__ import annotations

import annotationlib
import dataclasses
import inspect
import typing
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any, NewType, TypeVar

import attrs
import msgspec

from relay.wire.typed.pydantic_bodies import is_field_info, is_model_class
from relay.wire.typed.type_hints import UNRESOLVED, is_named_tuple, is_typed_dict, resolve_annotation

AliasFunction = Callable[[str], str]
Unresolved = NewType("Unresolved", object)
"""Stands for an annotation that cannot be evaluated, and allows any value."""


@dataclasses.dataclass
class Field:
    """A field of a record.

    Attributes:
        name: The attribute's name.
        key: The key under which an instance writes the field, if no annotation is applied.
        alias: The key under which pydantic writes the field, if it has an alias.
        input_alias: The same for reading.
        is_required: Whether an argument must have the field.
        create_default: Returns the default. It is None if there is none, or if only pydantic can apply it.
        has_factory: Whether the default comes from a function.
        is_excluded: Whether it is declared with ``Field(exclude=True)``.
        excludes: The function of ``Field(exclude_if=...)``.
        is_computed: Whether it is a ``computed_field``.
        has_serializer: Whether a ``field_serializer`` writes it.
    """

    name: str
    key: str
    annotation: Any = Any
    alias: str = ""
    input_alias: str = ""
    is_required: bool = True
    create_default: Callable[[], Any] | None = None
    has_factory: bool = False
    is_excluded: bool = False
    excludes: Callable[[Any], bool] | None = None
    is_computed: bool = False
    has_serializer: bool = False

    @property
    def needs_pydantic(self) -> bool:
        """Whether pydantic writes the field in another way than msgspec."""
        return bool(self.alias or self.is_excluded or self.excludes or self.is_computed or self.has_serializer)


def is_record_class(cls: object) -> bool:
    """Return whether ``cls`` declares its fields. ``Struct`` and ``BaseModel`` themselves stand for any fields."""
    if not isinstance(cls, type):
        return False
    if issubclass(cls, msgspec.Struct):
        return cls is not msgspec.Struct
    if is_model_class(cls):
        return any(map(is_model_class, cls.__bases__))
    return dataclasses.is_dataclass(cls) or attrs.has(cls) or is_typed_dict(cls) or is_named_tuple(cls)


def fields_of(annotation: Any, generate_alias: AliasFunction | None) -> list[Field]:
    """Return the fields of a record class, or of a generic one with its arguments, in the order of declaration."""
    cls = typing.get_origin(annotation) or annotation
    fields = list(_model_fields(cls) if is_model_class(cls) else _other_fields(annotation, generate_alias))

    decorators = getattr(cls, "__pydantic_decorators__", None)
    if decorators is None:
        return fields
    for name, decorator in decorators.computed_fields.items():
        alias = decorator.info.alias or (generate_alias(name) if generate_alias else "")
        getter_type = resolve_leniently(inspect.get_annotations(decorator.func).get("return", Any), decorator.func)
        fields.append(Field(name, alias or name, getter_type, alias, is_required=False, is_computed=True))
    serialized = {name for decorator in decorators.field_serializers.values() for name in decorator.info.fields}
    for field in fields:
        field.has_serializer = field.name in serialized or "*" in serialized
    return fields


def declared_defaults(cls: type) -> list[Any]:
    """Return what a record class that is no model has assigned to its fields."""
    return [default for _, default in _declarations(cls)]


def pydantic_config_of(cls: type) -> Mapping[str, Any] | None:
    """Return the class's ``ConfigDict``, or None if it takes that of the model that contains it."""
    return getattr(cls, "model_config" if is_model_class(cls) else "__pydantic_config__", None)


def alias_function_of(config: Mapping[str, Any]) -> AliasFunction | None:
    """Return the function with which a ``ConfigDict`` renames the fields that are written."""
    generator = config.get("alias_generator")
    if generator is None or callable(generator):
        return generator
    return typing.cast("AliasFunction | None", generator.serialization_alias or generator.alias)


def substitute(annotation: Any, arguments: Mapping[Any, Any]) -> Any:
    """Replace the type variables in ``annotation`` by their ``arguments``."""
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation)
    variables = getattr(annotation, "__parameters__", ())
    is_bare_class = isinstance(annotation, type) and not is_model_class(annotation)
    if not arguments or not variables or is_bare_class or not all(isinstance(each, TypeVar) for each in variables):
        return annotation
    return annotation[tuple(arguments.get(variable, variable) for variable in variables)]


def _model_fields(model: Any) -> Iterator[Field]:
    model.model_rebuild(raise_errors=False)  # It may refer to a class that was defined after it.
    for name, info in model.model_fields.items():
        field = Field(name, info.serialization_alias or name, info.rebuild_annotation(), is_required=info.is_required())
        _apply_field_info(field, info)
        yield field


def _other_fields(annotation: Any, generate_alias: AliasFunction | None) -> Iterator[Field]:
    cls = typing.get_origin(annotation) or annotation
    hints = _resolve_hints(annotation)
    pydantic_fields = getattr(cls, "__pydantic_fields__", {})
    for field, default in _declarations(cls):
        field.annotation = hints.get(field.name, Any)
        # With postponed annotations, a ``TypedDict`` does not see these qualifiers itself.
        if typing.get_origin(field.annotation) in (typing.Required, typing.NotRequired):
            field.is_required = typing.get_origin(field.annotation) is typing.Required
            [field.annotation] = typing.get_args(field.annotation)

        if not issubclass(cls, msgspec.Struct | tuple):
            field.alias = generate_alias(field.name) if generate_alias else ""
            metadata = field.annotation.__metadata__ if typing.get_origin(field.annotation) is Annotated else ()
            for info in filter(is_field_info, (*metadata, default, pydantic_fields.get(field.name))):
                _apply_field_info(field, info)
        yield field


def _apply_field_info(field: Field, info: Any) -> None:
    field.alias = info.serialization_alias or field.alias
    if isinstance(info.validation_alias, str):
        field.input_alias = info.validation_alias
    field.is_excluded = field.is_excluded or bool(info.exclude)
    field.excludes = getattr(info, "exclude_if", None) or field.excludes  # It is new in pydantic 2.12.


def _declarations(cls: Any) -> Iterator[tuple[Field, Any]]:
    """Yield each field of a record that is no model, still without its type, together with its declared default."""
    if issubclass(cls, msgspec.Struct):
        defaults = dict(zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False))
        for name, key in zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True):
            yield _declare(name, defaults.get(name, msgspec.NODEFAULT), key)
    elif dataclasses.is_dataclass(cls):
        for each in dataclasses.fields(cls):
            factory = each.default_factory
            yield _declare(each.name, each.default if factory is dataclasses.MISSING else attrs.Factory(factory))
    elif attrs.has(cls):
        yield from (_declare(attribute.name, attribute.default) for attribute in attrs.fields(cls))
    elif is_named_tuple(cls):
        yield from (_declare(name, cls._field_defaults.get(name, msgspec.NODEFAULT)) for name in cls._fields)
    else:
        for name in sorted(cls.__required_keys__ | cls.__optional_keys__):
            yield Field(name, name, is_required=name in cls.__required_keys__), None


def _declare(name: str, default: Any, key: str = "") -> tuple[Field, Any]:
    field = Field(name, key or name)
    if is_field_info(default):
        field.is_required = default.is_required()
    elif type(default).__name__ == "Factory":  # Both msgspec and attrs wrap the function in such an object.
        field.is_required = False
        field.has_factory = True
        field.create_default = None if getattr(default, "takes_self", False) else default.factory
    elif all(default is not absent for absent in (msgspec.NODEFAULT, dataclasses.MISSING, attrs.NOTHING)):
        field.is_required = False
        field.create_default = None if default is msgspec.UNSET else lambda: default
    return field, default


def _resolve_hints(annotation: Any) -> dict[str, Any]:
    """Return the annotations of a class and its bases, with the arguments of generic classes filled in."""
    cls = typing.get_origin(annotation) or annotation
    arguments = dict(zip(getattr(cls, "__parameters__", ()), typing.get_args(annotation), strict=False))
    hints: dict[str, Any] = {}
    inherited: dict[str, Any] = {}
    for base in reversed(vars(cls).get("__orig_bases__", cls.__bases__)):
        base_class = typing.get_origin(base) or base
        if is_record_class(base_class):
            hints |= _resolve_hints(substitute(base, arguments))
            inherited |= _own_annotations(base_class)

    for name, hint in _own_annotations(cls).items():
        # A ``TypedDict`` repeats the annotations of its bases, without their arguments.
        if not (is_typed_dict(cls) and inherited.get(name) == hint):
            hints[name] = substitute(resolve_leniently(hint, cls), arguments)
    return hints


def _own_annotations(cls: type) -> dict[str, Any]:
    try:
        return inspect.get_annotations(cls)
    except NameError:  # Reading the annotations has evaluated them.
        return dict.fromkeys(annotationlib.get_annotations(cls, format=annotationlib.Format.STRING), Unresolved)


def resolve_leniently(annotation: Any, owner: Any) -> Any:
    """Evaluate an annotation of ``owner``, or return ``Unresolved`` if that is not possible."""
    try:
        return resolve_annotation(annotation, owner)
    except SyntaxError:
        return Any  # It is a remark, and not a type.
    except UNRESOLVED:
        return Unresolved  # A class that is only encoded needs no valid annotations.
