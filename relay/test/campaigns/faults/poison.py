"""A job that kills its process, and a match that hangs it, among healthy ones and under a supervisor."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any, Final

from relay.client.aio import Client
from relay.core.queues.crashes.guard import DEAD_REASON
from relay.errors import RelayError
from relay.test.campaigns.faults import match_faults, poison_plugin
from relay.test.campaigns.faults.clients import CLIENT, WAIT_S, cancel, patiently
from relay.test.campaigns.faults.deployment import POLL_S, Deployment
from relay.test.campaigns.faults.poison_plugin import FATAL, QUEUES
from relay.test.campaigns.faults.scene import Scene
from relay.test.campaigns.faults.workload import Workload
from relay.test.support.polling import until

JOB_CRASHES_MAX: Final = 4
MATCH_CRASHES_MAX: Final = 5
"""The numbers that the manual promises."""
HEALTHY_JOBS: Final = 10


class PoisonedQueues(Workload):
    """Gives the nodes the plugin. It is idle in the rounds of other faults."""

    async def prepare(self) -> dict[str, Any]:
        return {"handlers": {"plugins": [f"{poison_plugin.__name__}:PoisonPlugin"]}}


async def run_fatal_job(scene: Scene) -> None:
    """Check that only the fatal job becomes a dead letter, and that all others finish."""
    workload = scene.workloads["poison"]
    client = await workload.connect(0, CLIENT)
    folder = Path(tempfile.mkdtemp(dir=scene.deployment.folder))
    jobs = [folder / FATAL, *(folder / str(number) for number in range(HEALTHY_JOBS))]
    supervisor = workload.spawn(_restart_ended_nodes(scene.deployment))
    scene.strike(jobs[0].touch)

    due_ms = round(1000 * (time.time() + 2))  # They all start together.
    for number, path in enumerate(jobs):
        queue = QUEUES[number % len(QUEUES)]
        await _operate(client, "enqueue", queue=queue, text=str(path), idempotency_key=str(path), deliver_at=due_ms)

    async def list_jobs(**filters: Any) -> list[dict[str, Any]]:
        pages = [await _operate(client, "queue.peek", queue=queue, **filters) for queue in QUEUES]
        return [job for page in pages for job in page["messages"]]

    async def is_over() -> bool:
        return len(_read_pids(jobs[0])) > JOB_CRASHES_MAX or not await list_jobs()

    await until(is_over, "empty queues", timeout_s=JOB_CRASHES_MAX * WAIT_S, interval_s=1)
    await cancel([supervisor])
    _check_crashes(workload, jobs[0], JOB_CRASHES_MAX)
    scene.problems += [f"the healthy job {path.name} has not finished" for path in jobs if not path.exists()]
    dead_letters = await list_jobs(dead=True)
    reasons = [job["reason"] for job in dead_letters]
    if reasons != [DEAD_REASON]:
        scene.problems.append(f"the reasons of the dead letters are {reasons}")
    await _operate(client, "queue.remove", queue=QUEUES[0], offsets=[job["offset"] for job in dead_letters])


async def run_hanging_match(scene: Scene) -> None:
    """Close the match that the log names, and resume the others. Their ledger then checks the usual guarantees."""
    await match_faults.start_matches(scene, has_crash=True)
    matches = scene.workloads["matches"]
    client = await matches.connect(0, CLIENT)
    folder = Path(tempfile.mkdtemp(dir=scene.deployment.folder))
    name = f"match.{folder.name}"
    hangs = folder / "hangs"
    results = folder / "results"
    await _operate(
        client, "room.create", room=name, wait_s=3600, properties={"hangs": str(hangs), "results": str(results)}
    )
    supervisors = [
        matches.spawn(_restart_ended_nodes(scene.deployment)),
        matches.spawn(_kill_hung_processes(scene.deployment, name, hangs)),
    ]
    scene.strike(hangs.touch)

    async def list_set_aside() -> dict[str, str]:
        page = await _operate(client, "room.list")
        return {row["room"]: row["set_aside"] for row in page["rooms"] if row["set_aside"]}

    async def is_over() -> bool:
        return len(_read_pids(hangs)) > MATCH_CRASHES_MAX or name in await list_set_aside()

    async def has_problem() -> bool:
        nodes = scene.deployment.nodes.values()
        return any([await node.metric("relay_problems", 'kind="application"') for node in nodes])

    async def resume_healthy_matches() -> bool:
        for room in await list_set_aside():
            with contextlib.suppress(RelayError):  # The next poll tries again.
                await client.call("$admin.room.reload", {"room": room})
                matches.counts["reloads"] += 1
        return matches.resumed_s(closed_s) is not None and not await list_set_aside()

    await until(is_over, "the match to be set aside", timeout_s=MATCH_CRASHES_MAX * WAIT_S, interval_s=1)
    await scene.wait(has_problem, "no node reports the match as a problem", look_s=POLL_S)
    await _operate(client, "room.close", room=name)
    closed_s = time.monotonic()
    await scene.wait(results.exists, "closed() of the hanging match has not run")
    await scene.wait(resume_healthy_matches, "not every player can move", look_s=1)
    await cancel(supervisors)
    _check_crashes(matches, hangs, MATCH_CRASHES_MAX)


async def _restart_ended_nodes(deployment: Deployment) -> None:
    while True:
        deployment.start()
        await asyncio.sleep(POLL_S)


async def _kill_hung_processes(deployment: Deployment, room: str, hangs: Path) -> None:
    """Kill each process that hangs, as soon as it has logged the room's name."""
    killed = 0
    while True:
        logged = sum(node.log.count(f"the room {room} is blocking") for node in deployment.nodes.values())
        for pid in _read_pids(hangs)[killed:logged]:
            with contextlib.suppress(ProcessLookupError):  # A node kills its silent workers itself.
                os.kill(pid, signal.SIGKILL)
            killed += 1
        await asyncio.sleep(POLL_S)


async def _operate(client: Client, operation: str, **fields: Any) -> Any:
    reply = await patiently(partial(client.call, f"$admin.{operation}", fields))
    return reply.value


def _read_pids(path: Path) -> list[int]:
    return [int(line) for line in path.read_text().split()]


def _check_crashes(workload: Workload, path: Path, crashes_max: int) -> None:
    crashes = len(_read_pids(path))
    workload.counts["ended_processes"] += crashes
    assert 0 < crashes <= crashes_max, f"it has ended {crashes} processes"
