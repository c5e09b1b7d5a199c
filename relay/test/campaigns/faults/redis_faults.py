"""Faults of Redis, and of a node's connections to it."""

from __future__ import annotations

import asyncio
import shutil
from functools import partial
from typing import Final

from relay.test.campaigns.faults.producers import slot_of_queue
from relay.test.campaigns.faults.scene import Scene
from relay.test.campaigns.faults.settings import QUEUES
from relay.test.support.servers.redis_cluster import Migration

UNREPLICATED_S: Final = 0.5
LOST_REPLY_BURSTS: Final = 3
LOST_REPLIES_S: Final = 0.4


async def reset_connections(scene: Scene) -> None:
    """Disconnect a node only for as long as the workloads need for their changes."""
    with scene.network_fault(scene.deployment.proxies[scene.follower.node].disconnect):
        await scene.act()


async def lose_replies(scene: Scene) -> None:
    """Let Redis run a node's commands, but break the connections instead of delivering the replies."""
    proxy = scene.deployment.proxies[scene.leader.node]

    def drop_replies() -> None:
        proxy.dropped = 0
        proxy.drops_replies = True

    for _ in range(LOST_REPLY_BURSTS):
        await scene.deployment.healthy()
        with scene.network_fault(drop_replies):
            await asyncio.gather(scene.act(), asyncio.sleep(LOST_REPLIES_S))
            await scene.wait(lambda: proxy.dropped, "no reply was lost")
        scene.injected += proxy.dropped


async def replace_node(scene: Scene) -> None:
    """Kill a node, and start one with an empty data directory."""
    node = scene.follower
    scene.strike(node.kill)
    await scene.hold()
    shutil.rmtree(node.data)
    node.start()


async def fill_memory(scene: Scene) -> None:
    """Lower ``maxmemory`` until Redis refuses every write that needs memory."""
    primaries = scene.deployment.redis.primaries

    def set_limit(size: int) -> None:
        for primary in primaries:
            primary.call("CONFIG", "SET", "maxmemory", size)

    scene.strike(partial(set_limit, 1))
    await scene.hold()
    if scene.has_recovered():
        scene.problems.append("writes were acknowledged although Redis is full")
    set_limit(0)


async def restart(scene: Scene) -> None:
    """Kill Redis, and start it again from its append-only file."""
    server = scene.victim("redis")
    scene.deployment.epochs_may_change = True
    scene.strike(server.kill)
    await scene.hold()
    await asyncio.to_thread(server.start)


async def fail_over(scene: Scene, *, hang: bool = False) -> None:
    """Kill or suspend a primary after cutting it off from its replica, so that its last writes are really lost."""
    deployment = scene.deployment
    shard = deployment.choose_shard()
    deployment.failed_shard = shard
    deployment.epochs_may_change = True
    scene.strike(partial(deployment.redis.cut_off_replica, shard))
    await asyncio.sleep(UNREPLICATED_S)
    if not deployment.wait_replicas:
        await scene.wait(scene.has_recovered, "nothing was acknowledged without the replica")
    await asyncio.gather(asyncio.to_thread(deployment.redis.fail_over, shard, hang), scene.act())
    if not deployment.wait_replicas:
        scene.strike(lambda: None)  # The round must not end on the strength of the writes that were lost.


async def replace_node_in_failover(scene: Scene) -> None:
    await asyncio.gather(fail_over(scene), replace_node(scene))


async def reshard(scene: Scene) -> None:
    """Move the lowest slots to the next shard with Redis's own tool, and then the slot of a busy queue."""
    cluster = scene.deployment.redis

    def move_slots() -> None:
        source = cluster.shard_of(0)
        cluster.reshard(source, (source + 1) % len(cluster.primaries), scene.deployment.options.slots)
        Migration(cluster, slot_of_queue(QUEUES[0])).finish()

    scene.deployment.epochs_may_change = True
    scene.strike(lambda: None)
    await asyncio.gather(asyncio.to_thread(move_slots), scene.act())
