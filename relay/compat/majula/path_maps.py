"""Majula's dynamic proxy, which forwards HTTP requests to servers that are reached through other Majula nodes.

Majula is a third-party messaging network that relay can join. The proxy runs on the listeners that serve Majula's HTTP
API.

A *map* forwards the requests under one path, and is implemented as a backend pool in relay's reverse proxy. If several
maps match a request, the one with the longest path is used. Ties go to the map with the most conditions.

A condition tests one query parameter. ``VALUE`` matches only that value, ``~VALUE`` matches every other value, and ""
matches any value.

The visitor sees the end of a response without ``Content-Length`` or chunked encoding 5 seconds late, because the stream
closes only then.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import parse_qsl, urlsplit

import attrs

from relay import errors
from relay.admin.key_sessions import looks_like_key
from relay.compat.majula.backend import LinkedNodeConnector
from relay.compat.majula.connections import client_tls
from relay.compat.majula.protocol.frames import is_valid_node_id
from relay.compat.majula.protocol.network import Network
from relay.compat.majula.protocol.packages import Args, require_strings
from relay.config.addresses import format_host_port
from relay.config.proxy import Route
from relay.http.connection import HttpConnection, RequestProcessor
from relay.http.message import HttpError, ParsedHead
from relay.nat.proxy import headers, validation
from relay.nat.proxy.connectors import MAJULA_NODE, TUNNEL, DynamicBackend
from relay.nat.proxy.frontend import client_of
from relay.nat.proxy.request import RequestForwarder
from relay.nat.proxy.rewriting import HostRewriter
from relay.nat.proxy.routes import normalize_path

if TYPE_CHECKING:
    from twisted.internet.interfaces import IReactorTime

    from relay.nat.proxy.proxy import Proxy
    from relay.protocols.listener_context import ListenerContext

DEFAULT_PORTS: Final = {"http": 80, "https": 443}
API: Final = "/majula/"
"""The API's own path. It is never forwarded, so the API can still be used to stop a map of ``/``."""


class MapKey(NamedTuple):
    """A map's path without a trailing slash, and its conditions."""

    prefix: str
    conditions: tuple[tuple[str, str], ...]


@attrs.frozen
class _Map:
    """A mapped path. ``name`` identifies its pool in the proxy."""

    name: str
    scheme: str
    address: str
    path: str


class PathMaps:
    """The maps that the API has started. ``proxy`` returns the node's reverse proxy, creating it if necessary."""

    def __init__(self, network: Network, reactor: IReactorTime, proxy: Callable[[], Proxy]) -> None:
        self._network = network
        self._reactor = reactor
        self._proxy = proxy
        self._maps: dict[MapKey, _Map] = {}
        """The maps, in the order in which they are tried."""
        self._pool_numbers = count(1)

    def execute(self, action: str, args: Args) -> object:
        """Run ``start``, ``stop`` or ``list``, and return Majula's response. Raises ``RelayError``."""
        if action == "list":
            return [_describe(key, path_map) for key, path_map in self._maps.items()] or None
        if action not in ("start", "stop"):
            raise errors.BadBody("invalid action; use /majula/map/start, /majula/map/stop or /majula/map/list")

        node, url = require_strings(args, "remote_node", "url")
        scheme, host, port, path = _split_url(url)
        conditions = {
            name: _condition_text(value) for name, value in args.items() if name not in ("remote_node", "url")
        }
        key = MapKey(path.rstrip("/"), tuple(sorted(conditions.items())))
        if action == "stop":
            if key not in self._maps:
                raise errors.BadBody("proxy not found")
            self._proxy().remove_dynamic_route(self._maps.pop(key).name)
            return {"ok": True}

        if not is_valid_node_id(node):
            raise errors.BadBody("remote_node is not a valid node id")
        options = self._network.options
        address = format_host_port(host, port)
        if key not in self._maps and len(self._maps) >= options.started_max:
            raise errors.LimitExceeded(f"the API can map at most {options.started_max} paths (majula.started_max)")

        if key in self._maps:
            name = self._maps[key].name
        else:
            name = f"majula/{next(self._pool_numbers)}"
        try:
            tls = client_tls(options.tls).creator_for(host) if scheme == "https" else None
        except ValueError as error:
            raise errors.BadBody(f"url: {error}") from None
        connector = LinkedNodeConnector(self._network.streams, self._reactor, node, address, tls)
        self._proxy().add_dynamic_route(name, [DynamicBackend(f"{MAJULA_NODE}{node}/{address}", connector)])

        self._maps[key] = _Map(name, scheme, address, path)
        most_specific_first = sorted(self._maps, key=lambda other: (-len(other.prefix), -len(other.conditions)))
        self._maps = {other: self._maps[other] for other in most_specific_first}
        return {"ok": True, "local": ""}

    def forwarder(
        self, context: ListenerContext, connection: HttpConnection, head: ParsedHead
    ) -> RequestProcessor | None:
        """Return the processor for a request that matches a map, or None to leave the request to the listener."""
        if not self._maps:
            return None
        try:
            path_map = self._find_map(head)
            if path_map is None or _has_api_key(head):
                return None
            address, requested = client_of(
                connection,
                head,
                context.address_resolver,
                lambda address: not context.gate.admit(address, context.name),
            )
        except HttpError:
            return None  # The path is ambiguous or the client is not admitted, so the listener rejects the request.

        proxy = self._proxy()
        pool = proxy.pools[TUNNEL + path_map.name]
        host = path_map.address.encode()
        requested = headers.with_host(requested, host)
        rewriter = HostRewriter(requested, host)
        return RequestForwarder(connection, head, proxy, pool, requested, head.target, address, rewriter)

    def _find_map(self, head: ParsedHead) -> _Map | None:
        path = normalize_path(head.path) + "/"
        if path.startswith(API):
            return None
        query = dict(reversed(parse_qsl(head.query, keep_blank_values=True)))
        for (prefix, conditions), path_map in self._maps.items():
            if not path.startswith(prefix + "/"):
                continue
            if all(_value_matches(value, query.get(name, "")) for name, value in conditions):
                return path_map
        return None


def _has_api_key(head: ParsedHead) -> bool:
    """Return whether a request carries an API key, which shows that the request is meant for relay.

    Such a request must not be forwarded, or a map of ``/`` would reveal an operator's key to the mapped server.
    """
    credentials = [value.decode("latin-1") for name, value in head.headers if name in (b"authorization", b"x-api-key")]
    credentials += [value for name, value in parse_qsl(head.query) if name == "api_key"]
    return any(looks_like_key(word) for credential in credentials for word in credential.split())


def _split_url(url: str) -> tuple[str, str, int, str]:
    """Return the scheme, host, port and path of a map's URL. Raises ``BadBody``."""
    try:
        parts = urlsplit(url)
        host = parts.hostname or ""
        port = parts.port
    except ValueError as error:
        raise errors.BadBody(f"invalid url: {error}") from None
    if parts.scheme not in DEFAULT_PORTS:
        raise errors.BadBody("unsupported scheme; the url must begin with http:// or https://")

    port = port or DEFAULT_PORTS[parts.scheme]
    if not validation.is_host_and_port(format_host_port(host, port)):
        raise errors.BadBody(f"invalid url: {host[:80]!r} is not a host name or an IP address")
    for problem in validation.route_problems(Route(path=parts.path or "/", pool="")):
        raise errors.BadBody(f"invalid url: {problem}")
    if (parts.path + "/").startswith(API):
        raise errors.BadBody(f"invalid url: paths under {API} belong to the API")
    return parts.scheme, host, port, parts.path


def _condition_text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _value_matches(expected: str, actual: str) -> bool:
    if expected.startswith("~"):
        return actual != expected[1:]
    return expected in ("", actual)


def _describe(key: MapKey, path_map: _Map) -> Args:
    fields = {
        "schema": path_map.scheme,
        "host_addr": path_map.address,
        "mapped_addr": path_map.path,
        "args": dict(key.conditions),
    }
    return {name: value for name, value in fields.items() if value}
