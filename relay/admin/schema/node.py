"""The node itself: what it is, and what it did lately."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import structs

from relay.admin.schema.base import (
    ANOTHER,
    ANOTHER_OR_ALL,
    NODE,
    ONE_OF_ALL,
    PAGE_DEFAULT,
    PAGE_MAX,
    FromNodes,
    Operation,
    Pages,
    Permission,
    Reply,
    Request,
    field,
)
from relay.config.types import WHOLE_MAX

TEXT_MAX: Final = 100_000
"""Letters of a configuration that is sent."""


class ShowNode(Request, frozen=True, kw_only=True):
    """A node."""

    node: Annotated[str, ANOTHER_OR_ALL] = ""


class ListenerShown(Reply, frozen=True, kw_only=True):
    """Where the node listens."""

    name: Annotated[str, field(1, "its name, or the address")]
    address: Annotated[str, field(2, "the address")]
    transport: Annotated[str, field(3, "stream, udp, kcp or quic")]
    protocols: Annotated[tuple[str, ...], field(4, "protocols")]
    connections: Annotated[int, field(5, "open connections")]
    node: Annotated[str, NODE] = ""


class NodeShown(FromNodes, frozen=True, kw_only=True):
    """What the node is, and how much of everything there is."""

    node: Annotated[str, field(1, "its id")]
    version: Annotated[str, field(2, "version of relay")]
    started_at_ms: Annotated[int, field(3, "when it started, Unix time in ms")]
    draining: Annotated[bool, field(4, "true while the node is stopping and accepts no connections")]
    sessions: Annotated[int, field(5, "sessions, including those that wait to be resumed", "sum")]
    detached: Annotated[int, field(6, "sessions that wait to be resumed", "sum")]
    connections: Annotated[int, field(7, "connections of clients", "sum")]
    users: Annotated[int, field(8, "users with a session", "sum")]
    channels: Annotated[int, field(9, "channels and patterns with members", "sum")]
    procedures: Annotated[int, field(10, "procedures that clients provide", "sum")]
    queues: Annotated[int, field(11, "queues with messages or consumers", "sum")]
    resident_bytes: Annotated[int, field(12, "memory of the process", "sum")]
    listeners: Annotated[tuple[ListenerShown, ...], field(13, "listeners", "all")]


class AskFigures(Request, frozen=True, kw_only=True):
    """What the node did lately."""

    span: Annotated[Literal["minutes", "day"], field(1, "ten minutes by second, or a day by minute")] = "minutes"
    node: Annotated[str, ANOTHER_OR_ALL] = ""


class FiguresShown(FromNodes, frozen=True, kw_only=True):
    """Rows of the same length, the newest at the end; of a day by minute what happened a second, and the highest
    states."""

    step_s: Annotated[int, field(1, "seconds from one value to the next")]
    end_at_ms: Annotated[int, field(2, "the time of the last values, Unix time in ms", "most")]
    received: Annotated[tuple[float, ...], field(3, "frames received per second", "sum")]
    sent: Annotated[tuple[float, ...], field(4, "frames sent per second", "sum")]
    errors: Annotated[tuple[float, ...], field(5, "requests answered with an error, per second", "sum")]
    refused: Annotated[tuple[float, ...], field(6, "connections refused per second", "sum")]
    sessions: Annotated[tuple[float, ...], field(7, "sessions", "sum")]
    connections: Annotated[tuple[float, ...], field(8, "connections", "sum")]
    waiting_bytes: Annotated[tuple[float, ...], field(9, "bytes that wait for slow clients", "sum")]
    lag_ms: Annotated[tuple[float, ...], field(10, "delay of the event loop in ms", "most")]


class AskRefusals(Request, frozen=True, kw_only=True):
    """What was refused lately."""

    what: Annotated[
        Literal["", "connection", "request", "page", "key"],
        field(1, "only connections, requests of clients, pages of other sites, or API keys"),
    ] = ""
    search: Annotated[str, field(2, "only refusals whose reason, name, user or address contains this")] = ""
    node: Annotated[str, ONE_OF_ALL] = ""


class RefusalShown(Reply, frozen=True, kw_only=True):
    """Something that was refused, once or several times."""

    number: Annotated[int, field(1, "number of the refusal; a larger one is newer")]
    what: Annotated[str, field(2, "connection, request, page or key")]
    error: Annotated[str, field(3, "the error's name")]
    text: Annotated[str, field(4, "the reason, as the client got it")]
    cure: Annotated[str, field(5, "how to solve it")]
    kind: Annotated[str, field(6, "kind of the request: publish, call …")] = ""
    name: Annotated[str, field(7, "the channel, procedure or queue")] = ""
    user: Annotated[str, field(8, "the user")] = ""
    session: Annotated[str, field(9, "the last refused session")] = ""
    realm: Annotated[str, field(10, "the realm")] = ""
    address: Annotated[str, field(11, "address of the client")] = ""
    listener: Annotated[str, field(12, "the listener")] = ""
    count: Annotated[int, field(13, "number of refusals")]
    at_ms: Annotated[int, field(14, "when it happened last, Unix time in ms")]
    first_at_ms: Annotated[int, field(15, "when it happened first, Unix time in ms")]
    node: Annotated[str, NODE] = ""


class RefusalsShown(FromNodes, frozen=True, kw_only=True):
    """Refusals, those alike in one row."""

    refusals: Annotated[tuple[RefusalShown, ...], field(1, "the newest first", "all")]


class AskLog(Request, frozen=True, kw_only=True):
    """The last lines of the log."""

    level: Annotated[Literal["debug", "info", "warn", "error"], field(1, "this level and those above")] = "info"
    search: Annotated[str, field(2, "only lines that contain this; case does not matter")] = ""
    after: Annotated[int, field(3, "only lines after this one: `next` of the previous answer", ge=0, le=WHOLE_MAX)] = 0
    limit: Annotated[int, field(4, "at most this many, the newest", ge=1, le=PAGE_MAX)] = PAGE_DEFAULT
    node: Annotated[str, ANOTHER] = ""


class LineShown(Reply, frozen=True, kw_only=True):
    """One line."""

    number: Annotated[int, field(1, "number of the line since the start")]
    at_ms: Annotated[int, field(2, "when it was written, Unix time in ms")]
    level: Annotated[str, field(3, "debug, info, warn, error or critical")]
    logger: Annotated[str, field(4, "the part of the node that wrote it")]
    text: Annotated[str, field(5, "the text, with a traceback if there is one")]


class LogShown(Reply, frozen=True, kw_only=True):
    """Lines of the log."""

    lines: Annotated[tuple[LineShown, ...], field(1, "the newest last")]
    next: Annotated[int, field(2, "`after` for the following lines")]


class ShowConfig(Request, frozen=True, kw_only=True):
    """The configuration that is in force."""

    node: Annotated[str, ANOTHER] = ""


class SettingShown(Reply, frozen=True, kw_only=True):
    """One setting."""

    path: Annotated[str, field(1, "its place, such as limits.frame_bytes_max")]
    value: Annotated[str, field(2, "as JSON; secrets are asterisks")]
    default: Annotated[bool, field(3, "true: it has its default")]
    about: Annotated[str, field(4, "what it does")]


class ConfigShown(Reply, frozen=True, kw_only=True):
    """All settings."""

    file: Annotated[str, field(1, "the configuration file; empty: none")]
    settings: Annotated[tuple[SettingShown, ...], field(2, "in the order of docs/configuration.md")]


class CheckConfig(Request, frozen=True, kw_only=True):
    """Read the configuration file again, or one that is sent, and change nothing."""

    text: Annotated[
        str,
        field(
            1, "a configuration to check in place of the file; it may name files of the node, so this needs `admin`",
            max_length=TEXT_MAX,
        ),
    ] = ""  # fmt: skip
    format: Annotated[Literal["yaml", "toml"], field(2, "what `text` is; `yaml` takes JSON, too")] = "yaml"
    node: Annotated[str, ANOTHER] = ""

    def shown(self) -> CheckConfig:
        """Without what may have secrets in it."""
        return structs.replace(self, text="")

    def needs(self) -> Permission | None:
        """See ``text``."""
        return "admin" if self.text else None


class ReloadConfig(Request, frozen=True, kw_only=True):
    """Read the configuration file again, and use what has changed."""

    node: Annotated[str, ANOTHER] = ""


class ConfigChanges(Reply, frozen=True, kw_only=True):
    """What differs between the file and what is in force."""

    live: Annotated[tuple[str, ...], field(1, "settings that apply without a restart")]
    restart: Annotated[tuple[str, ...], field(2, "settings that need a restart")]


SHOW_NODE: Final = Operation(
    name="node.show", about="Show the node's version, state and counts.",
    request=ShowNode, reply=NodeShown, permission="read", repeatable=True, nodes="one",
)  # fmt: skip
FIGURES: Final = Operation(
    name="node.figures", about="Show the node's activity in the last ten minutes, or in a day.",
    request=AskFigures, reply=FiguresShown, permission="read", repeatable=True, nodes="one",
)  # fmt: skip
REFUSALS: Final = Operation(
    name="node.refusals", about="Show recent refusals, with the reason and how to solve it.",
    request=AskRefusals, reply=RefusalsShown, permission="read", repeatable=True, nodes="all",
    pages=Pages(rows="refusals", ranks={"": "at_ms"}),
)  # fmt: skip
LOG: Final = Operation(
    name="node.log", about="Show the last lines of the node's log.",
    request=AskLog, reply=LogShown, permission="read", repeatable=True, nodes="one",
)  # fmt: skip
CONFIG: Final = Operation(
    name="node.config", about="Show the configuration in force, without its secrets.",
    request=ShowConfig, reply=ConfigShown, permission="read", repeatable=True, nodes="one",
)  # fmt: skip
CHECK: Final = Operation(
    name="node.check", about="Check the configuration file, or one that is sent, and show what it would change.",
    request=CheckConfig, reply=ConfigChanges, permission="read", repeatable=True, nodes="one",
)  # fmt: skip
RELOAD: Final = Operation(
    name="node.reload", about="Apply the configuration file as it is now.",
    request=ReloadConfig, reply=ConfigChanges, permission="admin", repeatable=True, nodes="one",
)  # fmt: skip
