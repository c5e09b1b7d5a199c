"""Remembers how jobs have just ended, so that their followers need not search the store for what was just written.

An end is added once its record is stored, and counts once the deletion of its job is stored too. Everything is dropped
together, every ``KEEP_S`` and whenever it might be outdated, because a miss only costs the usual search.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import attrs

from relay.util.timer_wheel import TimerCall, TimerWheel

if TYPE_CHECKING:
    from relay.core.queues.queue import Queue
    from relay.core.queues.tracking.ends import JobEnd

KEEP_S: Final = 5.0
BYTES_MAX: Final = 4 * 1024 * 1024
END_OVERHEAD_BYTES: Final = 512


@attrs.define
class _RecentEnd:
    end: JobEnd
    expires_ms: int
    is_job_deleted: bool = False


class RecentEnds:
    """The latest end records that one leader has stored."""

    def __init__(self, wheel: TimerWheel) -> None:
        self._wheel = wheel
        self._ends: dict[tuple[str, str, int], _RecentEnd] = {}
        self._expiry = TimerCall(self.clear)
        self.bytes = 0

    def add(self, queue: Queue, end: JobEnd, expires_ms: int) -> None:
        """Remember a record that has been stored."""
        size = END_OVERHEAD_BYTES + len(end.result)
        if self.bytes + size > BYTES_MAX:
            self.clear()
        if not self._ends:
            self._wheel.add(self._expiry, KEEP_S)
        self._ends[queue.realm, queue.name, end.number] = _RecentEnd(end, expires_ms)
        self.bytes += size

    def note_deleted(self, queue: Queue, number: int) -> None:
        """Let a job's record count, now that the job has left the store."""
        recent = self._ends.get((queue.realm, queue.name, number))
        if recent is not None:
            recent.is_job_deleted = True

    def find(self, realm: str, queue: str, number: int, digest: str, now_ms: int) -> JobEnd | None:
        """Return the end of the job with this number and handle, or None if the store has to be asked."""
        recent = self._ends.get((realm, queue, number))
        if recent is None or not recent.is_job_deleted or recent.expires_ms <= now_ms:
            return None
        return recent.end if recent.end.digest == digest else None

    def clear(self) -> None:
        """Forget all ends."""
        self._expiry.cancel()
        self._ends.clear()
        self.bytes = 0
