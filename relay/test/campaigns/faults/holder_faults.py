"""Faults that hit the holder of a lock and of a singleton task, and last until both have a successor."""

from __future__ import annotations

from functools import partial

from relay.test.campaigns.faults.holder_ledger import TASK, check_takeover
from relay.test.campaigns.faults.holder_plugin import LEASE_S
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.process_faults import paused
from relay.test.campaigns.faults.scene import Scene


async def kill(scene: Scene) -> None:
    node = await _find_holder(scene)
    scene.strike(node.kill)
    await _wait_for_successors(scene, node)


async def pause(scene: Scene) -> None:
    node = await _find_holder(scene)
    with paused(scene, node.pids()):
        await _wait_for_successors(scene, node)


async def cut(scene: Scene) -> None:
    node = await _find_holder(scene)
    with scene.network_fault(partial(scene.deployment.cut, node)):
        await _wait_for_successors(scene, node)


async def _find_holder(scene: Scene) -> FaultNode:
    """Return the holder's node. It is made the leader if possible, so that another node has to expire its lease."""
    holders = scene.workloads["holders"]
    leader = None
    while True:  # On a busy machine, the task can move during the transfer.
        problems = await holders.settle()
        assert not problems, problems
        node = scene.deployment.nodes[holders.resources[TASK].latest.node]
        if node is leader:
            return node
        await scene.deployment.lead(node)
        leader = node


async def _wait_for_successors(scene: Scene, node: FaultNode) -> None:
    holders = scene.workloads["holders"]

    def find_successors() -> list:
        holders.read()
        return [resource.successor(node.node, scene.began_s) for resource in holders.resources.values()]

    await scene.hold(hold_s=0)
    await scene.wait(
        lambda: all(find_successors()) and scene.keys.recovered_s(scene.struck_s),
        f"the lock or the task of node {node.node} has no successor",
    )
    # A renewal just before the fault gets its deadline only from the next leader, so the lease runs from then.
    led_s = scene.keys.recovered_s(scene.struck_s) or scene.struck_s
    if node is scene.leader:
        led_s = max(led_s, scene.struck_s + scene.deployment.unseen_leaderless_s)
    allowed_s = LEASE_S + scene.deployment.options.grace
    for successor in filter(None, find_successors()):
        scene.problems += check_takeover(successor, struck_s=scene.struck_s, led_s=led_s, allowed_s=allowed_s)
        scene.takeovers_s.append(successor.at_s - scene.began_s)
