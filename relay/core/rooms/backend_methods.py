"""Finds the methods that a room's class has marked with ``@backend_method``, and checks their arguments."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Final, get_type_hints

import msgspec

from relay import errors
from relay.rooms import Room
from relay.wire.bodies import convert_value, encode_json
from relay.wire.typed.pydantic_bodies import find_validator
from relay.wire.typed.pydantic_dataclasses import mask_dataclasses
from relay.wire.typed.results.converter import ResultConverter

_NAMED_KINDS: Final = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)


class BackendMethod:
    """A method that back ends may call. Raises ``TypeError`` or ``NameError`` if the function cannot be one."""

    def __init__(self, function: Callable[..., Any]) -> None:
        if not inspect.isfunction(function):
            raise TypeError("it must be an ordinary method")
        if inspect.iscoroutinefunction(function):
            raise TypeError("it must not wait: write def, not async def")
        parameters = list(inspect.signature(function).parameters.values())[1:]
        if any(parameter.kind not in _NAMED_KINDS for parameter in parameters):
            raise TypeError("its arguments are passed by name, so list each one, without *args, **kwargs or /")

        hints = get_type_hints(function, include_extras=True)
        self.parameters = {each.name: each.replace(annotation=hints.get(each.name, Any)) for each in parameters}
        for parameter in self.parameters.values():
            if find_validator(parameter.annotation) is None:
                msgspec.inspect.type_info(parameter.annotation)
        self._function = function
        self._signature = inspect.Signature(parameters)
        self.results = ResultConverter.for_handler(function)

    def decode_arguments(self, encoded: bytes) -> dict[str, Any]:
        """Convert a JSON object to the annotated types of the parameters. Raises ``BadBody``."""
        try:
            values = msgspec.json.decode(encoded)
            self._signature.bind(**values)
        except (TypeError, msgspec.DecodeError, RecursionError) as error:
            raise errors.BadBody(f"the arguments of {self._function.__name__}: {error}") from None

        arguments = {}
        for name, value in values.items():
            try:
                arguments[name] = convert_value(value, self.parameters[name].annotation, str_keys=True)
            except msgspec.ValidationError as error:
                raise errors.BadBody(f"the argument {name} of {self._function.__name__}: {error}") from None
        return arguments

    def invoke(self, room: Room, arguments: dict[str, Any]) -> bytes:
        """Call the method, and return its result as JSON. The application's exceptions propagate."""
        result = self._function(room, **arguments)
        return encode_json(mask_dataclasses(self.results.convert(result)))


def find_backend_methods(room_class: type[Room]) -> dict[str, BackendMethod]:
    """Return a class's marked methods by name. Raises ``ConfigError``."""
    methods = {}
    for name, member in inspect.getmembers_static(room_class):
        # A static lookup, because a game's class may hold proxies that do work on every access.
        if inspect.getattr_static(member, "_relay_backend_method", False):
            try:
                methods[name] = BackendMethod(member)
            except (NameError, TypeError) as error:
                raise errors.ConfigError(f"the room {room_class.__name__}: @backend_method {name}: {error}") from None
    return methods
