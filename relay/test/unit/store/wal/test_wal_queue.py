"""Tests for races between threads on the write-ahead log's write queue."""

from __future__ import annotations

from collections import deque

from twisted.trial.unittest import SynchronousTestCase

from relay.store.wal.queue import SubmissionQueue
from relay.store.wal.writer import Batch, LogOptions, Submission


class RaceTests(SynchronousTestCase):
    def test_taken_before_it_is_counted(self) -> None:
        """The writer takes a submission before ``put`` has counted it.

        It must not count as work afterwards, because the writer treats an empty ``take`` as the signal to stop.
        """
        queue = SubmissionQueue(LogOptions())
        taken: list[Batch | None] = []
        work: list[bool] = []

        class PreemptedDeque(deque[Submission]):
            """Runs the writer immediately after ``append``."""

            def append(self, submission: Submission) -> None:
                super().append(submission)
                taken.append(queue.take())
                work.append(queue.has_work())

        queue._queue = PreemptedDeque()
        queue.put((), None, 0, must_sync=True)
        self.assertEqual((len(taken), work, queue.has_work()), (1, [False], False))

        queue._queue = deque()
        queue.put((), None, 0, must_sync=True)
        self.assertTrue(queue.has_work())
        self.assertIsNotNone(queue.take())
        self.assertFalse(queue.has_work())
