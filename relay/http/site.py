"""Routes HTTP requests to handlers by path and method.

A route's path is either exact or ends with ``/*``. A path that ends with ``/*`` matches every path with that prefix,
and the handler finds the decoded remainder in ``request.rest``. The longest matching path wins. GET routes also serve
HEAD. An OPTIONS request is answered with the list of allowed methods.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Protocol
from urllib.parse import unquote_to_bytes

import msgspec
from twisted.internet.defer import Deferred

from relay.http.message import TEXT, Handler, HttpError, Response, RouteLimits
from relay.http.request import Request


def render_plain_error(error: HttpError) -> Response:
    """Render an error as a plain-text response."""
    return Response(error.message.encode() + b"\n", error.status, [TEXT, *error.headers])


class Route(msgspec.Struct, frozen=True):
    """Associates a handler with a method and a path.

    A ``method`` of "" matches any method. ``refusal`` renders an ``HttpError`` as a response.
    """

    method: str
    path: str
    handler: Handler
    limits: RouteLimits = RouteLimits()
    refusal: Callable[[HttpError], Response] = render_plain_error


ShortcutResult = bytes | Response | Deferred[bytes | Response] | None
"""A response, where bytes stand for JSON with the status 200. None means that nothing has been done."""


class ShortcutRoute(Route, frozen=True, kw_only=True):
    """A route that serves its usual requests without a coroutine or a stream for the body.

    A server that already has a request's whole, uncompressed body may pass it to ``shortcut``, and then calls
    ``handler`` only if the result is None.
    """

    shortcut: Callable[[Request, bytes], ShortcutResult]


class RouteFinder(Protocol):
    """Finds the route for a request. Implemented by ``Site`` and by wrappers around it."""

    def find(self, request: Request) -> Route:
        """Return the matching route and set ``request.rest``. If none matches, return a route that rejects it."""


Methods = dict[str, Route]


class Site:
    """The routing table of one listener."""

    def __init__(self, routes: Iterable[Route] = ()) -> None:
        self._exact: dict[str, Methods] = {}
        self._by_prefix: list[tuple[str, Methods]] = []
        for route in routes:
            self.add(route)

    def add(self, route: Route) -> None:
        """Add a route, replacing any that has the same method and path."""
        if not route.path.endswith("/*"):
            self._exact.setdefault(route.path, {})[route.method] = route
            return

        prefix = route.path[:-1]
        for existing_prefix, methods in self._by_prefix:
            if existing_prefix == prefix:
                methods[route.method] = route
                return
        self._by_prefix.append((prefix, {route.method: route}))
        self._by_prefix.sort(key=lambda entry: len(entry[0]), reverse=True)

    def find(self, request: Request) -> Route:
        """Return the matching route and set ``request.rest``. If none matches, return a route that rejects it."""
        methods = self._exact.get(request.path) or self._search(request)
        if methods is None:
            return NOT_FOUND_ROUTE
        route = methods.get(request.method) or methods.get("")
        if route is None and request.method == "HEAD":
            route = methods.get("GET")
        return route or _fallback_route(methods)

    def _search(self, request: Request) -> Methods | None:
        path = request.path
        for prefix, methods in self._by_prefix:
            if path.startswith(prefix):
                rest = path[len(prefix) :]
                try:
                    request.rest = unquote_to_bytes(rest).decode() if "%" in rest else rest
                except UnicodeDecodeError:
                    return BAD_PATH
                return methods

        if path == "*":
            return ANY
        # Try the normalized path, for spellings such as %68ealthz or healthz/.
        return self._exact.get(unquote_to_bytes(path).decode("latin-1").rstrip("/") or "/")


def rejecting_route(status: int, reason: str) -> Route:
    """Build a route that rejects every request."""

    async def refuse(request: Request) -> Response:
        raise HttpError(status, reason)

    return Route(method="", path="", handler=refuse)


def health_route(path: str, check: Handler) -> Route:
    """Build a route that answers every method with the result of ``check``.

    Load balancers differ in the method that they use, and HAProxy's default is OPTIONS. If the check passes, OPTIONS
    gets 204, as it does on other paths.
    """

    async def answer(request: Request) -> Response:
        response = await check(request)
        if request.method == "OPTIONS" and response.status == HTTPStatus.OK:
            return Response(status=HTTPStatus.NO_CONTENT, headers=[(b"Allow", b"GET, HEAD, OPTIONS")])
        return response

    return Route(method="", path=path, handler=answer)


NOT_FOUND_ROUTE = rejecting_route(HTTPStatus.NOT_FOUND, "there is no page at this path")
BAD_PATH = {"": rejecting_route(HTTPStatus.BAD_REQUEST, "the path is not UTF-8")}
ANY: Methods = {}
"""The methods for ``OPTIONS *``, which refers to the server as a whole."""


def _fallback_route(methods: Methods) -> Route:
    """Build the fallback route for methods without a handler. It answers OPTIONS and rejects others with 405."""
    allowed = {"OPTIONS", *methods}
    if "GET" in methods:
        allowed.add("HEAD")
    method_list = ", ".join(sorted(allowed))
    allow = [(b"Allow", method_list.encode())]

    async def answer(request: Request) -> Response:
        if request.method == "OPTIONS":
            return Response(status=HTTPStatus.NO_CONTENT, headers=allow)
        raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, f"this path accepts {method_list} only", allow)

    refusal = next((route.refusal for route in methods.values()), render_plain_error)
    return Route(method="", path="", handler=answer, refusal=refusal)
