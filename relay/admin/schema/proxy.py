"""The reverse proxy: its table, changed while the node runs, and how its backends are."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from relay.admin.schema.base import ANOTHER, Operation, Reply, Request, field
from relay.config.proxy import WEIGHT_MAX

POOL: Final = field(1, "name of the pool", min_length=1, max_length=255)
ADDRESS: Final = field(2, "HOST:PORT, unix:/PATH, tunnel:NAME or procedure:NAME", min_length=1, max_length=1000)


class ShowProxy(Request, frozen=True, kw_only=True):
    """How the backends are."""

    node: Annotated[str, ANOTHER] = ""


class GetProxyTable(Request, frozen=True, kw_only=True):
    """The table in force, or an earlier one."""

    version: Annotated[int, field(1, "its number; 0: the one in force", ge=0, le=2**31)] = 0
    node: Annotated[str, ANOTHER] = ""


class SetProxyTable(Request, frozen=True, kw_only=True):
    """Replace all routes and pools."""

    table: Annotated[
        Any,
        field(1, "`routes` and `pools`, as in the section `proxy` of the configuration: an object, or YAML"),
    ]
    if_version: Annotated[int, field(2, "only if this version is in force; 0: whichever is", ge=0, le=2**31)] = 0
    check: Annotated[bool, field(3, "only check the table")] = False
    node: Annotated[str, ANOTHER] = ""


class AddProxyBackend(Request, frozen=True, kw_only=True):
    """Add a backend to a pool. One that is there gets this weight, and stops draining."""

    pool: Annotated[str, POOL]
    backend: Annotated[str, ADDRESS]
    weight: Annotated[int, field(3, "its share of the requests", ge=1, le=WEIGHT_MAX)] = 1
    node: Annotated[str, ANOTHER] = ""


class NameProxyBackend(Request, frozen=True, kw_only=True):
    """One backend of a pool."""

    pool: Annotated[str, POOL]
    backend: Annotated[str, ADDRESS]
    node: Annotated[str, ANOTHER] = ""


class RollBackProxy(Request, frozen=True, kw_only=True):
    """Make an earlier table the newest version."""

    version: Annotated[int, field(1, "its number in `proxy.versions`", ge=0, le=2**31)]
    node: Annotated[str, ANOTHER] = ""


class ProxyBackend(Reply, frozen=True, kw_only=True):
    """A backend. The counts are of the requests that the node has forwarded itself."""

    pool: Annotated[str, field(1, "its pool")]
    backend: Annotated[str, field(2, "its address")]
    state: Annotated[
        Literal["up", "starting", "resting", "down", "draining", "removed"],
        field(3, "starting: slowly; resting: after failed requests; down: by its checks; removed: but still in use"),
    ]
    weight: Annotated[int, field(4, "its weight")]
    active: Annotated[int, field(5, "requests under way, with WebSockets")]
    requests: Annotated[int, field(6, "requests that were sent to it")]
    failures: Annotated[int, field(7, "requests that it has not answered")]
    error: Annotated[str, field(8, "why the last request or check failed")] = ""


class ProxyShown(Reply, frozen=True, kw_only=True):
    """The proxy."""

    version: Annotated[int, field(1, "number of the table in force")]
    driver: Annotated[str, field(2, "builtin, haproxy or nginx")]
    error: Annotated[str, field(3, "why the driver does not go by the table yet")] = ""
    backends: Annotated[tuple[ProxyBackend, ...], field(4, "those of the table, and those of tunnels", "all")] = ()


class ProxyTable(Reply, frozen=True, kw_only=True):
    """A table."""

    version: Annotated[int, field(1, "its number")]
    table: Annotated[Any, field(2, "`routes` and `pools`, as `proxy.set` takes them")]


class ProxyVersion(Reply, frozen=True, kw_only=True):
    """One version of the table."""

    version: Annotated[int, field(1, "its number")]
    time: Annotated[int, field(2, "when it was made, Unix time in milliseconds")]
    by: Annotated[str, field(3, "who made it")]
    what: Annotated[str, field(4, "what was done")]


class ProxyVersions(Reply, frozen=True, kw_only=True):
    """The versions that are kept."""

    versions: Annotated[tuple[ProxyVersion, ...], field(1, "the one in force first, then up to ten before it", "all")]


SHOW_PROXY: Final = Operation(
    name="proxy.show", about="Show how the reverse proxy's backends are.",
    request=ShowProxy, reply=ProxyShown, permission="read", repeatable=True, nodes="one",
)  # fmt: skip
GET_PROXY_TABLE: Final = Operation(
    name="proxy.get", about="Show the reverse proxy's routes and pools.",
    request=GetProxyTable, reply=ProxyTable, permission="read", repeatable=True, nodes="one",
)  # fmt: skip
LIST_PROXY_VERSIONS: Final = Operation(
    name="proxy.versions", about="List the versions of the reverse proxy's table.",
    request=ShowProxy, reply=ProxyVersions, permission="read", repeatable=True, nodes="one",
)  # fmt: skip
SET_PROXY_TABLE: Final = Operation(
    name="proxy.set", about="Replace the reverse proxy's routes and pools.",
    request=SetProxyTable, reply=ProxyVersion, permission="admin", repeatable=True, nodes="one",
)  # fmt: skip
ADD_PROXY_BACKEND: Final = Operation(
    name="proxy.add", about="Add a backend to a pool, change its weight, or end its draining.",
    request=AddProxyBackend, reply=ProxyVersion, permission="admin", repeatable=True, nodes="one",
)  # fmt: skip
DRAIN_PROXY_BACKEND: Final = Operation(
    name="proxy.drain", about="Send a backend no new clients.",
    request=NameProxyBackend, reply=ProxyVersion, permission="admin", repeatable=True, nodes="one",
)  # fmt: skip
REMOVE_PROXY_BACKEND: Final = Operation(
    name="proxy.remove", about="Remove a backend from a pool; its requests under way go on.",
    request=NameProxyBackend, reply=ProxyVersion, permission="admin", repeatable=True, nodes="one",
)  # fmt: skip
ROLL_BACK_PROXY: Final = Operation(
    name="proxy.rollback", about="Go back to an earlier version of the reverse proxy's table.",
    request=RollBackProxy, reply=ProxyVersion, permission="admin", repeatable=True, nodes="one",
)  # fmt: skip
