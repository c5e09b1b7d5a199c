"""Channels: which there are, who is in them, what was said, and users that are always members."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, UnsetType

from relay.admin.schema.base import (
    NODES,
    ONE_OF_ALL,
    PAGE_DEFAULT,
    PAGE_MAX,
    FromNodes,
    Label,
    Operation,
    Pages,
    Reply,
    Request,
    field,
    name,
    packed,
    pattern,
)
from relay.config.types import WHOLE_MAX

Number = Annotated[int, Meta(ge=0, le=WHOLE_MAX)]


class ListChannels(Request, frozen=True, kw_only=True):
    """Channels with members, page by page."""

    pattern: Annotated[str, pattern(1, "only names that match this pattern, such as room.*; empty: all")] = ""
    limit: Annotated[int, field(2, "at most this many", ge=1, le=PAGE_MAX)] = PAGE_DEFAULT
    after: Annotated[str, field(3, "continue after the previous page: its `next`")] = ""
    search: Annotated[str, field(4, "only names that contain this; case does not matter")] = ""
    order: Annotated[Literal["name", "members"], field(5, "by name, or the largest first")] = "name"
    node: Annotated[str, ONE_OF_ALL] = ""


class ChannelShown(Reply, frozen=True, kw_only=True):
    """A channel, or a pattern that somebody subscribes to."""

    channel: Annotated[str, field(1, "its name")]
    members: Annotated[int, field(2, "subscribed sessions", "sum")]
    nodes: Annotated[tuple[str, ...], NODES] = ()


class ChannelPage(FromNodes, frozen=True, kw_only=True):
    """Channels."""

    channels: Annotated[tuple[ChannelShown, ...], field(1, "in the requested order", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class AskChannel(Request, frozen=True, kw_only=True):
    """One channel, with members or without."""

    channel: Annotated[str, pattern(1, "the channel, or a pattern that somebody subscribes to", True)]


class ChannelSeen(FromNodes, frozen=True, kw_only=True):
    """What a channel is."""

    members: Annotated[int, field(1, "subscribed sessions", "sum")]
    history: Annotated[str, field(2, "where publications are stored: memory, durable, redis; empty: nowhere")]
    presence: Annotated[bool, field(3, "true: clients can ask who is a member, and are notified of changes")]


class AskPresence(Request, frozen=True, kw_only=True):
    """Who is in a channel."""

    channel: Annotated[str, name(1, "the channel", True)]
    count_only: Annotated[bool, field(2, "return only the count, no list")] = False


class MemberShown(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """One member of a channel."""

    session: Annotated[str, field(1, "the member's session")]
    user: Annotated[str, field(2, "the user")] = ""
    device: Annotated[str, field(3, "the device")] = ""
    role: Annotated[str, field(4, "the role that the member chose")] = ""
    info: Annotated[Any, field(5, "`info` that the member chose, JSON")] = None
    since: Annotated[int, field(6, "when it joined, Unix time in ms")] = 0


class MembersShown(Reply, frozen=True, kw_only=True):
    """Who is there."""

    count: Annotated[int, field(1, "number of members")]
    members: Annotated[tuple[MemberShown, ...], field(2, "at most limits.presence_list_max of them")] = ()


class AskHistory(Request, frozen=True, kw_only=True):
    """A page of what was published to a channel."""

    channel: Annotated[str, name(1, "the channel", True)]
    after: Annotated[Number, field(2, "only publications after this offset")] = 0
    before: Annotated[Number, field(3, "only publications before this offset; 0: no limit")] = 0
    since_time: Annotated[Number, field(4, "only publications accepted at this time or later, Unix time in ms")] = 0
    limit: Annotated[int, field(5, "at most this many; 0: only the summary", ge=0, le=PAGE_MAX)] = PAGE_DEFAULT
    backwards: Annotated[bool, field(6, "the newest first")] = False


class MessageShown(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """A publication: one of `body`, `text` and `data`."""

    offset: Annotated[int, field(1, "number in the history")]
    at_ms: Annotated[int, field(2, "when it was accepted, Unix time in ms")] = 0
    user: Annotated[str, field(3, "user who published it; absent: the node, or a program without a session")] = ""
    session: Annotated[str, field(4, "session that published it")] = ""
    body: Annotated[Any, field(5, "a JSON value")] = UNSET
    text: Annotated[str | UnsetType, field(6, "text")] = UNSET
    data: Annotated[bytes | UnsetType, packed(7, "bytes; base64 in JSON")] = UNSET
    codec: Annotated[str, field(8, "codec of `data`")] = "raw"
    metadata: Annotated[dict[Label, str], field(9, "metadata")] = {}
    tags: Annotated[dict[Label, str], field(10, "tags, by which subscribers select it")] = {}


class HistoryPage(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """Publications, and how far the history reaches."""

    messages: Annotated[tuple[MessageShown, ...], field(1, "the oldest first, unless backwards")]
    epoch: Annotated[str, field(2, "epoch of the history; if it changes, offsets begin anew")] = ""
    first: Annotated[int, field(3, "the oldest kept offset; `last` + 1: there is none")] = 0
    last: Annotated[int, field(4, "the newest offset")] = 0
    next: Annotated[int, field(5, "`after` (backwards: `before`) for the next page; absent: this is the last one")] = 0


class PurgeHistory(Request, frozen=True, kw_only=True):
    """Forget what was published to a channel."""

    channel: Annotated[str, name(1, "the channel", True)]


class HistoryPurged(Reply, frozen=True, kw_only=True):
    """The history begins anew, with another epoch."""


class Member(Request, frozen=True, kw_only=True):
    """A user and a channel."""

    channel: Annotated[str, pattern(1, "the channel, or a pattern of channels", True)]
    user: Annotated[str, name(2, "the user", True)]


class Subscribe(Member, frozen=True, kw_only=True):
    """Make a user a member with all sessions, present and future, while the node runs."""

    role: Annotated[str, field(3, "the role that others see")] = ""


class Remove(Member, frozen=True, kw_only=True):
    """End subscriptions, whoever has made them."""

    session: Annotated[str, field(3, "only the session with this id")] = ""


class Removed(FromNodes, frozen=True, kw_only=True):
    """How many it was."""

    sessions: Annotated[int, field(1, "sessions that were subscribed", "sum")]


class MembershipChanged(Reply, frozen=True, kw_only=True):
    """Whether anything has changed."""

    changed: Annotated[bool, field(1, "false: the user was a member already")]


LIST_CHANNELS: Final = Operation(
    name="channel.list", about="List channels with members, by name.",
    request=ListChannels, reply=ChannelPage, permission="read", repeatable=True, nodes="all",
    pages=Pages(rows="channels", ranks={"members": "members"}),
)  # fmt: skip
SHOW_CHANNEL: Final = Operation(
    name="channel.show", about="Show the number of members of a channel, and its history and presence settings.",
    request=AskChannel, reply=ChannelSeen, permission="read", repeatable=True, nodes="all",
)  # fmt: skip
PRESENCE: Final = Operation(
    name="channel.presence", about="Show who is in a channel.",
    request=AskPresence, reply=MembersShown, permission="read", repeatable=True,
)  # fmt: skip
HISTORY: Final = Operation(
    name="channel.history", about="Show what was published to a channel that keeps history.",
    request=AskHistory, reply=HistoryPage, permission="read", repeatable=True,
)  # fmt: skip
PURGE: Final = Operation(
    name="channel.purge", about="Remove everything that was published to a channel from its history.",
    request=PurgeHistory, reply=HistoryPurged, permission="operate", repeatable=True,
)  # fmt: skip
SUBSCRIBE: Final = Operation(
    name="channel.subscribe", about="Make a user a member of a channel, with all sessions.",
    request=Subscribe, reply=MembershipChanged, permission="operate", repeatable=True,
)  # fmt: skip
UNSUBSCRIBE: Final = Operation(
    name="channel.unsubscribe", about="End a membership that `channel.subscribe` created.",
    request=Member, reply=MembershipChanged, permission="operate", repeatable=True,
)  # fmt: skip
REMOVE: Final = Operation(
    name="channel.remove", about="End the subscriptions of a user's sessions to a channel; they may subscribe again.",
    request=Remove, reply=Removed, permission="operate", repeatable=True, nodes="all",
)  # fmt: skip
