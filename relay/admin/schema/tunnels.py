"""Tunnels: services of clients that are reachable through a node."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from relay.admin.schema.base import ANOTHER, NODE, ONE_OF_ALL, FromNodes, Operation, Reply, Request, field, name


class ListTunnels(Request, frozen=True, kw_only=True):
    """All that are open."""

    node: Annotated[str, ONE_OF_ALL] = ""


class TunnelShown(Reply, frozen=True, kw_only=True):
    """One client's tunnel; several may have the same name."""

    tunnel: Annotated[str, field(1, "its name")]
    url: Annotated[str, field(2, "where visitors go; without a host: the node's")]
    user: Annotated[str, field(3, "whose it is")]
    target: Annotated[str, field(4, "where it leads, as the client says")]
    state: Annotated[
        Literal["up", "down", "away"], field(5, "down: the service does not answer; away: the client has no connection")
    ]
    streams: Annotated[int, field(6, "connections now")]
    opened: Annotated[int, field(7, "connections and flows of datagrams so far")]
    refused: Annotated[int, field(8, "connections and datagrams that a limit or an address list has kept out")]
    bytes_in: Annotated[int, field(9, "bytes from visitors")]
    bytes_out: Annotated[int, field(10, "bytes to visitors")]
    round_trip_ms: Annotated[float, field(11, "between node and client")]
    realm: Annotated[str, field(12, "the user's realm")]
    node: Annotated[str, NODE] = ""


class TunnelsShown(FromNodes, frozen=True, kw_only=True):
    """All of them."""

    tunnels: Annotated[tuple[TunnelShown, ...], field(1, "by name", "all")]


class OpenTunnel(Request, frozen=True, kw_only=True):
    """Ask a client for a tunnel; it opens one only to a target that it allows."""

    tunnel: Annotated[str, name(1, "its name", True)]
    user: Annotated[str, name(2, "the client's user", True)]
    kind: Annotated[Literal["tcp", "udp", "http"], field(3, "what the service speaks")]
    target: Annotated[str, name(4, "`PORT` or `HOST:PORT`, seen from the client", True)]
    device: Annotated[str, name(5, "only this device of the user")] = ""
    port: Annotated[int, field(6, "the node's port for tcp and udp; 0: any", ge=0, le=65_535)] = 0
    node: Annotated[str, ANOTHER] = ""


class TunnelOpened(Reply, frozen=True, kw_only=True):
    """It is open."""

    url: Annotated[str, field(1, "where visitors go")]


class CloseTunnel(Request, frozen=True, kw_only=True):
    """Close a name for new visitors; open connections go on."""

    tunnel: Annotated[str, name(1, "its name", True)]
    node: Annotated[str, ONE_OF_ALL] = ""


class TunnelClosed(FromNodes, frozen=True, kw_only=True):
    """It is closed."""

    clients: Annotated[int, field(1, "clients that had it", "sum")]


LIST_TUNNELS: Final = Operation(
    name="tunnel.list", about="List tunnels with their state, connections and bytes.",
    request=ListTunnels, reply=TunnelsShown, permission="read", repeatable=True, nodes="all",
)  # fmt: skip
OPEN_TUNNEL: Final = Operation(
    name="tunnel.open", about="Have a client open a tunnel to one of the targets that it allows.",
    request=OpenTunnel, reply=TunnelOpened, permission="admin", repeatable=False, nodes="one",
)  # fmt: skip
CLOSE_TUNNEL: Final = Operation(
    name="tunnel.close", about="Close a tunnel for new visitors.",
    request=CloseTunnel, reply=TunnelClosed, permission="operate", repeatable=True, nodes="all",
)  # fmt: skip
