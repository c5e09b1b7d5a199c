"""Checks the name and the value of a member's request against the annotations of the room's ``asked``."""

from __future__ import annotations

import inspect
from typing import Any, Final

import msgspec

from relay import errors
from relay.rooms import Room
from relay.wire.bodies import convert_value
from relay.wire.typed.pydantic_bodies import find_validator, is_field_info
from relay.wire.typed.results.annotations import function_of
from relay.wire.typed.type_hints import UNRESOLVED, resolve_annotation

_POSITIONAL_KINDS: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_ANYTHING: Final = (inspect.Parameter.empty, Any, object, "Any", "typing.Any", "object")
_UNCONSTRAINED: Final = ((*_ANYTHING, str, "str"), _ANYTHING)
"""The annotations that every name fits, and those that every value fits. A postponed annotation is a text."""


class RequestTypes:
    """The annotations of one class's ``asked``. Raises ``ConfigError`` if they cannot be checked.

    Attributes:
        checked: The parameters that are checked, with their annotations resolved, by their position in the request.
    """

    def __init__(self, room_class: type[Room]) -> None:
        self.checked: dict[int, inspect.Parameter] = {}
        for position, parameter in enumerate(_request_parameters(room_class)):
            if parameter.annotation in _UNCONSTRAINED[position] and not is_field_info(parameter.default):
                continue
            self.checked[position] = _resolve(room_class, parameter)

    def decode_arguments(self, name: str, encoded_value: bytes) -> list[Any]:
        """Return the name and the value of a request as their annotated types. Raises ``BadBody``."""
        arguments = [name, msgspec.json.decode(encoded_value)]
        for position, parameter in self.checked.items():
            try:
                arguments[position] = convert_value(arguments[position], parameter.annotation, str_keys=True)
            except msgspec.ValidationError as error:
                raise errors.BadBody(f"the argument {parameter.name} of asked: {error}") from None
        return arguments


def _request_parameters(room_class: type[Room]) -> list[inspect.Parameter]:
    """Return the parameters that receive the name and the value, as far as the method lists them."""
    parameters = inspect.signature(room_class.asked).parameters.values()
    positional = [parameter for parameter in parameters if parameter.kind in _POSITIONAL_KINDS]
    takes_self = not isinstance(inspect.getattr_static(room_class, "asked"), staticmethod | classmethod)
    first = 2 if takes_self else 1
    return positional[first : first + 2]


def _resolve(room_class: type[Room], parameter: inspect.Parameter) -> inspect.Parameter:
    written = Any if parameter.annotation is parameter.empty else parameter.annotation
    try:
        annotation = resolve_annotation(written, function_of(room_class.asked))
        if find_validator(annotation) is None:
            msgspec.inspect.type_info(annotation)
    except UNRESOLVED as error:
        where = f"the room {room_class.__name__}"
        raise errors.ConfigError(f"{where}: the type of {parameter.name} in `asked`: {error}") from None
    return parameter.replace(annotation=annotation)
