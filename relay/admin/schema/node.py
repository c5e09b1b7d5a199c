"""Schema of the ``node.*`` operations: state, statistics, recent rejections, log and configuration."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import structs

from relay.admin.schema.base import (
    NODE,
    NODE_FIELD,
    NODE_FILTER_FIELD,
    NODE_OR_ALL_FIELD,
    PAGE_DEFAULT,
    PAGE_MAX,
    FromNodes,
    InRealmFromNodes,
    Operation,
    Pages,
    Permission,
    Reply,
    Request,
    field,
)
from relay.config.types import WHOLE_MAX

TEXT_MAX: Final = 100_000
"""The maximum length of a submitted configuration, in characters."""


class ShowNode(Request, frozen=True, kw_only=True):
    """Request for a node's state."""

    node: Annotated[str, NODE_OR_ALL_FIELD] = ""


class ListenerShown(Reply, frozen=True, kw_only=True):
    """A listener and its connection count."""

    name: Annotated[str, field(1, "its name, or the address")]
    address: Annotated[str, field(2, "the address")]
    transport: Annotated[str, field(3, "stream, udp, kcp or quic")]
    protocols: Annotated[tuple[str, ...], field(4, "protocols")]
    connections: Annotated[int, field(5, "open connections")]
    node: Annotated[str, NODE] = ""


class NodeProblem(Reply, frozen=True, kw_only=True):
    """A current problem of a node."""

    kind: Annotated[str, field(1, "a stable name, such as disk, clock or majority")]
    message: Annotated[str, field(2, "the cause and the remedy")]
    unready: Annotated[bool, field(3, "true: the node is not ready because of it")] = False


class NodeShown(FromNodes, frozen=True, kw_only=True):
    """A node's version, state and counts."""

    node: Annotated[str, field(1, "its id")]
    version: Annotated[str, field(2, "version of relay")]
    started_at_ms: Annotated[int, field(3, "when it started, Unix time in ms")]
    draining: Annotated[bool, field(4, "true while the node is stopping and accepts no connections")]
    sessions: Annotated[int, field(5, "sessions, including disconnected ones", "sum")]
    detached: Annotated[int, field(6, "disconnected sessions that can be resumed", "sum")]
    connections: Annotated[int, field(7, "client connections", "sum")]
    users: Annotated[int, field(8, "users with a session", "sum")]
    channels: Annotated[int, field(9, "channels and patterns with subscribers", "sum")]
    procedures: Annotated[int, field(10, "procedures that clients provide", "sum")]
    queues: Annotated[int, field(11, "queues with messages or consumers", "sum")]
    resident_bytes: Annotated[int, field(12, "resident memory of the process", "sum")]
    listeners: Annotated[tuple[ListenerShown, ...], field(13, "listeners", "all")]
    features: Annotated[
        tuple[str, ...],
        field(14, "which of application, bridges, peers, rooms, tunnels, turn and webhooks it has; may repeat", "all"),
    ] = ()

    plugin_procedures: Annotated[int, field(15, "procedures that plugins provide, in every realm", "most")] = 0
    starting: Annotated[bool, field(16, "true from the start of a restart until the plugins have started")] = False


class AskFigures(Request, frozen=True, kw_only=True):
    """Request for a node's recent statistics."""

    span: Annotated[Literal["minutes", "day"], field(1, "ten minutes by second, or a day by minute")] = "minutes"
    node: Annotated[str, NODE_OR_ALL_FIELD] = ""


class FiguresShown(FromNodes, frozen=True, kw_only=True):
    """Time series of equal length, oldest first. For each minute, rates are averages and gauges are maxima."""

    step_s: Annotated[int, field(1, "seconds between values")]
    end_at_ms: Annotated[int, field(2, "the time of the last values, Unix time in ms", "most")]
    received: Annotated[tuple[float, ...], field(3, "frames received per second", "sum")]
    sent: Annotated[tuple[float, ...], field(4, "frames sent per second", "sum")]
    errors: Annotated[tuple[float, ...], field(5, "requests answered with an error, per second", "sum")]
    refused: Annotated[tuple[float, ...], field(6, "connections refused per second", "sum")]
    sessions: Annotated[tuple[float, ...], field(7, "sessions", "sum")]
    connections: Annotated[tuple[float, ...], field(8, "connections", "sum")]
    waiting_bytes: Annotated[tuple[float, ...], field(9, "bytes buffered for slow clients", "sum")]
    lag_ms: Annotated[tuple[float, ...], field(10, "event loop lag in ms", "most")]
    messages_in: Annotated[
        tuple[float, ...], field(11, "publications, pushes and calls from clients, per second", "sum")
    ] = ()
    messages_out: Annotated[tuple[float, ...], field(12, "events, pushes and calls to clients, per second", "sum")] = ()
    bytes_in: Annotated[tuple[float, ...], field(13, "bytes of message bodies received per second", "sum")] = ()
    bytes_out: Annotated[tuple[float, ...], field(14, "bytes of frames sent per second", "sum")] = ()
    cpu_percent: Annotated[tuple[float, ...], field(15, "CPU usage; 100 is one core", "sum")] = ()
    resident_bytes: Annotated[tuple[float, ...], field(16, "resident memory", "sum")] = ()


class AskRefusals(Request, frozen=True, kw_only=True):
    """Request for recent rejections."""

    what: Annotated[
        Literal["", "connection", "request", "page", "key"],
        field(1, "only rejected connections, client requests, cross-origin pages, or API keys"),
    ] = ""
    search: Annotated[str, field(2, "only rejections whose reason, name, user, client ID or address contains this")] = (
        ""
    )
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class RefusalShown(Reply, frozen=True, kw_only=True):
    """A rejection, or several identical ones."""

    number: Annotated[int, field(1, "sequence number; higher is newer")]
    what: Annotated[str, field(2, "connection, request, page or key")]
    error: Annotated[str, field(3, "the error's name")]
    text: Annotated[str, field(4, "the reason that was sent to the client")]
    cure: Annotated[str, field(5, "how to fix it")]
    kind: Annotated[str, field(6, "kind of the request: publish, call …")] = ""
    name: Annotated[str, field(7, "the channel, procedure or queue")] = ""
    user: Annotated[str, field(8, "the user; for a failed login, the unverified name that it gave")] = ""
    session: Annotated[str, field(9, "the most recently rejected session")] = ""
    realm: Annotated[str, field(10, "the realm")] = ""
    address: Annotated[str, field(11, "address of the client")] = ""
    listener: Annotated[str, field(12, "the listener")] = ""
    count: Annotated[int, field(13, "number of occurrences")]
    at_ms: Annotated[int, field(14, "when it last happened, Unix time in ms")]
    first_at_ms: Annotated[int, field(15, "when it first happened, Unix time in ms")]
    client_id: Annotated[str, field(16, "the client ID or device that a failed login gave")] = ""
    node: Annotated[str, NODE] = ""


class RefusalsShown(InRealmFromNodes, frozen=True, kw_only=True):
    """Recent rejections. Identical ones share a row."""

    refusals: Annotated[tuple[RefusalShown, ...], field(1, "the newest first", "all")]


class AskLog(Request, frozen=True, kw_only=True):
    """Request for the most recent log lines."""

    level: Annotated[Literal["debug", "info", "warn", "error"], field(1, "this level and those above")] = "info"
    search: Annotated[str, field(2, "only lines that contain this; case does not matter")] = ""
    after: Annotated[int, field(3, "only lines after this one: `next` of the previous reply", ge=0, le=WHOLE_MAX)] = 0
    limit: Annotated[int, field(4, "at most this many of the newest lines", ge=1, le=PAGE_MAX)] = PAGE_DEFAULT
    node: Annotated[str, NODE_FIELD] = ""


class LineShown(Reply, frozen=True, kw_only=True):
    """A log line."""

    number: Annotated[int, field(1, "line number since the node started")]
    at_ms: Annotated[int, field(2, "when it was written, Unix time in ms")]
    level: Annotated[str, field(3, "debug, info, warn, error or critical")]
    logger: Annotated[str, field(4, "name of the logger")]
    text: Annotated[str, field(5, "the text, with a traceback if there is one")]


class LogShown(Reply, frozen=True, kw_only=True):
    """Recent log lines."""

    lines: Annotated[tuple[LineShown, ...], field(1, "the newest last")]
    next: Annotated[int, field(2, "`after` for the next request")]


class ShowConfig(Request, frozen=True, kw_only=True):
    """Request for the active configuration."""

    node: Annotated[str, NODE_FIELD] = ""


class SettingShown(Reply, frozen=True, kw_only=True):
    """One setting."""

    path: Annotated[str, field(1, "path of the setting, such as limits.frame_bytes_max")]
    value: Annotated[str, field(2, "the value as JSON, with secrets masked")]
    default: Annotated[bool, field(3, "true: the value is the default")]
    about: Annotated[str, field(4, "description of the setting")]
    default_value: Annotated[str, field(5, "the default as JSON; empty: none")] = ""


class ConfigShown(Reply, frozen=True, kw_only=True):
    """A node's active settings."""

    file: Annotated[str, field(1, "the configuration file; empty: none")]
    settings: Annotated[tuple[SettingShown, ...], field(2, "in the order of docs/reference/configuration.md")]
    issuers: Annotated[tuple[str, ...], field(3, "the entries of auth.jwt that `token.issue` can sign with")] = ()


class CheckConfig(Request, frozen=True, kw_only=True):
    """Request to validate the configuration file, or a submitted configuration, without applying it."""

    text: Annotated[
        str,
        field(
            1,
            "a configuration to check instead of the file; requires `admin`, as it can refer to the node's files",
            max_length=TEXT_MAX,
        ),
    ] = ""
    format: Annotated[Literal["yaml", "toml"], field(2, "format of `text`; `yaml` also accepts JSON")] = "yaml"
    node: Annotated[str, NODE_FIELD] = ""

    def redacted(self) -> CheckConfig:
        """Remove the configuration text, which may contain secrets."""
        return structs.replace(self, text="")

    def extra_permission(self) -> Permission | None:
        """Require ``admin`` for a submitted configuration, because it can refer to files on the node."""
        return "admin" if self.text else None


class ReloadConfig(Request, frozen=True, kw_only=True):
    """Request to reload the configuration file."""

    node: Annotated[str, NODE_FIELD] = ""


RESTART_CHECK_S_MAX: Final = 60.0
"""How long a new process may take to check the configuration before a restart."""


class RestartNode(Request, frozen=True, kw_only=True):
    """Request to drain a node and start its installed code again, with the listening sockets kept open."""

    node: Annotated[str, NODE_FIELD] = ""

    def expected_duration_s(self) -> float:
        """Return the time limit of the check, which precedes the reply."""
        return RESTART_CHECK_S_MAX


class NodeRestarting(Reply, frozen=True, kw_only=True):
    """The configuration has passed its check, and the node has begun to drain."""

    pid: Annotated[int, field(1, "the ID of the node's process, which stays the same")]


class ConfigChanges(Reply, frozen=True, kw_only=True):
    """The settings that differ from the active configuration."""

    live: Annotated[tuple[str, ...], field(1, "settings that apply without a restart")]
    restart: Annotated[tuple[str, ...], field(2, "settings that need a restart")]


SHOW_NODE: Final = Operation(
    name="node.show",
    about="Show the node's version, state and counts.",
    request=ShowNode,
    reply=NodeShown,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
FIGURES: Final = Operation(
    name="node.figures",
    about="Show the node's statistics for the last ten minutes or the last day.",
    request=AskFigures,
    reply=FiguresShown,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
REFUSALS: Final = Operation(
    name="node.refusals",
    about="Show recent errors and rejections, with the reason and how to fix it.",
    request=AskRefusals,
    reply=RefusalsShown,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(rows_field="refusals", rank_columns={"": "at_ms"}),
)
LOG: Final = Operation(
    name="node.log",
    about="Show the last lines of the node's log.",
    request=AskLog,
    reply=LogShown,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
CONFIG: Final = Operation(
    name="node.config",
    about="Show the active configuration, with secrets masked.",
    request=ShowConfig,
    reply=ConfigShown,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
CHECK: Final = Operation(
    name="node.check",
    about="Check the configuration file, or a submitted one, and show what it would change.",
    request=CheckConfig,
    reply=ConfigChanges,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
RELOAD: Final = Operation(
    name="node.reload",
    about="Reload the configuration file.",
    request=ReloadConfig,
    reply=ConfigChanges,
    permission="admin",
    is_idempotent=True,
    nodes="one",
)
RESTART: Final = Operation(
    name="node.restart",
    about="Restart the node with the installed code, keeping its listening sockets open.",
    request=RestartNode,
    reply=NodeRestarting,
    permission="admin",
    is_idempotent=False,
    nodes="one",
)
