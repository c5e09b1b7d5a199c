"""Changes the placement of the Raft leaders under load."""

from __future__ import annotations

from relay.test.campaigns.faults.scene import Scene


async def switch_placement(scene: Scene) -> None:
    """Let one node of a colocated cluster balance the leaders for a while. They must spread out, and gather again."""
    node = scene.dice.choice((scene.leader, scene.follower))
    node.change = {"cluster": {"leaders": "balanced"}}
    scene.strike(node.reload)
    await scene.hold()
    await scene.deployment.wait_for_placement(is_colocated=False)

    node.change = {}
    node.reload()
    await scene.deployment.wait_for_placement(is_colocated=True)
