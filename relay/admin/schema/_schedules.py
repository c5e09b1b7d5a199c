"""Schema of ``schedule.list``, which shows the recurring jobs."""

from __future__ import annotations

from typing import Annotated, Final

from relay.admin.schema.base import (
    NODE_FILTER_FIELD,
    NODES,
    PAGE_DEFAULT,
    InRealmFromNodes,
    Operation,
    Pages,
    Reply,
    Request,
    after_field,
    field,
    limit_field,
)


class ListSchedules(Request, frozen=True, kw_only=True):
    """Request for a page of the schedules."""

    search: Annotated[str, field(1, "only schedules whose name or queue contains this; case does not matter")] = ""
    after: Annotated[str, after_field(2)] = ""
    limit: Annotated[int, limit_field(3)] = PAGE_DEFAULT
    node: Annotated[str, NODE_FILTER_FIELD] = ""


class ScheduleShown(Reply, frozen=True, kw_only=True):
    """A recurring job."""

    schedule: Annotated[str, field(1, "name of the schedule")]
    queue: Annotated[str, field(2, "the queue to which it adds a job")]
    cron: Annotated[str, field(3, "its cron expression")]
    timezone: Annotated[str, field(4, "the time zone of that expression")]
    run_at_ms: Annotated[int, field(5, "time of the next run, Unix time in ms; 0: never", "least")]
    nodes: Annotated[tuple[str, ...], NODES] = ()


class SchedulePage(InRealmFromNodes, frozen=True, kw_only=True):
    """A page of schedules."""

    schedules: Annotated[tuple[ScheduleShown, ...], field(1, "in the order of their names", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


LIST_SCHEDULES: Final = Operation(
    name="schedule.list",
    about="List the schedules with their next run.",
    request=ListSchedules,
    reply=SchedulePage,
    permission="read",
    is_idempotent=True,
    nodes="primaries",
    pages=Pages(rows_field="schedules"),
)
