"""Jobs that outlast every stop, and may not fail even once. Rolling deployments must leave no dead letter."""

from __future__ import annotations

import asyncio
import signal
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from relay.client import Delivery
from relay.test.campaigns.faults.clients import PATIENT, patiently
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.rollout_plugin import LONG_PLUGIN_QUEUE, MAY_FINISH_FILE, long_job_marker
from relay.test.campaigns.faults.rollouts import deploy
from relay.test.campaigns.faults.workload import SHOWN_MAX, SITES, Workload

if TYPE_CHECKING:
    from relay.test.campaigns.faults.scene import Scene

CLIENT_QUEUES: Final = {"outlasting.resuming": replace(PATIENT, resume=True), "outlasting.reconnecting": PATIENT}
QUEUES: Final = (LONG_PLUGIN_QUEUE, *CLIENT_QUEUES)
JOBS_PER_QUEUE: Final = 24
"""There are more jobs than consumers, so a new process gets one even before those of its predecessor have returned."""
DEPLOYMENTS: Final = (signal.SIGTERM, signal.SIGUSR2, signal.SIGTERM)
"""The signal of each deployment."""


class LongJobs(Workload):
    """Gives a job to the plugin in each process, and to clients at each site. It is idle during other faults."""

    async def begin(self, tag: str) -> None:
        self._tag = tag
        self._is_working = False

    async def start_work(self) -> None:
        """Enqueue the jobs, which run until the end of the round."""
        self._is_working = True
        self._may_finish = asyncio.Event()
        (self.deployment.folder / MAY_FINISH_FILE).unlink(missing_ok=True)
        for node in self.deployment.nodes.values():
            self.forget_job_of(node)

        self._client = await self.connect(0)
        for queue in QUEUES:
            for number in range(JOBS_PER_QUEUE):
                await patiently(partial(self._client.enqueue, queue, number, idempotency_key=f"{self._tag}-{number}"))
        for queue, options in CLIENT_QUEUES.items():
            for site in SITES:
                worker = await self.connect(site, options=options)
                await patiently(partial(worker.consume, queue, self._run_job, credits=1))

    async def _run_job(self, job: Delivery) -> None:
        self.counts["runs_in_clients"] += 1
        await self._may_finish.wait()

    def has_job(self, node: FaultNode) -> bool:
        """Return whether the node's plugin has begun a job since ``forget_job_of``."""
        return long_job_marker(self.deployment.folder, node.node).exists()

    def forget_job_of(self, node: FaultNode) -> None:
        long_job_marker(self.deployment.folder, node.node).unlink(missing_ok=True)

    async def end(self) -> list[str]:
        if not self._is_working:
            return []
        self._may_finish.set()
        (self.deployment.folder / MAY_FINISH_FILE).touch()

        problems = await self.converge(self._find_unfinished)
        for queue in QUEUES:
            dead = await patiently(partial(self._client.queue, queue, "dead", limit=SHOWN_MAX))
            problems += [f"job {job['offset']} of {queue} is dead: {job['reason']}" for job in dead["messages"]]
            await patiently(partial(self._client.queue, queue, "remove"))
        return problems

    async def _find_unfinished(self) -> list[str]:
        states = {queue: await patiently(partial(self._client.queue, queue, "info")) for queue in QUEUES}
        return [f"{queue} is not worked off: {state}" for queue, state in states.items() if state["waiting"]]


async def roll_three_times(scene: Scene) -> None:
    """Deploy three times, and stop each node while its plugin has a job that cannot finish."""
    jobs = scene.workloads["long_jobs"]
    await jobs.start_work()
    for signal_number in DEPLOYMENTS:
        for node in scene.deployment.nodes.values():
            await scene.wait(partial(jobs.has_job, node), f"node {node.node} gets no long job")
            jobs.forget_job_of(node)
            await deploy(scene, node, signal_number)
            jobs.counts["stops"] += 1
    await scene.hold()
