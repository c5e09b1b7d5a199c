"""Schema of the ``channel.*`` operations: listing, presence, history and server-side subscriptions."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, UnsetType

from relay.admin.schema._retained import RetainedShown
from relay.admin.schema.base import (
    NODE_FILTER_FIELD,
    NODES,
    PAGE_DEFAULT,
    PAGE_MAX,
    SAMPLES_MAX,
    InRealm,
    InRealmFromNodes,
    Label,
    Operation,
    Pages,
    Reply,
    Request,
    after_field,
    bytes_field,
    field,
    limit_field,
    name,
    pattern,
)
from relay.config.types import SECONDS_MAX, WHOLE_MAX

Number = Annotated[int, Meta(ge=0, le=WHOLE_MAX)]


class ListChannels(Request, frozen=True, kw_only=True):
    """Request for a page of channels. By default, only those with subscribers are listed."""

    pattern: Annotated[str, pattern(1, "only names that match this pattern, such as room.*; empty: all")] = ""
    limit: Annotated[int, limit_field(2)] = PAGE_DEFAULT
    after: Annotated[str, after_field(3)] = ""
    search: Annotated[str, field(4, "only names that contain this; case does not matter")] = ""
    order: Annotated[
        Literal["name", "members", "rate"], field(5, "sort by name, most subscribers or highest `per_minute`")
    ] = "name"
    stored: Annotated[
        bool, field(6, "count stored publications; also list channels with a history, a last value or recent activity")
    ] = False
    samples: Annotated[
        int,
        field(7, "return this many `rates`; publications are counted for ten minutes from now", ge=0, le=SAMPLES_MAX),
    ] = 0
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class ChannelShown(Reply, frozen=True, kw_only=True):
    """A channel, or a pattern that has subscribers."""

    channel: Annotated[str, field(1, "name of the channel or pattern")]
    members: Annotated[int, field(2, "subscribed sessions", "sum")]
    stored: Annotated[int, field(3, "publications in its history, if the request has `stored`", "most")] = 0
    per_minute: Annotated[int, field(4, "latest publications per minute, while they are counted", "sum")] = 0
    rates: Annotated[
        tuple[float, ...], field(5, "publications per second, one value for every 5 seconds, oldest first", "sum")
    ] = ()
    nodes: Annotated[tuple[str, ...], NODES] = ()


class ChannelPage(InRealmFromNodes, frozen=True, kw_only=True):
    """A page of channels."""

    channels: Annotated[tuple[ChannelShown, ...], field(1, "in the requested order", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class AskChannel(Request, frozen=True, kw_only=True):
    """Request for the details of a channel, which need not have subscribers."""

    channel: Annotated[str, pattern(1, "the channel, or a subscribed pattern", required=True)]


class ChannelSeen(InRealmFromNodes, frozen=True, kw_only=True):
    """The details of a channel."""

    members: Annotated[int, field(1, "subscribed sessions", "sum")]
    history: Annotated[str, field(2, "where history is stored: memory, durable or redis; empty: no history")]
    presence: Annotated[bool, field(3, "true: clients can list the members and are notified of changes")]
    retained: Annotated[tuple[RetainedShown, ...], field(4, "its last value, if it has one")] = ()


class AskPresence(Request, frozen=True, kw_only=True):
    """Request for a channel's presence list."""

    channel: Annotated[str, name(1, "the channel", required=True)]
    count_only: Annotated[bool, field(2, "return only the count, no list")] = False


class MemberShown(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """A member in a channel's presence list."""

    session: Annotated[str, field(1, "the member's session")]
    user: Annotated[str, field(2, "the user")] = ""
    device: Annotated[str, field(3, "the device")] = ""
    role: Annotated[str, field(4, "the role that the member chose")] = ""
    info: Annotated[Any, field(5, "`info` that the member chose, JSON")] = None
    since: Annotated[int, field(6, "when it joined, Unix time in ms")] = 0
    unverified: Annotated[bool, field(7, "whether the client chose `info`, which hides it from Centrifuge")] = False


class MembersShown(InRealm, frozen=True, kw_only=True):
    """A channel's presence list."""

    count: Annotated[int, field(1, "number of members")]
    members: Annotated[tuple[MemberShown, ...], field(2, "the members, up to limits.presence_list_max")] = ()
    unsure: Annotated[int, field(3, "number of nodes whose members are missing, because they did not answer")] = 0


class AskHistory(Request, frozen=True, kw_only=True):
    """Request for a page of a channel's history."""

    channel: Annotated[str, name(1, "the channel", required=True)]
    after: Annotated[Number, field(2, "only publications after this offset")] = 0
    before: Annotated[Number, field(3, "only publications before this offset; 0: no limit")] = 0
    since_time: Annotated[Number, field(4, "only publications accepted at this time or later, Unix time in ms")] = 0
    limit: Annotated[int, field(5, "at most this many; 0: only the summary", ge=0, le=PAGE_MAX)] = PAGE_DEFAULT
    backwards: Annotated[bool, field(6, "the newest first")] = False


class MessageShown(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """A publication. Its content is in one of `body`, `text` and `data`."""

    offset: Annotated[int, field(1, "offset in the history")]
    at_ms: Annotated[int, field(2, "when it was accepted, Unix time in ms")] = 0
    user: Annotated[str, field(3, "user who published it; absent: the node, or a program without a session")] = ""
    session: Annotated[str, field(4, "session that published it")] = ""
    body: Annotated[Any, field(5, "a JSON value")] = UNSET
    text: Annotated[str | UnsetType, field(6, "text")] = UNSET
    data: Annotated[bytes | UnsetType, bytes_field(7, "bytes; base64 in JSON")] = UNSET
    codec: Annotated[str, field(8, "codec of `data`")] = "raw"
    metadata: Annotated[dict[Label, str], field(9, "metadata")] = {}
    tags: Annotated[dict[Label, str], field(10, "tags that subscribers can filter on")] = {}


class FollowChannel(Request, frozen=True, kw_only=True):
    """Request for the publications on a channel, as they arrive."""

    channel: Annotated[str, pattern(1, "the channel, or a pattern such as room.*", required=True)]


class EventShown(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """A publication, whose content is in one of `body`, `text` and `data`. The first reply only has `subscribed`."""

    channel: Annotated[str, field(1, "the channel")]
    subscribed: Annotated[bool, field(2, "true: this is no publication, but confirms the subscription")] = False
    at_ms: Annotated[int, field(3, "when it was accepted if that is recorded, or else passed on; Unix time in ms")] = 0
    offset: Annotated[int, field(4, "offset in the history; absent: the channel has none")] = 0
    user: Annotated[str, field(5, "user who published it; absent: the node, or a program without a session")] = ""
    body: Annotated[Any, field(6, "a JSON value")] = UNSET
    text: Annotated[str | UnsetType, field(7, "text")] = UNSET
    data: Annotated[bytes | UnsetType, bytes_field(8, "bytes; base64 in JSON")] = UNSET
    codec: Annotated[str, field(9, "codec of `data`")] = "raw"
    metadata: Annotated[dict[Label, str], field(10, "metadata")] = {}
    tags: Annotated[dict[Label, str], field(11, "tags that subscribers can filter on")] = {}
    skipped: Annotated[int, field(12, "publications dropped before this one, because the caller read too slowly")] = 0


class HistoryPage(InRealm, frozen=True, kw_only=True, omit_defaults=True):
    """A page of publications, and the range of offsets in the history."""

    messages: Annotated[tuple[MessageShown, ...], field(1, "the oldest first, unless backwards")]
    epoch: Annotated[str, field(2, "epoch of the history; offsets restart when it changes")] = ""
    first: Annotated[int, field(3, "the oldest stored offset; `last` + 1 if the history is empty")] = 0
    last: Annotated[int, field(4, "the newest offset")] = 0
    next: Annotated[int, field(5, "`after` (backwards: `before`) for the next page; absent: this is the last one")] = 0
    stale: Annotated[bool, field(6, "true: the node could not confirm that its copy is up to date")] = False


class PurgeHistory(Request, frozen=True, kw_only=True):
    """Request to delete a channel's history."""

    channel: Annotated[str, name(1, "the channel", required=True)]


class HistoryPurged(InRealm, frozen=True, kw_only=True):
    """Confirms that the history was deleted. The channel starts a new history with a new epoch."""


class Member(Request, frozen=True, kw_only=True):
    """Identifies a user's subscription to a channel."""

    channel: Annotated[str, pattern(1, "the channel, or a pattern of channels", required=True)]
    user: Annotated[str, name(2, "the user", required=True)]


class Subscribe(Member, frozen=True, kw_only=True):
    """Request to subscribe all current and future sessions of a user. The subscription lasts until the node stops.

    With `session` or `expires_in_s`, it covers no future sessions, and `channel.remove` ends it.
    """

    role: Annotated[str, field(3, "the role shown in presence")] = ""
    session: Annotated[str, field(4, "only the user's session with this id")] = ""
    expires_in_s: Annotated[
        float,
        field(5, "only the user's current sessions, and for this many seconds; 0: no limit", ge=0, le=SECONDS_MAX),
    ] = 0.0


class Remove(Member, frozen=True, kw_only=True):
    """Request to end a user's subscriptions, whether the client or the server created them."""

    session: Annotated[str, field(3, "only the session with this id; no token is revoked then")] = ""
    keep_tokens: Annotated[bool, field(4, "let the user return with an earlier subscription token")] = False
    issuer_time_us: Annotated[
        int, field(5, "the Unix time in µs of the tokens' issuer; 0: the node's time", ge=0, le=WHOLE_MAX)
    ] = 0
    delay_us: Annotated[
        int, field(6, "with `issuer_time_us`: how long the request has waited since, in µs", ge=0, le=WHOLE_MAX)
    ] = 0


class Removed(InRealmFromNodes, frozen=True, kw_only=True):
    """The number of sessions that were unsubscribed."""

    sessions: Annotated[int, field(1, "sessions that were subscribed", "sum")]


class MembershipChanged(InRealm, frozen=True, kw_only=True):
    """Reports whether the subscription changed."""

    changed: Annotated[bool, field(1, "false: there was nothing to change")]


LIST_CHANNELS: Final = Operation(
    name="channel.list",
    about="List the channels that have subscribers or, on request, a stored history or a last value.",
    request=ListChannels,
    reply=ChannelPage,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(rows_field="channels", rank_columns={"members": "members", "rate": "per_minute"}),
)
SHOW_CHANNEL: Final = Operation(
    name="channel.show",
    about="Show a channel's subscriber count, its last value, and its history and presence settings.",
    request=AskChannel,
    reply=ChannelSeen,
    permission="read",
    is_idempotent=True,
    nodes="all",
)
PRESENCE: Final = Operation(
    name="channel.presence",
    about="Show who is in a channel.",
    request=AskPresence,
    reply=MembersShown,
    permission="read",
    is_idempotent=True,
)
HISTORY: Final = Operation(
    name="channel.history",
    about="Show the publications in a channel's history.",
    request=AskHistory,
    reply=HistoryPage,
    permission="read",
    is_idempotent=True,
)
PURGE: Final = Operation(
    name="channel.purge",
    about="Delete all publications from a channel's history, and its last value.",
    request=PurgeHistory,
    reply=HistoryPurged,
    permission="operate",
    is_idempotent=True,
)
SUBSCRIBE: Final = Operation(
    name="channel.subscribe",
    about="Subscribe a user's sessions to a channel.",
    request=Subscribe,
    reply=MembershipChanged,
    permission="operate",
    is_idempotent=True,
)
UNSUBSCRIBE: Final = Operation(
    name="channel.unsubscribe",
    about="End a subscription that `channel.subscribe` created for all current and future sessions.",
    request=Member,
    reply=MembershipChanged,
    permission="operate",
    is_idempotent=True,
)
REMOVE: Final = Operation(
    name="channel.remove",
    about="Unsubscribe a user's sessions from a channel, and revoke the user's subscription tokens for it.",
    request=Remove,
    reply=Removed,
    permission="operate",
    is_idempotent=True,
    nodes="all",
)
FOLLOW_CHANNEL: Final = Operation(
    name="channel.follow",
    about="Subscribe to a channel, and show its publications as they arrive.",
    request=FollowChannel,
    reply=EventShown,
    permission="read",
    is_idempotent=True,
    is_streaming=True,
)
