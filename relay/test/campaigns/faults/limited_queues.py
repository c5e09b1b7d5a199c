"""Queues with ``running_max`` and ``starts_per_s_max``, which have a backlog and a consumer at each site.

A fault can make a job run twice at once, so this counts jobs and not handlers. A job that loses its lease is the next
one to be delivered, so no fault may let a further job begin.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from relay.client import Delivery
from relay.test.campaigns.faults.clients import WAIT_S, patiently
from relay.test.campaigns.faults.settings import QUEUE_RULE, RULES
from relay.test.campaigns.faults.workload import SITES, Workload
from relay.test.support.polling import until

RUNNING_MAX: Final = 3
STARTS_PER_S_MAX: Final = 5
SAVED_UP_S: Final = 0.1
BATCH_JOBS: Final = 15
JOB_S: Final = 0.1


def early_starts(starts_s: Sequence[float], since_s: float) -> list[str]:
    """Return a problem if jobs that were enqueued after ``since_s`` have started sooner than the rate allows.

    Deliveries can bunch up on their way to the consumers, so only their distance from ``since_s`` proves anything.
    """
    for earlier_count, start_s in enumerate(starts_s):
        if earlier_count > STARTS_PER_S_MAX * (start_s - since_s + SAVED_UP_S):
            return [f"{earlier_count + 1} jobs started in {start_s - since_s:.2f} s, at a rate of {STARTS_PER_S_MAX}"]
    return []


class LimitedQueues(Workload):
    """One batch of jobs meets the fault, and a second one shows that the limits still apply afterwards."""

    async def prepare(self) -> dict[str, Any]:
        rules = [
            {"pattern": "narrow.*", **QUEUE_RULE, "running_max": RUNNING_MAX},
            {"pattern": "paced.*", **QUEUE_RULE, "starts_per_s_max": STARTS_PER_S_MAX},
        ]
        return {"queues": [*rules, *RULES["queues"]]}

    async def begin(self, tag: str) -> None:
        self._narrow_queue = f"narrow.{tag}"
        self._paced_queue = f"paced.{tag}"
        self._may_finish = asyncio.Event()
        self._begun: set[int] = set()
        self._finished: set[int] = set()
        self._running_peak = 0
        self._batches: list[tuple[float, list[float]]] = []
        """When each batch was enqueued, and when its paced jobs started."""

        self._client = await self.connect(0)
        for site in SITES:
            worker = await self.connect(site)
            await patiently(partial(worker.consume, self._narrow_queue, self._run_narrow_job))
            await patiently(partial(worker.consume, self._paced_queue, self._run_paced_job))
        await self._enqueue_batch()
        await until(lambda: self._running_peak >= RUNNING_MAX, "the limited jobs to start", timeout_s=WAIT_S)

    async def end(self) -> list[str]:
        self._may_finish.set()
        await self._enqueue_batch()
        problems = await self.converge(self._find_unfinished)
        if self._running_peak > RUNNING_MAX:
            problems.append(f"{self._running_peak} jobs ran at once, with a limit of {RUNNING_MAX}")
        for since_s, starts_s in self._batches:
            problems += early_starts(starts_s, since_s)
            self.counts["paced_starts"] += len(starts_s)
        self.counts["running_peak"] = max(self.counts["running_peak"], self._running_peak)
        return problems

    async def _enqueue_batch(self) -> None:
        batch = len(self._batches)
        self._batches.append((time.monotonic(), []))
        requests = [
            partial(self._client.enqueue, queue, batch, idempotency_key=f"{batch}-{number}")
            for queue in (self._paced_queue, self._narrow_queue)
            for number in range(BATCH_JOBS)
        ]
        await asyncio.gather(*map(patiently, requests))

    async def _run_narrow_job(self, job: Delivery) -> None:
        self._begun.add(job.offset)
        self._running_peak = max(self._running_peak, len(self._begun - self._finished))
        await self._may_finish.wait()
        await asyncio.sleep(JOB_S)
        self._finished.add(job.offset)

    def _run_paced_job(self, job: Delivery) -> None:
        _, starts_s = self._batches[job.value]
        starts_s.append(time.monotonic())

    async def _find_unfinished(self) -> list[str]:
        queues = (self._narrow_queue, self._paced_queue)
        states = {queue: await patiently(partial(self._client.queue, queue, "info")) for queue in queues}
        return [f"{queue} is not worked off: {state}" for queue, state in states.items() if state["waiting"]]
