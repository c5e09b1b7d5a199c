"""What the manual promises about stored data, in plain lists and dictionaries. It imports nothing from relay.

Time is counted in ticks. A lifetime of 0 ticks is unlimited. Each publication and job has a unique value.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

IDLE_TICKS = 1
KEY_TICKS = 3
"""How long an idempotency key is certainly remembered."""
DELIVERIES_MAX = 3
RESULT_TICKS = 2


class ChannelRule(NamedTuple):
    history: str | None
    messages_max: int = 0
    age_ticks: int = 0


CHANNEL_RULES = {
    "plain": ChannelRule(history=None),
    "fast": ChannelRule("memory", messages_max=3, age_ticks=2),
    "few": ChannelRule("durable", messages_max=3),
    "brief": ChannelRule("durable", age_ticks=1),
}


class Model:
    def __init__(self):
        self.now = 0

    def pass_tick(self):
        self.now += 1

    def end_of(self, ticks):
        return self.now + ticks if ticks else math.inf


class Publication(NamedTuple):
    """A publication. One without a value clears the last value, if it is retained."""

    value: str | None
    ends_at: float


class Channel(Model):
    def __init__(self, rule):
        super().__init__()
        self.rule = rule
        self.may_restart = True
        """Whether the next publication may start a new epoch."""
        self._log = []
        self._retained = Publication(None, 0)
        self._used_at = 0

    def publish(self, value, is_retained, ttl_ticks):
        if is_retained:
            self._retained = Publication(value, self.end_of(ttl_ticks))
        if self.rule.history is not None:
            self._log.append(Publication(value, min(self.end_of(ttl_ticks), self.end_of(self.rule.age_ticks))))
        self._used_at = self.now
        self.may_restart = False

    def purge(self):
        self._log = []
        self._retained = Publication(None, 0)
        self.may_restart = True

    def pass_tick(self):
        super().pass_tick()
        if not self.history() and not self.last_values() and self.now >= self._used_at + IDLE_TICKS:
            self.may_restart = True

    def history(self):
        """Return the publications that every store must have."""
        return [value for value, ends_at in self._log[-self.rule.messages_max :] if ends_at > self.now]

    def longest_history(self):
        """Return the most that a store may have. It may trim in the background, and not count expired publications."""
        values = [value for value, ends_at in self._log if ends_at > self.now]
        return values if self._used_at == self.now else values[-self.rule.messages_max :]

    def last_values(self):
        value, ends_at = self._retained
        return [value] if value is not None and ends_at > self.now else []


@dataclass(eq=False)
class Job:
    """A job.

    Attributes:
        has_place: Whether it has a place among the jobs with its ordering key. A delayed or requeued one does not.
        is_in_order: Whether it has a place among all jobs of its priority.
    """

    value: str
    priority: int
    ordering_key: str
    due_at: int
    ends_at: float
    has_place: bool
    is_in_order: bool
    failures: int = 0
    last_error: str = ""
    is_stopping: bool = False
    progress: str | None = None


class JobEnd(NamedTuple):
    state: str
    result: str | None
    ends_at: float


class Queue(Model):
    """A queue with at most one worker, which takes one job at a time."""

    def __init__(self):
        super().__init__()
        self.jobs = []
        self.dead = []
        self.ends = {}
        self.running = None
        self.has_worker = False
        self.is_paused = False
        self.has_expired_jobs = False

    def enqueue(self, value, priority, ordering_key, delay_ticks, ttl_ticks):
        ends_at = delay_ticks + self.end_of(ttl_ticks)
        is_in_order = not (delay_ticks or ordering_key)
        job = Job(value, priority, ordering_key, self.now + delay_ticks, ends_at, not delay_ticks, is_in_order)
        self.jobs.append(job)
        return job

    def pass_tick(self):
        super().pass_tick()
        self.has_expired_jobs |= any(job.ends_at <= self.now for job in self.jobs)
        self.jobs = [job for job in self.jobs if job.ends_at > self.now]

    def state_of(self, job):
        if job is self.running:
            return "running"
        if job.due_at <= self.now:
            return "waiting"
        return "retrying" if job.failures else "delayed"

    def _is_blocked(self, job):
        """Return whether a job certainly has to wait for another one with its ordering key."""
        earlier = self.jobs[: self.jobs.index(job)]
        return job.has_place and any(other.has_place for other in earlier if self._share_key(job, other))

    def _may_be_blocked(self, job):
        earlier = self.jobs[: self.jobs.index(job)]
        rivals = [other for other in self.jobs if self._share_key(job, other) and self.state_of(other) != "delayed"]
        return any(other in earlier or not (other.has_place and job.has_place) for other in rivals)

    def _share_key(self, job, other):
        return other is not job and job.ordering_key != "" and other.ordering_key == job.ordering_key

    def ready(self):
        """Return the jobs that certainly wait for nothing but a worker."""
        return [job for job in self.jobs if self.state_of(job) == "waiting" and not self._may_be_blocked(job)]

    def wants_delivery(self):
        return self.has_worker and not self.is_paused and self.running is None

    def allowed_next(self, ready_before):
        """Return the jobs of which one may be delivered now.

        A job that has become ready only in the current step may come too late, so only ``ready_before`` have a claim.
        """
        if not self.wants_delivery():
            return []
        claims = [job for job in self.ready() if job in ready_before]
        candidates = [job for job in self.jobs if self.state_of(job) == "waiting" and not self._is_blocked(job)]
        return [job for job in candidates if not any(self._precedes(claim, job) for claim in claims)]

    def _precedes(self, first, second):
        if first.priority != second.priority:
            return first.priority < second.priority
        return first.is_in_order and second.is_in_order and self.jobs.index(first) < self.jobs.index(second)

    def status_of(self, job):
        """Return the state, progress and result that a tracked job's handle shows."""
        if job in self.jobs:
            return "stopping" if job.is_stopping else self.state_of(job), job.progress, None
        if job in self.dead:
            return "dead", None, None
        end = self.ends.get(job)
        return ("gone", None, None) if end is None or end.ends_at <= self.now else (end.state, None, end.result)

    def _end(self, job, state, result=None):
        self.jobs.remove(job)
        self.ends[job] = JobEnd(state, result, self.end_of(RESULT_TICKS))

    def acknowledge(self, result):
        self._end(self.running, "done", result)
        self.running = None

    def release(self):
        if self.running.is_stopping:
            self._end(self.running, "cancelled")
        self.running.is_in_order = False
        self.running.progress = None
        self.running = None

    def fail(self, reason, delay_ticks, is_final):
        job = self.running
        self.release()
        if job.is_stopping:
            return
        job.failures += 1
        job.last_error = reason
        job.due_at = self.now + delay_ticks
        if is_final or job.failures >= DELIVERIES_MAX:
            self.jobs.remove(job)
            self.dead.append(job)

    def cancel(self, job, running):
        if job not in self.jobs:
            return "gone"
        if job is self.running:
            job.is_stopping |= running
            return "stopping" if running else "running"
        self._end(job, "cancelled")
        return "cancelled"

    def run_now(self, job):
        if job not in self.jobs:
            return "gone"
        job.due_at = min(job.due_at, self.now)
        return self.state_of(job)

    def requeue(self, job):
        self.dead.remove(job)
        job.failures = 0
        job.last_error = ""
        job.due_at = self.now
        job.ends_at = math.inf
        job.has_place = False
        self.jobs.append(job)

    def purge(self):
        self.jobs = []
        self.running = None


class Entry(NamedTuple):
    value: str
    version: int
    lease: int


class Keys(Model):
    """Keys, leases and one election."""

    def __init__(self):
        super().__init__()
        self.entries = {}
        self.candidates = {}
        """Each candidate's lease, with the leader first."""
        self._ttl_ticks = {}
        self._ends_at = {}

    def put(self, key, value, lease=0):
        version = self.entries[key].version if key in self.entries else 0
        self.entries[key] = Entry(value, version + 1, lease)

    def delete(self, prefix):
        keys = [key for key in self.entries if key.startswith(prefix)]
        for key in keys:
            del self.entries[key]
        return len(keys)

    def is_alive(self, lease):
        return lease in self._ends_at

    def grant(self, lease, ttl_ticks):
        self._ttl_ticks[lease] = ttl_ticks
        self.renew(lease)

    def renew(self, lease):
        self._ends_at[lease] = self.end_of(self._ttl_ticks[lease])

    def revoke(self, lease):
        del self._ends_at[lease]
        self.entries = {key: entry for key, entry in self.entries.items() if entry.lease != lease}
        self.candidates = {name: held for name, held in self.candidates.items() if held != lease}

    def pass_tick(self):
        super().pass_tick()
        for lease, ends_at in list(self._ends_at.items()):
            if ends_at <= self.now:
                self.revoke(lease)
