"""Finds the jobs whose handles have a ticket instead of a number, because an outbox made them. This runs on the leader.

Nothing is stored for such a job. When a ticket is presented, the leader reads the queue and its end log, and indexes
the tracked jobs by the digests of their handles. Later requests read only what has been added since. An index takes 16
bytes for each job, and is dropped after a while, so that it does not keep the jobs that have expired.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred, DeferredLock
from twisted.internet.task import deferLater

from relay import errors
from relay.core.queues.reads import read_items
from relay.core.queues.tracking.ends import PAGE_RECORDS, JobEnd, end_log_of
from relay.core.queues.tracking.labels import handle_digest_of
from relay.interfaces.records import QueueItem, is_end
from relay.util.timer_wheel import TimerCall
from relay.wire.job_tracking import FIRST_TICKET

if TYPE_CHECKING:
    from relay.core.queues.registry import QueueRegistry

LIFETIME_S: Final = 600.0
"""How often all indexes are dropped."""

_PREFIX_BYTES: Final = 8
_ENTRY: Final = struct.Struct(f"<{_PREFIX_BYTES}sq")
"""A hash of the digest of a job's handle, and the job's number. Whoever uses the number compares the whole digest."""


class _Index:
    """The tracked jobs of one queue, up to the job ``last_job`` and the record ``last_end`` of its end log.

    Attributes:
        cancelled_tickets: The tickets of the jobs that were cancelled in their outbox, by digest.
    """

    def __init__(self) -> None:
        self.entries = bytearray()
        self.cancelled_tickets: dict[str, int] = {}
        self.last_job = 0
        self.last_end = 0
        self.reading = DeferredLock()
        self.passes_started = 0
        self.last_complete_pass = 0

    def add(self, digest: str, number: int) -> None:
        if number >= FIRST_TICKET:
            self.cancelled_tickets[digest] = number
        elif digest:
            self.entries += _ENTRY.pack(_prefix_of(digest), number)

    def find(self, digest: str) -> int:
        prefix = _prefix_of(digest)
        position = self.entries.rfind(prefix)
        while position > 0 and position % _ENTRY.size:
            position = self.entries.rfind(prefix, 0, position + _PREFIX_BYTES - 1)
        return 0 if position < 0 else int(_ENTRY.unpack_from(self.entries, position)[1])


class Tickets:
    """The indexes of the queues that this node leads."""

    def __init__(self, registry: QueueRegistry) -> None:
        self._registry = registry
        self._indexes: dict[tuple[str, str], _Index] = {}
        self._expiry = TimerCall(self._indexes.clear)

    async def find(self, realm: str, queue: str, digest: str) -> int:
        """Return the number of the job whose handle has this digest, or 0. Raises ``RelayError``."""
        key = realm, queue
        index = self._indexes.setdefault(key, _Index())
        number = index.find(digest)
        if number:
            return number

        try:
            if self._registry.freshness is not None:
                # A leader that has been replaced lacks the jobs that were enqueued since.
                await self._registry.freshness.confirm(realm, queue)
            await self._catch_up(index, realm, queue)
        finally:
            if not (index.last_job or index.last_end or index.reading.waiting) and self._indexes.get(key) is index:
                del self._indexes[key]  # Anybody can make up a handle, so an empty queue's name must not stay.
            elif self._expiry.bucket is None:
                self._registry.wheel.add(self._expiry, LIFETIME_S)
        # A source that crashes just after a cancellation can still enqueue the job, which must then be found.
        return index.find(digest) or index.cancelled_tickets.get(digest, 0)

    async def record_cancellation(self, realm: str, name: str, ticket: int, digest: str) -> None:
        """Store that a job was cancelled before it was enqueued. Its ticket is its number. Raises ``RelayError``."""
        queue = self._registry.get(realm, name)
        written: Deferred[errors.RelayError | None] = Deferred()
        end = JobEnd(ticket, digest, "cancelled", 0, is_confirmed=True)
        self._registry.job_ends.record(queue, end, 0, written.callback)
        queue.run()  # This unloads the queue if it has no jobs.
        error = await written
        if error is not None:
            raise error

    def forget(self, is_lost: Callable[[str, str], bool]) -> None:
        """Drop the indexes of the queues for which ``is_lost(realm, name)`` is true. Their store may lose jobs."""
        for key in [key for key in self._indexes if is_lost(*key)]:
            del self._indexes[key]

    async def _catch_up(self, index: _Index, realm: str, queue: str) -> None:
        """Index all jobs that were stored before this call. Concurrent callers share a pass."""
        needed_pass = index.passes_started + 1
        await index.reading.acquire()
        try:
            if index.last_complete_pass < needed_pass:
                index.passes_started += 1
                await self._read_additions(index, realm, queue)
                index.last_complete_pass = index.passes_started
        finally:
            # Releasing it directly would run all waiting callers on one stack.
            self._registry.clock.callLater(0, index.reading.release)

    async def _read_additions(self, index: _Index, realm: str, queue: str) -> None:
        """Read along a job's way, so that none is missed that moves meanwhile."""
        seen: set[int] = set()

        def add_job(item: QueueItem) -> None:
            if item.number not in seen:
                seen.add(item.number)
                index.add(handle_digest_of(queue, item.frame), item.number)

        def add_end(item: QueueItem) -> None:
            try:
                end = JobEnd.decode(item.frame)
            except errors.RemoteProtocolError:
                return  # ``JobEnds`` reports it.
            index.add(end.digest, end.moved_to or end.number)

        # A job can be in the queue when the first read begins, and dead when it gets there. It can also be requeued.
        last_job = await self._read(realm, queue, False, index.last_job, add_job)
        last_dead_letter = await self._read(realm, queue, True, index.last_job, add_job)
        await self._read(realm, queue, False, index.last_job, add_job)
        if last_dead_letter > last_job:
            # Otherwise, each pass would read the newest dead letters again. Jobs may have died during the reads above.
            await self._read(realm, queue, True, last_job, add_job)
            last_job = last_dead_letter
        index.last_end = await self._read(realm, end_log_of(realm, queue), False, index.last_end, add_end)
        index.last_job = last_job

    async def _read(self, realm: str, name: str, is_dead: bool, after: int, add: Callable[[QueueItem], None]) -> int:
        """Pass the messages after a number to ``add``, and return the number of the last."""
        while True:
            items = await read_items(self._registry.store, realm, name, after, PAGE_RECORDS, is_dead)
            for item in items:
                add(item)
                after = item.number
            if is_end(items, PAGE_RECORDS):
                return after
            await deferLater(self._registry.clock, 0)  # A memory store would give other clients no turn.


def _prefix_of(digest: str) -> bytes:
    return blake2b(digest.encode(), digest_size=_PREFIX_BYTES).digest()
