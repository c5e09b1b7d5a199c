"""Finds the type of a handler's result in its return annotation."""

from __future__ import annotations

import inspect
import typing
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

from relay.wire.typed.type_hints import resolve_annotation


def function_of(handler: Callable[..., Any]) -> Any:
    """Return the function that a partial, a decorated function or a callable object stands for."""
    function = inspect.unwrap(handler)
    while isinstance(function, partial):
        function = inspect.unwrap(function.func)
    return function if inspect.isroutine(function) else type(function).__call__


def result_type_of(handler: Callable[..., Any]) -> Any:
    """Return the type of the handler's result, or of each value of a stream. It is ``Any`` if there is none.

    Raises one of ``type_hints.UNRESOLVED`` if the return annotation cannot be evaluated. Those of the parameters are
    not evaluated, because a client's handler may import their types only for a type checker.
    """
    function = function_of(handler)
    annotations = getattr(handler, "__annotations__", {})
    if "return" not in annotations:
        annotations = getattr(function, "__annotations__", {})
    annotation = resolve_annotation(annotations.get("return", Any), function)

    wrapper = typing.get_origin(annotation) or annotation
    is_awaitable = isinstance(wrapper, type) and issubclass(wrapper, Awaitable)
    if not is_awaitable and wrapper not in (AsyncGenerator, AsyncIterable, AsyncIterator):
        return annotation
    position = 2 if wrapper is Coroutine else 0
    arguments = typing.get_args(annotation)
    return arguments[position] if position < len(arguments) else Any
