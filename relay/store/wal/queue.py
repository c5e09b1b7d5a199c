"""The bounded queue that carries log submissions from the reactor thread to the writer thread."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from relay.errors import Full
from relay.store.wal.writer import Batch, GroupWrite, LogOptions, Submission


class LogFull(Full):
    """The queue is full, or there is no disk space for another segment. Nothing was written; try again later."""


class SubmissionQueue:
    """A queue bounded by bytes and by length. A submission counts towards both limits until it is durable.

    The reactor calls ``check_capacity``, ``put`` and ``completed``; the writer calls ``has_work``, ``take`` and
    ``put_back``. No counter is modified by both threads, so no lock is needed.
    """

    __slots__ = ("_length", "_options", "_queue", "_urgent_put", "_urgent_taken", "pending_bytes")

    def __init__(self, options: LogOptions) -> None:
        self._options = options
        self._queue: deque[Submission] = deque()
        self.pending_bytes = 0
        self._length = 0
        self._urgent_put = 0
        self._urgent_taken = 0

    def check_capacity(self, size: int) -> None:
        """Raise ValueError if a submission of ``size`` bytes is too large, or LogFull if it does not fit now."""
        options = self._options
        if size > options.submission_bytes_max:
            raise ValueError(f"{size} bytes in one submission, the limit is {options.submission_bytes_max}")
        if self.pending_bytes + size > options.queue_bytes_max or self._length >= options.queue_length_max:
            raise LogFull(f"{self._length} submissions of {self.pending_bytes} bytes are waiting for the disk")

    def put(
        self, writes: Sequence[GroupWrite], done: Callable[[], object] | None, size: int, *, must_sync: bool
    ) -> bool:
        """Add a submission, and return whether the writer should be woken.

        The writer should be woken if the submission is *urgent*, which means that ``must_sync`` is set or the queue is
        more than half full.
        """
        self.pending_bytes += size
        self._length += 1
        options = self._options
        is_half_full = self.pending_bytes * 2 > options.queue_bytes_max or self._length * 2 > options.queue_length_max
        urgent = must_sync or is_half_full

        self._queue.append(Submission(writes, done, size, urgent))
        self._urgent_put += urgent
        return urgent

    def completed(self, batch: Batch) -> None:
        """Release the capacity used by a batch that is now durable."""
        self.pending_bytes -= batch.size
        self._length -= len(batch.submissions)

    def has_work(self) -> bool:
        """Return whether the queue holds an urgent submission, which must be written at once (see ``put``)."""
        # Not "!=": the writer may take a submission that ``put`` has appended but not yet counted.
        return self._urgent_put > self._urgent_taken

    def take(self) -> Batch | None:
        """Dequeue up to ``batch_bytes_max`` of submissions, urgent or not. Return None if the queue is empty."""
        queue = self._queue
        taken: list[Submission] = []
        size = 0
        while queue and (not taken or size + queue[0].size <= self._options.batch_bytes_max):
            submission = queue.popleft()
            size += submission.size
            self._urgent_taken += submission.urgent
            taken.append(submission)
        return Batch(taken, size) if taken else None

    def put_back(self, batch: Batch) -> None:
        """Return a batch's submissions to the front of the queue, preserving their order."""
        for submission in reversed(batch.submissions):
            self._urgent_taken -= submission.urgent
            self._queue.appendleft(submission)
