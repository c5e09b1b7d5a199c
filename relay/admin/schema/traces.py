"""Schema of the ``trace`` operation, which reports each step in the processing of a message, and its duration."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, UnsetType

from relay.admin.schema.base import NODE, NODE_FILTER_FIELD, Operation, Reply, Request, bytes_field, field, pattern


class Follow(Request, frozen=True, kw_only=True):
    """Trace filters. A message must match every filter that is set."""

    user: Annotated[str, field(1, "messages from or to this user")] = ""
    session: Annotated[str, field(2, "messages from or to this session")] = ""
    channel: Annotated[str, pattern(3, "messages of this channel, or of channels that match this pattern")] = ""
    procedure: Annotated[str, pattern(4, "calls of this procedure, or of procedures that match this pattern")] = ""
    queue: Annotated[str, pattern(5, "messages of this queue, or of queues that match this pattern")] = ""
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class StepShown(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """One step in a message's trace."""

    step: Annotated[
        Literal["accepted", "hook", "stored", "nodes", "delivered", "sent", "answered", "refused"],
        field(1, "the kind of step; nodes: forwarded to other nodes; sent: sent to one session"),
    ]
    took_us: Annotated[int, field(2, "time since the previous step on this node, in microseconds")]
    about: Annotated[str, field(3, "the hook, the receiving session, or the reason for a rejection")] = ""
    count: Annotated[int, field(4, "number of sessions or nodes; for `stored`, the offset")] = 0
    node: Annotated[str, NODE] = ""


class ReplyShown(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """The reply to a traced call. Of a streamed reply, this is the last part. The role `read` gets only its size."""

    size: Annotated[int, field(1, "size of its body in bytes")] = 0
    body: Annotated[Any, field(2, "a JSON value")] = UNSET
    text: Annotated[str | UnsetType, field(3, "text")] = UNSET
    data: Annotated[bytes | UnsetType, bytes_field(4, "bytes; base64 in JSON. Large bodies are omitted")] = UNSET
    codec: Annotated[str, field(5, "codec of `data`")] = "raw"


class TraceShown(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """The trace of one message."""

    number: Annotated[int, field(1, "number of the trace, counted from 1")]
    at_ms: Annotated[int, field(2, "when the node accepted it, Unix time in ms")]
    kind: Annotated[str, field(3, "publish, push, call, subscribe …; event: created by this node or another")]
    name: Annotated[str, field(4, "the channel, procedure or queue, or the name of the push")]
    outcome: Annotated[Literal["done", "refused", "waiting"], field(5, "waiting: it did not finish within ten seconds")]
    user: Annotated[str, field(6, "user who sent it; absent: the API, the node, or a user without a name")] = ""
    session: Annotated[str, field(7, "session that sent it")] = ""
    to_user: Annotated[str, field(8, "user it is addressed to")] = ""
    to_session: Annotated[str, field(9, "session it is addressed to")] = ""
    queue: Annotated[str, field(10, "queue that it went into or came from")] = ""
    size: Annotated[int, field(11, "size of its body in bytes")] = 0
    steps: Annotated[tuple[StepShown, ...], field(12, "the steps, in order")]
    took_us: Annotated[int, field(13, "time from the first step to the last, in microseconds")]
    skipped: Annotated[int, field(14, "messages skipped before this one because the rate was too high")] = 0
    body: Annotated[Any, field(15, "a JSON value")] = UNSET
    text: Annotated[str | UnsetType, field(16, "text")] = UNSET
    data: Annotated[bytes | UnsetType, bytes_field(17, "bytes; base64 in JSON. Large bodies are omitted")] = UNSET
    codec: Annotated[str, field(18, "codec of `data`")] = "raw"
    trace_id: Annotated[str, field(19, "OpenTelemetry trace id")] = ""
    missing: Annotated[tuple[str, ...], field(20, "nodes whose steps are missing, because they do not answer")] = ()
    reply: Annotated[
        ReplyShown | None, field(21, "the reply to a call; absent for authenticators and the node's own procedures")
    ] = None
    retained: Annotated[bool, field(22, "true: it was published as the channel's last value")] = False
    metadata: Annotated[dict[str, str], field(23, "its metadata, whose values are shown only for a publication")] = {}
    node: Annotated[str, NODE] = ""


FOLLOW: Final = Operation(
    name="trace",
    about="Trace messages through the nodes, with the duration of each step.",
    request=Follow,
    reply=TraceShown,
    permission="read",
    is_idempotent=True,
    is_streaming=True,
    nodes="all",
)
