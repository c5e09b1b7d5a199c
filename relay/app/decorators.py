"""The decorators that choose which messages a handler receives, and under which names."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from relay.app.routing import CLASS_ROUTE, marks_of


def call[F: Callable[..., Any]](function: F) -> F:
    """Make a method handle calls only. Another method may handle pushes to the same name."""
    marks_of(function).pull = True
    return function


pull = call  # The protocol's name for a call.


def push[F: Callable[..., Any]](function: F) -> F:
    """Make a method handle one-way pushes only."""
    marks_of(function).push = True
    return function


def unknown[F: Callable[..., Any]](function: F) -> F:
    """Make a method handle the messages for which there is no other handler or provider.

    The method receives only messages whose name starts with the route name of its class. If that route name is empty,
    it receives messages with any name.
    """
    marks_of(function).unknown = True
    return function


def route[Decorated: Any](name: str) -> Callable[[Decorated], Decorated]:
    """Override the route name of a method or class. If ``name`` is "", that segment of the name is omitted."""

    def decorate(target: Decorated) -> Decorated:
        if isinstance(target, type):
            setattr(target, CLASS_ROUTE, name)
        else:
            marks_of(target).route = name
        return target

    return decorate


def alias[F: Callable[..., Any]](*names: str) -> Callable[[F], F]:
    """Give a method additional route names. They are full names, to which no prefix is added."""

    def decorate(function: F) -> F:
        marks = marks_of(function)
        marks.aliases = (*marks.aliases, *names)
        return function

    return decorate
