"""Schema of the ``tunnel.*`` operations. A tunnel exposes a client's local service through a node."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from relay.admin.schema.base import (
    NODE,
    NODE_FIELD,
    NODE_FILTER_FIELD,
    InRealm,
    InRealmFromNodes,
    Operation,
    Reply,
    Request,
    field,
    name,
)


class ListTunnels(Request, frozen=True, kw_only=True):
    """Request for all open tunnels."""

    node: Annotated[str, NODE_FILTER_FIELD] = ""


class TunnelShown(Reply, frozen=True, kw_only=True):
    """One client's tunnel. Several tunnels may have the same name."""

    tunnel: Annotated[str, field(1, "name of the tunnel")]
    url: Annotated[str, field(2, "public URL; if it has no host, use the node's")]
    user: Annotated[str, field(3, "the user who owns it")]
    target: Annotated[str, field(4, "the local target, as reported by the client")]
    state: Annotated[
        Literal["up", "down", "away"], field(5, "down: the service does not respond; away: the client is disconnected")
    ]
    streams: Annotated[int, field(6, "open connections")]
    opened: Annotated[int, field(7, "total connections and datagram flows")]
    refused: Annotated[int, field(8, "connections and datagrams rejected by a limit or an address list")]
    bytes_in: Annotated[int, field(9, "bytes received from external clients")]
    bytes_out: Annotated[int, field(10, "bytes sent to external clients")]
    round_trip_ms: Annotated[float, field(11, "round-trip time between the node and the client")]
    realm: Annotated[str, field(12, "the user's realm")]
    node: Annotated[str, NODE] = ""


class TunnelsShown(InRealmFromNodes, frozen=True, kw_only=True):
    """The open tunnels."""

    tunnels: Annotated[tuple[TunnelShown, ...], field(1, "by name", "all")]


class OpenTunnel(Request, frozen=True, kw_only=True):
    """Request to make a client open a tunnel. The client refuses unless it has been set up to allow the target."""

    tunnel: Annotated[str, name(1, "name of the tunnel", required=True)]
    user: Annotated[str, name(2, "the client's user", required=True)]
    kind: Annotated[Literal["tcp", "udp", "http"], field(3, "protocol of the service")]
    target: Annotated[str, name(4, "`PORT` or `HOST:PORT`, seen from the client", required=True)]
    device: Annotated[str, name(5, "only this device of the user")] = ""
    port: Annotated[int, field(6, "the node's port for tcp and udp; 0: any", ge=0, le=65_535)] = 0
    node: Annotated[str, NODE_FIELD] = ""


class TunnelOpened(InRealm, frozen=True, kw_only=True):
    """The address of a newly opened tunnel."""

    url: Annotated[str, field(1, "public URL")]


class CloseTunnel(Request, frozen=True, kw_only=True):
    """Request to stop accepting connections to a tunnel. Existing connections stay open."""

    tunnel: Annotated[str, name(1, "name of the tunnel", required=True)]
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class TunnelClosed(InRealmFromNodes, frozen=True, kw_only=True):
    """The result of closing a tunnel."""

    clients: Annotated[int, field(1, "number of clients that served it", "sum")]


LIST_TUNNELS: Final = Operation(
    name="tunnel.list",
    about="List tunnels with their state, connections and bytes.",
    request=ListTunnels,
    reply=TunnelsShown,
    permission="read",
    is_idempotent=True,
    nodes="all",
)
OPEN_TUNNEL: Final = Operation(
    name="tunnel.open",
    about="Ask a client to open a tunnel to a target that it allows.",
    request=OpenTunnel,
    reply=TunnelOpened,
    permission="admin",
    is_idempotent=False,
    nodes="one",
)
CLOSE_TUNNEL: Final = Operation(
    name="tunnel.close",
    about="Close a tunnel to new connections.",
    request=CloseTunnel,
    reply=TunnelClosed,
    permission="operate",
    is_idempotent=True,
    nodes="all",
)
