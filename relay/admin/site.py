"""Builds a listener's HTTP routes: the demo app, the console, the browser client, health checks and metrics.

The health checks answer GET, HEAD, POST, PUT, PATCH and DELETE alike, and OPTIONS with 204 in place of 200.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Collection, Iterable
from http import HTTPStatus
from importlib.resources import files
from typing import Final
from urllib.parse import parse_qs

import msgspec

from relay.admin.auth import ApiKeyAuthenticator
from relay.admin.dispatcher import Caller
from relay.config import Http, Listener
from relay.dialects.registry import ADMIN
from relay.http.message import JSON, NO_STORE, Handler, Headers, HttpError, Response
from relay.http.request import Request
from relay.http.site import Route, Site, health_route
from relay.http.static_memory import file
from relay.interfaces.problems import PROBLEM_KINDS
from relay.util.addresses import NetworkFilter
from relay.util.version import installed_version

_PACKAGE: Final = files("relay")

CONSOLE: Final = tuple(
    sorted(
        file.name.removesuffix(".js") for file in (_PACKAGE / "admin/console").iterdir() if file.name.endswith(".js")
    )
)
"""The console's JavaScript modules."""
STATIC: Final[dict[str, tuple[str, str]]] = {
    "": ("admin/static/index.html", "text/html; charset=utf-8"),
    "relay.js": ("client/browser/relay.js", "text/javascript; charset=utf-8"),
    "relay-form.js": ("client/browser/relay-form.js", "text/javascript; charset=utf-8"),
    "relay.d.ts": ("client/browser/relay.d.ts", "text/plain; charset=utf-8"),
    "relay-queues.js": ("client/browser/relay-queues.js", "text/javascript; charset=utf-8"),
    "relay-queues.d.ts": ("client/browser/relay-queues.d.ts", "text/plain; charset=utf-8"),
    "relay-direct.js": ("client/browser/relay-direct.js", "text/javascript; charset=utf-8"),
    "relay-direct.d.ts": ("client/browser/relay-direct.d.ts", "text/plain; charset=utf-8"),
    "relay-jobs.js": ("client/browser/relay-jobs.js", "text/javascript; charset=utf-8"),
    "relay-jobs.d.ts": ("client/browser/relay-jobs.d.ts", "text/plain; charset=utf-8"),
    "relay-live.js": ("client/browser/relay-live.js", "text/javascript; charset=utf-8"),
    "relay-live.d.ts": ("client/browser/relay-live.d.ts", "text/plain; charset=utf-8"),
    "relay-views.js": ("client/browser/relay-views.js", "text/javascript; charset=utf-8"),
    "relay-views.d.ts": ("client/browser/relay-views.d.ts", "text/plain; charset=utf-8"),
    "relay-rooms.js": ("client/browser/relay-rooms.js", "text/javascript; charset=utf-8"),
    "relay-rooms.d.ts": ("client/browser/relay-rooms.d.ts", "text/plain; charset=utf-8"),
    "relay-counted.js": ("client/browser/relay-counted.js", "text/javascript; charset=utf-8"),
    "relay-files.js": ("client/browser/relay-files.js", "text/javascript; charset=utf-8"),
    "relay-files.d.ts": ("client/browser/relay-files.d.ts", "text/plain; charset=utf-8"),
    "page.js": ("admin/static/page.js", "text/javascript; charset=utf-8"),
    "page.css": ("admin/static/page.css", "text/css; charset=utf-8"),
    "icon.svg": ("admin/static/icon.svg", "image/svg+xml"),
    "console": ("admin/console/index.html", "text/html; charset=utf-8"),
    "console/console.css": ("admin/console/console.css", "text/css; charset=utf-8"),
    **{f"console/{name}.js": (f"admin/console/{name}.js", "text/javascript; charset=utf-8") for name in CONSOLE},
}
"""Maps each URL path to a file in the package and its content type."""
REPLACEABLE: Final = (
    "relay-jobs.js",
    "relay-jobs.d.ts",
    "relay-live.js",
    "relay-live.d.ts",
    "relay-views.js",
    "relay-views.d.ts",
)
"""The paths that yield to a file in ``http.files``. List each new path here, since applications may already use it."""

# The groups of files in ``STATIC``. Each is named after its directory, and can be disabled per listener.
BROWSER_CLIENT: Final = "client/browser"
DEMO: Final = "admin/static"
CONSOLE_PAGES: Final = "admin/console"

SECURITY: Final[Headers] = [
    (b"Content-Security-Policy", b"default-src 'self'; connect-src 'self' ws: wss:; frame-ancestors 'none'"),
    (b"X-Content-Type-Options", b"nosniff"),
    (b"Referrer-Policy", b"no-referrer"),
    # Any site may import the browser client. The listener's list of origins decides which may connect.
    (b"Access-Control-Allow-Origin", b"*"),
]

WEBSOCKET: Final = b'const WEBSOCKET = "./ws";'
"""The line of relay.js that holds the WebSocket URL. The URL is relative, because a proxy may add a path prefix."""
SITE_LOGIN: Final = b"export const SITE_LOGIN = false;"
"""The line of the console's api.js that says whether it uses the login of the application's site."""
_COMMENT: Final = re.compile(rb"^ */\*\*.*?\*/|^ *// [^\n]*|/\*\* @[^\n]*?\*/ ?", re.MULTILINE | re.DOTALL)
"""Matches a comment that starts a line, and a type's annotation within one."""
_LAST_COMMENT: Final = re.compile(rb'(?<=[;,{]) // [^"`]*$')
"""Matches a comment after a statement. No string ends in it, so it is not part of one."""


def shrink_script(script: bytes) -> bytes:
    """Remove comments and indentation. Line breaks stay, so that a browser's errors name the right lines."""
    script = _COMMENT.sub(lambda comment: b"\n" * comment[0].count(b"\n"), script)
    lines = script.split(b"\n")
    if any(line.count(b"`") % 2 for line in lines):
        return script  # In a template literal that spans lines, the indentation is part of the text.
    return b"\n".join(_LAST_COMMENT.sub(b"", line.lstrip(b" ")) for line in lines)


@functools.lru_cache(maxsize=4 * len(STATIC))  # Listeners with the same settings share the work and the memory.
def read_static_file(name: str, websocket: str, has_site_login: bool = False) -> bytes:
    """Read a static file from the package, substituting the listener's WebSocket path and the way to sign in."""
    content = (_PACKAGE / name).read_bytes()
    if name.startswith((CONSOLE_PAGES, BROWSER_CLIENT)) and name.endswith(".js"):
        content = shrink_script(content)
    if has_site_login:
        content = content.replace(SITE_LOGIN, SITE_LOGIN.replace(b"false", b"true"))
    return content.replace(WEBSOCKET, b"const WEBSOCKET = %b;" % msgspec.json.encode(f".{websocket}"))


def preload_static_files() -> list[str]:
    """Cache the files as a default listener serves them, before a fork server's nodes need them. Return their paths."""
    names = [name for name, _ in STATIC.values()]
    for name in names:
        read_static_file(name, "/ws", False)
    return [str(_PACKAGE / name) for name in names]


def fill_landing_page(page: bytes, has_passwords: bool) -> bytes:
    """Insert relay's version into the landing page, and whether its form asks for a password."""
    if has_passwords:
        page = page.replace(b'data-passwords="false"', b'data-passwords="true"')
    return page.replace(b"{version}", installed_version().encode())


def json_handler(get_result: Callable[[], tuple[int, object]]) -> Handler:
    """Return a handler for an uncached JSON response. ``get_result`` returns its status and value."""

    async def serve(request: Request) -> Response:
        status, value = get_result()
        return Response(msgspec.json.encode(value) + b"\n", status, [JSON, NO_STORE])

    return serve


def readiness_handler(ready: Callable[[Collection[str]], tuple[int, object]]) -> Handler:
    """Return the handler of ``/readyz``.

    ``ready`` is called with the kinds of problem to ignore, which the request lists in its ``exclude`` parameter.
    """

    async def serve(request: Request) -> Response:
        values = parse_qs(request.query).get("exclude", ())
        exclude = {kind for value in values for kind in value.split(",")}
        unknown = sorted(exclude.difference(PROBLEM_KINDS))
        if unknown:
            raise HttpError(400, f"exclude: {unknown[0]!r} is not a kind of problem; use {', '.join(PROBLEM_KINDS)}")
        return await json_handler(lambda: ready(exclude))(request)

    return serve


def metrics_handler(settings: Http, keys: ApiKeyAuthenticator, serve: Handler) -> Handler | None:
    """Wrap the metrics handler ``serve`` in the access check that a listener's settings require.

    Return None if the listener serves no metrics.
    """
    if settings.metrics != "local":
        return serve if settings.metrics == "public" else None
    networks = NetworkFilter(allow=settings.metrics_networks) if settings.metrics_networks else None

    async def restricted(request: Request) -> Response:
        client = request.caller
        has_site_login = request.client.site_login is not None
        is_trusted = client.local or (networks is not None and client.address and networks.admits(client.address))
        if is_trusted and not has_site_login:
            return await serve(request)

        if request.get(b"authorization") is None and not has_site_login:
            message = (
                "only available to clients on this machine that request localhost without a proxy; send an API key "
                "with the read permission, or add your network to http.metrics_networks"
            )
            raise HttpError(403, message)

        result = keys.identify_caller(request)
        caller = result if isinstance(result, Caller) else await result
        if "read" not in caller.permissions or not caller.is_node_wide:
            raise HttpError(403, "metrics need an API key with the read permission that is not limited to a realm")
        return await serve(request)

    return restricted


def pages_of(listener: Listener) -> frozenset[str]:
    """Return the groups of static files that a listener serves."""
    http = listener.http
    is_public = ADMIN not in listener.protocols
    has_demo = http.demo
    if has_demo is None:
        has_demo = http.page and not http.files  # The demo's files would hide those of the same names.
    enabled = {
        BROWSER_CLIENT: is_public and http.page,
        DEMO: is_public and has_demo,
        CONSOLE_PAGES: http.page if http.console is None else http.console,
    }
    return frozenset(group for group, served in enabled.items() if served)


def static_paths(pages: Collection[str]) -> list[str]:
    """Return the paths of ``STATIC`` that a listener serves. ``pages`` is from ``pages_of``."""
    return [
        path for path, (name, _) in STATIC.items() if name.rpartition("/")[0] in pages or (pages and path == "icon.svg")
    ]


def build_site(
    pages: Collection[str],
    metrics: Handler | None,
    healthy: Callable[[], tuple[int, object]],
    ready: Callable[[Collection[str]], tuple[int, object]],
    api: Iterable[Route] = (),
    websocket: str = "/ws",
    has_site_login: bool = False,
    has_passwords: bool = False,
) -> Site:
    """Build the site for one listener. ``pages`` is from ``pages_of``; ``websocket`` is its WebSocket path."""
    routes = [health_route("/healthz", json_handler(healthy)), health_route("/readyz", readiness_handler(ready))]
    if metrics is not None:
        routes.append(Route("GET", "/metrics", metrics))

    for path in static_paths(pages):
        name, content_type = STATIC[path]
        content = read_static_file(name, websocket, has_site_login)
        if path == "":
            content = fill_landing_page(content, has_passwords)
        handler = file(content, content_type, SECURITY)
        routes.append(Route("GET", f"/{path}", _without_final_slash(handler) if path == "console" else handler))
    return Site([*routes, *api])


def _without_final_slash(serve: Handler) -> Handler:
    """Wrap the handler of a page whose relative links would break if its URL ended with a slash."""

    async def serve_or_redirect(request: Request) -> Response:
        path = request.path.rstrip("/")
        if path == request.path:
            return await serve(request)

        # The location is relative, because a proxy may add a prefix.
        parents = "../" * (len(request.path) - len(path))
        query = f"?{request.query}" if request.query else ""
        location = f"{parents}{path.removeprefix('/')}{query}".encode("latin-1")
        return Response(b"", HTTPStatus.PERMANENT_REDIRECT, [(b"Location", location)])

    return serve_or_redirect
