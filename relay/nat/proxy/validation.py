"""Validates the reverse proxy's routing table and settings."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator
from typing import Final

from relay.config.addresses import host_and_port
from relay.config.proxy import Outside, Pool, Proxy, Route, Table
from relay.errors import BadName
from relay.nat.proxy.child_process import find_executable
from relay.nat.proxy.connectors import MAJULA_NODE, PROCEDURE, TUNNEL, UNIX
from relay.util import platforms
from relay.wire.names import check_name

HOST_LETTERS_MAX: Final = 253
PATH_LETTERS_MAX: Final = 1024
UNIX_LETTERS_MAX: Final = 107

# These values end up in other programs' files and command lines, so they must not contain special characters.
_NAME: Final = r"[a-z0-9_][a-z0-9_-]{0,62}(?:\.[a-z0-9_][a-z0-9_-]{0,62})*"
_HOST: Final = re.compile(rf"(?:\*\.)?{_NAME}")
_SERVER: Final = re.compile(rf"{_NAME}|[0-9a-f:.]+", re.IGNORECASE | re.ASCII)
_PATH: Final = re.compile(r"/|(?:/(?!\.\.?(?:/|\Z))[A-Za-z0-9_.~@:+=,-]+)+/?")
_UNIX: Final = re.compile(r"/[A-Za-z0-9_./@+=,-]+")


def section_problems(options: Proxy) -> Iterator[str]:
    """Yield an error message for each problem in the ``proxy`` configuration section."""
    yield from problems(options, options)
    outside = options.outside
    if options.driver == "builtin":
        if outside != Outside():
            yield "outside: has no effect with the driver builtin"
        return
    if outside.listen.startswith((UNIX, TUNNEL, PROCEDURE, MAJULA_NODE)) or address_problem(outside.listen):
        yield f"outside.listen: expected HOST:PORT, such as 0.0.0.0:80, got {outside.listen!r}"
    if find_executable(outside.program or options.driver) is None:
        yield f"outside.program: there is no program {outside.program or options.driver}; install it, or name its file"
    if outside.include and options.driver != "nginx":
        yield "outside.include: is for the driver nginx"


def problems(table: Table, options: Proxy) -> Iterator[str]:
    """Yield an error message for each problem in ``table``, prefixed with the path of the setting."""
    if len(table.routes) > options.routes_max:
        yield f"routes: there are more than {options.routes_max} (proxy.routes_max)"
    if max(len(table.pools), sum(len(pool.backends) for pool in table.pools)) > options.backends_max:
        yield f"pools: there are more than {options.backends_max} pools or backends (proxy.backends_max)"

    pools: dict[str, int] = {}
    for index, pool in enumerate(table.pools):
        if pools.setdefault(pool.name, index) != index:
            yield f"pools[{index}].name: {pool.name!r} is the name of pools[{pools[pool.name]}] too"
        yield from (f"pools[{index}].{problem}" for problem in _backend_problems(pool))

    seen_routes: dict[tuple[str, str, int], int] = {}
    for index, route in enumerate(table.routes):
        yield from (f"routes[{index}].{problem}" for problem in route_problems(route))
        if route.pool not in pools:
            yield f"routes[{index}].pool: there is no pool {route.pool!r}"
        first = seen_routes.setdefault((*host_and_path_of(route), route.priority), index)
        if first != index:
            yield f"routes[{index}]: routes[{first}] has the same host, path and priority"


def host_and_path_of(route: Route) -> tuple[str, str]:
    """Return a route's host and its path without a trailing slash."""
    return route.host, route.path.rstrip("/")


def route_problems(route: Route) -> Iterator[str]:
    """Yield an error message for each invalid field of ``route``."""
    if route.host and (len(route.host) > HOST_LETTERS_MAX or not _HOST.fullmatch(route.host)):
        yield f"host: expected a lower-case name without a port, optionally after *., got {route.host[:80]!r}"
    if len(route.path) > PATH_LETTERS_MAX or not _PATH.fullmatch(route.path):
        yield f"path: expected a path such as /api/v1, of letters, digits and _.~@:+=,- only, got {route.path[:80]!r}"
    if route.forward_prefix and not route.strip_prefix:
        yield "forward_prefix: needs strip_prefix; without it, the backend receives the whole path"
    for name, networks in (("allow", route.allow), ("deny", route.deny)):
        for index, network in enumerate(networks):
            try:
                ipaddress.ip_network(network, strict=False)
            except ValueError:
                yield f"{name}[{index}]: expected a network such as 10.0.0.0/8 or ::1/128, got {network[:80]!r}"


def _backend_problems(pool: Pool) -> Iterator[str]:
    addresses: dict[str, int] = {}
    for index, backend in enumerate(pool.backends):
        if addresses.setdefault(backend.address, index) != index:
            yield f"backends[{index}].address: {backend.address!r} is in this pool twice"
        problem = address_problem(backend.address)
        if problem:
            yield f"backends[{index}].address: {problem}"


def address_problem(address: str) -> str:
    """Return an error message for an invalid backend address, or '' if it is valid."""
    rest = address.partition(":")[2]
    if address.startswith(UNIX):
        if not platforms.IS_POSIX:
            return platforms.NO_UNIX_SOCKETS
        is_valid_path = _UNIX.fullmatch(rest) and len(rest) <= UNIX_LETTERS_MAX
        return (
            ""
            if is_valid_path
            else f"expected an absolute path of at most {UNIX_LETTERS_MAX} plain letters after unix:"
        )
    if address.startswith((TUNNEL, PROCEDURE)):
        try:
            check_name(rest)
        except BadName as error:
            return str(error)
        return "procedures that begin with $ are reserved for the node" if rest.startswith("$") else ""
    if address.startswith(MAJULA_NODE):
        node, _, server = address.removeprefix(MAJULA_NODE).rpartition("/")
        is_valid = node and node.isprintable() and is_host_and_port(server)
        return "" if is_valid else f"expected {MAJULA_NODE}NODE/HOST:PORT, got {address[:80]!r}"
    if not is_host_and_port(address):
        return f"expected HOST:PORT, unix:/PATH, tunnel:NAME or procedure:NAME, got {address[:80]!r}"
    return ""


def is_host_and_port(address: str) -> bool:
    """Return whether ``address`` is a valid ``HOST:PORT``."""
    try:
        host, _ = host_and_port(address)
    except ValueError:
        return False
    return address == address.strip() and len(host) <= HOST_LETTERS_MAX and bool(_SERVER.fullmatch(host))
