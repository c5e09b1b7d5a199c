"""Stores how tracked jobs have ended, and finds those records again.

The records of a queue are expiring messages in a second queue, its *end log*, which nobody can consume. They thus count
towards quotas, and are replicated, backed up and deleted like any job, also by nodes that know nothing about them. A
history for each job would instead leave an empty channel behind until ``store.channel_idle_s``.

The log's name is chosen so that it has the same Raft group and Redis partition as its queue. Both then have the same
leader, and their writes are stored in the order in which it made them.

A record is a frame whose name is the job's final state, whose body is its result in JSON, and whose fields are the
job's offset, deliveries and tracking label. If a job has run twice, its last record counts, unless an earlier one
``is_irrevocable``.

A store finds messages only by their own numbers, so the leader indexes a log when a follower first needs it. The index
takes 16 bytes for each record.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from twisted.internet.defer import Deferred, DeferredLock
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay import errors
from relay.core.queues.reads import read_item, read_items
from relay.core.queues.tracking.recent_ends import RecentEnds
from relay.core.queues.tracking.refusals import RefusedResults
from relay.interfaces.records import END_LOG_PREFIX, PRIORITY_DEFAULT, QueueItem, QueuePut, is_end
from relay.util.log_throttle import LogThrottle
from relay.util.timer_wheel import TimerCall
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.job_tracking import TRACKING_LABEL
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry

log = Logger(namespace="relay.core.queues")

PLACEMENT_MASK: Final = 0xFF
"""The bits of a name's CRC-32 that select its slot in a cluster and its partition in Redis."""
DELETED_LABEL: Final = "deleted"
"""The metadata key that stores ``JobEnd.follows_deletion``. Earlier versions ignore it."""
PAGE_RECORDS: Final = 250
SWEEP_S: Final = 60.0
WARNING_INTERVAL_S: Final = 60.0
"""How often a queue repeats a warning. A held result is refused every second, possibly for hours."""
WARNINGS_MAX: Final = 20
"""The most warnings of all queues together in that interval."""


class JobEnd(NamedTuple):
    """How a job has ended.

    Attributes:
        result: JSON, or empty if there is none.
        follows_deletion: Whether the queue's leader had already deleted the job when it wrote this record.
    """

    number: int
    digest: str
    state: str
    deliveries: int
    result: bytes = b""
    follows_deletion: bool = False

    @property
    def is_irrevocable(self) -> bool:
        """Whether this is a cancellation that was recorded after the job's deletion.

        A later record then comes from a replaced leader, which has accepted an acknowledgement after a pause. Earlier
        versions do not store ``follows_deletion``, but it is true of every cancellation without deliveries.
        """
        return self.state == "cancelled" and (self.follows_deletion or self.deliveries == 0)

    def encode(self) -> bytes:
        """Return the stored form."""
        labels = {TRACKING_LABEL: self.digest}
        if self.follows_deletion:
            labels[DELETED_LABEL] = "1"
        fields = {kinds.OFFSET: self.number, kinds.DELIVERIES: self.deliveries, kinds.METADATA: labels}
        return encode_frame(Message(kinds.PUSH, self.state, self.result, kinds.JSON, fields=fields))

    @classmethod
    def decode(cls, frame: bytes) -> JobEnd:
        """Read the stored form. Raises ``RemoteProtocolError``."""
        record = decode_frame(frame)
        labels = record.get(kinds.METADATA, {})
        if TRACKING_LABEL not in labels or record.get(kinds.OFFSET) is None:
            raise errors.RemoteProtocolError("it names no job")
        return cls(
            number=record.get(kinds.OFFSET),
            digest=labels[TRACKING_LABEL],
            state=record.name,
            deliveries=record.get(kinds.DELIVERIES, 0),
            result=record.body,
            follows_deletion=DELETED_LABEL in labels,
        )


@lru_cache(maxsize=1024)
def end_log_of(realm: str, queue: str) -> str:
    """Return the stored name of a queue's end log. This is part of the stored format."""
    placement = crc32(f"{realm}\0{queue}".encode()) & PLACEMENT_MASK
    prefix = f"{END_LOG_PREFIX}{queue}."
    prefix_crc = crc32(f"{realm}\0{prefix}".encode())
    salt = next(salt for salt in count() if crc32(b"%d" % salt, prefix_crc) & PLACEMENT_MASK == placement)
    return f"{prefix}{salt}"


class _IndexPage:
    """The job numbers of consecutive records. Jobs end roughly in order, so few pages span any one number."""

    __slots__ = ("expires_ms", "highest", "jobs", "lowest", "records")

    def __init__(self, first_job: int) -> None:
        self.jobs = array("q")
        self.records = array("q")
        self.lowest = self.highest = first_job
        self.expires_ms = 0

    def add(self, job: int, record: QueueItem) -> None:
        self.jobs.append(job)
        self.records.append(record.number)
        self.lowest = min(self.lowest, job)
        self.highest = max(self.highest, job)
        self.expires_ms = max(self.expires_ms, record.expires_ms)


class _LogIndex:
    """Maps job numbers to the records of one end log, up to the record ``cursor``."""

    def __init__(self) -> None:
        self.pages: list[_IndexPage] = []
        self.cursor = 0
        self.reading = DeferredLock()
        self.reads_started = 0
        self.last_complete_read = 0

    def add(self, record: QueueItem) -> None:
        self.cursor = record.number
        try:
            job = JobEnd.decode(record.frame).number
        except errors.RemoteProtocolError as error:
            log.error("the stored result of a job is damaged and was skipped: {error}", error=str(error))
            return
        if not self.pages or len(self.pages[-1].jobs) == PAGE_RECORDS:
            self.pages.append(_IndexPage(job))
        self.pages[-1].add(job, record)

    def records_of(self, job: int) -> list[int]:
        pages = [page for page in self.pages if page.lowest <= job <= page.highest and job in page.jobs]
        return [record for page in pages for each, record in zip(page.jobs, page.records, strict=True) if each == job]


class JobEnds:
    """Writes and reads the end logs of the queues that this node leads.

    Attributes:
        writing: The number of records that are being stored.
    """

    def __init__(self, registry: QueueRegistry) -> None:
        self._registry = registry
        self._indexes: dict[tuple[str, str], _LogIndex] = {}
        self._sweeps = TimerCall(self._sweep)
        self._throttle = LogThrottle(registry.clock, WARNING_INTERVAL_S, WARNINGS_MAX)
        self.writing = 0
        self.recent = RecentEnds(registry.wheel)
        self.refusals = RefusedResults(registry.clock)

    def record(
        self,
        queue: Queue,
        end: JobEnd,
        job_bytes: int,
        done: Callable[[errors.RelayError | None], object] | None = None,
    ) -> None:
        """Submit a record to the store at once, and call ``done`` with its error or None. An error is also logged.

        ``job_bytes`` is the size of the job that the record replaces.
        """
        now_ms = self._registry.now_ms()
        expires_ms = now_ms + int(queue.rule.result_ttl_s * 1000)
        # A record is never due, so a node that takes the log for an ordinary queue does not report it as overdue.
        put = QueuePut(
            queue.realm,
            end_log_of(queue.realm, queue.name),
            end.encode(),
            now_ms,
            expires_ms,
            expires_ms,
            PRIORITY_DEFAULT,
        )
        put.queue_bytes_max = queue.rule.bytes_max
        put.freed_bytes = job_bytes

        def stored(batch: Sequence[QueuePut]) -> None:
            if not batch:
                return  # A cluster's store reports rejected puts first, and then the rest of the batch.
            self.writing -= 1
            if put.error is None:
                self.refusals.note_stored(queue.realm, queue.name, len(put.frame))
                # A former leader would not hear of a purge, and may lead again by the time that a follower asks.
                if self._registry.find(queue.realm, queue.name) is queue:
                    self.recent.add(queue, end, expires_ms)
            else:
                self.recent.clear()  # The record may be stored all the same, and replace that of an earlier run.
                self._log_failure(queue, put.error)
                if isinstance(put.error, errors.Full):
                    self.refusals.note_refused(queue.realm, queue.name, len(put.frame))
            if done is not None:
                done(put.error)

        self.writing += 1
        self._registry.store.put([put], stored)

    def _log_failure(self, queue: Queue, error: errors.RelayError) -> None:
        suppressed = self._throttle.check((queue.realm, queue.name, type(error)))
        if suppressed is not None:
            log.warn(
                "queue {queue}: the end of a tracked job cannot be stored: {error} ({others} more suppressed)",
                queue=queue.name,
                error=str(error),
                others=suppressed,
            )

    async def purge(self, realm: str, queue: str) -> int:
        """Delete all records of a queue, and return their number. Raises ``RelayError``."""
        purged: Deferred[int | errors.RelayError] = Deferred()
        self._registry.store.purge(realm, end_log_of(realm, queue), False, purged.callback)
        outcome = await purged
        self.recent.clear()
        if isinstance(outcome, errors.RelayError):
            raise outcome

        self._drop_index((realm, queue))
        self.refusals.forget(realm, queue)
        return outcome

    async def find(self, realm: str, queue: str, number: int, digest: str) -> JobEnd | None:
        """Return the end of the job with this number and handle, or None. Raises ``RelayError``."""
        name = end_log_of(realm, queue)
        if not self._indexes:
            self._registry.wheel.add(self._sweeps, SWEEP_S)
        index = self._indexes.setdefault((realm, queue), _LogIndex())
        try:
            await self._catch_up(index, realm, name)
        finally:
            # Anybody can make up a handle, so the name of a queue without records must not stay in memory.
            if not index.pages:
                self._drop_index((realm, queue))

        last_end = None
        for record in index.records_of(number):
            item = await read_item(self._registry.store, realm, name, record)
            end = None if item is None else JobEnd.decode(item.frame)
            if end is not None and (end.number, end.digest) == (number, digest):
                if end.is_irrevocable:
                    return end
                last_end = end
        return last_end

    async def _catch_up(self, index: _LogIndex, realm: str, name: str) -> None:
        """Index all records that were stored before this call. Concurrent callers share a read."""
        needed_read = index.reads_started + 1
        await index.reading.acquire()
        try:
            while index.last_complete_read < needed_read:
                index.reads_started += 1
                items = await read_items(self._registry.store, realm, name, index.cursor, PAGE_RECORDS)
                for item in items:
                    index.add(item)
                if is_end(items, PAGE_RECORDS):
                    index.last_complete_read = index.reads_started
                else:
                    # A memory store answers at once, so nothing else would give other clients a turn.
                    await deferLater(self._registry.clock, 0)
        finally:
            # Releasing it directly would run all waiting callers on one stack.
            self._registry.clock.callLater(0, index.reading.release)

    def forget(self, is_lost: Callable[[str, str], bool]) -> None:
        """Drop the indexes of the queues for which ``is_lost(realm, name)`` is true. Their store may lose records."""
        for key in [key for key in self._indexes if is_lost(*key)]:
            self._drop_index(key)
        self.recent.clear()
        self.refusals.hand_over(is_lost)

    def _drop_index(self, key: tuple[str, str]) -> None:
        self._indexes.pop(key, None)
        if not self._indexes:
            self._sweeps.cancel()

    def _sweep(self) -> None:
        self._registry.wheel.add(self._sweeps, SWEEP_S)
        now_ms = self._registry.now_ms()
        for key, index in list(self._indexes.items()):
            index.pages = [page for page in index.pages if page.expires_ms > now_ms]
            if not index.pages:
                self._drop_index(key)
