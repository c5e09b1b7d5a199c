"""Moves a single node to a cluster or to Redis while clients write, and interrupts the move.

A move changes offsets, revisions and leases, which the other workloads rely on, so it has a workload of its own.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, ClassVar, Final

from relay.client.aio import Client
from relay.errors import NotFound, RelayError
from relay.test.campaigns.faults.clients import CLIENT, cancel, patiently
from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.raft_cluster import RaftCluster
from relay.test.campaigns.faults.redis_deployments import SingleRedis
from relay.test.campaigns.faults.scene import Scene
from relay.test.campaigns.faults.settings import DAY_S, KEPT_MAX
from relay.test.campaigns.faults.workload import POLL_S, SHOWN_MAX, Workload
from relay.test.support.polling import holds_within
from relay.test.support.servers.node_process import inherited

GROUP: Final = "moved"
CHANNEL: Final = "kept.moved"
QUEUE: Final = "moved"
INCREASING: Final = {"tokens": "fencing token", "keys": "revision", "group_keys": "the key group's revision"}
"""The kinds of write whose results must never go back, and what those results are called."""
WRITES_BEFORE: Final = 5
"""The acknowledged writes of each kind that the node must have before it moves."""
IMPORT_S_MAX: Final = 5.0
"""The longest wait for a sign that an import has begun. A quick one may be over before anybody looks."""
COMMAND_S_MAX: Final = 4.0
"""The latest time at which ``relay store move-to-redis`` is killed."""


class Moving(Deployment):
    """Makes a deployment of three nodes begin as its first node alone, without the settings that join them."""

    parts: ClassVar = {"move"}
    workloads = ("moves",)
    has_moved = False

    async def prepare(self) -> None:
        await super().prepare()
        self._later_nodes = {node.node: self.nodes.pop(node.node) for node in self.others(1)}

    def settings_for(self, node: FaultNode) -> dict[str, Any]:
        return super().settings_for(node) if self.has_moved else {}

    def add_later_nodes(self) -> None:
        """Give all three nodes their final settings for their next start."""
        self.nodes |= self._later_nodes
        self.has_moved = True

    async def carry_data(self, scene: Scene) -> None:
        """Carry the data of the stopped first node over, with a crash on the way."""
        raise NotImplementedError

    async def _find_troubles(self) -> list[str]:
        return await super()._find_troubles() if self.has_moved else []

    def check_files(self) -> list[str]:
        return super().check_files() if self.has_moved else []


class MovingToCluster(Moving, RaftCluster):
    """A single node that founds a cluster with two empty ones."""

    async def carry_data(self, scene: Scene) -> None:
        importer = self.nodes[1]
        self.start()
        await self.leader()
        await holds_within(IMPORT_S_MAX, lambda: "importing " in importer.log)
        await asyncio.sleep(scene.dice.uniform(0, 0.1))
        importer.kill()


class MovingToRedis(Moving, SingleRedis):
    """A single node that moves its data to Redis, which it then shares with two empty ones."""

    async def carry_data(self, scene: Scene) -> None:
        node = self.nodes[1]
        command = node.python, "-m", "relay", "store", "move-to-redis", "--config", str(node.write_config())
        for timeout_s in (scene.dice.uniform(0, COMMAND_S_MAX), None):
            process = await asyncio.create_subprocess_exec(*command, env=inherited(), stdout=asyncio.subprocess.DEVNULL)
            try:
                await asyncio.wait_for(process.wait(), timeout_s)
            except TimeoutError:
                pass  # This is the interruption.
            finally:
                if process.returncode is None:
                    process.kill()
                    await process.wait()
            if not (node.data / "relay.db").exists():
                return
        scene.problems.append(f"relay store move-to-redis ended with status {process.returncode}")


async def move(scene: Scene) -> None:
    """Move the deployment. A deployment moves only once, so later rounds just crash its first node."""
    deployment = scene.deployment
    node = deployment.nodes[1]
    await scene.wait(scene.workloads["moves"].has_enough, "too few writes are acknowledged before the move")
    if deployment.has_moved:
        scene.strike(node.kill)
        return
    await scene.stop(node)
    scene.strike(deployment.add_later_nodes)
    await deployment.carry_data(scene)


class MovedData(Workload):
    """Keeps writing each kind of data through the first node, and checks all that was acknowledged on every node."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        self._writers: dict[str, Callable[[Client, str], Awaitable[Any]]] = {
            "keys": lambda client, name: client.keys.put(name, name),
            "group_keys": lambda client, name: client.key_group(GROUP).put(name, name),
            "documents": lambda client, name: client.config.put(name, name, format="text"),
            "publications": lambda client, name: client.publish(CHANNEL, name),
            "jobs": _enqueue,
            "tokens": _take_token,
        }
        self._results: dict[str, dict[str, Any]] = {kind: {} for kind in self._writers}
        self._latest_start_s = dict.fromkeys(self._writers, 0.0)
        self._tasks: list[asyncio.Task[None]] = []

    async def prepare(self) -> dict[str, Any]:
        return {"key_groups": [{"name": GROUP}]}

    async def begin(self, tag: str) -> None:
        self._tasks = [self.spawn(self._keep_writing(kind, tag)) for kind in self._writers]

    async def _keep_writing(self, kind: str, tag: str) -> None:
        client = await self.connect(0, CLIENT)
        for number in itertools.count():
            name = f"{tag}.{number}"
            started_s = time.monotonic()
            try:
                self._results[kind][name] = await self._writers[kind](client, name)
            except RelayError:
                self.counts["failed"] += 1
            else:
                self._latest_start_s[kind] = started_s
                self.counts[kind] += 1
            await asyncio.sleep(POLL_S)

    def has_enough(self) -> bool:
        """Return whether there is something of every kind to move."""
        return all(len(results) >= WRITES_BEFORE for results in self._results.values())

    def recovered_s(self, since_s: float) -> float | None:
        latest_starts_s = self._latest_start_s.values()
        return max(latest_starts_s) if min(latest_starts_s) > since_s else None

    async def end(self) -> list[str]:
        await cancel(self._tasks)
        problems = []
        for kind, name in INCREASING.items():
            pairs = itertools.pairwise(self._results[kind].values())
            problems += [f"{name} {new} follows {old}" for old, new in pairs if new <= old]
        for site in range(len(self.deployment.nodes)):
            client = await self.connect(site)
            problems += await self.converge(partial(patiently, partial(self._find_losses, client)))
        return problems[:SHOWN_MAX]

    async def _find_losses(self, client: Client) -> list[str]:
        problems = []
        stores = {"keys": client.keys, "group_keys": client.key_group(GROUP), "documents": client.config}
        for kind, store in stores.items():
            for name in self._results[kind]:
                try:
                    await store.get(name)
                except NotFound:
                    problems.append(f"{name} is missing from the {kind}")

        acknowledged = self._results["publications"]
        history = await client.history(CHANNEL, limit=KEPT_MAX)
        if [event.value for event in history.events if event.value in acknowledged] != list(acknowledged):
            problems.append("publications are lost, repeated or out of order")

        for name, (handle, expected) in self._results["jobs"].items():
            state = (await client.job_status(handle)).state
            if state != expected:
                problems.append(f"the handle of job {name} shows {state} instead of {expected}")
        return problems


async def _enqueue(client: Client, name: str) -> tuple[str, str]:
    """Return a new job's handle and state. Every other job is cancelled, which leaves gaps in the offsets."""
    job = await client.enqueue(QUEUE, name, track=True, delay_s=DAY_S)
    if job.offset % 2 and await client.cancel_job(job.handle):
        return job.handle, "cancelled"
    return job.handle, "delayed"


async def _take_token(client: Client, name: str) -> tuple[int, int]:
    async with client.lock("moved", ttl_s=3) as lock:
        return lock.token
