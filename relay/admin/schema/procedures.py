"""Schema of the ``procedure.*`` operations, which show registered procedures and their providers."""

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
    pattern,
)


class ListProcedures(Request, frozen=True, kw_only=True):
    """Request for a page of the procedures that have a provider."""

    pattern: Annotated[str, pattern(1, "only names that match this pattern, such as price.*; empty: all")] = ""
    limit: Annotated[int, limit_field(2)] = PAGE_DEFAULT
    after: Annotated[str, after_field(3)] = ""
    search: Annotated[str, field(4, "only names that contain this; case does not matter")] = ""
    order: Annotated[
        Literal["name", "pending", "providers"], field(5, "sort by name, most pending calls or most providers")
    ] = "name"
    plugins: Annotated[bool, field(6, "also list the procedures of plugins")] = False
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class ProcedureShown(Reply, frozen=True, kw_only=True):
    """A registered procedure or pattern."""

    procedure: Annotated[str, field(1, "name of the procedure or pattern")]
    policy: Annotated[str, field(2, "load-balancing policy")]
    providers: Annotated[tuple[str, ...], field(3, "the sessions that provide it, up to 100 per node", "all")]
    pending: Annotated[int, field(4, "number of pending calls", "sum")]
    provided: Annotated[int, field(5, "number of sessions that provide it", "sum")]
    plugin: Annotated[str, field(6, "its plugin, if the request has `plugins`; a tenant's key sees `*`")] = ""
    nodes: Annotated[tuple[str, ...], NODES] = ()


class ProcedurePage(InRealmFromNodes, frozen=True, kw_only=True):
    """A page of procedures."""

    procedures: Annotated[tuple[ProcedureShown, ...], field(1, "in the requested order", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class AskProcedure(Request, frozen=True, kw_only=True):
    """Request for the details of a procedure."""

    procedure: Annotated[str, pattern(1, "the procedure, or a registered pattern", required=True)]


class ProviderShown(Reply, frozen=True, kw_only=True):
    """A session that provides a procedure."""

    session: Annotated[str, field(1, "the session")]
    user: Annotated[str, field(2, "its user")]
    device: Annotated[str, field(3, "its device")]
    connected: Annotated[bool, field(4, "false: it is disconnected and receives no calls")]
    since_at_ms: Annotated[int, field(5, "when it registered the procedure, Unix time in ms")]
    pending: Annotated[int, field(6, "calls that it has not answered yet")]
    weight: Annotated[int, field(7, "its share of the calls, with the policy `weighted`")]
    node: Annotated[str, NODE] = ""


class CallShown(Reply, frozen=True, kw_only=True):
    """A pending call."""

    procedure: Annotated[str, field(1, "the name that was called")]
    caller: Annotated[str, field(2, "the calling session; empty: this node or another one")]
    user: Annotated[str, field(3, "the calling user")]
    provider: Annotated[str, field(4, "the session that is handling the call")]


class ProcedureSeen(InRealmFromNodes, frozen=True, kw_only=True):
    """A procedure's providers and pending calls."""

    policy: Annotated[str, field(1, "load-balancing policy; empty: there is no provider")]
    providers: Annotated[tuple[ProviderShown, ...], field(2, "the providers, up to 100 per node, oldest first", "all")]
    calls: Annotated[tuple[CallShown, ...], field(3, "pending calls, up to 100 per node", "all")]


LIST_PROCEDURES: Final = Operation(
    name="procedure.list",
    about="List the procedures that clients provide, and optionally those of plugins.",
    request=ListProcedures,
    reply=ProcedurePage,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(rows_field="procedures", rank_columns={"pending": "pending", "providers": "provided"}),
)
SHOW_PROCEDURE: Final = Operation(
    name="procedure.show",
    about="Show a procedure's providers and pending calls.",
    request=AskProcedure,
    reply=ProcedureSeen,
    permission="read",
    is_idempotent=True,
    nodes="all",
)
