"""Rolling deployments, at which no job may complete twice, and no two steps of a singleton may overlap."""

from __future__ import annotations

import asyncio
import itertools
import math
import signal
import time
from collections import Counter
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay.errors import RelayError
from relay.test.campaigns.faults.clients import cancel
from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.rollout_plugin import JOB_S, PLUGIN_QUEUE, STEP, STEP_S, Record, record
from relay.test.campaigns.faults.workload import SHOWN_MAX, SITES, Workload

if TYPE_CHECKING:
    from relay.test.campaigns.faults.scene import Scene

PLUGIN_MODULE: Final = "relay.test.campaigns.faults.rollout_plugin"
CLIENT_QUEUE: Final = "rollout.clients"
ENQUEUE_EVERY_S: Final = 0.7
STOP_MAX_S: Final = 15
"""The slow workers of the ``jobs`` workload use up all the time for work that this leaves."""


def repeated_jobs(records: Iterable[Record]) -> list[str]:
    """Return a problem for each job that has completed more than once."""
    ends = Counter((each.kind, each.name) for each in records if each.is_end and each.kind != STEP)
    return [f"job {name} of {queue} completed {count} times" for (queue, name), count in ends.items() if count > 1]


def overlapping_steps(records: Iterable[Record]) -> list[str]:
    """Return a problem for each step that began before the previous one had ended."""
    steps = [each for each in records if each.kind == STEP]
    ends_s = {each.name: each.at_s for each in steps if each.is_end}
    beginnings = sorted((each for each in steps if not each.is_end), key=lambda each: each.at_s)
    return [
        f"node {later.node} began a step before node {earlier.node} had ended one"
        for earlier, later in itertools.pairwise(beginnings)
        if later.at_s < ends_s.get(earlier.name, math.inf)
    ]


class Rollouts(Workload):
    """Keeps the plugin and some clients busy with jobs. It is idle in the rounds of other faults."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        self._path = deployment.folder / "rollout"
        self._marker = deployment.folder / "rolling"
        self._numbers = itertools.count()
        self._enqueued: set[tuple[str, str]] = set()
        self._producing: asyncio.Task[None] | None = None

    async def prepare(self) -> dict[str, Any]:
        self._path.touch()
        settings = {"directory": str(self._path.parent), "node": {"env": "FAULT_NODE"}}
        return {
            "handlers": {"plugins": [f"{PLUGIN_MODULE}:RolloutPlugin"]},
            "plugin_settings": {"rollout": settings},
            "timing": {"stop_max_s": STOP_MAX_S},
        }

    async def start_work(self) -> None:
        """Begin to enqueue jobs, and let the singleton work."""
        self._path.write_bytes(b"")
        self._marker.touch()
        for site in SITES:
            worker = await self.connect(site)
            await worker.consume(CLIENT_QUEUE, self._run_job, credits=2)
        self._producing = self.spawn(self._produce(await self.connect(0)))

    async def _run_job(self, job) -> None:
        record(str(self._path.parent), CLIENT_QUEUE, job.value, 0, is_end=False)
        await asyncio.sleep(JOB_S)
        record(str(self._path.parent), CLIENT_QUEUE, job.value, 0, is_end=True)

    async def _produce(self, client) -> None:
        while True:
            for queue in (PLUGIN_QUEUE, CLIENT_QUEUE):
                name = f"job-{next(self._numbers)}"
                try:
                    await client.enqueue(queue, name)
                except RelayError:
                    self.counts["refused"] += 1
                else:
                    self._enqueued.add((queue, name))
            await asyncio.sleep(ENQUEUE_EVERY_S)

    def is_busy(self, node: FaultNode) -> bool:
        """Return whether ``node`` and a client are in the midst of a job, and a step has just begun on any node."""
        now_s = time.monotonic()
        beginnings = [each for each in self._read() if not each.is_end]
        busy = {each.node for each in beginnings if each.kind != STEP and now_s < each.at_s + JOB_S / 2}
        is_in_step = any(each.kind == STEP and now_s < each.at_s + STEP_S / 4 for each in beginnings)
        return is_in_step and {0, node.node} <= busy

    async def end(self) -> list[str]:
        if self._producing is None:
            return []
        await cancel([self._producing])
        self._producing = None
        self._marker.unlink()

        problems = await self.converge(self._find_unfinished)
        records = self._read()
        self.counts.update(f"{each.kind} completed" for each in records if each.is_end)
        self._enqueued.clear()
        return problems + repeated_jobs(records)[:SHOWN_MAX] + overlapping_steps(records)[:SHOWN_MAX]

    async def _find_unfinished(self) -> list[str]:
        records = self._read()
        begun = Counter((each.kind, each.name) for each in records if not each.is_end)
        ended = Counter((each.kind, each.name) for each in records if each.is_end)
        unfinished = (self._enqueued - ended.keys()) | (begun - ended).keys()
        return [f"{name} of {kind} has not completed" for kind, name in sorted(unfinished)]

    def _read(self) -> list[Record]:
        *lines, _unfinished = self._path.read_bytes().split(b"\n")
        return [msgspec.json.decode(line, type=Record) for line in lines]


async def roll(scene: Scene, in_place: bool) -> None:
    """Stop and start, or restart, one node after another, each while it is busy."""
    rollouts = scene.workloads["rollouts"]
    await rollouts.start_work()
    for node in scene.deployment.nodes.values():
        await scene.wait(partial(rollouts.is_busy, node), f"node {node.node} gets no work")
        await deploy(scene, node, signal.SIGUSR2 if in_place else signal.SIGTERM)
    await scene.hold()


async def deploy(scene: Scene, node: FaultNode, signal_number: int) -> None:
    """Restart a node with SIGUSR2, or stop it with SIGTERM and start it. Then wait until the deployment is healthy."""
    starts = _count_starts(node)
    scene.strike(partial(node.signal, signal_number))
    if signal_number == signal.SIGTERM:
        await scene.stopped(node)
        node.start()
    await scene.wait(lambda: _count_starts(node) > starts, f"node {node.node} does not start again")
    await scene.deployment.healthy()


def _count_starts(node: FaultNode) -> int:
    return node.log.count(" is running (pid ")
