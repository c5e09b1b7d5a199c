"""Schema of the ``proxy.*`` operations, which show the reverse proxy's backends and edit its routing table."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from relay.admin.schema.base import NODE_FIELD, Operation, Reply, Request, field
from relay.config.proxy import WEIGHT_MAX

POOL: Final = field(1, "name of the pool", min_length=1, max_length=255)
ADDRESS: Final = field(2, "HOST:PORT, unix:/PATH, tunnel:NAME or procedure:NAME", min_length=1, max_length=1000)


class ShowProxy(Request, frozen=True, kw_only=True):
    """Request for the state of the reverse proxy."""

    node: Annotated[str, NODE_FIELD] = ""


class GetProxyTable(Request, frozen=True, kw_only=True):
    """Request for the active routing table or an earlier version."""

    version: Annotated[int, field(1, "version number; 0: the active version", ge=0, le=2**31)] = 0
    node: Annotated[str, NODE_FIELD] = ""


class SetProxyTable(Request, frozen=True, kw_only=True):
    """Request to replace all routes and pools."""

    table: Annotated[
        Any,
        field(1, "`routes` and `pools`, as in the section `proxy` of the configuration: an object, or YAML"),
    ]
    if_version: Annotated[int, field(2, "only if this version is active; 0: unconditionally", ge=0, le=2**31)] = 0
    check: Annotated[bool, field(3, "validate the table without applying it")] = False
    node: Annotated[str, NODE_FIELD] = ""


class AddProxyBackend(Request, frozen=True, kw_only=True):
    """Request to add a backend to a pool. If it is already there, it gets the new weight and stops draining."""

    pool: Annotated[str, POOL]
    backend: Annotated[str, ADDRESS]
    weight: Annotated[int, field(3, "its share of the requests", ge=1, le=WEIGHT_MAX)] = 1
    node: Annotated[str, NODE_FIELD] = ""


class NameProxyBackend(Request, frozen=True, kw_only=True):
    """Identifies a backend in a pool."""

    pool: Annotated[str, POOL]
    backend: Annotated[str, ADDRESS]
    node: Annotated[str, NODE_FIELD] = ""


class RollBackProxy(Request, frozen=True, kw_only=True):
    """Request to restore an earlier routing table as a new version."""

    version: Annotated[int, field(1, "its number in `proxy.versions`", ge=0, le=2**31)]
    node: Annotated[str, NODE_FIELD] = ""


class ProxyBackend(Reply, frozen=True, kw_only=True):
    """The state of a backend. The counts cover only requests that the node forwarded itself."""

    pool: Annotated[str, field(1, "its pool")]
    backend: Annotated[str, field(2, "its address")]
    state: Annotated[
        Literal["up", "starting", "resting", "down", "draining", "removed"],
        field(3, "starting: slow start; resting: recent failures; down: failed checks; removed: finishing requests"),
    ]
    weight: Annotated[int, field(4, "its weight")]
    active: Annotated[int, field(5, "requests in flight, including WebSockets")]
    requests: Annotated[int, field(6, "requests that were sent to it")]
    failures: Annotated[int, field(7, "requests that it has not answered")]
    error: Annotated[str, field(8, "why the last request or check failed")] = ""


class ProxyShown(Reply, frozen=True, kw_only=True):
    """The state of the reverse proxy."""

    version: Annotated[int, field(1, "version of the active routing table")]
    driver: Annotated[str, field(2, "builtin, haproxy or nginx")]
    error: Annotated[str, field(3, "why the driver has not applied the table yet")] = ""
    backends: Annotated[
        tuple[ProxyBackend, ...], field(4, "the backends of the routing table and of tunnels", "all")
    ] = ()


class ProxyTable(Reply, frozen=True, kw_only=True):
    """A routing table."""

    version: Annotated[int, field(1, "version number")]
    table: Annotated[Any, field(2, "`routes` and `pools`, in the format that `proxy.set` accepts")]


class ProxyVersion(Reply, frozen=True, kw_only=True):
    """One version of the routing table."""

    version: Annotated[int, field(1, "version number")]
    time: Annotated[int, field(2, "when it was created, Unix time in ms")]
    by: Annotated[str, field(3, "who created it")]
    what: Annotated[str, field(4, "description of the change")]


class ProxyVersions(Reply, frozen=True, kw_only=True):
    """The stored versions of the routing table."""

    versions: Annotated[tuple[ProxyVersion, ...], field(1, "the active version, then up to ten earlier ones", "all")]


SHOW_PROXY: Final = Operation(
    name="proxy.show",
    about="Show the state of the reverse proxy's backends.",
    request=ShowProxy,
    reply=ProxyShown,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
GET_PROXY_TABLE: Final = Operation(
    name="proxy.get",
    about="Show the reverse proxy's routes and pools.",
    request=GetProxyTable,
    reply=ProxyTable,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
LIST_PROXY_VERSIONS: Final = Operation(
    name="proxy.versions",
    about="List the versions of the reverse proxy's routing table.",
    request=ShowProxy,
    reply=ProxyVersions,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
SET_PROXY_TABLE: Final = Operation(
    name="proxy.set",
    about="Replace the reverse proxy's routes and pools.",
    request=SetProxyTable,
    reply=ProxyVersion,
    permission="admin",
    is_idempotent=True,
    nodes="one",
)
ADD_PROXY_BACKEND: Final = Operation(
    name="proxy.add",
    about="Add a backend to a pool, change its weight, or stop draining it.",
    request=AddProxyBackend,
    reply=ProxyVersion,
    permission="admin",
    is_idempotent=True,
    nodes="one",
)
DRAIN_PROXY_BACKEND: Final = Operation(
    name="proxy.drain",
    about="Stop sending new clients to a backend.",
    request=NameProxyBackend,
    reply=ProxyVersion,
    permission="admin",
    is_idempotent=True,
    nodes="one",
)
REMOVE_PROXY_BACKEND: Final = Operation(
    name="proxy.remove",
    about="Remove a backend from a pool; requests in flight finish normally.",
    request=NameProxyBackend,
    reply=ProxyVersion,
    permission="admin",
    is_idempotent=True,
    nodes="one",
)
ROLL_BACK_PROXY: Final = Operation(
    name="proxy.rollback",
    about="Restore an earlier version of the reverse proxy's routing table.",
    request=RollBackProxy,
    reply=ProxyVersion,
    permission="admin",
    is_idempotent=True,
    nodes="one",
)
