"""Tracked jobs that succeed, die and are cancelled during a fault, each with a follower on another node.

Some jobs wait in a backlog, so that their followers' requests are parked when the fault begins.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import Final

import attrs

from relay.client import Client, Delivery, JobStatus
from relay.core.queues.tracking.status import BACKLOG_MIN
from relay.errors import RelayError
from relay.test.campaigns.faults.clients import WAIT_S, patiently
from relay.test.campaigns.faults.settings import DAY_S, JWT_SECRET
from relay.test.campaigns.faults.workload import POLL_S, SHOWN_MAX, SITES, Workload
from relay.test.support.polling import until

STOPPED_FATES: Final = ("is stopped", "is stopped after a retry")
"""Each site has one queue for each of these. After a retry, the store has counted a delivery."""
BACKLOG_FATES: Final = ("is withdrawn", "is purged")


@attrs.define
class TrackedJob:
    """What happened to one job.

    Attributes:
        attempts: How often a handler has started.
        results: The values that its handlers have returned, which are all different.
        has_failed: Whether a handler has asked for a dead letter.
        answers: The outcomes of its cancellations, including ``unknown``.
        may_be_purged: Whether a purge of its queue has been requested.
        statuses: What its follower has seen.
    """

    fate: str
    site: int
    handle: str = ""
    attempts: int = 0
    results: list[str] = attrs.Factory(list)
    has_failed: bool = False
    answers: list[str] = attrs.Factory(list)
    may_be_purged: bool = False
    statuses: list[JobStatus] = attrs.Factory(list)

    def __str__(self) -> str:
        return f"the tracked job {self.handle.partition(':')[2]}, which {self.fate},"

    @property
    def has_started(self) -> bool:
        """Whether the attempt that meets the fault has begun."""
        return self.attempts >= (2 if self.fate == "is stopped after a retry" else 1)

    @property
    def has_ended(self) -> bool:
        return bool(self.statuses) and self.statuses[-1].ended


def find_problems(job: TrackedJob, status: JobStatus) -> Iterator[str]:
    """Compare a final status with what the workers and the cancelling client have done."""
    may_be_cancelled = any(answer in ("cancelled", "stopping", "unknown") for answer in job.answers)
    is_true = {
        "done": status.result in job.results,
        "dead": job.has_failed,
        "cancelled": may_be_cancelled,
        # A fault can come between the deletion of a cancelled job and the record of that.
        "gone": may_be_cancelled or job.may_be_purged,
    }
    if not is_true.get(status.state):
        yield f"{job} is {status}, after the results {job.results} and the cancellations {job.answers}"


class TrackedJobs(Workload):
    """Each site has a worker whose jobs are running when the fault begins, and end during it."""

    async def open(self) -> None:
        self._earlier_jobs: list[TrackedJob] = []

    async def begin(self, tag: str) -> None:
        self._jobs: list[TrackedJob] = []
        self._cancelling: list[asyncio.Task[None]] = []
        self._may_finish = {site: asyncio.Event() for site in SITES}
        if any(node.outdated for node in self.deployment.nodes.values()):
            return  # Another installation may not track jobs.
        self._clients = [await self.connect(site) for site in SITES]
        await asyncio.gather(*(self._fill_site(f"tasks.tracked-{tag}-{site}", site) for site in SITES))
        self._backlog = f"tasks.tracked-{tag}-backlog"
        await self._fill_backlog()

    async def act(self, site: int) -> None:
        """Let this site's worker finish, and cancel jobs of the next site."""
        self._may_finish[site].set()
        for job in self._jobs:
            if job.site == (site + 1) % len(SITES) and job.fate in (*STOPPED_FATES, "is withdrawn"):
                self._cancelling.append(self.spawn(self._cancel(self._clients[site], job)))

    async def end(self) -> list[str]:
        problems = await self.converge(self._find_waiting_followers)
        if problems:
            return problems
        await asyncio.gather(*self._cancelling)
        problems = await self._purge_backlog()
        if problems:
            return problems
        for job in self._jobs:
            self.counts[job.statuses[-1].state] += 1
            problems += find_problems(job, job.statuses[-1])

        # The ends of the previous round must have survived this round's fault.
        for job in self._earlier_jobs:
            problems += find_problems(job, await patiently(partial(self._clients[0].job_status, job.handle)))
        self._earlier_jobs = self._jobs
        return problems[:SHOWN_MAX]

    async def _find_waiting_followers(self) -> list[str]:
        ending = [job for job in self._jobs if job.fate != "is purged" or job.may_be_purged]
        return [f"{job} is still {job.statuses[-1:]}" for job in ending if not job.has_ended]

    async def _fill_backlog(self) -> None:
        enqueue = partial(self._clients[0].enqueue, self._backlog, None, delay_s=DAY_S)
        await asyncio.gather(*(patiently(enqueue) for _ in range(BACKLOG_MIN)))
        jobs = [TrackedJob(fate, site) for site in SITES for fate in BACKLOG_FATES]
        await asyncio.gather(*(self._start_job(self._backlog, job) for job in jobs))
        await until(lambda: all(job.statuses for job in jobs), "the backlog's followers", timeout_s=WAIT_S)

    async def _purge_backlog(self) -> list[str]:
        """Check that the followers who have waited throughout the fault are still woken."""
        jobs = [job for job in self._jobs if job.fate == "is purged"]
        problems = [f"{job} is {job.statuses[-1]} before the purge" for job in jobs if job.has_ended]
        if problems or not jobs:
            return problems
        for job in jobs:
            job.may_be_purged = True
        await patiently(partial(self._clients[0].queue, self._backlog, "purge"))
        return await self.converge(self._find_waiting_followers)

    async def _fill_site(self, prefix: str, site: int) -> None:
        worker = await self.connect(site)
        for number, stopped_fate in enumerate(STOPPED_FATES):
            queue = f"{prefix}-{number}"
            await patiently(partial(worker.consume, queue, self._work, track=True, cancellable=True))
            fates = ("succeeds", "dies", stopped_fate, "is withdrawn")
            await asyncio.gather(*(self._start_job(queue, TrackedJob(fate, site)) for fate in fates))

    async def _start_job(self, queue: str, job: TrackedJob) -> None:
        number = len(self._jobs)
        self._jobs.append(job)
        delay_s = DAY_S if job.fate in BACKLOG_FATES else None
        enqueue = partial(self._clients[job.site].enqueue, queue, number, delay_s=delay_s, track=True)
        job.handle = (await patiently(partial(enqueue, idempotency_key=str(number), handle_secret=JWT_SECRET))).handle
        self.spawn(self._follow(self._clients[(job.site + 1) % len(SITES)], job))
        await until(lambda: delay_s or job.has_started, f"{job} to start", timeout_s=WAIT_S)

    async def _work(self, delivery: Delivery) -> str | None:
        job = self._jobs[delivery.value]
        job.attempts += 1
        if not job.has_started:
            await delivery.nack(delay_s=0, wait=False)
            return None

        result = f"job {delivery.value}, attempt {job.attempts}"
        delivery.progress(result)
        await self._may_finish[job.site].wait()
        if job.fate in STOPPED_FATES:
            await until(lambda: job.has_ended, f"{job} to end", timeout_s=DAY_S)
        elif job.fate == "dies":
            job.has_failed = True
            await delivery.nack(dead=True, wait=False)
        else:
            job.results.append(result)
        return result

    async def _follow(self, client: Client, job: TrackedJob) -> None:
        async for status in client.follow_job(job.handle):
            job.statuses.append(status)

    async def _cancel(self, client: Client, job: TrackedJob) -> None:
        """Repeat the request until the job is certain to end."""
        while not {"cancelled", "stopping", "gone"} & set(job.answers):
            try:
                job.answers.append((await client.cancel_job(job.handle)).outcome)
            except RelayError as error:
                if not error.temporary and error.outcome != "unknown":
                    raise
                job.answers.append(error.outcome)
            await asyncio.sleep(POLL_S)
