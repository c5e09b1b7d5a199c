"""The commands for single jobs. They travel to the queue's leader in frames of kind ``queue``.

op              other keys                           effect
jobs            state, search, search_errors,        lists or counts matching jobs
                only_counts, after, limit
job             offset                               shows a job or dead letter
cancel          offset, key_digest, running          cancels a job
run             offset                               makes a job due
workers         after_worker, limit                  lists the consumers
status          offset, key_digest, version, wait_s  tells the status of the job with this handle
changes         version (an epoch), after, wait_s    lists the idle jobs that may have changed
cancel_tracked  offset, key_digest, running          cancels the job with this handle
cancel_sent     offset, key_digest, running          the same, for an outbox that has no row for the job
cancel_unsent   offset, key_digest, running          the same, for an outbox that is about to drop the job's row
purge_results                                        deletes the records of how tracked jobs have ended

The admin API or ``tracking.requests`` has validated the values. Clients cannot send these commands.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay import errors
from relay.core.queues._job_changes import cancel_job, run_job_now
from relay.core.queues._job_listing import find_jobs, list_workers, load_item, show_job
from relay.core.queues.tracking.followers import LogPosition
from relay.core.queues.tracking.labels import handle_digest_of
from relay.core.queues.tracking.status import Status, TrackedJob, describe_missing
from relay.wire import kinds
from relay.wire.handshake import read, write
from relay.wire.job_tracking import FIRST_TICKET

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

log = Logger()

Result = dict[str, Any]

CHANGES: Final = ("cancel", "cancel_tracked", "cancel_sent", "cancel_unsent", "run")
TICKET_CANCELLATIONS: Final = ("cancel_tracked", "cancel_sent", "cancel_unsent")
TICKET_POLL_S: Final = 0.2
"""How often a request looks for a job whose row is still in an outbox."""
CANCEL_WAIT_S: Final = 1.0
"""How long a cancellation waits for such a job."""
COMMIT_S_MAX: Final = 60.0
"""For this long after a row was written, its transaction is assumed to be open if the job is nowhere to be found."""


class JobCommand(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of a ``queue`` frame with one of these commands."""

    op: str
    offset: int = 0
    key_digest: str | None = None
    state: str = ""
    search: str = ""
    search_errors: bool = False
    after: int = 0
    after_worker: str = ""
    limit: int = 1
    only_counts: bool = False
    running: bool = False
    version: str = ""
    wait_s: float = 0.0


class JobCommands:
    """Runs the commands. The reply to a listing is an empty object if the queue has neither messages nor consumers."""

    def __init__(self, hub: Hub, registry: QueueRegistry) -> None:
        self._hub = hub
        self._registry = registry
        self._ops: dict[str, Callable[[Queue, JobCommand], Awaitable[Result]]] = {
            "jobs": self._find,
            "job": self._show,
            "cancel": self._cancel,
            "cancel_tracked": self._cancel_tracked,
            "cancel_sent": self._cancel_tracked,
            "cancel_unsent": self._cancel_tracked,
            "run": lambda queue, command: run_job_now(queue, command.offset),
            "workers": self._list_workers,
        }

    def handles(self, op: str) -> bool:
        """Return whether ``op`` is one of these commands."""
        return op in ("status", "changes", "purge_results") or op in self._ops

    def execute(self, session: Session, message: Message, name: str) -> None:
        """Start the command in ``message`` on the queue with this stored name, and reply when it has finished."""
        command = read(message, JobCommand)
        Deferred.fromCoroutine(self._run_and_reply(session, message, name, command))

    async def _run_and_reply(self, session: Session, message: Message, name: str, command: JobCommand) -> None:
        try:
            reply = await self.run(session.realm.name, name, command)
        except errors.RelayError as error:
            self._hub.send_error(session, message, error)
        else:
            reply.seq = message.seq
            session.send(reply)

    async def run(self, realm: str, name: str, command: JobCommand) -> Message:
        """Run a command on the queue with this stored name, and return the reply. Raises ``RelayError``."""
        try:
            if command.op == "status":
                return await self._show_status(realm, name, command)
            if command.op in TICKET_CANCELLATIONS and command.offset >= FIRST_TICKET:
                return write(kinds.REPLY, await self._cancel_by_ticket(realm, name, command))
            return write(kinds.REPLY, await self._run(realm, name, command))
        except errors.RelayError:
            raise
        except Exception:  # noqa: BLE001 - logged, and the caller would otherwise wait for ever
            log.failure("the command {op} on queue {queue} has failed", op=command.op, queue=name)
            raise errors.InternalError("the command has failed; see the node's log") from None

    async def _show_status(self, realm: str, name: str, command: JobCommand) -> Message:
        assert command.key_digest
        if command.offset >= FIRST_TICKET:
            return write(kinds.REPLY, (await self._status_by_ticket(realm, name, command)).reply)

        job = TrackedJob(self._registry, realm, name, command.offset, command.key_digest)
        status = await job.next_status(command.version, command.wait_s)
        if status.moved_to:
            renumbered = TrackedJob(self._registry, realm, name, status.moved_to, command.key_digest)
            status = await renumbered.next_status(command.version, command.wait_s)
            status.position = None  # The change log has the new number, and the follower's node knows only the old one.
        reply = write(kinds.REPLY, status.reply)
        if status.position is not None:
            # Nodes of every version pass only the body on to the follower.
            reply.fields = {kinds.EPOCH: status.position.epoch, kinds.OFFSET: status.position.offset}
        return reply

    async def _status_by_ticket(self, realm: str, name: str, command: JobCommand) -> Status:
        assert command.key_digest
        clock = self._hub.clock
        deadline_s = clock.seconds() + command.wait_s
        unsent = describe_missing(may_arrive=True)
        wait_s = command.wait_s if command.version == unsent.reply["version"] else 0.0
        number, may_arrive = await self._wait_for_job(realm, name, command, wait_s)
        if not number:
            return describe_missing(may_arrive=may_arrive)
        job = TrackedJob(self._registry, realm, name, number, command.key_digest)
        return await job.next_status(command.version, max(0.0, deadline_s - clock.seconds()))

    async def _wait_for_job(self, realm: str, name: str, command: JobCommand, wait_s: float) -> tuple[int, bool]:
        """Return the number of the job with a ticket, or else 0 and whether an outbox may still send it."""
        assert command.key_digest
        tickets = self._registry.tickets
        clock = self._hub.clock
        deadline_s = clock.seconds() + wait_s
        number = await tickets.find(realm, name, command.key_digest)

        age_ms = self._registry.now_ms() - (command.offset - FIRST_TICKET)
        if not number and age_ms > COMMIT_S_MAX * 1000:
            has_no_row = await self._hub.outbox_progress.confirm_no_row(realm, command.key_digest)
            number = await tickets.find(realm, name, command.key_digest)  # The row may just have been sent.
            if has_no_row:
                return number, False

        while not number and clock.seconds() < deadline_s:
            await self._hub.wheel.sleep(min(TICKET_POLL_S, deadline_s - clock.seconds()))
            number = await tickets.find(realm, name, command.key_digest)
        return number, True

    async def _cancel_by_ticket(self, realm: str, name: str, command: JobCommand) -> Result:
        assert command.key_digest
        if command.op == "cancel_tracked":
            number, may_arrive = await self._wait_for_job(realm, name, command, CANCEL_WAIT_S)
            if not number and may_arrive:
                raise errors.Unavailable(
                    "the job has not left its outbox yet; try again later, or cancel it with Outbox.cancel_job"
                )
        else:
            number = await self._registry.tickets.find(realm, name, command.key_digest)

        if not number and command.op == "cancel_unsent":
            await self._registry.tickets.record_cancellation(realm, name, command.offset, command.key_digest)
            return {"outcome": "cancelled"}
        if not 0 < number < FIRST_TICKET:
            return {"outcome": "gone"}
        return await self._run(realm, name, msgspec.structs.replace(command, offset=number))

    async def _run(self, realm: str, name: str, command: JobCommand) -> Result:
        if command.op == "changes":
            return await self._list_changes(realm, name, command)
        if command.op == "purge_results":
            return {"removed": await self._registry.job_ends.purge(realm, name)}

        queue = self._registry.find(realm, name)
        result = {} if queue is None else await self._ops[command.op](queue, command)
        if command.op not in CHANGES or result.get("outcome", "gone") != "gone":
            return result
        if self._registry.freshness is not None:
            # A leader that has been replaced lacks the jobs that were enqueued since.
            await self._registry.freshness.confirm(realm, name)
        return {"outcome": "gone"}

    async def _list_changes(self, realm: str, name: str, command: JobCommand) -> Result:
        followers = self._registry.followers
        after = LogPosition(command.version, command.after)
        await followers.wait_for_changes(realm, name, after, command.wait_s)
        if self._registry.freshness is not None:
            # The reply vouches for all jobs that it does not name, and a replaced leader hears of no change.
            await self._registry.freshness.confirm(realm, name)
        return {"offsets": followers.list_changes(realm, name, after)}

    async def _cancel(self, queue: Queue, command: JobCommand) -> Result:
        return await cancel_job(queue, command.offset, command.key_digest, running=command.running)

    async def _cancel_tracked(self, queue: Queue, command: JobCommand) -> Result:
        # Anybody can make up a handle, so it is checked before the job is withheld, which holds up the queue.
        assert command.key_digest
        number = command.offset
        if not await _has_tracked_job(queue, number, command.key_digest):
            end = await self._registry.job_ends.find(queue.realm, queue.name, number, command.key_digest)
            if end is None or not end.moved_to or not await _has_tracked_job(queue, end.moved_to, command.key_digest):
                return {"outcome": "gone"}
            number = end.moved_to
        return await cancel_job(queue, number, running=command.running)

    async def _find(self, queue: Queue, command: JobCommand) -> Result:
        limits = self._hub.config.queue_limits
        return await find_jobs(
            queue,
            self._hub.undo_filters,
            state=command.state,
            search=command.search,
            search_errors=command.search_errors,
            only_counts=command.only_counts,
            after=command.after,
            limit=min(command.limit, limits.peek_max),
            bytes_max=limits.peek_bytes_max,
        )

    async def _show(self, queue: Queue, command: JobCommand) -> Result:
        return await show_job(queue, command.offset, self._hub.undo_filters) or {}

    async def _list_workers(self, queue: Queue, command: JobCommand) -> Result:
        return list_workers(queue, command.after_worker, command.limit)


async def _has_tracked_job(queue: Queue, number: int, digest: str) -> bool:
    job = queue.find_entry(number) or await load_item(queue, number)
    return job is not None and handle_digest_of(queue.name, job.frame) == digest
