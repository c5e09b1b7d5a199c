"""Keeps the handles of tracked jobs working when a move gives those jobs new numbers.

A handle contains its job's number. If the job is appended to another store's queue, the end log gets a record under the
old number that names the new one (``JobEnd.moved_to``).

The new numbers are found by reading the queue, because an import that resumes after a crash has forgotten them.

Such a handle works until a year after its job is due.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

from relay.core.queues.reads import read_items
from relay.core.queues.tracking.ends import PAGE_RECORDS, JobEnd, end_log_of
from relay.core.queues.tracking.labels import handle_digest_of
from relay.errors import RemoteProtocolError
from relay.interfaces.backup_records import MessageRow, QueueRecord
from relay.interfaces.records import PRIORITY_DEFAULT, QueueItem, is_end

if TYPE_CHECKING:
    from relay.interfaces import IQueueStore

KEEP_MS: Final = 365 * 86_400_000
"""How long after the move, or after its job is due, a record leads to the new number."""


class MovedJobs:
    """The tracked jobs that one node has had in one queue."""

    def __init__(self, realm: str, queue: str) -> None:
        self._realm = realm
        self._queue = queue
        # Jobs with the same idempotency key and secret have the same digest.
        self._numbers_by_digest: defaultdict[str, list[int]] = defaultdict(list)
        self._latest_due_ms = 0

    def __bool__(self) -> bool:
        return bool(self._numbers_by_digest)

    def add(self, rows: Iterable[MessageRow]) -> None:
        """Remember the old numbers of those messages that are tracked jobs. They must come in order."""
        for row in rows:
            digest = handle_digest_of(self._queue, row.frame)
            if digest:
                self._numbers_by_digest[digest].append(row.number)
                self._latest_due_ms = max(self._latest_due_ms, row.due_ms)

    async def forwarding_records(self, store: IQueueStore, now_ms: int) -> list[QueueRecord]:
        """Return the additions to the end log, given the ``store`` that has the jobs now. Raises ``RelayError``."""
        end_log = end_log_of(self._realm, self._queue)
        # Consumers may be at work, so the search follows a job's way. An operator can requeue a dead letter meanwhile.
        stored: defaultdict[str, set[int]] = defaultdict(set)
        for is_dead in (False, True, False):
            await self._search(store, self._queue, is_dead, self._identify_job, stored)
        ended: defaultdict[str, set[int]] = defaultdict(set)
        if len(stored) < len(self._numbers_by_digest):
            await self._search(store, end_log, False, _identify_end, ended)

        expires_ms = max(now_ms, self._latest_due_ms) + KEEP_MS
        records = []
        for digest, old_numbers in self._numbers_by_digest.items():
            new_numbers = sorted(stored.get(digest) or ended[digest])
            for old, new in zip(reversed(old_numbers), reversed(new_numbers), strict=False):
                if old != new:
                    frame = JobEnd(old, digest, "gone", 0, moved_to=new).encode()
                    row = MessageRow(0, now_ms, expires_ms, expires_ms, PRIORITY_DEFAULT, 0, "", frame, None)
                    records.append(QueueRecord(self._realm, end_log, False, [row]))
        return records

    def _identify_job(self, item: QueueItem) -> tuple[str, int]:
        return handle_digest_of(self._queue, item.frame), item.number

    async def _search(
        self,
        store: IQueueStore,
        name: str,
        is_dead: bool,
        identify: Callable[[QueueItem], tuple[str, int]],
        found: defaultdict[str, set[int]],
    ) -> None:
        """Add the numbers that the moved jobs have in the messages of the queue ``name`` to ``found``."""
        after = 0
        while True:
            items = await read_items(store, self._realm, name, after, PAGE_RECORDS, is_dead)
            for digest, number in map(identify, items):
                if digest in self._numbers_by_digest:
                    found[digest].add(number)
            if is_end(items, PAGE_RECORDS):
                return
            after = items[-1].number


def _identify_end(item: QueueItem) -> tuple[str, int]:
    try:
        end = JobEnd.decode(item.frame)
    except RemoteProtocolError:
        return "", 0  # The queue's leader reports it.
    return end.digest, end.moved_to or end.number
