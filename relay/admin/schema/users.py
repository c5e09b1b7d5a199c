"""Schema of the ``user.*`` operations, which list online users and show one user's state."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import structs

from relay.admin.schema.base import (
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
    name,
)


class ListUsers(Request, frozen=True, kw_only=True):
    """Request for a page of the users that have a session."""

    search: Annotated[str, field(1, "only names that contain this; case does not matter")] = ""
    order: Annotated[Literal["name", "sessions"], field(2, "sort by name, or by most sessions")] = "name"
    limit: Annotated[int, limit_field(3)] = PAGE_DEFAULT
    after: Annotated[str, after_field(4)] = ""
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class UserShown(Reply, frozen=True, kw_only=True):
    """A user who has at least one session."""

    user: Annotated[str, field(1, "the user")]
    sessions: Annotated[int, field(2, "sessions, including disconnected ones", "sum")]
    connected: Annotated[int, field(3, "connected sessions", "sum")]
    since_at_ms: Annotated[int, field(4, "when the oldest session started, Unix time in ms", "least")]
    nodes: Annotated[tuple[str, ...], NODES] = ()


class UserPage(InRealmFromNodes, frozen=True, kw_only=True):
    """A page of users."""

    users: Annotated[tuple[UserShown, ...], field(1, "in the requested order", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class AskUser(Request, frozen=True, kw_only=True):
    """Request for the state of a user, who may be offline."""

    user: Annotated[str, name(1, "the user", required=True)]


class MembershipShown(Reply, frozen=True, kw_only=True):
    """A server-side subscription that applies to all of a user's sessions."""

    channel: Annotated[str, field(1, "the channel, or a pattern of channels")]
    role: Annotated[str, field(2, "the role shown in presence")] = ""


class UserSeen(InRealmFromNodes, frozen=True, kw_only=True):
    """A user's presence, server-side subscriptions and inbox."""

    online: Annotated[bool, field(1, "true: the user has a session, or had one a moment ago")]
    sessions: Annotated[int, field(2, "number of sessions", "sum")]
    last_seen_at_ms: Annotated[
        int, field(3, "when the user was last online, Unix time in ms; 0: now, or unknown", "most")
    ]
    memberships: Annotated[
        tuple[MembershipShown, ...], field(4, "subscriptions that `channel.subscribe` created", "rows")
    ]
    inbox: Annotated[int, field(5, "messages waiting in the inbox", "sum")]
    inbox_dead: Annotated[int, field(6, "dead letters in the inbox", "sum")]

    def finalized(self) -> UserSeen:
        """Clear the last-seen time if the user is online on any node."""
        return structs.replace(self, last_seen_at_ms=0) if self.online else self


LIST_USERS: Final = Operation(
    name="user.list",
    about="List the users who are online.",
    request=ListUsers,
    reply=UserPage,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(rows_field="users", rank_columns={"sessions": "sessions"}),
)
SHOW_USER: Final = Operation(
    name="user.show",
    about="Show a user's online status, last-seen time and inbox size.",
    request=AskUser,
    reply=UserSeen,
    permission="read",
    is_idempotent=True,
    nodes="all",
)
