"""Stores how tracked jobs have ended, and finds those records again.

The records of a queue are expiring messages in a second queue, its *end log*, which nobody can consume. They thus count
towards quotas, and are replicated, backed up and deleted like any job, also by nodes that know nothing about them. A
history for each job would instead leave an empty channel behind until ``store.channel_idle_s``.

The log's name is chosen so that it has the same Raft group and Redis partition as its queue. Both then have the same
leader, and their writes are stored in the order in which it made them.

A record is a frame whose name is the job's final state, whose body is its result in JSON, and whose fields are the
job's offset, deliveries and tracking label. If a job has run twice, its last record counts, unless an earlier one
``overrules`` it. That is needed because Raft still stores what a replaced leader writes when it wakes from a pause.

A store finds messages only by their own numbers, so the leader indexes a log when a follower first needs it. The index
takes 16 bytes for each record.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from twisted.internet.defer import Deferred, DeferredLock, DeferredQueue
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay import errors
from relay.core.queues.reads import read_item, read_items
from relay.core.queues.tracking.labels import handle_digest_of
from relay.core.queues.tracking.recent_ends import RecentEnds
from relay.core.queues.tracking.refusals import RefusedResults
from relay.interfaces.records import (
    ACKED,
    END_LOG_PREFIX,
    PRIORITY_DEFAULT,
    QueueItem,
    QueuePut,
    QueueSettlement,
    is_end,
)
from relay.util.coroutines import defer_outcome, start_coroutine
from relay.util.log_throttle import LogThrottle
from relay.util.timer_wheel import TimerCall
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.job_tracking import TRACKING_LABEL
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.core.queues.registry import QueueRegistry
    from relay.core.queues.window import WindowEntry

log = Logger()

PLACEMENT_MASK: Final = 0xFF
"""The bits of a name's CRC-32 that select its slot in a cluster and its partition in Redis."""
CONFIRMED_LABEL: Final = "deleted"
TERM_LABEL: Final = "term"
"""The metadata keys that store ``JobEnd.is_confirmed`` and ``JobEnd.term``. Versions that lack one ignore it."""
MOVED_LABEL: Final = "moved-to"
"""The metadata key that stores ``JobEnd.moved_to``."""
STORE_OVERHEAD_BYTES_MAX: Final = 1024
"""More than any store charges for a message beyond its frame."""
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
        is_confirmed: Whether a cancellation is final: the job had been deleted, or followers are told so in advance.
        term: The ``Queue.term`` of the leader that wrote this record.
        moved_to: The job's new number if it has not ended, but was renumbered (see ``renumbering``), and otherwise 0.
    """

    number: int
    digest: str
    state: str
    deliveries: int
    result: bytes = b""
    is_confirmed: bool = False
    term: int = 0
    moved_to: int = 0

    @property
    def is_irrevocable(self) -> bool:
        """Whether this is a cancellation that no late acknowledgement can undo.

        Stored by relay 0.8: no ``is_confirmed``, which is true of every cancellation without deliveries.
        """
        return self.state == "cancelled" and (self.is_confirmed or self.deliveries == 0)

    def overrules(self, later: JobEnd) -> bool:
        """Return whether this end still counts after another record of the same job has been stored."""
        return self.is_irrevocable or later.term < self.term

    def encode(self) -> bytes:
        """Return the stored form."""
        labels = {TRACKING_LABEL: self.digest}
        if self.is_confirmed:
            labels[CONFIRMED_LABEL] = "1"
        if self.term:
            labels[TERM_LABEL] = str(self.term)
        if self.moved_to:
            labels[MOVED_LABEL] = str(self.moved_to)
        fields = {kinds.OFFSET: self.number, kinds.DELIVERIES: self.deliveries, kinds.METADATA: labels}
        return encode_frame(Message(kinds.PUSH, self.state, self.result, kinds.JSON, fields=fields))

    @classmethod
    def decode(cls, frame: bytes) -> JobEnd:
        """Read the stored form. Raises ``RemoteProtocolError``."""
        record = decode_frame(frame)
        labels = record.get(kinds.METADATA, {})
        if TRACKING_LABEL not in labels or record.get(kinds.OFFSET) is None:
            raise errors.RemoteProtocolError("it names no job")
        term = labels.get(TERM_LABEL, "0")
        if not term.isdecimal():
            raise errors.RemoteProtocolError("its term is not a number")
        moved_to = labels.get(MOVED_LABEL, "0")
        if not moved_to.isdecimal():
            raise errors.RemoteProtocolError("its new offset is not a number")
        return cls(
            number=record.get(kinds.OFFSET),
            digest=labels[TRACKING_LABEL],
            state=record.name,
            deliveries=record.get(kinds.DELIVERIES, 0),
            result=record.body,
            is_confirmed=CONFIRMED_LABEL in labels,
            term=int(term),
            moved_to=int(moved_to),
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
        self._declaring: set[tuple[Queue, int]] = set()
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
            end._replace(term=queue.term).encode(),
            now_ms,
            expires_ms,
            expires_ms,
            PRIORITY_DEFAULT,
        )
        put.queue_bytes_max = queue.rule.bytes_max
        # A record without a result is small, and a full store takes no further jobs, so it need not find room.
        put.freed_bytes = job_bytes if end.result else max(job_bytes, len(put.frame) + STORE_OVERHEAD_BYTES_MAX)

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

    async def declare_cancelled(self, queue: Queue, end: JobEnd, job_bytes: int) -> None:
        """Try to store the cancellation of a job that is still in its queue, unless another request is doing that."""
        key = queue, end.number
        if key in self._declaring:
            return
        self._declaring.add(key)
        written: Deferred[errors.RelayError | None] = Deferred()
        self.record(queue, end, job_bytes, written.callback)
        error = await written
        self._declaring.remove(key)
        if error is None:
            self._registry.followers.notify(queue, end.number)

    def on_deleted(self, entry: WindowEntry) -> None:
        """Let the record that was written for a job count, now that the job has left the store."""
        queue = entry.queue
        if not entry.is_cancelled or self._registry.freshness is None:
            self.recent.note_deleted(queue, entry.number)
        elif digest := handle_digest_of(queue.name, entry.frame):
            # An earlier record may have declared it cancelled.
            self.delete_overruled(queue.realm, queue.name, entry.number, digest)

    def on_late_record(self, put: QueuePut) -> None:
        """Handle a former leader's record that was stored only after this node took over."""
        self.recent.clear()
        queue = put.queue.removeprefix(END_LOG_PREFIX).rpartition(".")[0]
        try:
            end = JobEnd.decode(put.frame)
        except errors.RemoteProtocolError:
            return  # The index logs and skips it.
        self.delete_overruled(put.realm, queue, end.number, end.digest)

    def delete_overruled(self, realm: str, queue: str, number: int, digest: str) -> None:
        """Start deleting a job's overruled records, which would otherwise outlive the one that counts."""

        def failed(failure: Failure) -> None:
            failure.trap(errors.RelayError)
            log.warn("queue {queue}: a late result cannot be checked: {error}", queue=queue, error=str(failure.value))

        start_coroutine(self.find(realm, queue, number, digest)).addErrback(failed)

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
        """Delete a queue's records, except those that lead to moved jobs which it still has.

        Returns the number of deleted records. Raises ``RelayError``.
        """
        name = end_log_of(realm, queue)
        records = await self._select_for_purge(realm, queue)
        try:
            if records is None:
                deleted = await self._delete_log(realm, name)
            else:
                deleted = await self._delete_records(realm, name, records)
        finally:
            self.recent.clear()

        self._drop_index((realm, queue))
        self.refusals.forget(realm, queue)
        return deleted

    async def _select_for_purge(self, realm: str, queue: str) -> Sequence[int] | None:
        """Return the numbers of the records to delete, or None if the whole log can be deleted."""
        records = array("q")
        keeps_any = False
        after = 0
        while True:
            items = await read_items(self._registry.store, realm, end_log_of(realm, queue), after, PAGE_RECORDS)
            for item in items:
                if await self._leads_to_job(realm, queue, item):
                    keeps_any = True
                else:
                    records.append(item.number)
            if is_end(items, PAGE_RECORDS):
                return records if keeps_any else None
            after = items[-1].number
            await deferLater(self._registry.clock, 0)  # A memory store would give other clients no turn.

    async def _leads_to_job(self, realm: str, name: str, record: QueueItem) -> bool:
        """Return whether a record has the new number of a job that waits, runs or is a dead letter."""
        try:
            number = JobEnd.decode(record.frame).moved_to
        except errors.RemoteProtocolError:
            return False  # No handle can use a damaged record.
        if not number:
            return False

        queue = self._registry.find(realm, name)
        if queue is not None and queue.find_entry(number) is not None:
            return True
        # The job can become a dead letter, or be requeued, between two reads.
        for is_dead in (False, True, False):
            if await read_item(self._registry.store, realm, name, number, is_dead) is not None:
                return True
        return False

    def _delete_log(self, realm: str, name: str) -> Deferred[int]:
        return defer_outcome(partial(self._registry.store.purge, realm, name, False))

    async def _delete_records(self, realm: str, name: str, records: Sequence[int]) -> int:
        deleted = 0
        for start in range(0, len(records), PAGE_RECORDS):
            batch = [QueueSettlement(realm, name, record, ACKED) for record in records[start : start + PAGE_RECORDS]]
            # A store may report a batch in several parts.
            parts: DeferredQueue[Sequence[QueueSettlement]] = DeferredQueue()
            self._registry.store.settle(batch, parts.put)
            missing = len(batch)
            while missing:
                missing -= len(await parts.get())

            for settlement in batch:
                if settlement.error is None:
                    deleted += 1
                elif not isinstance(settlement.error, errors.NotFound):
                    raise settlement.error
        return deleted

    async def find(self, realm: str, queue: str, number: int, digest: str) -> JobEnd | None:
        """Return the end of the job with this number and handle, or None, and delete its overruled records.

        Raises ``RelayError``.
        """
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

        last_end: JobEnd | None = None
        for record in index.records_of(number):
            item = await read_item(self._registry.store, realm, name, record)
            end = None if item is None else JobEnd.decode(item.frame)
            if end is None or (end.number, end.digest) != (number, digest):
                continue
            if last_end is not None and last_end.overrules(end):
                self._registry.store.settle([QueueSettlement(realm, name, record, ACKED)], None)
            else:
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
