"""Finds the annotations of a handler that relay cannot honour, so that the developer learns of them at start-up.

A type that neither pydantic nor msgspec supports gets a warning, and a call that needs it fails with ``internal``. An
annotation that msgspec rejects, such as a union of two untagged structs, keeps the node from starting.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from types import NoneType
from typing import Any, Final

from relay.wire.bodies import decode_custom
from relay.wire.typed import protobuf_bodies
from relay.wire.typed.pydantic_bodies import find_validator
from relay.wire.typed.type_hints import is_custom_class, parts_of

_DECODED_TYPES: Final = (dict, list, str, bytes, int, float, bool, NoneType)
_REMEDY: Final = "use a msgspec.Struct, a dataclass or a pydantic model"


def is_unsupported(part: Any) -> bool:
    """Return whether ``part`` is a class that no body can be converted to or from."""
    if not is_custom_class(part) or protobuf_bodies.is_message_class(part) or find_validator(part) is not None:
        return False
    try:
        # A decoded value is passed unchanged to a parameter such as ``object``, of which it is an instance.
        return not any(issubclass(decoded, part) for decoded in _DECODED_TYPES)
    except TypeError:
        return False  # It is a protocol, which says nothing about the class of its values.


def decode_argument_part(cls: type, value: object) -> object:
    """Create a part of an argument. This is a ``dec_hook`` for msgspec, which blames the body for a ``TypeError``."""
    decoded = decode_custom(cls, value)
    if decoded is value and not isinstance(value, cls):
        require_supported(cls)
    return decoded


def require_supported(annotation: Any) -> None:
    """Raise ``NotImplementedError``, which counts as the handler's failure, if ``annotation`` is unsupported."""
    if is_unsupported(annotation):
        raise NotImplementedError(f"relay cannot decode the type {annotation.__name__}; {_REMEDY}")


def parameter_warnings(parameter: inspect.Parameter) -> Iterator[str]:
    """Yield what is wrong with the type of a parameter."""
    if find_validator(parameter.annotation) is not None:
        return
    for cls in filter(is_unsupported, parts_of(parameter.annotation)):
        yield f"relay cannot decode the {cls.__name__} in its parameter {parameter.name}, so calls will fail; {_REMEDY}"


def result_warnings(result_type: Any) -> Iterator[str]:
    """Yield what is wrong with the type of a result."""
    validator = find_validator(result_type)
    if validator is not None and validator.has_models:
        return
    for cls in filter(is_unsupported, parts_of(result_type)):
        if not inspect.isabstract(cls) and not type.__subclasses__(cls):  # A subclass may be a dataclass.
            yield f"relay cannot encode the {cls.__name__} in its result, so calls will fail; {_REMEDY}"
