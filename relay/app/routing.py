"""Maps the methods of a handler object to route names.

    prefix "group", class Home, method test        →  group.home.test

Every public method, including inherited ones, becomes a route named in snake_case. The decorators in ``relay.app``
store options on functions and classes, which this module reads. By default a method handles both calls and pushes. An
asynchronous generator, which streams several replies, handles calls only.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from typing import Any, Final

import attrs

from relay.errors import BadName, ConfigError, Denied
from relay.wire.names import check_name, refuse_own

MARKS: Final = "__relay_marks__"
CLASS_ROUTE: Final = "__relay_route__"
REFUSES_UNKNOWN_ARGUMENTS: Final = "__relay_refuses_unknown_arguments__"
"""The attribute with which one of relay's own classes asks for the checks of ``relay.app.unknown_arguments``."""

_WORD_BOUNDARY: Final = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


@attrs.define
class RouteMarks:
    """The options that decorators have set on a handler method."""

    pull: bool = False
    push: bool = False
    unknown: bool = False
    route: str | None = None
    aliases: tuple[str, ...] = ()


@attrs.frozen
class RouteSpec:
    """A handler method and the routes it serves.

    Attributes:
        names: The route name and its aliases. For an ``@unknown`` handler, the prefixes of the names that it handles,
            where "" matches all names.
        stream: Whether the method is an asynchronous generator.
        where: The method's qualified name, for error messages.
    """

    names: tuple[str, ...]
    function: Callable[..., Any]
    pull: bool
    push: bool
    unknown: bool
    stream: bool
    where: str
    refuses_unknown_arguments: bool = False


def marks_of(function: Any) -> RouteMarks:
    """Return the ``RouteMarks`` of ``function``, creating them if needed."""
    marks: RouteMarks | None = function.__dict__.get(MARKS)
    if marks is None:
        marks = RouteMarks()
        setattr(function, MARKS, marks)
    return marks


def snake_case(name: str) -> str:
    """Convert ``HomePage`` or ``homePage`` to ``home_page``."""
    return _WORD_BOUNDARY.sub("_", name).lower()


def routes_of(instance: object, prefix: str, own: bool = False) -> Iterator[RouteSpec]:
    """Yield a ``RouteSpec`` for each public method of ``instance``.

    Args:
        own: Allow names that start with ``$``, which are reserved for relay's built-in procedures.

    Raises:
        ConfigError: A method or its name is not valid for a handler.
    """
    class_ = type(instance)
    if isinstance(instance, type):
        raise ConfigError(f"{instance.__name__}: pass an instance, not the class")

    base = _join_segments(prefix, getattr(class_, CLASS_ROUTE, snake_case(class_.__name__)))
    for name in dir(class_):
        attribute = inspect.getattr_static(class_, name)
        if isinstance(attribute, (staticmethod, classmethod)):
            attribute = attribute.__func__
        if not name.startswith("_") and inspect.isfunction(attribute):
            marks = attribute.__dict__.get(MARKS, RouteMarks())
            yield _build_spec(getattr(instance, name), marks, base, name, class_, own)


def _build_spec(
    function: Callable[..., Any], marks: RouteMarks, base: str, name: str, class_: type, is_built_in: bool
) -> RouteSpec:
    qualified_name = f"{class_.__module__}.{class_.__qualname__}.{name}"
    stream = inspect.isasyncgenfunction(function)
    if inspect.isgeneratorfunction(function):
        raise ConfigError(f"{qualified_name}: a generator must be 'async def'")
    if stream and marks.push:
        raise ConfigError(f"{qualified_name}: a push handler cannot yield replies")

    route = base
    if not marks.unknown:
        segment = snake_case(name) if marks.route is None else marks.route
        route = _join_segments(base, segment)
    for route_name in (route, *marks.aliases):
        if route_name or not marks.unknown:
            _check_route_name(route_name, qualified_name, is_built_in)

    is_unrestricted = not marks.pull and not marks.push
    return RouteSpec(
        names=(route, *marks.aliases),
        function=function,
        pull=marks.pull or is_unrestricted,
        push=marks.push or (is_unrestricted and not stream),
        unknown=marks.unknown,
        stream=stream,
        where=qualified_name,
        refuses_unknown_arguments=getattr(class_, REFUSES_UNKNOWN_ARGUMENTS, False),
    )


def _check_route_name(name: str, qualified_name: str, is_built_in: bool) -> None:
    try:
        check_name(name)
        if not is_built_in:
            refuse_own(name)
    except (BadName, Denied) as error:
        raise ConfigError(f"{qualified_name}: {error}") from None


def _join_segments(*parts: str) -> str:
    return ".".join(part for part in parts if part)
