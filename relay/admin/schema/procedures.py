"""Procedures that somebody provides."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from relay.admin.schema.base import (
    NODE,
    NODES,
    ONE_OF_ALL,
    PAGE_DEFAULT,
    PAGE_MAX,
    FromNodes,
    Operation,
    Pages,
    Reply,
    Request,
    field,
    pattern,
)


class ListProcedures(Request, frozen=True, kw_only=True):
    """Procedures with a provider, page by page."""

    pattern: Annotated[str, pattern(1, "only names that match this pattern, such as price.*; empty: all")] = ""
    limit: Annotated[int, field(2, "at most this many", ge=1, le=PAGE_MAX)] = PAGE_DEFAULT
    after: Annotated[str, field(3, "continue after the previous page: its `next`")] = ""
    search: Annotated[str, field(4, "only names that contain this; case does not matter")] = ""
    order: Annotated[
        Literal["name", "pending", "providers"], field(5, "by name, or the most calls or providers first")
    ] = "name"
    node: Annotated[str, ONE_OF_ALL] = ""


class ProcedureShown(Reply, frozen=True, kw_only=True):
    """A procedure, or a pattern of them that somebody answers."""

    procedure: Annotated[str, field(1, "its name")]
    policy: Annotated[str, field(2, "how several providers share the calls")]
    providers: Annotated[tuple[str, ...], field(3, "the sessions that provide it, a hundred of each node", "all")]
    pending: Annotated[int, field(4, "calls that wait for their answer", "sum")]
    provided: Annotated[int, field(5, "number of sessions that provide it", "sum")]
    nodes: Annotated[tuple[str, ...], NODES] = ()


class ProcedurePage(FromNodes, frozen=True, kw_only=True):
    """Procedures by name."""

    procedures: Annotated[tuple[ProcedureShown, ...], field(1, "in the requested order", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class AskProcedure(Request, frozen=True, kw_only=True):
    """One procedure."""

    procedure: Annotated[str, pattern(1, "its name, or the pattern that is provided", True)]


class ProviderShown(Reply, frozen=True, kw_only=True):
    """Who answers."""

    session: Annotated[str, field(1, "the session")]
    user: Annotated[str, field(2, "its user")]
    device: Annotated[str, field(3, "its device")]
    connected: Annotated[bool, field(4, "false: it waits to be resumed, and gets no calls")]
    since_at_ms: Annotated[int, field(5, "since when it provides the procedure, Unix time in ms")]
    pending: Annotated[int, field(6, "calls that it has not answered yet")]
    weight: Annotated[int, field(7, "its share of the calls, with the policy `weighted`")]
    node: Annotated[str, NODE] = ""


class CallShown(Reply, frozen=True, kw_only=True):
    """A call that waits for its answer."""

    procedure: Annotated[str, field(1, "the name that was called")]
    caller: Annotated[str, field(2, "the session that waits for the answer; empty: this node or another one")]
    user: Annotated[str, field(3, "its user")]
    provider: Annotated[str, field(4, "the session that has to answer")]


class ProcedureSeen(FromNodes, frozen=True, kw_only=True):
    """Who answers, and who waits."""

    policy: Annotated[str, field(1, "how several providers share the calls; empty: nobody provides it")]
    providers: Annotated[
        tuple[ProviderShown, ...], field(2, "the providers, the oldest of each node first, a hundred of each", "all")
    ]
    calls: Annotated[tuple[CallShown, ...], field(3, "calls without an answer, a hundred of each node", "all")]


LIST_PROCEDURES: Final = Operation(
    name="procedure.list", about="List procedures that clients provide, by name.",
    request=ListProcedures, reply=ProcedurePage, permission="read", repeatable=True, nodes="all",
    pages=Pages(rows="procedures", ranks={"pending": "pending", "providers": "provided"}),
)  # fmt: skip
SHOW_PROCEDURE: Final = Operation(
    name="procedure.show", about="Show who provides a procedure, and which calls wait for an answer.",
    request=AskProcedure, reply=ProcedureSeen, permission="read", repeatable=True, nodes="all",
)  # fmt: skip
