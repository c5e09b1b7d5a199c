"""Schema of ``direct.list`` and ``turn.list``, which show peer-to-peer conversations and TURN allocations."""

from __future__ import annotations

from typing import Annotated, Final, Literal, Self

from msgspec import structs

from relay.admin.schema.base import (
    NODE,
    NODE_FILTER_FIELD,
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

Path = Literal["unknown", "direct", "turn", "node"]
PATHS_BY_PRECEDENCE: Final[tuple[Path, ...]] = ("node", "turn", "direct", "unknown")
"""If the two clients disagree, the earlier path counts. Each sends on its own path, and only one may notice TURN."""


class ListConversations(Request, frozen=True, kw_only=True):
    """Request for a page of peer-to-peer conversations."""

    search: Annotated[str, field(1, "only those with a user whose name contains this; case does not matter")] = ""
    limit: Annotated[int, limit_field(2)] = PAGE_DEFAULT
    after: Annotated[str, after_field(3)] = ""
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class ConversationSide(Reply, frozen=True, kw_only=True):
    """One of the two clients in a conversation. The node cannot verify the path and the reason that it reports."""

    user: Annotated[str, field(1, "the client's user")]
    session: Annotated[str, field(2, "the client's session")]
    path: Annotated[Path, field(3, "the path on which it sends; unknown: it has not reported one")]
    reason: Annotated[str, field(4, "why it uses that path, in the client's own words")]
    node: Annotated[str, NODE] = ""


class ConversationShown(Reply, frozen=True, kw_only=True):
    """A conversation between two clients."""

    call: Annotated[str, field(1, "ID of the conversation")]
    users: Annotated[tuple[str, ...], field(2, "the users of `sides`")] = ()
    path: Annotated[
        Path, field(3, "direct; turn or node: relayed by a TURN server or by the nodes; unknown: no client has said")
    ] = "unknown"
    reason: Annotated[str, field(4, "why it uses that path, according to a client")] = ""
    relayed_bytes: Annotated[int, field(5, "bytes that the clients have sent through their present nodes", "sum")]
    realm: Annotated[str, field(6, "the users' realm")]
    sides: Annotated[tuple[ConversationSide, ...], field(7, "the clients on the nodes that answered", "all")]

    def finalized(self) -> Self:
        """Summarize the sides, which may come from different nodes."""
        sides = sorted(self.sides, key=lambda side: (side.user, side.session))
        deciding = min(sides, key=lambda side: PATHS_BY_PRECEDENCE.index(side.path))
        users = tuple(side.user for side in sides)
        return structs.replace(self, users=users, path=deciding.path, reason=deciding.reason, sides=tuple(sides))


class ConversationsShown(InRealmFromNodes, frozen=True, kw_only=True):
    """A page of conversations."""

    conversations: Annotated[tuple[ConversationShown, ...], field(1, "by ID", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""

    def finalized(self) -> Self:
        """Summarize each conversation."""
        return structs.replace(self, conversations=tuple(row.finalized() for row in self.conversations))


class ListAllocations(Request, frozen=True, kw_only=True):
    """Request for a page of TURN allocations."""

    search: Annotated[str, field(1, "only those of a user whose name contains this; case does not matter")] = ""
    limit: Annotated[int, limit_field(2)] = PAGE_DEFAULT
    after: Annotated[str, after_field(3)] = ""
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class AllocationShown(Reply, frozen=True, kw_only=True):
    """A port on a node's TURN server, which relays datagrams for one client."""

    allocation: Annotated[str, field(1, "the relayed address, and the client's address after a space")]
    user: Annotated[str, field(2, "the user who owns it; `@ADDRESS` for an anonymous client")]
    peers: Annotated[int, field(3, "number of IP addresses with which it may exchange data")]
    bytes_in: Annotated[int, field(4, "bytes relayed from peers to the client")]
    bytes_out: Annotated[int, field(5, "bytes relayed from the client to peers")]
    expires_in_s: Annotated[int, field(6, "seconds until it ends, unless the client refreshes it")]
    realm: Annotated[str, field(7, "the user's realm")]
    node: Annotated[str, NODE] = ""


class AllocationsShown(InRealmFromNodes, frozen=True, kw_only=True):
    """A page of TURN allocations."""

    allocations: Annotated[tuple[AllocationShown, ...], field(1, "by address", "all")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


LIST_CONVERSATIONS: Final = Operation(
    name="direct.list",
    about="List peer-to-peer conversations, and whether each is direct or relayed.",
    request=ListConversations,
    reply=ConversationsShown,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(rows_field="conversations"),
)
LIST_ALLOCATIONS: Final = Operation(
    name="turn.list",
    about="List TURN allocations with their owners and traffic.",
    request=ListAllocations,
    reply=AllocationsShown,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(rows_field="allocations"),
)
