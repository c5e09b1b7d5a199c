"""The admin operation that lists the recurring jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.internet.task import deferLater

from relay.admin.pagination import name_filter, select_page
from relay.admin.schema._schedules import LIST_SCHEDULES, ListSchedules, SchedulePage, ScheduleShown
from relay.core.authorization import is_allowed
from relay.core.queues.cron_times import CronTimes

if TYPE_CHECKING:
    from relay.admin.dispatcher import AdminDispatcher, Caller
    from relay.config.schedules import Schedule
    from relay.core.hub import Hub

ROWS_PER_TURN: Final = 50
"""The number of cron expressions that are evaluated before other clients get a turn."""


class ScheduleOperations:
    """Handles ``schedule.list``. A caller sees the schedules of the queues that it may manage."""

    def __init__(self, dispatcher: AdminDispatcher, hub: Hub) -> None:
        self._hub = hub
        dispatcher.register(LIST_SCHEDULES, self._list)

    async def _list(self, request: ListSchedules, caller: Caller) -> SchedulePage:
        hub = self._hub
        realm = caller.realm
        schedules = {schedule.name: schedule for schedule in hub.config.schedules if schedule.realm == realm}
        contains_search = name_filter("", request.search)

        def is_listed(name: str) -> bool:
            queue = schedules[name].queue
            is_match = contains_search(name) or contains_search(queue)
            return is_match and is_allowed(caller.name_permissions, "manage", "queue", queue)

        names, next_cursor = await select_page(hub.clock, schedules, is_listed, request.after, request.limit)
        rows: list[ScheduleShown] = []
        for name in names:
            if rows and len(rows) % ROWS_PER_TURN == 0:
                await deferLater(hub.clock, 0)
            rows.append(_describe(schedules[name], hub.clock_watch.now()))
        return SchedulePage(schedules=tuple(rows), next=next_cursor)


def _describe(schedule: Schedule, now_s: float) -> ScheduleShown:
    next_run_s = CronTimes(schedule.cron, schedule.timezone).next(now_s) or 0
    return ScheduleShown(
        schedule=schedule.name,
        queue=schedule.queue,
        cron=schedule.cron,
        timezone=schedule.timezone,
        run_at_ms=int(next_run_s * 1000),
    )
