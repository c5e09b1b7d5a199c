"""Which route takes a request: an index that is made once for a table, and never changes.

Paths are compared as a backend would read them, with ``%61`` as ``a`` and ``//`` as ``/``; so no other spelling leads
around a route's ``allow``. A path with ``.`` or ``..`` as a segment is refused, because backends differ on what it is.
They differ on ``;`` too, so a path is refused that has another route when its parameters are left out.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from http import HTTPStatus
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote

from relay.config.proxy import Route
from relay.http.message import HttpError
from relay.nat.proxy.validation import place_of
from relay.util.addresses import NetworkFilter

if TYPE_CHECKING:
    from relay.nat.proxy.pool import Pool

EXACT: Final = 1000
"""How exact a host without ``*`` is: more than the longest one with."""

_SLASHES: Final = re.compile(r"//+")
_PARAMETERS: Final = re.compile(r";[^/]*")
_DOTS: Final = re.compile(r"[/\\]\.\.?(?:[/\\;]|\Z)")

Rank = tuple[int, int, int]


def rank_of(route: Route) -> Rank:
    """Of the routes that fit a request, that of the highest rank takes it."""
    host, path = place_of(route)
    return route.priority, len(host) if host[:1] in ("", "*") else EXACT, len(path)


def patterns_of(host: str) -> Iterator[str]:
    """What routes may say that are for ``host``, which may be a pattern itself; the most exact first."""
    if host and not host.startswith("*."):
        yield host
    at = host.find(".")
    while at > 0:
        yield "*" + host[at:]
        at = host.find(".", at + 1)
    yield ""


def host_of(header: bytes) -> str:
    """The name in a ``Host`` header, as routes have it."""
    text = header.decode("latin-1").lower()
    return text[: text.find("]") + 1] if text.startswith("[") else text.partition(":")[0].rstrip(".")


def plain_path(path: str) -> str:
    """``path`` as it is compared. Raises ``HttpError``."""
    if "%" in path:
        path = unquote(path, "latin-1")
    if "." in path and _DOTS.search(path):
        raise HttpError(HTTPStatus.BAD_REQUEST, "the path has . or .. as a segment")
    return _SLASHES.sub("/", path) if "//" in path else path


class RouteEntry:
    """A route with its pool."""

    __slots__ = ("below", "networks", "pool", "prefix", "rank", "route")

    def __init__(self, route: Route, pool: Pool) -> None:
        self.route = route
        self.pool = pool
        self.prefix = place_of(route)[1]
        self.below = self.prefix + "/"
        self.rank = rank_of(route)
        self.networks = NetworkFilter(route.allow, route.deny) if route.allow or route.deny else None

    def stripped(self, target: str) -> str:
        """The target of a request that it takes, without its path."""
        path, mark, query = target.partition("?")
        if not (path + "/").startswith(self.below):
            path = self.prefix + quote(plain_path(path)[len(self.prefix) :], "/~@:+=,;!$&'()*", "latin-1")
        return (path[len(self.prefix) :] or "/") + mark + query


class RouteIndex:
    """See the module."""

    def __init__(self, entries: Iterable[RouteEntry] = ()) -> None:
        self._hosts: dict[str, list[RouteEntry]] = {}
        for entry in sorted(entries, key=lambda each: each.rank, reverse=True):
            self._hosts.setdefault(entry.route.host, []).append(entry)

    def hosts(self) -> list[str]:
        """The names that have routes of their own."""
        return [each for each in self._hosts if each[:1] not in ("", "*")]

    def of_host(self, host: str) -> list[RouteEntry]:
        """Those that are for ``host``, the highest rank first."""
        found = [entry for pattern in patterns_of(host) for entry in self._hosts.get(pattern, ())]
        found.sort(key=lambda each: each.rank, reverse=True)
        return found


def first_for(entries: list[RouteEntry], path: str) -> RouteEntry | None:
    """The first of ``entries`` that takes ``path``. Raises ``HttpError``."""
    plain = plain_path(path)
    entry = _first(entries, plain)
    if ";" in plain:
        # A backend may take parameters off before it decodes, or after.
        for bare in (plain_path(_PARAMETERS.sub("", path)), _SLASHES.sub("/", _PARAMETERS.sub("", plain))):
            if _first(entries, bare) is not entry:
                raise HttpError(HTTPStatus.BAD_REQUEST, "the path has ; in a segment that chooses its route")
    return entry


def _first(entries: list[RouteEntry], path: str) -> RouteEntry | None:
    for entry in entries:
        if path.startswith(entry.below) or path == entry.prefix:
            return entry
    return None
