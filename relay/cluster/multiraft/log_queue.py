"""Batches the log writes of all Raft groups into one ordered submission per reactor iteration.

The Raft core assumes that its entries will eventually be written, so a write can never be discarded. If the log is full
and rejects a submission, the submission stays in the queue. It is retried on every tick and whenever another write
completes. Meanwhile, ``blocked`` is true and the node does not append new proposals. The queue cannot grow without
limit on a follower either. A blocked follower acknowledges nothing, so the leader soon reaches its limit on
unacknowledged appends and stops sending.

A write may come with Raft responses, such as acknowledgements and votes. They are sent only after that write and all
earlier writes are durable. The exception is a write that changes only the commit index. It does not have to be durable,
so it is submitted without an fdatasync, and its responses wait only for the writes that are already in flight.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from relay.cluster.multiraft.interfaces import RaftLogStore
from relay.cluster.multiraft.replica import Replica
from relay.cluster.raft.types import Message
from relay.errors import Full

SUBMISSION_BYTES: Final = 4 << 20
"""The payload size after which a new submission is started. A single write may be larger."""

Responses = list[tuple[Replica, Message]]


class _Submission:
    __slots__ = ("must_sync", "responses", "size", "with_entries", "writes")

    def __init__(self) -> None:
        self.writes: list[Any] = []
        self.responses: Responses = []
        self.with_entries: set[int] = set()  # the log accepts one such write per group
        self.size = 0
        self.must_sync = False


class LogQueue:
    """Queues writes for the log.

    As the writes become durable, it calls ``appended(replica, message)`` in order, so that the replicas can send the
    Raft responses that were waiting for them.
    """

    __slots__ = ("_appended", "_in_flight", "_log", "_waiting", "written")

    def __init__(self, log: RaftLogStore, appended: Callable[[Replica, Message], object]) -> None:
        self._log = log
        self._appended = appended
        # Oldest first; only the last one grows. It is empty between iterations unless the log is full.
        self._waiting: deque[_Submission] = deque()
        # The responses waiting on submissions that the log has accepted, oldest first.
        self._in_flight: deque[Responses] = deque()
        self.written = 0  # submissions that are durable

    @property
    def blocked(self) -> bool:
        """Whether writes are waiting because the log is full."""
        return len(self._waiting) > 0

    def add(self, replica: Replica, write: Any, message: Message, *, must_sync: bool) -> None:
        """Queue ``write``.

        ``replica.appended`` is called once this write and all earlier writes are durable. Writes that were queued
        without ``must_sync`` are not synced, and do not delay that call.
        """
        waiting = self._waiting
        submission = waiting[-1] if waiting else None
        exclusive = must_sync and bool(message.entries or message.snapshot)
        if (
            submission is None
            or submission.size > SUBMISSION_BYTES
            or (exclusive and replica.number in submission.with_entries)
        ):
            submission = _Submission()
            waiting.append(submission)

        if write is not None:
            submission.writes.append(write)
        if exclusive:
            submission.with_entries.add(replica.number)
            submission.size += sum([len(entry.data) for entry in message.entries])
        if must_sync:
            submission.must_sync = True
        if message.responses:
            submission.responses.append((replica, message))

    def flush(self) -> bool:
        """Submit the queued writes. Return False if the log is full, and raise Unavailable if it has failed."""
        waiting = self._waiting
        while waiting:
            submission = waiting[0]
            responses = submission.responses
            try:
                if submission.must_sync:
                    self._log.submit(submission.writes, partial(self._done, responses))
                    self._in_flight.append(responses)
                elif submission.writes:
                    self._log.submit(submission.writes, must_sync=False)
            except Full:
                return False
            waiting.popleft()
            if submission.must_sync:
                continue
            if self._in_flight:
                self._in_flight[-1].extend(responses)
            else:
                self._release_responses(responses)
        return True

    def _done(self, responses: Responses) -> None:
        oldest = self._in_flight.popleft()
        assert oldest is responses, "the log must complete submissions in order"
        self.written += 1
        self._release_responses(responses)

    def _release_responses(self, responses: Responses) -> None:
        for replica, message in responses:
            self._appended(replica, message)
