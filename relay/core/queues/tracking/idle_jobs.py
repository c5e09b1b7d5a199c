"""Holds the requests about idle jobs on the follower's own node, where they cost neither a read nor a message each.

    followers ── status ─▶ parked here ── one ``changes`` request for the queue ─▶ the leader's change log
                               ├─ the job is not in the log, and the wait is over ─▶ the previous reply again
                               └─ the job is in the log, or the log is lost ───────▶ forwarded like any request

Followers still ask every few seconds, so their access is checked as often, and they notice if this node freezes.

Invariant:
    Only a reply of the leader ends a parked request's wait, and never a timer of this node. A leader that is frozen or
    cut off therefore leaves a parked request unanswered, just like a forwarded one.
"""

from __future__ import annotations

import heapq
from collections.abc import Hashable
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Final

import attrs

from relay.core.queues.tracking.followers import LogPosition
from relay.util.timer_wheel import TimerCall, TimerWheel

if TYPE_CHECKING:
    from relay.core.sessions.session import Session
    from relay.wire.job_tracking import JobHandle
    from relay.wire.message import Message

BYTES_MAX: Final = 64 * 1024 * 1024
"""The most memory for idle jobs. The requests about further ones are forwarded."""
JOB_OVERHEAD_BYTES: Final = 1024
UNUSED_S: Final = 10.0
"""How long a queue's idle jobs are remembered while no request is parked."""


@attrs.define(eq=False)
class ParkedRequest:
    """A request that waits on this node until ``deadline_s``. It counts towards the shares of a client and a user."""

    session: Session
    message: Message
    deadline_s: float
    client: Hashable
    user: Hashable


@attrs.define(eq=False)
class IdleJob:
    """The leader's last reply to a handle, and the requests that wait for a different one."""

    handle: str
    version: str
    reply_body: bytes
    requests: dict[ParkedRequest, None] = attrs.Factory(dict)

    @property
    def size(self) -> int:
        """The memory that the job is charged with."""
        return JOB_OVERHEAD_BYTES + len(self.reply_body)


class IdleQueue:
    """The idle jobs of one change log. None of them had changed up to ``position``.

    Attributes:
        next_reply_s: When the leader is to answer the pending request for changes, or None if there is none.
    """

    def __init__(self, realm: str, name: str, position: LogPosition, expiry: TimerCall) -> None:
        self.realm = realm
        self.name = name
        self.position = position
        self.expiry = expiry
        self.jobs: dict[int, IdleJob] = {}
        self.next_reply_s: float | None = None
        self._deadlines: list[tuple[float, int, IdleJob, ParkedRequest]] = []
        self._serials = count()

    def park(self, job: IdleJob, request: ParkedRequest) -> None:
        """Add a request about one of the queue's jobs."""
        job.requests[request] = None
        heapq.heappush(self._deadlines, (request.deadline_s, next(self._serials), job, request))

    def first_request(self) -> ParkedRequest | None:
        """Return the parked request with the earliest deadline, if there is any."""
        while self._deadlines:
            _, _, job, request = self._deadlines[0]
            if request in job.requests:
                return request
            heapq.heappop(self._deadlines)
        return None

    def pop_due(self, until_s: float) -> list[tuple[IdleJob, ParkedRequest]]:
        """Remove and return the requests whose deadline is no later than ``until_s``."""
        due = []
        while self._deadlines and self._deadlines[0][0] <= until_s:
            _, _, job, request = heapq.heappop(self._deadlines)
            if request in job.requests:
                del job.requests[request]
                due.append((job, request))
        return due


class IdleJobs:
    """The idle jobs that are followed through this process."""

    def __init__(self, wheel: TimerWheel) -> None:
        self._wheel = wheel
        self._queues: dict[str, IdleQueue] = {}  # by epoch
        self._by_handle: dict[tuple[str, str], tuple[IdleQueue, IdleJob]] = {}
        self.bytes = 0

    def find(self, realm: str, handle: str) -> tuple[IdleQueue, IdleJob] | None:
        """Return an idle job and its queue, if the leader has accepted exactly this handle in this realm."""
        return self._by_handle.get((realm, handle))

    def remember(self, realm: str, handle: JobHandle, job: IdleJob, position: LogPosition) -> None:
        """Add a job whose next change will be logged after ``position``, if there is room."""
        if (realm, job.handle) in self._by_handle or self.bytes + job.size > BYTES_MAX:
            return
        queue = self._queues.get(position.epoch)
        if queue is None:
            expiry = TimerCall(partial(self._expire, position.epoch))
            queue = self._queues[position.epoch] = IdleQueue(realm, handle.queue, position, expiry)
            self.expire_later(queue)
        elif position.offset < queue.position.offset:
            return  # The job may have been among the changes that have overtaken this reply.

        queue.jobs[handle.offset] = job
        self._by_handle[realm, job.handle] = queue, job
        self.bytes += job.size

    def apply_changes(self, queue: IdleQueue, numbers: list[int] | None) -> list[ParkedRequest]:
        """Forget the jobs with these numbers, or the whole queue for None. Return the requests about them."""
        if numbers is None:
            numbers = list(queue.jobs)
            queue.expiry.cancel()
            del self._queues[queue.position.epoch]
        else:
            queue.position = LogPosition(queue.position.epoch, queue.position.offset + len(numbers))

        requests: list[ParkedRequest] = []
        for number in numbers:
            job = queue.jobs.pop(number, None)
            if job is not None:
                del self._by_handle[queue.realm, job.handle]
                self.bytes -= job.size
                requests += job.requests
                job.requests.clear()
        return requests

    def expire_later(self, queue: IdleQueue) -> None:
        """Forget a queue without parked requests after ``UNUSED_S``, unless its ``expiry`` is cancelled."""
        if self._queues.get(queue.position.epoch) is queue:
            self._wheel.add(queue.expiry, UNUSED_S)

    def _expire(self, epoch: str) -> None:
        self.apply_changes(self._queues[epoch], None)
