"""Wakes the requests that are waiting for a tracked job to change, and logs the changes of idle jobs.

A job is *idle* if it is in a backlog, or a request has waited for it in vain. Its status then carries a position in the
queue's change log, and the leader promises to log the job's next change after that position. The follower's node can
thus ask about all idle jobs of a queue with one request; see ``idle_jobs``.

A log may name a job that has not changed, and may be dropped at any time. Both only make followers ask again.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from twisted.internet.defer import Deferred

from relay.util.timer_wheel import TimerCall, TimerEntry

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.queue import Queue

IDLE_S_MAX: Final = 300.0
"""After this long, an idle job is logged as changed. The leader does not know whether anybody still follows it."""
IDLE_JOBS_MAX: Final = 100_000
CHANGES_MAX: Final = 1000
"""The number of changes that one log keeps."""
LOGS_MAX: Final = 5000
_WHOLE_LOG: Final = 0
"""Stands for a job's number in a wait for the change log."""


class LogPosition(NamedTuple):
    """A place in a change log. No two logs have the same ``epoch``, even on different nodes."""

    epoch: str
    offset: int


class _ChangeLog:
    """The idle jobs of one queue, and the numbers of those that have changed last. ``offset`` counts all changes."""

    def __init__(self) -> None:
        self.epoch = secrets.token_hex(8)
        self.offset = 0
        self.changes: deque[int] = deque(maxlen=CHANGES_MAX)
        self.idle_jobs: dict[int, TimerCall] = {}


class Watch(TimerEntry):
    """Notices the changes of one job during a ``with`` block.

    Attributes:
        has_changed: Whether the job may have changed since the block began.
    """

    __slots__ = ("_followers", "_key", "_woken", "has_changed")

    def __init__(self, followers: Followers, key: tuple[str, str, int]) -> None:
        super().__init__()
        self._followers = followers
        self._key = key
        self._woken: Deferred[None] | None = None
        self.has_changed = False

    def __enter__(self) -> Self:
        self._followers.waiting.setdefault(self._key, {})[self] = None
        return self

    def __exit__(self, *exception: object) -> None:
        self.cancel()
        watches = self._followers.waiting[self._key]
        del watches[self]
        if not watches:
            del self._followers.waiting[self._key]

    async def wait(self, timeout_s: float) -> None:
        """Wait until the job may have changed, but no longer than ``timeout_s``."""
        if not self.has_changed:
            self._woken = Deferred()
            self._followers.wheel.add(self, timeout_s)
            await self._woken

    def expire(self) -> None:
        """End the wait, if there is one."""
        if self._woken is not None and not self._woken.called:
            self._woken.callback(None)


class Followers:
    """The waiting requests and the change logs of one leader. The nodes that receive requests limit their number.

    Hot paths call ``notify`` only if one of these attributes is not empty.

    Attributes:
        waiting: The watches, by realm, queue and job number.
        logs: The change logs of the queues that have idle jobs, by realm and queue.
    """

    def __init__(self, hub: Hub) -> None:
        self._clock = hub.clock
        self.wheel = hub.wheel
        self.waiting: dict[tuple[str, str, int], dict[Watch, None]] = {}
        self.logs: dict[tuple[str, str], _ChangeLog] = {}
        self._idle_count = 0
        self._to_wake: list[Watch] = []

    def watching(self, realm: str, name: str, number: int) -> Watch:
        """Return a context manager that notices the changes of a job."""
        return Watch(self, (realm, name, number))

    def notify(self, queue: Queue, number: int) -> None:
        """Wake a job's followers in the next reactor iteration, when the caller has finished changing the queue."""
        self._wake_soon(queue.realm, queue.name, number)
        if self.logs:
            self._log_change(queue.realm, queue.name, number)

    def notify_queues(self, is_affected: Callable[[str, str], bool]) -> None:
        """Wake the followers of all jobs in the queues for which ``is_affected(realm, name)`` is true."""
        for key in [key for key in self.logs if is_affected(*key)]:
            for timer in self.logs.pop(key).idle_jobs.values():
                timer.cancel()
                self._idle_count -= 1

        for (realm, name, _), watches in self.waiting.items():
            if is_affected(realm, name):
                for watch in watches:
                    watch.has_changed = True
                    self.wheel.add(watch, 0)  # There may be thousands, and the wheel wakes them in time slices.

    def mark_idle(self, realm: str, name: str, number: int, steady_s: float) -> LogPosition | None:
        """Promise to log a job's next change, and at the latest after ``steady_s``. Return None if there is no room."""
        log = self.logs.get((realm, name))
        if self._idle_count >= IDLE_JOBS_MAX or (log is None and len(self.logs) >= LOGS_MAX):
            return None
        if log is None:
            log = self.logs[realm, name] = _ChangeLog()
        if number not in log.idle_jobs:
            log_change = partial(self._log_change, realm, name, number)
            log.idle_jobs[number] = self.wheel.call_later(min(steady_s, IDLE_S_MAX), log_change)
            self._idle_count += 1
        return LogPosition(log.epoch, log.offset)

    async def wait_for_changes(self, realm: str, name: str, after: LogPosition, timeout_s: float) -> None:
        """Wait until an idle job of a queue may have changed, but no longer than ``timeout_s``."""
        if self.list_changes(realm, name, after) == []:
            with self.watching(realm, name, _WHOLE_LOG) as watch:
                await watch.wait(timeout_s)

    def list_changes(self, realm: str, name: str, after: LogPosition) -> list[int] | None:
        """Return the job numbers that were logged after a position, or None if any job may have changed."""
        log = self.logs.get((realm, name))
        if log is None or log.epoch != after.epoch or log.offset - after.offset > len(log.changes):
            return None
        return list(islice(reversed(log.changes), log.offset - after.offset))

    def _log_change(self, realm: str, name: str, number: int) -> None:
        log = self.logs.get((realm, name))
        if log is None or number not in log.idle_jobs:
            return
        log.idle_jobs.pop(number).cancel()
        self._idle_count -= 1
        log.changes.append(number)
        log.offset += 1
        if not log.idle_jobs:
            del self.logs[realm, name]
        self._wake_soon(realm, name, _WHOLE_LOG)

    def _wake_soon(self, realm: str, name: str, number: int) -> None:
        for watch in self.waiting.get((realm, name, number), ()):
            if not self._to_wake:
                self._clock.callLater(0, self._wake)
            watch.has_changed = True
            self._to_wake.append(watch)

    def _wake(self) -> None:
        watches = self._to_wake
        self._to_wake = []
        for watch in watches:
            watch.expire()
