"""Recurring (cron) jobs, which enqueue a message at the times given by a cron expression.

::

    check ─▶ latest due time ─▶ if new, enqueue ─▶ wait for the next time
      ▲                                                        │
      └─── timer, system clock change, or retry after a failure ┘

The store records each schedule's last run together with its job, and treats a job that is no later as a duplicate
(``relay.interfaces.last_runs``). So every node enqueues every run, and a node that starts enqueues the latest one that
was due while its schedule existed, without asking whether that is needed.

A run that is overtaken by the next one, or is later than ``missed_s`` allows, is skipped with a warning in the log.
``schedule_progress`` tells which runs those are.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.config.schedules import Schedule
from relay.core.queues.cron_times import CronTimes
from relay.core.queues.schedule_progress import ScheduleProgress
from relay.core.queues.schedule_records import ScheduleRecords
from relay.errors import RelayError
from relay.interfaces.last_runs import CORRECTED_S, key_of_run
from relay.interfaces.records import QueuePut
from relay.wire import kinds
from relay.wire.bodies import body_of
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import ISynchronizedTables
    from relay.util.timer_wheel import TimerCall

LATE_S: Final = 60.0
"""A job that is at most this many seconds late still runs, regardless of ``missed_s``.

The node may have been busy, or the host may have been suspended.
"""
UNRECORDED_MISSED_S: Final = 300.0
"""How late a run may be, without ``missed_s``, if the store might not know that it has been enqueued.

Stored by relay 1.1: no last runs, but a key for each run, which lasts a little longer than this.
"""
CHECK_S_MAX: Final = 3600.0
"""The longest interval between checks."""
RETRY_S: Final = 10.0
"""Seconds before retrying after a temporary error, such as a full queue."""
SHARE_RETRY_S: Final = 0.5

log = Logger()


class Enqueuer(Protocol):
    """The signature of ``Queues.put``."""

    def __call__(self, realm: str, name: str, message: Message, done: Callable[[QueuePut], None], key: str) -> None: ...


class Advance(NamedTuple):
    """A job has got as far as the due time ``last_s``, and will enqueue no run up to ``abandoned_s`` any more."""

    abandoned_s: float
    last_s: float


class RecurringJob:
    """Runs one schedule.

    Args:
        done_s: Due times up to this one are treated as already handled.
        lateness_s_max: Returns how late the run that was due at a given time may be enqueued.
    """

    def __init__(
        self,
        config: Schedule,
        hub: Hub,
        put: Enqueuer,
        done_s: float,
        lateness_s_max: Callable[[Schedule, float], float],
        on_advance: Callable[[str, Advance], None],
    ) -> None:
        self.config = config
        self._times = CronTimes(config.cron, config.timezone)
        self._lateness_s_max = lateness_s_max
        self._on_advance = on_advance
        self._hub = hub
        self._put = put
        self._done_s = done_s
        self._created_s = done_s
        self._timer: TimerCall | None = None
        self._stopped = False
        self._reported_failure: tuple[float, int] | None = None
        body, codec = body_of("" if config.value is None else config.value)
        self._message = Message(kinds.PUSH, config.queue, body, codec)

    def check(self) -> None:
        """Enqueue the message if it is due, and set the timer for the next check."""
        now_s = self._hub.clock_watch.now()
        last_s = self._times.last(now_s)
        if last_s > self._done_s:
            self._done_s = last_s
            if now_s - last_s <= max(self._lateness_s_max(self.config, last_s), LATE_S):
                self._run(last_s)
            else:
                self._on_advance(self.config.name, Advance(last_s, last_s))

        if self._done_s < last_s:
            return  # enqueuing failed, and a retry is already scheduled
        next_s = self._times.next(max(now_s, self._done_s))
        self._wait(CHECK_S_MAX if next_s is None else min(CHECK_S_MAX, next_s - now_s))

    def catch_up(self, since_s: float) -> None:
        """Run the latest due time if it was after ``since_s``, but before this job was created."""
        last_s = self._times.last(self._hub.clock_watch.now())
        is_in_time = self._created_s - last_s < self._lateness_s_max(self.config, last_s)
        if is_in_time and since_s < last_s <= self._created_s == self._done_s:
            self._done_s = self._created_s = last_s - 1
            self.check()

    def abandon_earlier_runs(self) -> None:
        """Announce that the runs before this job's creation, apart from one that it catches up on, will not happen."""
        last_s = self._times.last(self._created_s)
        self._on_advance(self.config.name, Advance(last_s, last_s))

    def report_skipped_runs(self, after_s: float, until_s: float, *, is_store_shared: bool) -> None:
        """Log a warning if any run was due after ``after_s``, up to and including ``until_s``."""
        first_s = self._times.next(after_s)
        if first_s is None or first_s > until_s:
            return
        first = self._times.format(first_s)
        last = self._times.format(self._times.last(until_s))
        runs = f"the run of {first}" if first == last else f"the runs from {first} to {last}"
        if is_store_shared:
            runs += ", unless another node was running then"
        missed_s = self.config.missed_s
        condition = "if it is known not to have run" if missed_s is None else f"within missed_s ({missed_s:g} s)"
        log.warn(
            "schedule {name}: skipped {runs}; only the latest run is made up, {condition}",
            name=self.config.name,
            runs=runs,
            condition=condition,
        )

    def clock_set(self, by_s: float) -> None:
        """Recheck the schedule after the system clock jumped by ``by_s``."""
        if by_s < -CORRECTED_S:
            self._done_s = min(self._done_s, self._hub.clock_watch.now())
        self.check()

    def stop(self) -> None:
        """Stop the job and cancel its timer."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _wait(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._hub.wheel.call_later(max(seconds, 0.0), self.check)

    def _run(self, at_s: float) -> None:
        config = self.config

        def done(put: QueuePut) -> None:
            if put.error is not None:
                self._failed(at_s, put.error)
            else:
                self._on_advance(config.name, Advance(abandoned_s=at_s - 1, last_s=at_s))

        try:
            self._put(config.realm, config.queue, self._message, done, key_of_run(config.name, int(at_s)))
        except RelayError as error:
            self._failed(at_s, error)

    def _failed(self, at_s: float, error: RelayError) -> None:
        if (at_s, error.code) != self._reported_failure:  # The retries can go on until the next due time.
            self._reported_failure = at_s, error.code
            log.error(
                "schedule {name}: no message was put into queue {queue}: {error}",
                name=self.config.name,
                queue=self.config.queue,
                error=str(error),
            )
        if error.temporary and not self._stopped and self._done_s == at_s:
            self._done_s = at_s - 1  # Make it due again.
            self._wait(RETRY_S)


class Scheduler:
    """Runs all of a node's configured schedules.

    Attributes:
        records: Since when each schedule has existed.
        progress: How far each schedule has got.
    """

    def __init__(self, hub: Hub, put: Enqueuer) -> None:
        self._hub = hub
        self._put = put
        self._running: dict[str, RecurringJob] = {}
        self._started = False
        self.records = ScheduleRecords()
        self._started_with: Sequence[Schedule] = ()
        self._is_sharing = False
        self.progress = ScheduleProgress()
        self._advances: dict[str, Advance] = {}
        hub.clock_watch.listeners.append(self._clock_set)

    def start(self) -> None:
        """Start the jobs, and make up the latest run that each has missed.

        Call this when the queues are ready for use.
        """
        if not self._started:
            self._started = True
            self._started_with = self._hub.config.schedules
            self._apply_schedules(self._started_with, late=True)

    def reconfigure(self) -> None:
        """Apply a new configuration. New and changed schedules first run at their next due time."""
        if self._started:
            self._apply_schedules(self._hub.config.schedules, late=False)

    def _apply_schedules(self, configs: Sequence[Schedule], *, late: bool) -> None:
        now_s = self._hub.clock_watch.check()
        self.records.update(configs, now_s)
        previous = self._running
        self._running = {}
        for config in configs:
            job = previous.pop(config.name, None)
            if job is None or job.config != config:
                if job is not None:
                    job.stop()
                job = RecurringJob(config, self._hub, self._put, now_s, self._lateness_s_max, self._job_advanced)
            self._running[config.name] = job

        for removed in previous.values():
            removed.stop()
        if late:
            self._catch_up()
        self._check_all()
        self._share_records()

    def _catch_up(self) -> None:
        """Run what the schedules that the node has started with have missed."""
        for config in self._started_with:
            job = self._running.get(config.name)
            if job is not None and job.config is config:
                job.catch_up(self.records.since_s(config.name))

    def _lateness_s_max(self, config: Schedule, at_s: float) -> float:
        """Return how late the run that was due at ``at_s`` may be enqueued."""
        # The store would refuse a repeat by itself, unless it has lost its data or a wrong clock has spoilt its record.
        is_settled = self.progress.is_settled(config.name, at_s)
        if is_settled and self.progress.is_store_in_memory:
            return 0.0
        if config.missed_s is not None:
            return config.missed_s
        if is_settled or at_s <= self.records.runs_stored_since_s(config.name):
            return UNRECORDED_MISSED_S
        return math.inf

    def _share_records(self) -> None:
        tables = self._hub.shared_tables
        if tables is None:
            self._started_with = ()
            self.records.forget_removed()
            self._abandon_earlier_runs()
        elif self.records.has_rows_to_share and not self._is_sharing:
            self._is_sharing = True
            sharing = Deferred.fromCoroutine(self._share(tables))
            sharing.addErrback(lambda failure: log.failure("sharing the schedules' records failed", failure))

    async def _share(self, tables: ISynchronizedTables) -> None:
        """Learn which schedules the other nodes have had for longer, and catch up on those."""
        try:
            await tables.synchronize()
            self.records.share(tables, self._started_with)
        except RelayError:
            # This is usual at start-up, until the cluster has a leader or Redis has been read.
            self._hub.wheel.call_later(SHARE_RETRY_S, self._share_records)
            return
        finally:
            self._is_sharing = False
        self._catch_up()
        self._started_with = ()
        self._abandon_earlier_runs()

    def _abandon_earlier_runs(self) -> None:
        for job in self._running.values():
            job.abandon_earlier_runs()

    def _job_advanced(self, name: str, advance: Advance) -> None:
        if not self._advances:
            # The timer lets the schedules that are due together share one write.
            self._hub.wheel.call_later(0, self._settle)
        waiting = self._advances.get(name)
        if waiting is not None:
            # The run before this one may have been enqueued, and must not then count as abandoned.
            was_enqueued = waiting.abandoned_s < waiting.last_s
            abandoned_s = waiting.abandoned_s if was_enqueued else max(waiting.abandoned_s, advance.abandoned_s)
            advance = Advance(abandoned_s, max(waiting.last_s, advance.last_s))
        self._advances[name] = advance

    def _settle(self) -> None:
        """Report the abandoned runs that were not enqueued, and record how far the jobs have got."""
        advances, self._advances = self._advances, {}
        for name, advance in advances.items():
            self._settle_job(name, advance)
        self.progress.keep_only(self._running)
        self.progress.save()

    def _settle_job(self, name: str, advance: Advance) -> None:
        job = self._running.get(name)
        if job is None:
            return
        settled_s = self.progress.settled_s(name, horizon_s=self._hub.clock_watch.now() + CORRECTED_S)
        if settled_s is None:
            settled_s = advance.last_s
        after_s = max(settled_s, self.records.since_s(name))
        job.report_skipped_runs(after_s, advance.abandoned_s, is_store_shared=self.progress.is_store_shared)
        self.progress.settle(name, max(settled_s, advance.last_s))

    def _clock_set(self, by_s: float) -> None:
        for job in list(self._running.values()):
            job.clock_set(by_s)

    def _check_all(self) -> None:
        for job in list(self._running.values()):
            job.check()
