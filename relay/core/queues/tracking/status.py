"""Works out the status of a tracked job. This runs on the queue's leader.

    the window ─▶ the waiting jobs ─▶ the dead letters ─▶ the end log ─▶ gone

A job moves through these places in the order in which they are searched, so the search cannot miss one that moves
meanwhile. The exception is a dead letter that is requeued, which is one reason why a fruitless search is repeated.

A status has neither the job's body nor its errors, because a follower may be any browser. Of a dead letter, it has
only the message that its handler has made public.
"""

from __future__ import annotations

import math
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

import attrs
from msgspec import Raw

from relay import errors
from relay.core.queues._job_listing import holder_of, load_item, refunds_of, state_of
from relay.core.queues.tracking.ends import JobEnd
from relay.core.queues.tracking.labels import handle_digest_of
from relay.core.queues.tracking.messages import message_of
from relay.core.queues.window import CANCELLED_MARK, LEASED, OVERHEAD_BYTES
from relay.wire.job_tracking import FINAL_STATES, WAIT_S_MAX

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry
    from relay.core.queues.tracking.followers import LogPosition
    from relay.interfaces.records import QueueItem

EXPIRY_MARGIN_MS: Final = 1000
"""For this long before a job expires, every request reads it, because the store's clock decides when it is gone."""
BACKLOG_MIN: Final = 100
"""In a queue with this many jobs, one that has not started is taken for idle at once, which saves a second read."""


@attrs.define
class Status:
    """What a search has found out about a job.

    Attributes:
        reply: What a follower is told.
        changes_at_ms: When the job becomes due or expires.
        steady_until_ms: Before this time, the status cannot change without a call to ``Followers.notify``. It is 0 for
            the short-lived states in which it can, such as that of a job whose lease has expired.
        is_in_backlog: Whether the job has not started, and its queue is long.
        position: If the job has been marked as idle, the place in the change log after which its next change will be.
        job_bytes: The size of a cancelled job that is still stored.
        moved_to: The job's new number if a move has changed it, and otherwise 0.
    """

    reply: dict[str, Any]
    changes_at_ms: float = math.inf
    steady_until_ms: float = 0
    is_in_backlog: bool = False
    position: LogPosition | None = None
    job_bytes: int = 0
    moved_to: int = 0


@attrs.frozen
class TrackedJob:
    """The job that a handle names. A job whose handle has another ``digest`` counts as missing."""

    registry: QueueRegistry
    realm: str
    name: str
    number: int
    digest: str

    async def next_status(self, known_version: str, wait_s: float) -> Status:
        """Return the status as soon as it differs from a known one, or after ``wait_s``. Raises ``RelayError``."""
        registry = self.registry
        deadline_s = registry.clock.seconds() + wait_s
        while True:
            remaining_s = max(0.0, deadline_s - registry.clock.seconds())
            # Watching begins before the read, so that a change during the read is not missed.
            with registry.followers.watching(self.realm, self.name, self.number) as watch:
                status = await self._read_status()
                is_news = status.reply["version"] != known_version or status.reply["state"] in FINAL_STATES
                if is_news and not status.is_in_backlog:
                    return status
                should_wait = remaining_s > 0 and not is_news
                if should_wait:
                    timeout_s = min(deadline_s - registry.clock.seconds(), self._seconds_until(status.changes_at_ms))
                    await watch.wait(timeout_s)
                    if not watch.has_changed and registry.freshness is not None:
                        await registry.freshness.confirm(self.realm, self.name)

                steady_s = 0.0 if watch.has_changed else self._seconds_until(status.steady_until_ms)
                if steady_s > 0:
                    status.position = registry.followers.mark_idle(self.realm, self.name, self.number, steady_s)
                if steady_s > 0 or not should_wait:
                    return status

    def _seconds_until(self, time_ms: float) -> float:
        return (time_ms - self.registry.now_ms()) / 1000

    def _find_recent_end(self) -> JobEnd | None:
        now_ms = self.registry.now_ms()
        return self.registry.job_ends.recent.find(self.realm, self.name, self.number, self.digest, now_ms)

    async def _read_status(self) -> Status:
        freshness = self.registry.freshness
        end = self._find_recent_end()
        if end is not None:
            if freshness is not None:
                await freshness.confirm(self.realm, self.name)  # A successor may have purged the results.
            return _describe(end.state, end.deliveries, result=end.result)

        queue = self._find_queue()
        if freshness is None or queue is None or freshness.check(queue):
            status = await self._search()
            if status is not None:
                return status

        if freshness is not None:
            # A leader that has been replaced lacks the jobs that were enqueued or have ended since.
            await freshness.confirm(self.realm, self.name)
        return await self._search() or _describe("gone")

    def _find_queue(self) -> Queue | None:
        """Return the queue, or None if it has no jobs. Raises ``Unavailable`` if this node cannot know."""
        freshness = self.registry.freshness
        if freshness is not None and not freshness.leads(self.realm, self.name):
            raise errors.Unavailable("another node leads the queue now")
        queue = self.registry.find(self.realm, self.name)
        if queue is not None and queue.is_awaiting_claims:
            raise errors.Unavailable("the queue has a new leader, which does not know yet which jobs are running")
        return queue

    async def _search(self) -> Status | None:
        queue = self._find_queue()
        if queue is not None:
            status = await self._search_queue(queue)
            if status is not None:
                return status
            await self._wait_for_cancellation(queue)

        end = await self._find_end()
        if end is None:
            return None
        status = _describe(end.state, end.deliveries, result=end.result)
        status.moved_to = end.moved_to
        return status

    async def _find_end(self) -> JobEnd | None:
        return await self.registry.job_ends.find(self.realm, self.name, self.number, self.digest)

    async def _search_queue(self, queue: Queue) -> Status | None:
        """Describe the job if it is still in its queue, or among the dead letters."""
        if self.registry.freshness is None:
            return self._search_window(queue) or await self._search_store(queue)

        # In a shared queue, a consumer that was out of reach can still claim a cancelled job, and complete it.
        with self.registry.followers.watching(self.realm, self.name, self.number) as watch:
            status = self._search_window(queue) or await self._search_store(queue)
            if status is None or status.reply["state"] not in ("stopping", "cancelled", "dead"):
                return status
            end = await self._find_end()
        if end is not None and end.is_irrevocable:
            return _describe("cancelled", end.deliveries)
        if status.reply["state"] != "cancelled":
            return status

        deliveries = status.reply["deliveries"]
        if not watch.has_changed:
            queue.note_cancelled(self.number)
            end = JobEnd(self.number, self.digest, "cancelled", deliveries, is_confirmed=True)
            await self.registry.job_ends.declare_cancelled(queue, end, status.job_bytes)
            end = await self._find_end()  # The record is overruled if this node has been replaced meanwhile.
        return _describe("cancelled" if end is not None and end.is_irrevocable else "stopping", deliveries)

    def _search_window(self, queue: Queue) -> Status | None:
        """Describe the job if it is running. The store would hide one that has expired since it started."""
        entry = queue.find_entry(self.number)
        if entry is None or holder_of(queue, self.number) is None or not self._is_mine(entry.frame):
            return None
        state = "stopping" if entry.is_cancelled else "running"
        status = _describe(state, entry.all_deliveries, progress=entry.progress)
        if entry.state == LEASED and not entry.is_cancelled:
            status.steady_until_ms = math.inf
        return status

    async def _search_store(self, queue: Queue) -> Status | None:
        item = await load_item(queue, self.number)
        status = self._search_window(queue)  # The job may have been delivered during the read.
        if status is not None:
            return status

        if item is None:
            item = await load_item(queue, self.number, is_dead=True)
            if item is None or not self._is_mine(item.frame):
                return None
            return _describe("dead", item.deliveries, message=message_of(item.reason))
        if not self._is_mine(item.frame):
            return None
        if item.last_error != CANCELLED_MARK:
            return _describe_stored(queue, item, self.registry.now_ms())

        # The job stays for a while to block its ordering key, but only a consumer's late claim can still complete it.
        takeover = queue.takeover
        is_new_leader = takeover is not None and self.registry.clock.seconds() - takeover.at_s < queue.rule.lease_s
        may_be_claimed = is_new_leader or holder_of(queue, self.number) is not None
        status = _describe("stopping" if may_be_claimed else "cancelled", item.deliveries)
        status.job_bytes = len(item.frame) + OVERHEAD_BYTES
        return status

    async def _wait_for_cancellation(self, queue: Queue) -> None:
        """Wait while the job may have been deleted by a cancellation that has not been recorded yet."""
        if self.number not in (queue.withheld or ()):
            return
        with self.registry.followers.watching(self.realm, self.name, self.number) as watch:
            await watch.wait(WAIT_S_MAX)
        if self.number in (queue.withheld or ()):
            raise errors.Unavailable(f"another request is changing job {self.number}; try again")

    def _is_mine(self, frame: bytes) -> bool:
        return handle_digest_of(self.name, frame) == self.digest


def describe_missing(*, may_arrive: bool) -> Status:
    """Return the status of a job that its queue does not have."""
    return _describe("waiting" if may_arrive else "gone")


def _describe_stored(queue: Queue, item: QueueItem, now_ms: int) -> Status:
    state = state_of(queue, item, now_ms)
    status = _describe(state, item.deliveries + refunds_of(item))
    if state != "running":
        due_ms = item.due_ms if item.due_ms > now_ms else math.inf
        expires_ms = item.expires_ms or math.inf
        status.changes_at_ms = min(due_ms, expires_ms) if expires_ms > now_ms else due_ms
        status.steady_until_ms = min(due_ms, expires_ms - EXPIRY_MARGIN_MS)
        status.is_in_backlog = queue.waiting >= BACKLOG_MIN
    return status


def _describe(state: str, deliveries: int = 0, progress: bytes = b"", result: bytes = b"", message: str = "") -> Status:
    # The version depends only on the content, so it means the same to every leader.
    version = blake2b(b"%b %d %b" % (state.encode(), deliveries, progress), digest_size=8).hexdigest()
    reply: dict[str, Any] = {"state": state, "deliveries": deliveries, "version": version}
    if progress:
        reply["progress"] = Raw(progress)
    if result:
        reply["result"] = Raw(result)
    if message:
        reply["message"] = message
    return Status(reply)
