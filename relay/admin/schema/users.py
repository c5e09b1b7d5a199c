"""Users: who is here, and what there is to know of one."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import structs

from relay.admin.schema.base import (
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
    name,
)


class ListUsers(Request, frozen=True, kw_only=True):
    """Users with a session, page by page."""

    search: Annotated[str, field(1, "only names that contain this; case does not matter")] = ""
    order: Annotated[Literal["name", "sessions"], field(2, "by name, or the most sessions first")] = "name"
    limit: Annotated[int, field(3, "at most this many", ge=1, le=PAGE_MAX)] = PAGE_DEFAULT
    after: Annotated[str, field(4, "continue after the previous page: its `next`")] = ""
    node: Annotated[str, ONE_OF_ALL] = ""


class UserShown(Reply, frozen=True, kw_only=True):
    """Somebody who is here."""

    user: Annotated[str, field(1, "the user")]
    sessions: Annotated[int, field(2, "sessions, including those that wait to be resumed", "sum")]
    connected: Annotated[int, field(3, "sessions with a connection", "sum")]
    since_at_ms: Annotated[int, field(4, "when the oldest session began, Unix time in ms", "least")]
    nodes: Annotated[tuple[str, ...], NODES] = ()


class UserPage(FromNodes, frozen=True, kw_only=True):
    """Users."""

    users: Annotated[tuple[UserShown, ...], field(1, "in the requested order", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class AskUser(Request, frozen=True, kw_only=True):
    """One user, here or not."""

    user: Annotated[str, name(1, "the user", True)]


class MembershipShown(Reply, frozen=True, kw_only=True):
    """A channel that the user is a member of with all sessions."""

    channel: Annotated[str, field(1, "the channel, or a pattern of channels")]
    role: Annotated[str, field(2, "the role there")] = ""


class UserSeen(FromNodes, frozen=True, kw_only=True):
    """What there is to know of a user."""

    online: Annotated[bool, field(1, "true: the user has a session, or had one a moment ago")]
    sessions: Annotated[int, field(2, "number of sessions", "sum")]
    last_seen_at_ms: Annotated[
        int, field(3, "when the user was last online, Unix time in ms; 0: now, or unknown", "most")
    ]
    memberships: Annotated[
        tuple[MembershipShown, ...], field(4, "memberships that `channel.subscribe` created", "rows")
    ]
    inbox: Annotated[int, field(5, "messages that wait in the inbox", "sum")]
    inbox_dead: Annotated[int, field(6, "dead messages of the inbox", "sum")]

    def settled(self) -> UserSeen:
        """Who is online on one node was not last seen on another."""
        return structs.replace(self, last_seen_at_ms=0) if self.online else self


LIST_USERS: Final = Operation(
    name="user.list", about="List users who are online, by name.",
    request=ListUsers, reply=UserPage, permission="read", repeatable=True, nodes="all",
    pages=Pages(rows="users", ranks={"sessions": "sessions"}),
)  # fmt: skip
SHOW_USER: Final = Operation(
    name="user.show", about="Show whether a user is online, when they last were, and what waits in the inbox.",
    request=AskUser, reply=UserSeen, permission="read", repeatable=True, nodes="all",
)  # fmt: skip
