"""Schema of the ``session.*`` operations and ``token.revoke``."""

from __future__ import annotations

from typing import Annotated, Final, Literal, Self

from msgspec import Meta, structs

from relay.admin.schema.base import (
    NETWORK,
    NODE,
    NODE_FILTER_FIELD,
    PAGE_DEFAULT,
    SESSION_CURSOR_PATTERN,
    TEXT_LETTERS_MAX,
    InRealm,
    InRealmFromNodes,
    Operation,
    Pages,
    Reply,
    Request,
    field,
    limit_field,
    realm_field,
)
from relay.config.types import SECONDS_MAX, WHOLE_MAX
from relay.util.redaction import redact

CODE_MIN: Final = 3000
"""The lowest close code that an operator may choose. The WebSocket protocol reserves the lower codes."""
CODE_MAX: Final = 4999


class Sessions(Request, frozen=True, kw_only=True):
    """Session filters. A session must match every filter that is set."""

    session: Annotated[str, field(1, "the session with this id")] = ""
    user: Annotated[str, field(2, "sessions of this user")] = ""
    device: Annotated[str, field(3, "sessions of this device")] = ""
    address: Annotated[
        str,
        Meta(
            description="sessions from this address or network: 203.0.113.7, 203.0.113.0/24",
            extra={"number": 4},
            extra_json_schema={"anyOf": [{"const": ""}, {"format": "ipv4"}, {"format": "ipv6"}, {"pattern": NETWORK}]},
        ),
    ] = ""
    method: Annotated[
        str, field(5, "sessions with this auth method: static, anonymous, or the name of an auth.jwt entry")
    ] = ""
    token: Annotated[str, field(6, "sessions that logged in with this token (its claim jti)")] = ""
    listener: Annotated[str, field(7, "sessions on this listener")] = ""
    dialect: Annotated[str, field(8, "sessions that use this protocol, such as relay or mqtt")] = ""
    client: Annotated[str, field(9, "sessions whose client name starts with this, such as `relay-js/1`")] = ""


FILTERS: Final = tuple(name for name in Sessions.__struct_fields__ if name != "realm")
"""The fields that select sessions. Naming a realm must not be enough to end all of its sessions."""


class ListSessions(Sessions, frozen=True, kw_only=True):
    """Request for a page of sessions."""

    limit: Annotated[int, limit_field(20)] = PAGE_DEFAULT
    after: Annotated[
        str,
        Meta(
            description="continue after the previous page: its `next`",
            extra={"number": 21},
            extra_json_schema={"pattern": SESSION_CURSOR_PATTERN},
        ),
    ] = ""
    search: Annotated[
        str, field(22, "only sessions whose user, device, address or id contains this; case does not matter")
    ] = ""
    state: Annotated[
        Literal["", "connected", "away", "slow"],
        field(23, "connected, disconnected but resumable (away), or slow to receive"),
    ] = ""
    transport: Annotated[
        str,
        field(24, "sessions over this transport: tcp, tls, ws, wss, http, https, unix, udp, kcp, quic, secure, grpc"),
    ] = ""
    order: Annotated[
        Literal["newest", "waiting"], field(25, "sort by newest, or by largest send buffer (one page only)")
    ] = "newest"
    idle_s: Annotated[
        float, field(26, "only connected sessions that have sent nothing for this many seconds", ge=0, le=SECONDS_MAX)
    ] = 0.0
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class SessionShown(Reply, frozen=True, kw_only=True):
    """Summary of a session."""

    session: Annotated[str, field(1, "the session id")]
    user: Annotated[str, field(2, "the user; empty: none")] = ""
    device: Annotated[str, field(3, "the device")] = ""
    realm: Annotated[str, field(4, "the realm")]
    method: Annotated[str, field(5, "the auth method that accepted it")]
    token: Annotated[str, field(6, "the id of its token")] = ""
    started_at_ms: Annotated[int, field(7, "when it started, Unix time in ms")]
    expires_at_ms: Annotated[int, field(8, "when its login expires, Unix time in ms; 0: never")] = 0
    connected: Annotated[bool, field(9, "false while it is disconnected and can be resumed")]
    address: Annotated[str, field(10, "address of the client; empty: a Unix socket")] = ""
    listener: Annotated[str, field(11, "the listener")] = ""
    transport: Annotated[str, field(12, "tcp, tls, ws, wss, http, https, unix, udp, kcp, quic, secure, grpc")] = ""
    dialect: Annotated[str, field(13, "the client protocol")] = ""
    subscriptions: Annotated[int, field(14, "subscriptions")] = 0
    registrations: Annotated[int, field(15, "registered procedures")] = 0
    queued_bytes: Annotated[int, field(16, "bytes in its send buffer")] = 0
    client: Annotated[str, field(17, "name and version reported by the client")] = ""
    idle_s: Annotated[
        float, field(18, "seconds since it last sent anything but heartbeats, accurate to half a heartbeat")
    ] = 0.0
    node: Annotated[str, NODE] = ""


class SessionPage(InRealmFromNodes, frozen=True, kw_only=True):
    """A page of sessions."""

    sessions: Annotated[tuple[SessionShown, ...], field(1, "the newest first", "all")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class AskSession(Request, frozen=True, kw_only=True):
    """Request for the details of a session."""

    session: Annotated[str, field(1, "the session id")]


class SessionSeen(InRealm, frozen=True, kw_only=True):
    """A session's subscriptions, procedures and message counts."""

    session: Annotated[SessionShown, field(1, "the session, as in `session.list`")]
    channels: Annotated[tuple[str, ...], field(2, "subscribed channels and patterns, up to 100")]
    procedures: Annotated[tuple[str, ...], field(3, "procedures that it provides, up to 100")]
    received: Annotated[int, field(4, "messages received from it")]
    sent: Annotated[int, field(5, "messages sent to it")]
    calls: Annotated[int, field(6, "its outgoing calls that are pending")]
    pending: Annotated[int, field(7, "calls that it has not answered yet")]


class EndSessions(Sessions, frozen=True, kw_only=True):
    """Request to end sessions permanently. Their clients do not reconnect automatically."""

    everybody: Annotated[bool, field(20, "all sessions; required if no filter is given")] = False
    text: Annotated[str, field(21, "close reason sent to the clients", max_length=TEXT_LETTERS_MAX)] = ""
    code: Annotated[
        int,
        field(
            22,
            "close code for Centrifuge clients, 3000 to 4999; 0: 3503 (do not reconnect)",
            ge=0,
            le=CODE_MAX,
            extra_json_schema={"anyOf": [{"const": 0}, {"minimum": CODE_MIN}]},
        ),
    ] = 0


class RefreshSessions(Sessions, frozen=True, kw_only=True):
    """Request to make clients send a new token. If a client does not do so in time, its session ends as `expired`."""

    everybody: Annotated[bool, field(20, "all sessions; required if no filter is given")] = False
    within_s: Annotated[float, field(21, "time limit in seconds", ge=0, le=SECONDS_MAX)] = 60.0


class SessionsChanged(InRealmFromNodes, frozen=True, kw_only=True):
    """The number of sessions affected."""

    sessions: Annotated[int, field(1, "number of sessions", "sum")]
    realm: Annotated[str, field(2, "the realm in which the request has acted, or `*` for all")] = ""
    realms: Annotated[tuple[str, ...], field(3, "the realms of those sessions", "all")] = ()

    def finalized(self) -> Self:
        """List each realm once."""
        return structs.replace(self, realms=tuple(sorted(set(self.realms))))


def session_counter(session: str) -> tuple[int, str]:
    """Return the tie-breaker for sessions that started at the same time: the counter at the end of the session ID."""
    prefix, _, number = session.rpartition("-")
    try:
        return -int(number, 16), prefix
    except ValueError:
        return 0, session


LIST_SESSIONS: Final = Operation(
    name="session.list",
    about="List sessions, the newest first.",
    request=ListSessions,
    reply=SessionPage,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(
        rows_field="sessions",
        rank_columns={"newest": "started_at_ms", "waiting": "queued_bytes"},
        tie_breaker=session_counter,
        single_page_orders=("waiting",),
    ),
)
SHOW_SESSION: Final = Operation(
    name="session.show",
    about="Show one session with its channels, procedures and counts.",
    request=AskSession,
    reply=SessionSeen,
    permission="read",
    is_idempotent=True,
    nodes="all",
)
END_SESSIONS: Final = Operation(
    name="session.end",
    about="End sessions permanently; their clients do not reconnect automatically.",
    request=EndSessions,
    reply=SessionsChanged,
    permission="operate",
    is_idempotent=True,
    nodes="all",
)
REFRESH_SESSIONS: Final = Operation(
    name="session.refresh",
    about="Ask clients for a new token, and end the sessions of those that send none in time.",
    request=RefreshSessions,
    reply=SessionsChanged,
    permission="operate",
    is_idempotent=True,
    nodes="all",
)


class RevokeToken(Request, frozen=True, kw_only=True):
    """Request to revoke tokens and close their sessions. Set one of `token`, `user` and `everybody`."""

    token: Annotated[str, field(1, "the token's id (its claim jti)", max_length=TEXT_LETTERS_MAX)] = ""
    user: Annotated[str, field(2, "all tokens issued to this user so far")] = ""
    expires_at: Annotated[
        int,
        field(
            3,
            "when the token expires and the revocation can be dropped, Unix time in s; 0: never",
            ge=0,
            le=WHOLE_MAX,
        ),
    ] = 0
    issuer_time_us: Annotated[
        int,
        field(
            4,
            "for a logout of `user`: the issuer's Unix time in µs; 0: the node's time",
            ge=0,
            le=WHOLE_MAX,
        ),
    ] = 0
    realm: Annotated[str, realm_field(5)] = ""
    everybody: Annotated[bool, field(6, "all tokens issued so far, as after a restore of Redis")] = False
    delay_us: Annotated[
        int, field(7, "with `issuer_time_us`: how long the request has waited since, in µs", ge=0, le=WHOLE_MAX)
    ] = 0

    def redacted(self) -> RevokeToken:
        """Mask a whole token that was given in place of its ID."""
        return structs.replace(self, token=redact(self.token))


REVOKE_TOKEN: Final = Operation(
    name="token.revoke",
    about="Revoke a token, or all tokens issued to a user so far, and end their sessions.",
    request=RevokeToken,
    reply=SessionsChanged,
    permission="operate",
    is_idempotent=True,
    nodes="all",
)
