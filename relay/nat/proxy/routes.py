"""Matches requests to proxy routes by host and path.

A client must not be able to bypass a route's ``allow`` list by spelling a path differently. Paths are therefore
normalized before matching, as a backend would normalize them: ``%61`` becomes ``a``, and ``//`` becomes ``/``.

Backends differ in how they interpret ``.`` and ``..`` segments, so paths that contain them are rejected. Some backends
also strip ``;`` parameters, as in ``/admin;x=1``. A path is rejected if it would match a different route without its
parameters.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote

from relay.config.proxy import Route
from relay.http.message import HttpError
from relay.nat.proxy.validation import host_and_path_of
from relay.util.addresses import NetworkFilter

if TYPE_CHECKING:
    from relay.nat.proxy.pool import Pool

EXACT_HOST_SCORE: Final = 1000
"""The score of an exact host name when routes are ranked. It is higher than the score of any wildcard host."""

_SLASHES: Final = re.compile(r"//+")
_PARAMETERS: Final = re.compile(r";[^/]*")
_DOTS: Final = re.compile(r"[/\\]\.\.?(?:[/\\;]|\Z)")

Rank = tuple[int, int, int]


def rank_of(route: Route) -> Rank:
    """Return a route's rank. The matching route with the highest rank wins."""
    host, path = host_and_path_of(route)
    is_wildcard = host[:1] in ("", "*")
    host_score = len(host) if is_wildcard else EXACT_HOST_SCORE
    return route.priority, host_score, len(path)


def matching_host_patterns(host: str) -> Iterator[str]:
    """Yield the host patterns that match ``host``, most specific first. ``host`` may itself be a pattern."""
    if host and not host.startswith("*."):
        yield host
    dot = host.find(".")
    while dot > 0:
        yield "*" + host[dot:]
        dot = host.find(".", dot + 1)
    yield ""


def host_of(header: bytes) -> str:
    """Return the lower-case host name in a ``Host`` header, without the port."""
    text = header.decode("latin-1").lower()
    if text.startswith("["):
        return text[: text.find("]") + 1]
    return text.partition(":")[0].rstrip(".")


def normalize_path(path: str) -> str:
    """Normalize ``path`` for matching. Raises ``HttpError`` if it has a dot segment."""
    if "%" in path:
        path = unquote(path, "latin-1")
    if "." in path and _DOTS.search(path):
        raise HttpError(HTTPStatus.BAD_REQUEST, "the path has . or .. as a segment")
    return _SLASHES.sub("/", path) if "//" in path else path


class RouteEntry:
    """A route with its pool.

    Attributes:
        host_header: If set, backends get it instead of the request's host.
        rewrites_responses: The route's ``rewrite_responses``, which a tunnel may change while the route stays.
        stripped_prefix: The prefix that backends do not see in the path, if any.
    """

    __slots__ = (
        "host_header",
        "networks",
        "pool",
        "prefix",
        "prefix_with_slash",
        "rank",
        "rewrites_responses",
        "route",
        "stripped_prefix",
    )

    def __init__(self, route: Route, pool: Pool) -> None:
        self.route = route
        self.pool = pool
        self.host_header = b""
        self.prefix = host_and_path_of(route)[1]
        self.prefix_with_slash = self.prefix + "/"
        self.stripped_prefix = self.prefix.encode() if route.strip_prefix else b""
        self.rewrites_responses = route.rewrite_responses
        self.rank = rank_of(route)
        self.networks = NetworkFilter(route.allow, route.deny) if route.allow or route.deny else None

    def needs_final_slash(self, path: str) -> bool:
        """Return whether ``path`` is the bare prefix of a site, at which the site's relative links would miss it."""
        is_site = self.rewrites_responses or self.route.forward_prefix
        return is_site and normalize_path(path) == self.prefix

    def strip_prefix(self, target: str) -> str:
        """Remove the route's path prefix from a request target."""
        path, separator, query = target.partition("?")
        if not (path + "/").startswith(self.prefix_with_slash):
            path = self.prefix + quote(normalize_path(path)[len(self.prefix) :], "/~@:+=,;!$&'()*", "latin-1")
        return (path[len(self.prefix) :] or "/") + separator + query


class RouteIndex:
    """An immutable index of routes by host, built once per table."""

    def __init__(self, entries: Iterable[RouteEntry] = ()) -> None:
        self._hosts: dict[str, list[RouteEntry]] = {}
        for entry in sorted(entries, key=lambda entry: entry.rank, reverse=True):
            self._hosts.setdefault(entry.route.host, []).append(entry)

    def hosts(self) -> list[str]:
        """Return the exact host names that have routes."""
        return [host for host in self._hosts if host[:1] not in ("", "*")]

    def entries_for_host(self, host: str) -> list[RouteEntry]:
        """Return the routes that match ``host``, highest rank first."""
        entries = [entry for pattern in matching_host_patterns(host) for entry in self._hosts.get(pattern, ())]
        entries.sort(key=lambda entry: entry.rank, reverse=True)
        return entries


def match_path(entries: list[RouteEntry], path: str) -> RouteEntry | None:
    """Return the first of ``entries`` that matches ``path``. Raises ``HttpError`` for an ambiguous path."""
    normalized = normalize_path(path)
    entry = _first_match(entries, normalized)
    if ";" in normalized:
        # A backend may strip parameters either before or after decoding.
        stripped_before = normalize_path(_PARAMETERS.sub("", path))
        stripped_after = _SLASHES.sub("/", _PARAMETERS.sub("", normalized))
        for variant in (stripped_before, stripped_after):
            if _first_match(entries, variant) is not entry:
                raise HttpError(HTTPStatus.BAD_REQUEST, "the path has ; in a segment that chooses its route")
    return entry


def _first_match(entries: list[RouteEntry], path: str) -> RouteEntry | None:
    for entry in entries:
        if path.startswith(entry.prefix_with_slash) or path == entry.prefix:
            return entry
    return None
