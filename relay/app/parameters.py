"""Inspects a handler's parameters, and defines the structs into which its arguments are decoded."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Container
from functools import partial
from typing import Annotated, Any

import msgspec

from relay.errors import ConfigError
from relay.wire.typed import protobuf_bodies
from relay.wire.typed.pydantic_bodies import is_field_info, is_model_class
from relay.wire.typed.results.shapes import AliasShape, AnnotatedShape, LeafShape, Shape, UnionShape
from relay.wire.typed.type_hints import members_of


class WampBody(msgspec.Struct):
    """The body of a call from a WAMP client."""

    args: list[msgspec.Raw] = []
    kwargs: dict[str, msgspec.Raw] = {}


class DefaultFactory(msgspec.Struct):
    """The default of a parameter that is declared with ``pydantic.Field``."""

    create: Callable[[], Any]


def may_take(shape: Shape, classes: tuple[type, ...]) -> bool:
    """Return whether a parameter may take a value of one of ``classes``.

    Some protocols mark a missing body as text, so a parameter such as ``count: int = 5`` must keep its default.
    """
    if isinstance(shape, AliasShape | AnnotatedShape):
        return may_take(shape.inner, classes)
    if isinstance(shape, UnionShape):
        return any(may_take(member, classes) for member in shape.members)
    if isinstance(shape, LeafShape):
        # pydantic's own classes, such as ``SecretStr``, are read from texts.
        return issubclass(shape.cls, classes) or shape.cls is object or (str in classes and shape.validator is not None)
    return shape.annotation is Any


def find_message_class(annotation: Any) -> type | None:
    """Return the Protobuf class of a parameter annotated as ``Class`` or ``Class | None``, if it has one."""
    return next(filter(protobuf_bodies.is_message_class, members_of(annotation)), None)


def inspect_parameters(function: Callable[..., Any], qualified_name: str) -> list[inspect.Parameter]:
    """Return the parameters with their annotations resolved. An unannotated one has the type ``Any``."""
    try:
        hints = typing.get_type_hints(function, include_extras=True)
    except (NameError, TypeError) as error:
        raise ConfigError(f"{qualified_name}: its type annotations cannot be resolved: {error}") from None

    parameters = []
    for parameter in inspect.signature(function).parameters.values():
        if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            raise ConfigError(f"{qualified_name}: the parameter {parameter} cannot be a key of the body")
        resolved = parameter.replace(annotation=hints.get(parameter.name, Any))
        parameters.append(_apply_field_info(resolved) if is_field_info(resolved.default) else resolved)
    return parameters


def _apply_field_info(parameter: inspect.Parameter) -> inspect.Parameter:
    """Convert ``count: int = Field(1, gt=0)`` to a constrained annotation and a default."""
    from pydantic import Field

    info = parameter.default
    described = Field(description=info.description, examples=info.examples, discriminator=info.discriminator)
    annotation = Annotated[parameter.annotation, described, *info.metadata]  # type: ignore[name-defined]
    default = DefaultFactory(partial(info.get_default, call_default_factory=True))
    return parameter.replace(annotation=annotation, default=parameter.empty if info.is_required() else default)


def is_model_without_field(annotation: Any, name: str) -> bool:
    """Return whether ``annotation`` is a pydantic model, or an optional one, that has no field called ``name``."""
    models = list(filter(is_model_class, members_of(annotation)))
    return bool(models) and not any(name in model.model_fields for model in models)


def is_first_positional(function: Callable[..., Any]) -> bool:
    """Return whether the first parameter can be passed by position."""
    first = next(iter(inspect.signature(function).parameters.values()))
    return first.kind is first.POSITIONAL_OR_KEYWORD


def define_body_struct(parameters: list[inspect.Parameter], undecoded: Container[str]) -> type[msgspec.Struct]:
    """Define a struct with a field for each parameter. Those that ``undecoded`` names are left as they arrive."""
    fields: list[tuple[str, Any] | tuple[str, Any, Any]] = []
    for parameter in parameters:
        type_ = msgspec.Raw if parameter.name in undecoded else parameter.annotation
        default = parameter.default
        if default is inspect.Parameter.empty:
            fields.append((parameter.name, type_))
        else:
            factory = default.create if type(default) is DefaultFactory else _constant_factory(default)
            fields.append((parameter.name, type_, msgspec.field(default_factory=factory)))
    return msgspec.defstruct("Body", fields, kw_only=True)


def _constant_factory(value: Any) -> Callable[[], Any]:
    """Return a factory that always returns the same default value.

    msgspec rejects mutable defaults, so they have to be wrapped. All calls share the value, as with any Python default.
    """
    return lambda: value
