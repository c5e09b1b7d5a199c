"""Admin operations on single jobs and on a queue's workers. They wrap ``relay.core.queues._job_commands``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay.admin.handlers.procedures import UNNAMED_PLUGIN
from relay.admin.handlers.queues import describe_queued, run_queue_command
from relay.admin.schema import _jobs as schema
from relay.admin.schema._jobs import (
    AskJobStatus,
    AskNextRealm,
    CancelTrackedJob,
    FindJobs,
    JobAdvanced,
    JobCancelled,
    JobPage,
    JobSeen,
    JobStatusShown,
    ListWorkers,
    NextRealm,
    OneJob,
    OneTrackedJob,
    WithdrawJob,
    WorkerPage,
)
from relay.admin.schema.queues import PURGE_RESULTS, MessagesChanged, OneQueue
from relay.core.authorization import require
from relay.errors import Denied, NotFound
from relay.wire.job_tracking import HANDLE_REQUESTS, JobHandle, key_digest

if TYPE_CHECKING:
    from relay.admin.dispatcher import AdminDispatcher, Caller
    from relay.admin.handlers.router_requests import RouterRequester
    from relay.core.queues.queues import Queues

GONE: Final = {"outcome": "gone"}


class JobOperations:
    """Handles the operations for single jobs and workers."""

    def __init__(self, dispatcher: AdminDispatcher, queues: Queues, requester: RouterRequester) -> None:
        self._queues = queues
        self._requester = requester
        dispatcher.register(schema.FIND_JOBS, self._find)
        dispatcher.register(schema.SHOW_JOB, self._show)
        dispatcher.register(schema.CANCEL_JOB, self._cancel)
        dispatcher.register(schema.WITHDRAW_JOB, self._withdraw)
        dispatcher.register(schema.JOB_STATUS, self._show_status)
        dispatcher.register(schema.CANCEL_TRACKED_JOB, self._cancel_tracked)
        dispatcher.register(schema.RUN_JOB, self._run_now)
        dispatcher.register(schema.LIST_WORKERS, self._list_workers)
        dispatcher.register(schema.NEXT_REALM, self._find_next_realm)
        dispatcher.register(PURGE_RESULTS, self._purge_results)

    async def _find(self, request: FindJobs, caller: Caller) -> JobPage:
        filters = {"state": request.state, "search": request.search, "search_errors": request.search_errors}
        page = await self._ask_leader(
            caller,
            request.queue,
            "jobs",
            after=request.after,
            limit=request.limit,
            only_counts=request.only_counts,
            **filters,
        )
        if not page:
            return JobPage(jobs=())
        jobs = tuple(describe_queued(job, caller) for job in page["jobs"])
        return JobPage(jobs=jobs, next=page["next"], examined=page["examined"], counts=page.get("counts", {}))

    async def _show(self, request: OneJob, caller: Caller) -> JobSeen:
        job = await self._ask_leader(caller, request.queue, "job", offset=request.offset)
        if not job:
            raise NotFound(
                f"queue {request.queue} has no job {request.offset}; it may have finished, expired or been cancelled"
            )
        return JobSeen(job=describe_queued(job, caller))

    async def _cancel(self, request: OneJob, caller: Caller) -> JobCancelled:
        self._queues.check_cancellation_target(request.node)
        result = await self._ask_leader(caller, request.queue, "cancel", offset=request.offset, running=request.running)
        return msgspec.convert(result or GONE, JobCancelled)

    async def _withdraw(self, request: WithdrawJob, caller: Caller) -> JobCancelled:
        self._queues.check_cancellation_target(request.node)
        digest = key_digest(request.cancel_key)
        result = await self._ask_leader(
            caller, request.queue, "cancel", offset=request.offset, key_digest=digest, running=request.running
        )
        return msgspec.convert(result or GONE, JobCancelled)

    async def _show_status(self, request: AskJobStatus, caller: Caller) -> JobStatusShown:
        return msgspec.convert(await self._present_handle(caller, "status", request), JobStatusShown)

    async def _cancel_tracked(self, request: CancelTrackedJob, caller: Caller) -> JobCancelled:
        return msgspec.convert(await self._present_handle(caller, "cancel", request), JobCancelled)

    async def _present_handle(self, caller: Caller, op: str, request: OneTrackedJob) -> dict[str, Any]:
        # A key's ``names`` limit every operation, even if it has got hold of a handle for another queue.
        require(caller.name_permissions, "manage", "queue", JobHandle.parse(request.handle).queue)
        command = {"op": op, **msgspec.structs.asdict(request)}
        del command["realm"]
        return await run_queue_command(self._requester, self._queues, caller, HANDLE_REQUESTS, command)

    async def _run_now(self, request: OneJob, caller: Caller) -> JobAdvanced:
        result = await self._ask_leader(caller, request.queue, "run", offset=request.offset)
        return msgspec.convert(result or GONE, JobAdvanced)

    async def _find_next_realm(self, request: AskNextRealm, caller: Caller) -> NextRealm:
        if caller.realm or caller.reach != "all":
            raise Denied('this covers all realms; use a key with `realm: "*"` (api.keys), and name no single realm')
        require(caller.name_permissions, "manage", "queue", request.queue)
        ready_realms = self._queues.registry.ready_realms
        if request.busy:
            ready_realms.keep_line(request.queue)
            return NextRealm()
        return NextRealm(ready_realm=await ready_realms.take_next(request.queue, request.wait_s))

    async def _list_workers(self, request: ListWorkers, caller: Caller) -> WorkerPage:
        page = await self._ask_leader(caller, request.queue, "workers", after_worker=request.after, limit=request.limit)
        if not caller.is_node_wide:
            for worker in page.get("workers", ()):
                if "plugin" in worker:
                    worker["plugin"] = UNNAMED_PLUGIN
        return msgspec.convert(page, WorkerPage)

    async def _purge_results(self, request: OneQueue, caller: Caller) -> MessagesChanged:
        result = await self._ask_leader(caller, request.queue, "purge_results")
        return MessagesChanged(messages=result["removed"])

    async def _ask_leader(self, caller: Caller, queue: str, op: str, **arguments: Any) -> dict[str, Any]:
        return await run_queue_command(self._requester, self._queues, caller, queue, {"op": op, **arguments})
