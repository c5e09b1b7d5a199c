"""Schema of the operations that find, follow, cancel and run single jobs, and list a queue's consumers."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import structs

from relay.admin.schema.base import (
    PAGE_DEFAULT,
    TEXT_LETTERS_MAX,
    InRealm,
    Operation,
    Reply,
    Request,
    after_field,
    field,
    limit_field,
    name,
)
from relay.admin.schema.queues import Number, OneQueue, QueuedShown
from relay.config.types import WHOLE_MAX
from relay.wire.job_tracking import WAIT_S_MAX, JobState

NEXT_REALM_WAIT_S_MAX: Final = 5
_ASKED_NODE: Final = field(90, "if each node has its own queues: the node, as in `queue.list`; empty: this one")
_ANSWERING_NODE: Final = field(90, "the node that answered; if the nodes share their queues, it answers for all")


class FindJobs(OneQueue, frozen=True, kw_only=True):
    """Request for a page of a queue's jobs."""

    state: Annotated[
        Literal["", "waiting", "delayed", "retrying", "running", "dead"],
        field(2, "only jobs in this state; empty: all except dead letters"),
    ] = ""
    search: Annotated[
        str,
        field(
            3,
            "only jobs whose body, name, sender, ordering key or reason contains this; case does not matter",
            max_length=TEXT_LETTERS_MAX,
        ),
    ] = ""
    after: Annotated[int, after_field(4, ge=0, le=WHOLE_MAX)] = 0
    limit: Annotated[int, limit_field(5)] = 20
    search_errors: Annotated[bool, field(6, "`search` also looks in each job's `last_error`")] = False
    only_counts: Annotated[bool, field(7, "count the matching jobs by state instead of listing them")] = False
    node: Annotated[str, _ASKED_NODE] = ""


class JobPage(InRealm, frozen=True, kw_only=True):
    """A page of jobs. One request examines at most 10,000, so a page can be empty although more follow."""

    jobs: Annotated[tuple[QueuedShown, ...], field(1, "in offset order")]
    next: Annotated[int, field(2, "`after` for the next page; 0: this is the last one")] = 0
    examined: Annotated[int, field(3, "number of jobs that this request examined")] = 0
    counts: Annotated[dict[str, int], field(4, "with `only_counts`: how many of those match, by state")] = {}
    node: Annotated[str, _ANSWERING_NODE] = ""


class OneJob(OneQueue, frozen=True, kw_only=True):
    """Identifies a job."""

    offset: Annotated[Number, field(2, "the job's offset, as returned by `enqueue`")]
    running: Annotated[bool, field(3, "for `queue.cancel`: cancel the job even if a consumer has it")] = False
    node: Annotated[str, _ASKED_NODE] = ""


class JobSeen(InRealm, frozen=True, kw_only=True):
    """A job or a dead letter."""

    job: Annotated[QueuedShown, field(1, "the job")]
    node: Annotated[str, _ANSWERING_NODE] = ""


class WithdrawJob(OneQueue, frozen=True, kw_only=True):
    """Request to cancel a job by presenting the key with which it was enqueued."""

    offset: Annotated[Number, field(2, "the job's offset, as returned by `enqueue`")]
    cancel_key: Annotated[
        str, field(3, "the `cancel_key` that was given to `enqueue`", min_length=1, max_length=TEXT_LETTERS_MAX)
    ]
    running: Annotated[bool, field(4, "cancel the job even if a consumer has it")] = False
    node: Annotated[str, _ASKED_NODE] = ""

    def redacted(self) -> Request:
        """Remove the key, for logging."""
        return structs.replace(self, cancel_key="")


class OneTrackedJob(Request, frozen=True, kw_only=True):
    """Identifies a tracked job."""

    handle: Annotated[str, field(1, "the `handle` that `enqueue` returned", min_length=1, max_length=TEXT_LETTERS_MAX)]

    def redacted(self) -> Request:
        """Remove the handle's key, for logging."""
        return structs.replace(self, handle=self.handle.partition(":")[2])


class AskJobStatus(OneTrackedJob, frozen=True, kw_only=True):
    """Request for the status of a tracked job."""

    version: Annotated[str, field(2, "the `version` of the last reply, to wait for a change", max_length=64)] = ""
    wait_s: Annotated[float, field(3, "how long to wait for that change", ge=0, le=WAIT_S_MAX)] = WAIT_S_MAX


class JobStatusShown(InRealm, frozen=True, kw_only=True):
    """The status of a tracked job."""

    state: Annotated[JobState, field(1, "done, dead, cancelled and gone are final")]
    progress: Annotated[Any, field(2, "the JSON value that the running attempt has reported last")] = None
    result: Annotated[Any, field(3, "the JSON value that the handler returned")] = None
    deliveries: Annotated[int, field(4, "number of attempts, including a running one")] = 0
    version: Annotated[str, field(5, "identifies this status")] = ""
    message: Annotated[str, field(6, "the text that the handler of a dead job has left for its followers")] = ""


class AskNextRealm(Request, frozen=True, kw_only=True):
    """Request for the realm in which a worker for all realms should take its next job."""

    queue: Annotated[str, name(1, "name of the queue", required=True)]
    wait_s: Annotated[float, field(2, "how long to wait for a job", ge=0, le=NEXT_REALM_WAIT_S_MAX)] = 1.0
    busy: Annotated[bool, field(3, "take no turn, but keep the realms' order; send this every few seconds")] = False


class NextRealm(InRealm, frozen=True, kw_only=True):
    """The realm whose turn it is."""

    ready_realm: Annotated[str, field(1, "a realm in which a job is ready; empty: none")] = ""


class CancelTrackedJob(OneTrackedJob, frozen=True, kw_only=True):
    """Request to cancel a tracked job."""

    running: Annotated[bool, field(2, "cancel the job even if a consumer has it")] = True


class JobCancelled(InRealm, frozen=True, kw_only=True):
    """The result of a cancellation."""

    outcome: Annotated[
        Literal["cancelled", "running", "gone", "stopping"],
        field(
            1,
            "cancelled: it will not be delivered; running: a consumer has it; gone: the queue has no such job; "
            "stopping (only with `running`): it will not be retried, but its work may already have happened",
        ),
    ]
    deliveries: Annotated[int, field(2, "how often a cancelled job had been delivered and had failed")] = 0


class JobAdvanced(InRealm, frozen=True, kw_only=True):
    """The result of a request to run a job now."""

    outcome: Annotated[
        Literal["waiting", "running", "gone"],
        field(1, "waiting: it is due now; running: a consumer has it; gone: the queue has no such job"),
    ]


class ListWorkers(OneQueue, frozen=True, kw_only=True):
    """Request for a page of a queue's consumers."""

    after: Annotated[str, after_field(2, max_length=TEXT_LETTERS_MAX)] = ""
    limit: Annotated[int, limit_field(3)] = PAGE_DEFAULT
    node: Annotated[str, _ASKED_NODE] = ""


class WorkerShown(Reply, frozen=True, kw_only=True):
    """A consumer of a queue."""

    worker: Annotated[str, field(1, "its session; starts with $ for a consumer inside the node, such as a bridge")]
    user: Annotated[str, field(2, "the session's user")] = ""
    connected: Annotated[bool, field(3, "false: its session is waiting to be resumed")]
    running: Annotated[int, field(4, "jobs that it has not acknowledged yet")]
    prefetch: Annotated[int, field(5, "the most jobs that it takes at a time")]
    lease_s: Annotated[float, field(6, "seconds within which it must acknowledge or renew a job")]
    node: Annotated[str, field(7, "the node that it is connected to; empty: the one that answered")] = ""
    plugin: Annotated[str, field(8, "its plugin, if it has one; a tenant sees `*` instead of the name")] = ""


class WorkerPage(InRealm, frozen=True, kw_only=True):
    """A page of a queue's consumers."""

    workers: Annotated[tuple[WorkerShown, ...], field(1, "in the order of their sessions")] = ()
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""
    node: Annotated[str, _ANSWERING_NODE] = ""


FIND_JOBS: Final = Operation(
    name="queue.jobs",
    about="Find a queue's jobs by state and text.",
    request=FindJobs,
    reply=JobPage,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
SHOW_JOB: Final = Operation(
    name="queue.job",
    about="Show one job or dead letter.",
    request=OneJob,
    reply=JobSeen,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
CANCEL_JOB: Final = Operation(
    name="queue.cancel",
    about="Cancel one job, unless a consumer has it.",
    request=OneJob,
    reply=JobCancelled,
    permission="operate",
    is_idempotent=True,
    nodes="one",
)
WITHDRAW_JOB: Final = Operation(
    name="queue.withdraw",
    about="Cancel a job that was enqueued with a cancel key, unless a consumer has it.",
    request=WithdrawJob,
    reply=JobCancelled,
    permission="publish",
    is_idempotent=True,
    nodes="one",
)
JOB_STATUS: Final = Operation(
    name="job.status",
    about="Show a tracked job's state, progress and result, or wait for them to change.",
    request=AskJobStatus,
    reply=JobStatusShown,
    permission="publish",
    is_idempotent=True,
    only_reads=True,
)
CANCEL_TRACKED_JOB: Final = Operation(
    name="job.cancel",
    about="Cancel a tracked job by its handle.",
    request=CancelTrackedJob,
    reply=JobCancelled,
    permission="publish",
    is_idempotent=True,
)
RUN_JOB: Final = Operation(
    name="queue.run",
    about="Make a delayed or retrying job due now.",
    request=OneJob,
    reply=JobAdvanced,
    permission="operate",
    is_idempotent=True,
    nodes="one",
)
NEXT_REALM: Final = Operation(
    name="queue.turn",
    about="Wait until a queue has a ready job in any realm, and name the realms in turn, as a `Worker` needs.",
    request=AskNextRealm,
    reply=NextRealm,
    permission="publish",
    is_idempotent=True,
    only_reads=True,
)
LIST_WORKERS: Final = Operation(
    name="queue.workers",
    about="List a queue's consumers.",
    request=ListWorkers,
    reply=WorkerPage,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
