"""Schema of ``bridge.list``, which shows the sources and sinks that connect relay to brokers."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from relay.admin.schema.base import (
    NODE,
    NODE_FILTER_FIELD,
    NODES,
    PAGE_DEFAULT,
    InRealmFromNodes,
    Operation,
    Pages,
    Reply,
    Request,
    after_field,
    field,
    limit_field,
)

NOT_CONNECTED_YET: Final = "not connected yet"
"""The error of a source or sink whose connection has not failed."""


class ListBridges(Request, frozen=True, kw_only=True):
    """Request for a page of the sources and sinks in the configuration's `bridges`."""

    search: Annotated[str, field(1, "only names that contain this; case does not matter")] = ""
    after: Annotated[str, after_field(2)] = ""
    limit: Annotated[int, limit_field(3)] = PAGE_DEFAULT
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class BridgeOutage(Reply, frozen=True, kw_only=True):
    """A node on which a source or sink is down or stalled."""

    error: Annotated[str, field(1, "the reason")]
    node: Annotated[str, NODE] = ""


class BridgeShown(Reply, frozen=True, kw_only=True):
    """The state of a source or sink."""

    bridge: Annotated[str, field(1, "name of the source or sink")]
    direction: Annotated[Literal["source", "sink"], field(2, "source: into relay; sink: to the broker")]
    kind: Annotated[str, field(3, "type of broker")]
    topic: Annotated[str, field(4, "the topic in the broker, or its template; empty for a sink of events")]
    realm: Annotated[str, field(5, "the realm on relay's side")]
    state: Annotated[
        Literal["up", "down", "stalled"],
        field(6, "down: a node is not connected; stalled: a source's messages wait for a retry", "least"),
    ]
    waiting: Annotated[
        int, field(7, "sink: messages in its outbox or queue; source: messages read but not stored yet", "sum")
    ]
    delivered: Annotated[int, field(8, "messages forwarded since the node started", "sum")]
    failures: Annotated[int, field(9, "failed connections and rejected writes since the node started", "sum")]
    dropped: Annotated[int, field(10, "messages dropped since the node started", "sum")]
    outages: Annotated[tuple[BridgeOutage, ...], field(11, "the nodes on which it is down or stalled", "all")] = ()
    nodes: Annotated[tuple[str, ...], NODES] = ()


class BridgePage(InRealmFromNodes, frozen=True, kw_only=True):
    """A page of sources and sinks."""

    bridges: Annotated[tuple[BridgeShown, ...], field(1, "in the order of their names", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


LIST_BRIDGES: Final = Operation(
    name="bridge.list",
    about="List the sources and sinks of the broker bridges, with their state and backlog.",
    request=ListBridges,
    reply=BridgePage,
    permission="read",
    is_idempotent=True,
    nodes="primaries",
    pages=Pages(rows_field="bridges"),
)
