"""Fills a realm's share of the store with tracked jobs, and then a queue's quota with results. No job may die."""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from functools import partial
from typing import Final

import jwt

from relay.client.aio import Client, connect
from relay.errors import Full
from relay.test.campaigns.faults.clients import LOOK_S, PATIENT, patiently
from relay.test.campaigns.faults.raft_cluster import RaftCluster
from relay.test.campaigns.faults.scene import Scene
from relay.test.campaigns.faults.settings import JWT_SECRET, SMALL_QUEUE, SMALL_QUEUE_BYTES
from relay.test.campaigns.faults.workload import POLL_S

SETTINGS: Final = {"store": {"realm_bytes_max": 500_000}}
BACKLOG_QUEUE: Final = "tasks.backlog"
JOB_SIZES: Final = (20_000, 2000, 200)
"""The smaller jobs fill the gaps, until not even a small result fits beside them."""
JOBS_MAX: Final = 1000
LARGE_RESULT: Final = "x" * (SMALL_QUEUE_BYTES * 2 // 9)
RESULTS_THAT_FIT: Final = 4
WAITING_JOBS: Final = 3


async def fill_store(scene: Scene) -> None:
    """Run the nodes with a low limit for each realm. The other workloads' realm must still be below it."""
    changes = {node: node.change for node in scene.deployment.nodes.values()}
    for node, change in changes.items():
        node.change = change | SETTINGS
    await _crash_and_start(scene)

    permissions = {"enqueue": ["**"], "push": ["**"], "consume": ["**"], "manage": ["**"], "call": ["$admin.**"]}
    claims = {"sub": "filler", "realm": secrets.token_hex(4), "permissions": permissions, "exp": 10**10}
    token = jwt.encode(claims, jwt.Key.load(JWT_SECRET, "HS256"))
    urls = scene.deployment.urls.values()
    dial = partial(connect, *urls, token=token, options=PATIENT, on_notice=lambda name, error: None)
    async with await patiently(dial) as client:
        await _drain_full_realm(scene, client)
        if not scene.problems:
            await _pause_for_results(scene, client)

    for node, change in changes.items():
        node.change = change
    await _crash_and_start(scene)
    await scene.hold()


async def _drain_full_realm(scene: Scene, client: Client) -> None:
    handles = []
    for size in JOB_SIZES:
        while handle := await _enqueue_unless_full(client, BACKLOG_QUEUE, size):
            handles.append(handle)
            assert len(handles) < JOBS_MAX, "the realm does not fill up"
            await asyncio.sleep(LOOK_S)  # On Redis, a realm is only measured from time to time.

    await patiently(partial(client.consume, BACKLOG_QUEUE, lambda job: job.value[: len(job.value) // 20], track=True))
    await _expect_state(scene, client, handles, "done")
    has_room = partial(_enqueue_unless_full, client, BACKLOG_QUEUE, max(JOB_SIZES))
    await scene.wait(has_room, "the realm is still full", look_s=POLL_S)


async def _pause_for_results(scene: Scene, client: Client) -> None:
    await patiently(partial(client.consume, SMALL_QUEUE, lambda job: LARGE_RESULT, track=True))
    finished = [await _enqueue_unless_full(client, SMALL_QUEUE) for _ in range(RESULTS_THAT_FIT)]
    await _expect_state(scene, client, finished, "done")

    held = await _enqueue_unless_full(client, SMALL_QUEUE)
    is_paused = partial(_is_paused_and_reported, scene, client)
    await scene.wait(is_paused, "a queue with full results does not pause, or is not reported", look_s=POLL_S)

    async def has_run_again() -> bool:
        status = await patiently(partial(client.job_status, held))
        return status.ended or await is_paused()

    # The held result is lost with the nodes, so its job must run again.
    await _crash_and_start(scene)
    await scene.wait(has_run_again, "the job of a held result does not run again after a crash", look_s=POLL_S)
    is_cluster = isinstance(scene.deployment, RaftCluster)
    if is_cluster and (await patiently(partial(client.job_status, held))).state == "done":
        # A replica that has just started learns the size of the results only when it stores one more.
        finished.append(held)
        held = await _enqueue_unless_full(client, SMALL_QUEUE)
    await scene.wait(is_paused, "the queue does not pause again after a crash", look_s=POLL_S)

    waiting = [await _enqueue_unless_full(client, SMALL_QUEUE) for _ in range(WAITING_JOBS)]
    await patiently(partial(client.call, "$admin.queue.forget", {"queue": SMALL_QUEUE}))
    await _expect_state(scene, client, finished, "gone")
    await _expect_state(scene, client, [held, *waiting], "done")


async def _is_paused_and_reported(scene: Scene, client: Client) -> bool:
    page = await patiently(partial(client.call, "$admin.queue.list", {"pattern": SMALL_QUEUE}))
    is_paused = any(row["held_by"] == "results" for row in page.value["queues"])
    answers = [await node.get("/readyz") for node in scene.deployment.nodes.values()]
    return is_paused and any("purge-results" in text for _, text in answers)


async def _enqueue_unless_full(client: Client, queue: str, size: int = 1) -> str:
    """Return the handle of a new job, or "" if it has no room."""
    key = secrets.token_hex(8)

    async def enqueue() -> str:
        try:
            receipt = await client.enqueue(queue, "x" * size, track=True, idempotency_key=key, handle_secret=JWT_SECRET)
        except Full:
            return ""
        return receipt.handle

    return await patiently(enqueue)


async def _expect_state(scene: Scene, client: Client, handles: list[str], state: str) -> None:
    """Wait until all the jobs have ended, and record a problem unless they are in ``state``."""
    statuses = []

    async def have_ended() -> bool:
        statuses[:] = [await patiently(partial(client.job_status, handle)) for handle in handles]
        return all(status.ended for status in statuses)

    await scene.wait(have_ended, "the jobs of a full store do not end", look_s=POLL_S)
    states = Counter(status.state for status in statuses)
    if set(states) != {state}:
        scene.problems.append(f"the jobs of a full store should be {state}, but are {dict(states)}")


async def _crash_and_start(scene: Scene) -> None:
    for node in scene.deployment.nodes.values():
        scene.strike(node.kill)
    scene.deployment.start()
    for number in scene.deployment.nodes:
        await scene.wait(partial(scene.deployment.status, number), f"node {number} does not start", look_s=POLL_S)
