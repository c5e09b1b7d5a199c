"""Schema of the ``application.*`` operations, which show the plugins and components, their work and errors."""

from __future__ import annotations

from typing import Annotated, Any, Final, Self

from msgspec import structs

from relay.admin.schema.base import (
    NODE,
    NODE_FILTER_FIELD,
    PAGE_DEFAULT,
    FromNodes,
    Operation,
    Pages,
    Permission,
    Reply,
    Request,
    after_field,
    field,
    limit_field,
)

PROCEDURES_MAX: Final = 1000
"""The number of procedures that are listed for one plugin or component."""

LONG_S: Final = 5.0
"""By default, work is listed once it has been running for this long."""

_KINDS: Final = "start, handler, hook, consumer, callback, task, component or room"
_WORKER: Final = field(20, "the worker, counted from 0; empty on a node without workers")


class ListApplication(Request, frozen=True, kw_only=True):
    """Request for a page of the plugins and components."""

    search: Annotated[str, field(1, "only those whose name, or a procedure's, contains this; in any case")] = ""
    limit: Annotated[int, limit_field(2)] = PAGE_DEFAULT
    after: Annotated[str, after_field(3)] = ""
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class InstanceShown(Reply, frozen=True, kw_only=True):
    """A plugin or component in one process."""

    state: Annotated[str, field(1, "starting, running or stopped")]
    worker: Annotated[str, _WORKER] = ""
    node: Annotated[str, NODE] = ""


class TaskShown(Reply, frozen=True, kw_only=True):
    """A task that runs in one process, as one of its candidates sees it."""

    task: Annotated[str, field(1, "name of the method")]
    state: Annotated[str, field(2, "waiting (not elected), running, restarting (after an error), finished or stopped")]
    failures: Annotated[int, field(3, "how often it has failed in this process")]
    worker: Annotated[str, _WORKER] = ""
    node: Annotated[str, NODE] = ""


class PartShown(Reply, frozen=True, kw_only=True):
    """A plugin or a component."""

    name: Annotated[str, field(1, "a plugin's name, or a component's class")]
    kind: Annotated[str, field(2, "plugin, component, room, or other for in-process clients that belong to none")]
    code: Annotated[str, field(3, "its class, as module:name")] = ""
    procedures: Annotated[tuple[str, ...], field(4, "the names for which it handles calls or pushes", "all")] = ()
    hooks: Annotated[tuple[str, ...], field(5, "the hooks that it defines", "all")] = ()
    tasks: Annotated[tuple[TaskShown, ...], field(6, "its `@singleton` tasks, once for each node", "all")] = ()
    instances: Annotated[tuple[InstanceShown, ...], field(7, "the processes that have it", "all")] = ()
    errors: Annotated[int, field(8, "errors since those processes started", "sum")] = 0
    error_at_ms: Annotated[int, field(9, "when the last error occurred, Unix time in ms; 0: never", "most")] = 0


class ApplicationPage(FromNodes, frozen=True, kw_only=True):
    """A page of plugins and components."""

    parts: Annotated[tuple[PartShown, ...], field(1, "by name", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""

    def finalized(self) -> Self:
        """List each procedure and hook once, although every process has reported it."""
        parts = tuple(
            structs.replace(
                part,
                procedures=tuple(sorted(set(part.procedures))[:PROCEDURES_MAX]),
                hooks=tuple(dict.fromkeys(part.hooks)),
            )
            for part in self.parts
        )
        return structs.replace(self, parts=parts)


class ListErrors(Request, frozen=True, kw_only=True):
    """Request for a page of the application's recent errors."""

    name: Annotated[str, field(1, "only those of this plugin or component; empty: all")] = ""
    tracebacks: Annotated[bool, field(2, "include the tracebacks, which needs the role admin")] = False
    limit: Annotated[int, limit_field(3)] = PAGE_DEFAULT
    after: Annotated[str, after_field(4)] = ""
    node: Annotated[str, NODE_FILTER_FIELD] = ""

    def extra_permission(self) -> Permission | None:
        """Require ``admin`` for tracebacks, which show the application's code."""
        return "admin" if self.tracebacks else None


class ErrorShown(Reply, frozen=True, kw_only=True):
    """An exception and its repeats in one process. Credentials and the secrets in settings are masked."""

    id: Annotated[str, field(1, "identifies the entry")]
    name: Annotated[str, field(2, "the plugin or component")]
    kind: Annotated[str, field(3, _KINDS)]
    source: Annotated[str, field(4, "the procedure, hook, queue or task that failed")]
    message: Annotated[str, field(5, "the exception's type and message")]
    count: Annotated[int, field(6, "how often it has occurred")]
    first_at_ms: Annotated[int, field(7, "when it first occurred, Unix time in ms")]
    at_ms: Annotated[int, field(8, "when it last occurred, Unix time in ms")]
    traceback: Annotated[str, field(9, "its traceback; set only if the request has `tracebacks`")] = ""
    worker: Annotated[str, _WORKER] = ""
    node: Annotated[str, NODE] = ""


class ErrorPage(FromNodes, frozen=True, kw_only=True):
    """A page of errors. Each process remembers the last 50 different ones of each plugin or component."""

    errors: Annotated[tuple[ErrorShown, ...], field(1, "the most recent first", "all")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class ListRunning(Request, frozen=True, kw_only=True):
    """Request for a page of the application's work that has been running for long."""

    name: Annotated[str, field(1, "only that of this plugin or component; empty: all")] = ""
    longer_than_s: Annotated[float, field(2, "only what has been running for at least this long", ge=0)] = LONG_S
    limit: Annotated[int, limit_field(3)] = PAGE_DEFAULT
    after: Annotated[str, after_field(4)] = ""
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class WorkShown(Reply, frozen=True, kw_only=True):
    """A call of the application's code that is waiting, or whose threads are still running."""

    id: Annotated[str, field(1, "identifies the call while it runs, and sorts by its age")]
    name: Annotated[str, field(2, "the plugin or component")]
    kind: Annotated[str, field(3, _KINDS)]
    source: Annotated[str, field(4, "the procedure, hook, queue or task")]
    started_at_ms: Annotated[int, field(5, "when it first waited or started a thread, Unix time in ms")]
    cancelled: Annotated[bool, field(6, "whether it has been cancelled, and has not ended yet")] = False
    threads: Annotated[int, field(7, "how many functions it has given to threads that have not returned")] = 0
    stack: Annotated[str, field(8, "where it and its threads are waiting, the innermost call last")] = ""
    worker: Annotated[str, _WORKER] = ""
    node: Annotated[str, NODE] = ""


class WorkPage(FromNodes, frozen=True, kw_only=True):
    """A page of running work."""

    running: Annotated[tuple[WorkShown, ...], field(1, "the oldest first", "all")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class DescribeApplication(Request, frozen=True, kw_only=True):
    """Request for the description of the plugins' procedures."""


class ApplicationDescribed(Reply, frozen=True, kw_only=True):
    """The description of the procedures that are among the caller's names."""

    openapi: Annotated[Any, field(1, "an OpenAPI 3.1 document, JSON")]


LIST_APPLICATION: Final = Operation(
    name="application.list",
    about="List the plugins and components, with their procedures, hooks and tasks, and where they run.",
    request=ListApplication,
    reply=ApplicationPage,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(rows_field="parts"),
)
LIST_ERRORS: Final = Operation(
    name="application.errors",
    about="List the recent errors of the plugins and components.",
    request=ListErrors,
    reply=ErrorPage,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(rows_field="errors", rank_columns={"": "at_ms"}),
)
LIST_RUNNING: Final = Operation(
    name="application.running",
    about="List the handlers, hooks, jobs and tasks that have been running for long, and where they are waiting.",
    request=ListRunning,
    reply=WorkPage,
    permission="admin",
    is_idempotent=True,
    nodes="all",
    pages=Pages(rows_field="running"),
    only_reads=True,
)
DESCRIBE_APPLICATION: Final = Operation(
    name="application.openapi",
    about="Describe the arguments and results of the plugins' procedures in OpenAPI 3.1.",
    request=DescribeApplication,
    reply=ApplicationDescribed,
    permission="read",
    is_idempotent=True,
)
