"""A Raft log that reaches its size limit."""

from __future__ import annotations

import asyncio
import os
from functools import partial
from typing import Final

from relay.client.aio import connect
from relay.errors import RelayError
from relay.test.campaigns.faults.clients import PATIENT, patiently
from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.raft_cluster import SMALL_LOG_BYTES
from relay.test.campaigns.faults.scene import Scene
from relay.test.campaigns.faults.settings import BALLAST_CHANNELS

UPLOAD_BYTES: Final = 900_000
UPLOADERS: Final = 4
IDLE_BYTES: Final = 4 * UPLOAD_BYTES
"""What each idle group has in the log's oldest segment. It is too much for the log to move it to a later one."""


async def overfill_log(deployment: Deployment) -> None:
    """Write more to one Raft group than the log may hold. The clients have not started, so the others are idle.

    A node is down meanwhile. The others then keep their logs for it, and reach the limit however slow the writes are.
    """
    for channel in BALLAST_CHANNELS:
        await _upload(deployment, channel, IDLE_BYTES)
    absent = deployment.others(await deployment.leader())[0]
    absent.kill()
    await _upload(deployment, BALLAST_CHANNELS[0], SMALL_LOG_BYTES * 5 // 4)
    absent.start()
    await deployment.healthy()


async def keep_filling_log(scene: Scene) -> None:
    """Fill another segment of the log, while clients use all groups."""
    await _upload(scene.deployment, BALLAST_CHANNELS[0], SMALL_LOG_BYTES // 4)
    scene.strike(lambda: None)
    await scene.hold()


async def _upload(deployment: Deployment, channel: str, total_bytes: int) -> None:
    positions = iter(range(0, total_bytes, UPLOAD_BYTES))
    body = os.urandom(UPLOAD_BYTES)

    async with await connect(*deployment.urls.values(), options=PATIENT) as client:

        async def upload() -> None:
            for position in positions:
                try:
                    await patiently(partial(client.publish, channel, body))
                except RelayError as error:
                    raise AssertionError(f"writes have stopped after {position >> 20} MiB: {error}") from None

        await asyncio.gather(*(upload() for _ in range(UPLOADERS)))
