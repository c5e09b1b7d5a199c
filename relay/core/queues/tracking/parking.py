"""Parks the requests about idle jobs, and asks the leaders for changes on their behalf. See ``idle_jobs``."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred

from relay import errors
from relay.core.queues._job_commands import JobCommand
from relay.core.queues.tracking.forwarding import WAITING_LOAD_MAX, Forwarder, RequestCounts, owners_of
from relay.core.queues.tracking.idle_jobs import IdleJobs, IdleQueue, ParkedRequest
from relay.util.timer_wheel import TimerCall
from relay.wire import kinds
from relay.wire.handshake import read
from relay.wire.job_tracking import POLL_S
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

LIMIT_FACTOR: Final = 2.5
"""The most parked requests, as a multiple of ``queue_limits.pending_max``."""
BODY_BYTES_MAX: Final = 1024
"""The largest request that is parked. A follower's is smaller, unless it is padded."""
EARLY_S: Final = 0.2
"""How much earlier than asked a wait may end, so that one reply of the leader ends many."""
RESUMED_PER_TICK: Final = 250
RESUMING_LOAD_MAX: Final = 0.75


class _Changes(msgspec.Struct):
    """The reply to the command ``changes``."""

    offsets: list[int] | None


class Parking:
    """The parked requests of one process. ``resume`` forwards a request whose job may have changed."""

    def __init__(self, hub: Hub, forwarder: Forwarder, resume: Callable[[ParkedRequest], None]) -> None:
        self._hub = hub
        self._forwarder = forwarder
        self._resume = resume
        self.jobs = IdleJobs(hub.wheel)
        self.counts = RequestCounts(hub, LIMIT_FACTOR)
        self._woken: deque[ParkedRequest] = deque()
        self._resume_timer = TimerCall(self._resume_woken)

    def try_park(self, session: Session, message: Message, handle: str, version: str, wait_s: float) -> bool:
        """Take over a request for a status, or return False if it has to be forwarded."""
        found = self.jobs.find(session.realm.name, handle)
        # A very short wait could be ended by a reply that had left the leader before the request arrived.
        if found is None or wait_s < POLL_S or len(message.body) > BODY_BYTES_MAX:
            return False
        queue, job = found
        client, user = owners_of(session)
        if version != job.version or self.counts.load_of(client, user) >= 1:
            return False

        deadline_s = self._hub.clock.seconds() + wait_s
        if queue.next_reply_s is None:
            if self._forwarder.counts.load_of(client, user) >= WAITING_LOAD_MAX:
                return False
        elif deadline_s < queue.next_reply_s:
            return False

        self.counts.add(client, user)
        queue.park(job, ParkedRequest(session, message, deadline_s, client, user))
        if queue.next_reply_s is None:
            Deferred.fromCoroutine(self._serve_queue(queue))
        return True

    async def _serve_queue(self, queue: IdleQueue) -> None:
        """Ask for a queue's changes for as long as it has parked requests."""
        queue.expiry.cancel()
        while (first := queue.first_request()) is not None:
            queue.next_reply_s = first.deadline_s
            try:
                numbers = await self._ask_for_changes(queue, first)
            except errors.RelayError as error:
                for request in self.jobs.apply_changes(queue, None):
                    self.counts.remove(request.client, request.user)
                    self._hub.send_error(request.session, request.message, error)
            else:
                self._woken += self.jobs.apply_changes(queue, numbers)
                self._answer_unchanged(queue)
                self._resume_woken()
        queue.next_reply_s = None
        self.jobs.expire_later(queue)

    async def _ask_for_changes(self, queue: IdleQueue, first: ParkedRequest) -> list[int] | None:
        """Return the numbers of the jobs that may have changed, or None for all. Raises ``RelayError``."""
        wait_s = max(0.0, first.deadline_s - self._hub.clock.seconds())
        command = JobCommand(op="changes", version=queue.position.epoch, after=queue.position.offset, wait_s=wait_s)
        reply = await self._forwarder.ask_leader(first.client, first.user, queue.realm, queue.name, command)
        return read(reply, _Changes).offsets

    def _answer_unchanged(self, queue: IdleQueue) -> None:
        for job, request in queue.pop_due(self._hub.clock.seconds() + EARLY_S):
            self.counts.remove(request.client, request.user)
            seq = request.message.seq
            if seq:
                request.session.send(Message(kinds.REPLY, body=job.reply_body, codec=kinds.JSON, seq=seq))

    def _resume_woken(self) -> None:
        """Forward some of the woken requests. A purge or a new leader can wake more than may be pending at once."""
        forwarded = self._forwarder.counts
        for _ in range(RESUMED_PER_TICK):
            if not self._woken or forwarded.total >= RESUMING_LOAD_MAX * forwarded.limit:
                break
            request = self._woken.popleft()
            self.counts.remove(request.client, request.user)
            self._resume(request)
        if self._woken and self._resume_timer.bucket is None:
            self._hub.wheel.add(self._resume_timer, 0)
