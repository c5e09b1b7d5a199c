"""One user floods a history until every node's volume is nearly full, and an operator purges it through the API."""

from __future__ import annotations

import asyncio
import secrets
from functools import partial
from typing import Final

from relay.client.aio import Client, connect
from relay.cluster.slots.manager import slot_number
from relay.errors import Full
from relay.test.campaigns.faults.clients import PATIENT, patiently
from relay.test.campaigns.faults.disk_faults import small_disks
from relay.test.campaigns.faults.scene import Scene
from relay.test.campaigns.faults.workload import POLL_S

FREE_BYTES: Final = 48 << 20
FREE_BYTES_WITH_LOG: Final = 192 << 20
"""The free space of a cluster's nodes, whose Raft logs grow by 64 MiB at a time."""
BODY: Final = bytes(200_000)
WINDOW: Final = 8
GROUP_COUNT: Final = 3


async def flood_and_purge(scene: Scene) -> None:
    """Check that only the flood is refused, that it is all there, and that purging it frees its space for others."""
    free_bytes = FREE_BYTES_WITH_LOG if "raft" in scene.deployment.parts else FREE_BYTES
    first, second, *_ = _channels_in_each_group()
    async with small_disks(scene, free_bytes), await _connect(scene, "flooder") as flooder:
        scene.strike(lambda: None)
        acknowledged = await _flood(flooder, first)
        await _check_others(scene)
        is_named = partial(_is_named_by_every_node, flooder, first)
        await scene.wait(is_named, "no problem names the flooded channel", look_s=POLL_S)
        await _check_history(scene, flooder, first, acknowledged)

        await patiently(partial(flooder.call, "$admin.channel.purge", {"channel": first}))
        refilled: list[int] = []

        async def has_refilled() -> bool:
            refilled.extend(await _flood(flooder, second))
            return len(refilled) >= len(acknowledged) // 2

        await scene.wait(has_refilled, "a purge does not free its space for another channel", look_s=POLL_S)
        await patiently(partial(flooder.call, "$admin.channel.purge", {"channel": second}))
        await scene.hold()


def _channels_in_each_group() -> list[str]:
    by_group: dict[int, str] = {}
    while len(by_group) < GROUP_COUNT:
        name = f"flood.{secrets.token_hex(4)}"
        by_group[slot_number("default", name) % GROUP_COUNT] = name
    return list(by_group.values())


async def _connect(scene: Scene, user: str, *urls: str) -> Client:
    urls = urls or tuple(scene.deployment.urls.values())
    return await patiently(partial(connect, *urls, user=user, options=PATIENT, on_notice=lambda name, error: None))


async def _flood(client: Client, channel: str) -> list[int]:
    """Publish until the store refuses, and return the acknowledged offsets."""
    offsets: list[int] = []
    while True:
        results = await asyncio.gather(*(_publish_unless_full(client, channel, BODY) for _ in range(WINDOW)))
        offsets += filter(None, results)
        if not all(results):
            return offsets


async def _publish_unless_full(client: Client, channel: str, body: bytes) -> int:
    """Return the offset of a new publication, or 0 if it has no room."""
    key = secrets.token_hex(8)

    async def publish() -> int:
        try:
            receipt = await client.publish(channel, body, idempotency_key=key)
        except Full:
            return 0
        return receipt.offset

    return await patiently(publish)


async def _check_others(scene: Scene) -> None:
    """On each node, another user's publications must be stored."""
    for node in scene.deployment.nodes.values():
        async with await _connect(scene, "neighbour", node.url) as neighbour:
            for channel in _channels_in_each_group():
                if not await _publish_unless_full(neighbour, channel, b"hello"):
                    scene.problems.append(f"node {node.node} refuses another user's publication beside a flood")


async def _is_named_by_every_node(client: Client, channel: str) -> bool:
    status = await patiently(partial(client.call, "$admin.cluster.status", {}))
    return all(channel in str(view["health"].get("problems")) for view in status.value["views"])


async def _check_history(scene: Scene, client: Client, channel: str, acknowledged: list[int]) -> None:
    stored: list[int] = []
    while page := (await patiently(partial(client.history, channel, after=max(stored, default=0)))).events:
        stored += [event.offset for event in page]
    if not acknowledged or not set(acknowledged) <= set(stored):
        scene.problems.append(f"a flood has {len(stored)} of {len(acknowledged)} acknowledged publications")
