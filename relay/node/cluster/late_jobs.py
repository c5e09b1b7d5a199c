"""Keeps a job that is moving between two queues from being in neither when a cluster is backed up.

A consumer moves a job by enqueuing a new one, and then acknowledging the old one. The queues may be in different Raft
groups, whose replicas are read at different moments. One snapshot can thus have the acknowledgement, although another
lacks the new job. But that job was committed first, so this node applies it if it catches up after the snapshots.

A backup therefore also has all jobs that the node applies until then. They are collected as they are applied, because a
second snapshot would miss one that has already moved on to a third queue.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Final, Self

from msgspec import structs

from relay.cluster.slots.manager import SlotManager
from relay.errors import Unavailable
from relay.interfaces.backup_records import ROW_BYTES, IdempotencyRecord, MessageRow, QueueRecord, Record
from relay.interfaces.records import QueuePut

BYTES_MAX: Final = 1 << 28


class LateJobs:
    """Collects the jobs that this node applies during a ``with`` block, which raises ``Unavailable`` if it misses any.

    Args:
        slots: None if all queues are in one file, whose snapshot is consistent.
    """

    def __init__(self, slots: SlotManager | None) -> None:
        self._slots = slots
        self._by_queue: dict[tuple[str, str], list[QueuePut]] = {}
        self._bytes = 0
        self._is_complete = True

    def __enter__(self) -> Self:
        if self._slots is not None:
            self._slots.on_puts.append(self._jobs_applied)
            self._slots.on_skipped.append(self._entries_skipped)
        return self

    def __exit__(self, error_type: type[BaseException] | None, *exception: object) -> None:
        if self._slots is not None:
            self._slots.on_puts.remove(self._jobs_applied)
            self._slots.on_skipped.remove(self._entries_skipped)
        if error_type is None and not self._is_complete:
            raise Unavailable("this node was far behind the others when the backup started; try again")

    def _jobs_applied(self, batch: Sequence[QueuePut]) -> None:
        for put in batch:
            if put.error is not None or put.repeated:
                continue
            self._bytes += len(put.frame) + ROW_BYTES
            if self._bytes > BYTES_MAX:
                self._is_complete = False
                return
            self._by_queue.setdefault((put.realm, put.queue), []).append(put)

    def _entries_skipped(self, is_affected: Callable[[str, str], bool]) -> None:
        self._is_complete = False

    def add_to(self, records: Iterable[Record]) -> Generator[Record]:
        """Yield the snapshots' ``records``, together with the collected jobs that are newer than those."""
        for record in records:
            if isinstance(record, QueueRecord) and not record.rows:
                yield from self._complete_queue(record)
            else:
                yield record
        for realm, name in list(self._by_queue):
            yield from self._complete_queue(QueueRecord(realm, name, paused=False, rows=[]))

    def _complete_queue(self, final: QueueRecord) -> Iterator[Record]:
        """Yield a queue's late jobs, its ``final`` record, and the jobs' idempotency keys."""
        puts = [put for put in self._by_queue.pop((final.realm, final.name), ()) if put.number > final.last]
        for put in puts:
            times = put.at_ms, put.due_ms, put.expires_ms
            row = MessageRow(put.number, *times, put.priority, 0, put.ordering_key, put.frame, None)
            yield structs.replace(final, rows=[row], last=0)
        yield structs.replace(final, last=puts[-1].number if puts else final.last)

        # The old job may be in the backup too, and its consumer then enqueues the new one again.
        for put in puts:
            if put.key:
                yield IdempotencyRecord(
                    final.realm, final.name, of_queue=True, rows=[(put.key, put.number, put.digest)]
                )
