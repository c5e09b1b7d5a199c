"""Schema of the ``queue.*`` operations, which inspect, pause and purge queues and manage dead letters."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, UnsetType

from relay.admin.schema.base import (
    NODE_FILTER_FIELD,
    NODES,
    PAGE_DEFAULT,
    SAMPLES_MAX,
    InRealm,
    InRealmFromNodes,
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
from relay.config.types import WHOLE_MAX

Number = Annotated[int, Meta(ge=1, le=WHOLE_MAX)]
OFFSETS_MAX: Final = 1000


class ListQueues(Request, frozen=True, kw_only=True):
    """Request for a page of the queues that have jobs or consumers."""

    pattern: Annotated[str, pattern(1, "only names that match this pattern, such as mail.*; empty: all")] = ""
    limit: Annotated[int, limit_field(2)] = PAGE_DEFAULT
    after: Annotated[str, after_field(3)] = ""
    search: Annotated[str, field(4, "only names that contain this; case does not matter")] = ""
    order: Annotated[
        Literal["name", "waiting", "dead", "overdue"],
        field(5, "sort by name, most waiting jobs, most dead letters or highest `overdue_ms` (one page only)"),
    ] = "name"
    samples: Annotated[
        int, field(6, "return `oldest_ms`, and this many values of each time series", ge=0, le=SAMPLES_MAX)
    ] = 0
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class QueueShown(Reply, frozen=True, kw_only=True):
    """The state of a queue. Its time series have one value for every 5 seconds, oldest first."""

    queue: Annotated[str, field(1, "name of the queue")]
    waiting: Annotated[int, field(2, "jobs, including delayed and unacknowledged ones", "sum")]
    dead: Annotated[int, field(3, "number of dead letters", "sum")]
    bytes: Annotated[int, field(4, "size of the jobs in bytes", "sum")]
    paused: Annotated[bool, field(5, "true: the queue is paused")]
    consumers: Annotated[int, field(6, "number of consumers", "sum")]
    in_flight: Annotated[int, field(7, "jobs that consumers have not acknowledged yet", "sum")] = 0
    oldest_ms: Annotated[int, field(8, "age of the oldest waiting job in ms; 0: none, or unknown", "most")] = 0
    enqueued: Annotated[tuple[float, ...], field(9, "jobs enqueued per second", "sum")] = ()
    acked: Annotated[tuple[float, ...], field(10, "jobs acknowledged per second", "sum")] = ()
    depths: Annotated[tuple[int, ...], field(11, "waiting jobs", "sum")] = ()
    overdue_ms: Annotated[
        int, field(12, "how long the oldest due job has waited for a consumer, in ms; 0 for inboxes", "most")
    ] = 0
    retrying: Annotated[
        int, field(13, "failed jobs that are waiting for a retry; only those in memory are counted", "sum")
    ] = 0
    held_by: Annotated[
        str,
        field(
            14,
            "the limit that keeps due jobs from starting: `running_max`, `starts_per_s_max`, `retries_max`, or "
            "`results` if those have no room; empty: none",
            "most",
        ),
    ] = ""
    running_max: Annotated[int, field(15, "limit on `in_flight`; 0: none", "sum")] = 0
    starts_per_s_max: Annotated[float, field(16, "limit on deliveries per second; 0: none", "sum")] = 0.0
    nodes: Annotated[tuple[str, ...], NODES] = ()


class QueuePage(InRealmFromNodes, frozen=True, kw_only=True):
    """A page of queues."""

    queues: Annotated[tuple[QueueShown, ...], field(1, "in the requested order", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""
    warning: Annotated[str, field(3, "set if the caller's permissions may hide some queues")] = ""
    separate: Annotated[bool, field(4, "true: each node has its own queues, so a job's offset needs its node")] = False


class OneQueue(Request, frozen=True, kw_only=True):
    """Identifies a queue."""

    queue: Annotated[str, name(1, "the queue", required=True)]


class Peek(OneQueue, frozen=True, kw_only=True):
    """Request to read a queue's jobs without consuming them."""

    dead: Annotated[bool, field(2, "show dead letters, with the reason")] = False
    after: Annotated[int, field(3, "only jobs after this offset", ge=0, le=WHOLE_MAX)] = 0
    limit: Annotated[int, limit_field(4)] = 20


class QueuedShown(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """A message in a queue. Its content is in one of `body`, `text` and `data`."""

    offset: Annotated[int, field(1, "offset in the queue")]
    name: Annotated[str, field(2, "message name that consumers see")] = ""
    user: Annotated[str, field(3, "user who sent it; absent: the node, or a program without a session")] = ""
    at_ms: Annotated[int, field(4, "when it was stored, Unix time in ms")] = 0
    due_ms: Annotated[int, field(5, "not delivered before this time, Unix time in ms")] = 0
    expires_ms: Annotated[int, field(6, "expires at this time, Unix time in ms")] = 0
    priority: Annotated[int, field(7, "priority; 0 is delivered first")] = 0
    ordering_key: Annotated[str, field(8, "jobs with the same key are processed one at a time, in order")] = ""
    deliveries: Annotated[int, field(9, "number of deliveries")] = 0
    reason: Annotated[str, field(10, "why it became a dead letter")] = ""
    body: Annotated[Any, field(11, "a JSON value")] = UNSET
    text: Annotated[str | UnsetType, field(12, "text")] = UNSET
    data: Annotated[bytes | UnsetType, bytes_field(13, "bytes; base64 in JSON")] = UNSET
    codec: Annotated[str, field(14, "codec of `data`")] = "raw"
    state: Annotated[str, field(15, "waiting, delayed, retrying, running or dead; absent in `queue.peek`")] = ""
    worker: Annotated[str, field(16, "the consumer that is running it, as in `queue.workers`")] = ""
    last_error: Annotated[str, field(17, "why its latest failed delivery failed; a dead letter has `reason`")] = ""
    metadata: Annotated[dict[str, str], field(18, "metadata from the sender; absent in `queue.peek`")] = {}
    progress: Annotated[Any, field(19, "the JSON value that the consumer of a tracked job has reported")] = UNSET


class Peeked(InRealm, frozen=True, kw_only=True):
    """A page of a queue's jobs."""

    messages: Annotated[tuple[QueuedShown, ...], field(1, "in offset order")]
    more: Annotated[bool, field(2, "true: there are more jobs")]


class DeadOnes(OneQueue, frozen=True, kw_only=True):
    """Selects dead letters in a queue."""

    offsets: Annotated[tuple[Number, ...], field(2, "offsets of the jobs; empty: all", max_length=OFFSETS_MAX)] = ()


class MessagesChanged(InRealm, frozen=True, kw_only=True):
    """The number of jobs affected."""

    messages: Annotated[int, field(1, "number of jobs")]


class Paused(InRealm, frozen=True, kw_only=True):
    """The queue's new pause state."""

    paused: Annotated[bool, field(1, "true: the queue is paused")]


LIST_QUEUES: Final = Operation(
    name="queue.list",
    about="List the queues that have jobs or consumers.",
    request=ListQueues,
    reply=QueuePage,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(
        rows_field="queues",
        rank_columns={"waiting": "waiting", "dead": "dead", "overdue": "overdue_ms"},
        single_page_orders=("overdue",),
    ),
)
PEEK: Final = Operation(
    name="queue.peek",
    about="Show a queue's jobs without consuming them.",
    request=Peek,
    reply=Peeked,
    permission="read",
    is_idempotent=True,
)
REQUEUE: Final = Operation(
    name="queue.requeue",
    about="Requeue dead letters, as if they were new jobs.",
    request=DeadOnes,
    reply=MessagesChanged,
    permission="operate",
    is_idempotent=True,
)
REMOVE: Final = Operation(
    name="queue.remove",
    about="Delete dead letters.",
    request=DeadOnes,
    reply=MessagesChanged,
    permission="operate",
    is_idempotent=True,
)
PURGE: Final = Operation(
    name="queue.purge",
    about="Delete all jobs in a queue, including unacknowledged ones.",
    request=OneQueue,
    reply=MessagesChanged,
    permission="operate",
    is_idempotent=True,
)
PURGE_RESULTS: Final = Operation(
    name="queue.forget",
    about="Delete the results of a queue's finished jobs, whose handles then show `gone`.",
    request=OneQueue,
    reply=MessagesChanged,
    permission="operate",
    is_idempotent=True,
)
PAUSE: Final = Operation(
    name="queue.pause",
    about="Pause a queue until it is resumed, even across restarts.",
    request=OneQueue,
    reply=Paused,
    permission="operate",
    is_idempotent=True,
)
RESUME: Final = Operation(
    name="queue.resume",
    about="Resume a paused queue.",
    request=OneQueue,
    reply=Paused,
    permission="operate",
    is_idempotent=True,
)
