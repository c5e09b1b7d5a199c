"""Which function answers a request: routes by path and method.

A path is one word, or ends with ``/*``: then it takes everything below, and the function finds that, decoded, in
``request.rest``. The longest path that fits counts. A path that is served by GET answers HEAD, too; OPTIONS tells the
methods, which is also what load balancers ask for to see whether a server lives.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Protocol
from urllib.parse import unquote_to_bytes

import msgspec

from relay.http.message import TEXT, Handler, HttpError, Request, Response, RouteLimits


def plain(refused: HttpError) -> Response:
    """An error as a line of text."""
    return Response(refused.sentence.encode() + b"\n", refused.status, [TEXT, *refused.headers])


class Route(msgspec.Struct, frozen=True):
    """One function and where it answers; ``method`` '' for all. ``refusal`` makes the answer of a ``HttpError``."""

    method: str
    path: str
    handler: Handler
    limits: RouteLimits = RouteLimits()
    refusal: Callable[[HttpError], Response] = plain


class RouteFinder(Protocol):
    """What a connection asks for routes: a ``Site``, or something in front of it."""

    def find(self, request: Request) -> Route:
        """The route of ``request``, whose ``rest`` is set; one that refuses when there is none."""


Methods = dict[str, Route]


class Site:
    """The routes of one listener; more may be added."""

    def __init__(self, routes: Iterable[Route] = ()) -> None:
        self._exact: dict[str, Methods] = {}
        self._below: list[tuple[str, Methods]] = []
        for route in routes:
            self.add(route)

    def add(self, route: Route) -> None:
        """Serve ``route``, too; one of the same method and path is replaced."""
        if not route.path.endswith("/*"):
            self._exact.setdefault(route.path, {})[route.method] = route
            return
        prefix = route.path[:-1]
        for each, methods in self._below:
            if each == prefix:
                methods[route.method] = route
                return
        self._below.append((prefix, {route.method: route}))
        self._below.sort(key=lambda each: len(each[0]), reverse=True)

    def find(self, request: Request) -> Route:
        """The route of ``request``, whose ``rest`` is set; one that refuses when there is none."""
        methods = self._exact.get(request.path) or self._search(request)
        if methods is None:
            return NOTHING
        route = methods.get(request.method) or methods.get("")
        if route is None and request.method == "HEAD":
            route = methods.get("GET")
        return route or _other_method(methods)

    def _search(self, request: Request) -> Methods | None:
        path = request.path
        for prefix, methods in self._below:
            if path.startswith(prefix):
                rest = path[len(prefix) :]
                try:
                    request.rest = unquote_to_bytes(rest).decode() if "%" in rest else rest
                except UnicodeDecodeError:
                    return BAD_PATH
                return methods
        if path == "*":
            return ANY
        # Written otherwise: %68ealthz, healthz/
        return self._exact.get(unquote_to_bytes(path).decode("latin-1").rstrip("/") or "/")


def refusing(status: int, sentence: str) -> Route:
    """A route that refuses every request."""
    async def refuse(request: Request) -> Response:
        raise HttpError(status, sentence)

    return Route("", "", refuse)


NOTHING = refusing(HTTPStatus.NOT_FOUND, "there is no page at this path")
BAD_PATH = {"": refusing(HTTPStatus.BAD_REQUEST, "the path is not UTF-8")}
ANY: Methods = {}
"""What ``OPTIONS *`` asks about: the server."""


def _other_method(methods: Methods) -> Route:
    """What answers a method that the path has no function for."""
    allowed = {"OPTIONS", *methods} | ({"HEAD"} if "GET" in methods else set())
    allow = [(b"Allow", ", ".join(sorted(allowed)).encode())]

    async def answer(request: Request) -> Response:
        if request.method == "OPTIONS":
            return Response(status=HTTPStatus.NO_CONTENT, headers=allow)
        raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, f"this path accepts {allow[0][1].decode()} only", allow)

    refusal = next((each.refusal for each in methods.values()), plain)
    return Route("", "", answer, refusal=refusal)
