"""Sessions, and the tokens that let them in."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta

from relay.admin.schema.base import (
    NETWORK,
    NODE,
    ONE_OF_ALL,
    PAGE_DEFAULT,
    PAGE_MAX,
    PLACE,
    TEXT_LETTERS_MAX,
    FromNodes,
    Operation,
    Pages,
    Reply,
    Request,
    field,
)
from relay.config.types import SECONDS_MAX, WHOLE_MAX

CODE_MIN: Final = 3000
"""What is lower belongs to WebSocket itself."""
CODE_MAX: Final = 4999


class Sessions(Request, frozen=True, kw_only=True):
    """Which sessions: those of which all that is given is true."""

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
        str, field(5, "sessions that this authenticator accepted: static, anonymous, the name of an entry of auth.jwt")
    ] = ""
    token: Annotated[str, field(6, "sessions that logged in with this token (its claim jti)")] = ""
    listener: Annotated[str, field(7, "sessions on this listener")] = ""
    dialect: Annotated[str, field(8, "sessions that speak this protocol, such as relay or mqtt")] = ""
    client: Annotated[
        str, field(9, "sessions whose client names itself so; the beginning is enough: `relay-js/1`")
    ] = ""


class ListSessions(Sessions, frozen=True, kw_only=True):
    """Sessions, page by page."""

    limit: Annotated[int, field(20, "at most this many", ge=1, le=PAGE_MAX)] = PAGE_DEFAULT
    after: Annotated[
        str,
        Meta(
            description="continue after the previous page: its `next`",
            extra={"number": 21},
            extra_json_schema={"pattern": PLACE},
        ),
    ] = ""
    search: Annotated[
        str, field(22, "only sessions whose user, device, address or id contains this; case does not matter")
    ] = ""
    state: Annotated[
        Literal["", "connected", "away", "slow"],
        field(23, "connected, waiting to be resumed, or slow to receive"),
    ] = ""
    transport: Annotated[
        str,
        field(24, "sessions over this transport: tcp, tls, ws, wss, http, https, unix, udp, kcp, quic, secure, grpc"),
    ] = ""
    order: Annotated[
        Literal["newest", "waiting"], field(25, "the newest first, or the most waiting bytes first (one page only)")
    ] = "newest"
    idle_s: Annotated[
        float, field(26, "only connected sessions that have sent nothing for this many seconds", ge=0, le=SECONDS_MAX)
    ] = 0.0
    node: Annotated[str, ONE_OF_ALL] = ""


class SessionShown(Reply, frozen=True, kw_only=True):
    """One session."""

    session: Annotated[str, field(1, "its id")]
    user: Annotated[str, field(2, "the user; empty: none")] = ""
    device: Annotated[str, field(3, "the device")] = ""
    realm: Annotated[str, field(4, "the realm")]
    method: Annotated[str, field(5, "the authenticator that accepted it")]
    token: Annotated[str, field(6, "the id of its token")] = ""
    started_at_ms: Annotated[int, field(7, "when it began, Unix time in ms")]
    expires_at_ms: Annotated[int, field(8, "when its login expires, Unix time in ms; 0: never")] = 0
    connected: Annotated[bool, field(9, "false while it waits to be resumed")]
    address: Annotated[str, field(10, "address of the client; empty: a Unix socket")] = ""
    listener: Annotated[str, field(11, "the listener")] = ""
    transport: Annotated[str, field(12, "tcp, tls, ws, wss, http, https, unix, udp, kcp, quic, secure, grpc")] = ""
    dialect: Annotated[str, field(13, "the protocol it speaks")] = ""
    subscriptions: Annotated[int, field(14, "subscriptions")] = 0
    registrations: Annotated[int, field(15, "registered procedures")] = 0
    queued_bytes: Annotated[int, field(16, "bytes that wait for the client")] = 0
    client: Annotated[str, field(17, "name and version that the client gives itself")] = ""
    idle_s: Annotated[
        float, field(18, "how long it has sent nothing but signs of life, to half a heartbeat, in seconds")
    ] = 0.0
    node: Annotated[str, NODE] = ""


class SessionPage(FromNodes, frozen=True, kw_only=True):
    """Sessions, the newest first."""

    sessions: Annotated[tuple[SessionShown, ...], field(1, "the newest first", "all")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class AskSession(Request, frozen=True, kw_only=True):
    """One session."""

    session: Annotated[str, field(1, "its id")]


class SessionSeen(Reply, frozen=True, kw_only=True):
    """What a session has, and what it did."""

    session: Annotated[SessionShown, field(1, "the session, as in `session.list`")]
    channels: Annotated[tuple[str, ...], field(2, "channels and patterns it is subscribed to, a hundred at most")]
    procedures: Annotated[tuple[str, ...], field(3, "procedures it provides, a hundred at most")]
    received: Annotated[int, field(4, "messages received from it")]
    sent: Annotated[int, field(5, "messages sent to it")]
    calls: Annotated[int, field(6, "its calls that wait for an answer")]
    pending: Annotated[int, field(7, "calls that it has not answered yet")]


class EndSessions(Sessions, frozen=True, kw_only=True):
    """End sessions for good; their clients do not reconnect by themselves."""

    everybody: Annotated[bool, field(20, "all sessions; needed if no other option selects some")] = False
    text: Annotated[str, field(21, "text for the clients", max_length=TEXT_LETTERS_MAX)] = ""
    code: Annotated[
        int,
        field(
            22, "code for clients of Centrifuge, 3000 to 4999; 0: 3503, and they stay away", ge=0, le=CODE_MAX,
            extra_json_schema={"anyOf": [{"const": 0}, {"minimum": CODE_MIN}]},
        ),
    ] = 0  # fmt: skip


class RefreshSessions(Sessions, frozen=True, kw_only=True):
    """Ask clients for a new token; who gives none in time is closed as `expired`."""

    everybody: Annotated[bool, field(20, "all sessions; needed if no other option selects some")] = False
    within_s: Annotated[float, field(21, "time limit in seconds", ge=0, le=SECONDS_MAX)] = 60.0


class SessionsChanged(FromNodes, frozen=True, kw_only=True):
    """How many sessions it was."""

    sessions: Annotated[int, field(1, "number of sessions", "sum")]


def counted(session: str) -> tuple[int, str]:
    """By what sessions that began at the same time are sorted: a node counts its own, at the end of their ids."""
    prefix, _, number = session.rpartition("-")
    try:
        return -int(number, 16), prefix
    except ValueError:
        return 0, session


LIST_SESSIONS: Final = Operation(
    name="session.list", about="List sessions, the newest first.",
    request=ListSessions, reply=SessionPage, permission="read", repeatable=True, nodes="all",
    pages=Pages(
        rows="sessions", ranks={"newest": "started_at_ms", "waiting": "queued_bytes"}, tie=counted, whole=("waiting",)
    ),
)  # fmt: skip
SHOW_SESSION: Final = Operation(
    name="session.show", about="Show one session with its channels, procedures and counts.",
    request=AskSession, reply=SessionSeen, permission="read", repeatable=True, nodes="all",
)  # fmt: skip
END_SESSIONS: Final = Operation(
    name="session.end", about="End sessions for good; their clients do not reconnect by themselves.",
    request=EndSessions, reply=SessionsChanged, permission="operate", repeatable=True, nodes="all",
)  # fmt: skip
REFRESH_SESSIONS: Final = Operation(
    name="session.refresh", about="Ask clients for a new token, and end the sessions of those that send none in time.",
    request=RefreshSessions, reply=SessionsChanged, permission="operate", repeatable=True, nodes="all",
)  # fmt: skip


class RevokeToken(Request, frozen=True, kw_only=True):
    """Let a token in no more, and close its sessions. One of `token` and `user` is needed."""

    token: Annotated[str, field(1, "the token's id (its claim jti)", max_length=TEXT_LETTERS_MAX)] = ""
    user: Annotated[str, field(2, "all tokens of this user that were issued until now")] = ""
    expires_at: Annotated[
        int,
        field(
            3, "when the token expires, Unix time in s: the node remembers it until then; 0: for ever", ge=0,
            le=WHOLE_MAX,
        ),
    ] = 0


REVOKE_TOKEN: Final = Operation(
    name="token.revoke", about="Revoke a token, or all tokens of a user until now, and end their sessions.",
    request=RevokeToken, reply=SessionsChanged, permission="operate", repeatable=True, nodes="all",
)  # fmt: skip
