"""Rewrites the parts of a body that pydantic would read differently from msgspec.

An annotation such as ``Annotated[Decimal, Field(gt=0)]`` is validated by pydantic, but msgspec writes its values, and
callers rely on how msgspec reads them. A *shape* is msgspec's description of such an annotation.
"""

from __future__ import annotations

import base64
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec import inspect

_decode_with_raw_floats: Final = msgspec.json.Decoder(float_hook=msgspec.Raw).decode


def find_shape(annotation: Any) -> inspect.Type | None:
    """Return the shape of ``annotation``, or None if only pydantic supports it."""
    try:
        return inspect.type_info(annotation)
    except NameError, TypeError:
        return None


def decode_base64(value: Any, shape: inspect.Type) -> Any:
    """Return ``value`` with bytes in place of the strings for which ``shape`` expects bytes."""
    return _replace_leaves(value, shape, _decode_if_bytes)


def quote_decimals(body: bytes, shape: inspect.Type) -> bytes:
    """Quote the JSON numbers for which ``shape`` expects a ``Decimal``. pydantic would round them to floats."""
    value = _decode_with_raw_floats(body)
    return msgspec.json.encode(_replace_leaves(value, shape, _quote_if_decimal))


def _decode_if_bytes(value: Any, shape: inspect.Type) -> Any:
    if not (isinstance(shape, inspect.BytesType) and isinstance(value, str)):
        return value
    try:
        return base64.b64decode(value, validate=True)
    except ValueError:
        raise msgspec.ValidationError("Invalid base64 encoded string") from None


def _quote_if_decimal(value: Any, shape: inspect.Type) -> Any:
    if isinstance(shape, inspect.DecimalType) and isinstance(value, msgspec.Raw):
        return bytes(value).decode()
    return value


def _replace_leaves(value: Any, shape: inspect.Type, replace: Callable[[Any, inspect.Type], Any]) -> Any:
    """Return a copy of ``value`` in which each scalar has passed through ``replace``, together with its shape."""
    match shape, value:
        case inspect.Metadata(type=inner), _:
            return _replace_leaves(value, inner, replace)
        case inspect.UnionType(types=members), msgspec.Raw() if inspect.FloatType in map(type, members):
            return value  # msgspec prefers the float too.
        case inspect.UnionType(types=members), _:
            for member in members:
                value = _replace_leaves(value, member, replace)
            return value
        case inspect.CollectionType(item_type=inner), list():
            return [_replace_leaves(item, inner, replace) for item in value]
        case inspect.TupleType(item_types=inners), list() if len(inners) == len(value):
            return [_replace_leaves(item, inner, replace) for item, inner in zip(value, inners, strict=True)]
        case inspect.DictType(value_type=inner), dict():
            return {key: _replace_leaves(item, inner, replace) for key, item in value.items()}
        case inspect.DataclassType(fields=fields) | inspect.TypedDictType(fields=fields), dict():
            present = [field for field in fields if field.name in value]
            return value | {field.name: _replace_leaves(value[field.name], field.type, replace) for field in present}
    return replace(value, shape)
