"""Faults after which a Raft node must not rejoin: lost or outdated data, and a wrong configuration."""

from __future__ import annotations

import asyncio
import shutil
from typing import Any

from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.scene import Scene


async def erase(scene: Scene, role: str) -> None:
    """Erase a voter's data. It must not rejoin under its ID, because its votes and acknowledged entries are gone."""
    node = scene.victim(role)
    scene.strike(node.kill)
    await scene.hold()
    await asyncio.to_thread(shutil.rmtree, node.data)
    node.data.mkdir()
    await scene.refuses(node, "came back with another data directory", "has met a running cluster")
    await scene.replace(node)


async def restore_old_copy(scene: Scene) -> None:
    """Restore an old copy of a voter's data. It then lacks acknowledged entries and must not rejoin."""
    node = scene.follower
    old = scene.follower.folder / "old"
    node.kill()
    await asyncio.to_thread(shutil.copytree, node.data, old)
    node.start()
    await scene.deployment.leader()
    await scene.before()
    await _caught_up(scene, node)
    scene.strike(node.kill)
    await scene.hold()
    await asyncio.to_thread(shutil.rmtree, node.data)
    old.rename(node.data)
    await scene.refuses(node, "older copy", "must stop")
    await scene.replace(node)


async def _caught_up(scene: Scene, node: FaultNode) -> None:
    leader = await scene.deployment.leader()
    status = await scene.deployment.status(leader)
    assert status is not None
    for _ in range(200):
        mine = await scene.deployment.status(node.node)
        if mine is not None and mine["last"] >= status["last"]:
            return
        await asyncio.sleep(0.02)
    scene.problems.append(f"node {node.node} does not catch up")


async def wrong_file(scene: Scene) -> None:
    """Configure a node with the wrong cluster name, ID, voters or address. It must report the error and not start."""
    node = scene.follower
    scene.strike(node.kill)
    await scene.hold()
    cluster = node.config()["cluster"]
    other = max(scene.deployment.nodes) + 1
    peers = cluster["peers"]
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"name": "other"}, "belongs to cluster"),
        ({"node": other, "peers": [*peers, {"node": other, "address": "tcp:127.0.0.1:1"}]}, "belongs to node"),
        ({"peers": [*peers, {"node": other, "address": "tcp:127.0.0.1:1"}]}, "the log decides"),
        ({"peers": [peer for peer in peers if peer["node"] != node.node]}, "peers"),
        ({"listen": "tcp:nowhere"}, "listen"),
    ]
    for change, words in wrong:
        node.change = {"cluster": change}
        await scene.refuses(node, words)
    node.change = {}
    node.start()


async def wrong_secret(scene: Scene) -> None:
    """Restart a node with the wrong secret. It must report that and get no links, while the others keep working."""
    node = scene.follower
    scene.strike(node.kill)
    at = len(node.log)
    node.change = {"cluster": {"secret": "not the secret of the others"}}
    node.start()
    await scene.wait(lambda: "secret" in node.log[at:], f"node {node.node} does not say that its secret is another")
    await scene.hold()
    node.kill()
    node.change = {}
    node.start()
