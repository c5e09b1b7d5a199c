"""Describes a pydantic model in msgspec's terms, so that a plugin's settings are read alike with both libraries."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from msgspec import inspect


def section_of_model(model: Any, given_names: Iterable[Any]) -> inspect.DataclassType:
    """Return the names that ``model`` accepts, with their types. None is required, since pydantic checks that.

    Args:
        given_names: The names in the configuration. A model that says how to treat extra names accepts them all.
            Otherwise an unknown name is an error, although pydantic would ignore it, because it is usually a typo.
    """
    shapes: dict[str, inspect.Type] = {}
    if model.model_config.get("extra") in ("allow", "ignore"):
        shapes = dict.fromkeys(given_names, inspect.AnyType())

    accepts_names = model.model_config.get("populate_by_name") or model.model_config.get("validate_by_name")
    for name, field in model.model_fields.items():
        shape = _shape_of(field.annotation)
        if field.validation_alias is None or accepts_names:
            shapes[name] = shape
        shapes.update(_aliased_shapes(field.validation_alias, shape))
    fields = tuple(inspect.Field(name, name, shape, required=False) for name, shape in shapes.items())
    return inspect.DataclassType(model, fields)


def _aliased_shapes(alias: Any, shape: inspect.Type) -> Iterator[tuple[str, inspect.Type]]:
    if isinstance(alias, str):
        yield alias, shape
    elif hasattr(alias, "choices"):
        for choice in alias.choices:
            yield from _aliased_shapes(choice, shape)
    elif alias is not None:  # An AliasPath leads into a value of an unknown type.
        yield alias.path[0], inspect.AnyType()


def _shape_of(annotation: Any) -> inspect.Type:
    try:
        return inspect.type_info(annotation)
    except NameError, TypeError:
        return inspect.AnyType()  # Only pydantic supports this annotation.
