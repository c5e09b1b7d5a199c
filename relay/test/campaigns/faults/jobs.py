"""Slow workers, delayed jobs, and operators who cancel jobs during a fault. ``job_ledger`` checks the answers."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections import defaultdict
from functools import partial
from typing import Any, Final

from relay.client.aio import Client
from relay.errors import NotFound, RelayError
from relay.test.campaigns.faults.clients import WAIT_S, patiently
from relay.test.campaigns.faults.job_ledger import Attempt, Cancellation, Job, find_problems
from relay.test.campaigns.faults.settings import DAY_S
from relay.test.campaigns.faults.workload import SHOWN_MAX, SITES, Workload
from relay.test.support.polling import holds_within, until

QUEUES_PER_SITE: Final = 6
"""With this many, a worker's own node usually leads one of its queues, and another node leads another."""
DELAY_S_MAX: Final = 15.0
CANCELLED_SHARE: Final = 0.8
ANSWER_S: Final = 3.0
"""How long a worker waits for the answers. A refused cancellation takes longer, and ends in the background."""
NOTICE_S: Final = 1.0
"""The time that a worker may need to notice that its connection has been closed."""
FAILURE: Final = "the mail server is down"


class Jobs(Workload):
    """Each site has a worker with queues of its own, in which jobs are running, waiting, delayed and retrying.

    A worker keeps its first job of each queue until the other sites have tried to cancel its jobs. If its node is
    paused, the acknowledgement then waits there, and invites the node to deliver a cancelled job when it continues.
    """

    async def open(self) -> None:
        self._dice = random.Random(self.options.seed)

    async def begin(self, tag: str) -> None:
        self._jobs: list[Job] = []
        self._jobs_by_site: dict[int, list[Job]] = defaultdict(list)
        self._cancelling: list[asyncio.Task[None]] = []
        self._may_finish = {site: asyncio.Event() for site in SITES}
        self._operators = [await self.connect(site) for site in SITES]
        await asyncio.gather(*(self._fill_site(f"chores.{tag}-{site}", site) for site in SITES))
        self._retrying = await self._fail_one_job(f"chores.{tag}-failing")

    async def act(self, site: int) -> None:
        """Cancel jobs of the next site's worker, and then let that worker finish."""
        target = (site + 1) % len(SITES)
        jobs = [job for job in self._jobs_by_site[target] if self._dice.random() < CANCELLED_SHARE]
        requests = [self.spawn(self._cancel(site, job)) for job in jobs]
        self._cancelling += requests
        await holds_within(ANSWER_S, lambda: all(request.done() for request in requests))
        self._may_finish[target].set()

    async def end(self) -> list[str]:
        await self.converge(self._run_awaited_jobs)
        await asyncio.gather(*self._cancelling)
        await self.converge(self._run_awaited_jobs)  # Some of those cancellations have now failed.

        clocks_were_right = not self.deployment.clocks_may_be_wrong
        problems = [text for job in self._jobs for text in find_problems(job, clocks_were_right=clocks_were_right)]
        return problems[:SHOWN_MAX] + await self._check_retrying_job()

    async def _fill_site(self, prefix: str, site: int) -> None:
        attempts: list[Attempt] = []

        def state_changed(changed: Any) -> None:
            for attempt in attempts:
                attempt.end(time.monotonic() - NOTICE_S)

        async def work(delivery: Any) -> None:
            attempt = Attempt(time.monotonic())
            attempts.append(attempt)
            self._jobs[delivery.value].attempts.append(attempt)
            self.counts["delivered"] += 1
            await self._may_finish[site].wait()
            attempt.end(time.monotonic())

        worker = await self.connect(site, on_state=state_changed)

        async def fill(queue: str) -> None:
            await patiently(partial(worker.consume, queue, work, credits=1))
            running = await self._enqueue(site, queue)
            await until(lambda: running.attempts, f"the first job of {queue}", timeout_s=WAIT_S)
            await self._enqueue(site, queue)
            for _ in range(2):
                await self._enqueue(site, queue, self._dice.uniform(0, DELAY_S_MAX))
            await self._enqueue(site, queue, DAY_S)  # This one can be cancelled even while a node is missing.

        await asyncio.gather(*(fill(f"{prefix}-{number}") for number in range(QUEUES_PER_SITE)))

    async def _enqueue(self, site: int, queue: str, delay_s: float = 0.0) -> Job:
        number = len(self._jobs)
        job = Job(queue, time.monotonic() + delay_s)
        self._jobs.append(job)
        self._jobs_by_site[site].append(job)
        deliver_at = int((time.time() + delay_s) * 1000) if delay_s else None
        enqueue = partial(self._operators[site].enqueue, queue, number, deliver_at=deliver_at)
        job.offset = (await patiently(partial(enqueue, idempotency_key=str(number)))).offset
        return job

    async def _cancel(self, site: int, job: Job) -> None:
        cancellation = Cancellation(time.monotonic())
        job.cancellations.append(cancellation)
        try:
            cancellation.outcome = (await _ask(self._operators[site], "cancel", job))["outcome"]
        except RelayError as error:
            if not error.temporary and error.outcome != "unknown":
                raise
            cancellation.outcome = "not_done" if error.outcome == "not_done" else "unknown"
        cancellation.ended_s = time.monotonic()
        self.counts[cancellation.outcome] += 1

    async def _run_awaited_jobs(self) -> list[str]:
        awaited = [job for job in self._jobs if job.is_awaited]
        for job in awaited:
            job.due_s = min(job.due_s, time.monotonic())
        await asyncio.gather(*(patiently(partial(_ask, self._operators[0], "run", job)) for job in awaited))
        return [str(job) for job in awaited]

    async def _fail_one_job(self, queue: str) -> Job:
        """Return a job that has failed, and that waits a day for its retry."""
        client = await self.connect(0)
        job = Job(queue, 0.0, (await patiently(partial(client.enqueue, queue, idempotency_key="0"))).offset)
        stored = asyncio.Event()

        async def fail(delivery: Any) -> None:
            with contextlib.suppress(RelayError):  # It is then delivered again.
                await delivery.nack(DAY_S, reason=FAILURE)
                stored.set()

        await patiently(partial(client.consume, queue, fail, ack="explicit"))
        await stored.wait()
        await client.close()
        return job

    async def _check_retrying_job(self) -> list[str]:
        if any(node.outdated for node in self.deployment.nodes.values()):
            return []  # Another installation may not store errors.
        try:
            shown = (await patiently(partial(_ask, self._operators[0], "job", self._retrying)))["job"]
        except NotFound:
            shown = {}
        return compare_failure(self._retrying, shown)


def compare_failure(job: Job, shown: dict[str, Any]) -> list[str]:
    """Report it if the API does not show the failure of a job that is waiting for its retry."""
    if shown.get("deliveries") and shown.get("last_error") == FAILURE:
        return []
    return [f"{job} has lost its failure: {shown}"]


async def _ask(operator: Client, operation: str, job: Job) -> dict[str, Any]:
    return (await operator.call(f"$admin.queue.{operation}", {"queue": job.queue, "offset": job.offset})).value
