"""The ``@singleton`` decorator, which declares a plugin's task that runs in exactly one process."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import Any, ClassVar, overload
from weakref import WeakSet


class SingletonMethod:
    """Stands in a plugin's class for a method with ``@singleton``. The method can still be called directly.

    Attributes:
        instances: All that exist, so that the node can warn about those that no plugin has.
        owner: The class of which this is the attribute ``name``. It is None if another decorator has wrapped it.
    """

    instances: ClassVar[WeakSet[SingletonMethod]] = WeakSet()
    owner: type | None = None
    name = ""

    def __init__(self, function: Callable[..., Awaitable[Any]], light: bool) -> None:
        if not inspect.iscoroutinefunction(function):
            raise TypeError(f"@singleton decorates a method that is defined with 'async def', not {function!r}")
        parameter_count = len(inspect.signature(function).parameters)
        if light and parameter_count != 1:
            raise TypeError(f"{function.__qualname__}: a light election has no fencing token, so take only 'self'")
        if parameter_count not in (1, 2):
            raise TypeError(f"{function.__qualname__}: a singleton takes 'self' and, optionally, the fencing token")

        self.function = function
        self.is_light = light
        self.takes_token = parameter_count == 2
        self.instances.add(self)

    def __set_name__(self, owner: type, name: str) -> None:
        self.owner = owner
        self.name = name

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self.function.__get__(instance, owner)


@overload
def singleton[F: Callable[..., Awaitable[Any]]](function: F, /) -> F: ...


@overload
def singleton[F: Callable[..., Awaitable[Any]]](*, light: bool = False) -> Callable[[F], F]: ...


def singleton(function: Any = None, /, *, light: bool = False) -> Any:
    """Run a plugin's coroutine method in exactly one process of the deployment.

    The method starts when its process is elected, is cancelled if the process loses the election or stops, and is
    restarted with back-off if it raises an exception. If it has a parameter, it gets the fencing token.

    Args:
        light: Use an election that needs neither a majority nor a shared store. Each side of a network partition then
            runs the method, and there is no fencing token.
    """
    if function is None:
        return lambda function: SingletonMethod(function, light)
    return SingletonMethod(function, light)


def singletons_of(plugin: object) -> dict[str, SingletonMethod]:
    """Return a plugin's singleton methods by name, without evaluating any of its attributes."""
    attributes: dict[str, object] = {}
    for base in reversed(type(plugin).__mro__):
        attributes.update(vars(base))
    return {name: value for name, value in attributes.items() if type(value) is SingletonMethod}
