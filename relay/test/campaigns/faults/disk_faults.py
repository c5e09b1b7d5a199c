"""Full disks, and syncs that are slow or fail."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import subprocess
from collections.abc import AsyncIterator
from http import HTTPStatus
from typing import Final

from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.scene import Scene, Strace

SLOW_US: Final = 200_000
"""The delay that a slow disk adds to each sync."""
SLOW_S: Final = 2.0
ROOM_BYTES: Final = 16 << 20
"""The free space on the small disk just before it is filled up, and when the node must recover."""
WORKING_BYTES: Final = 256 << 20
"""Its free space at other times. The workloads alone can use up ``ROOM_BYTES`` while a slow node starts."""
BULK_BYTES: Final = 100_000
BULK_WINDOW: Final = 8
BULK_AHEAD: Final = 30
"""The number of changes by which bulk writes may run ahead of the watchers. A node's history holds 83 of 100 kB."""
BULK_TOTAL_BYTES: Final = 400 << 20
"""The maximum to write before a full disk must have an effect. It is large because log segments are preallocated."""
STALLED_S: Final = 3.0
FINE_S: Final = 0.002
"""The poll interval for detecting the moment from which recovery is timed."""


async def fail_syncs(scene: Scene, role: str) -> None:
    """Make a node's syncs fail. It must exit, because it cannot know which writes the kernel has dropped."""
    node = scene.victim(role)
    strace = Strace(node, "error=EIO:when=1+")
    await strace.attach()
    ended = await scene.wait(lambda: not node.running, "the node went on after a failed sync", look_s=FINE_S)
    scene.strike(lambda: None)
    await scene.hold()
    await strace.detach()
    scene.injected += strace.injected
    if not strace.injected:
        scene.problems.append("no sync was made to fail")
    status = await node.ended() if ended else None
    if status is None or status <= 0:
        scene.problems.append(f"node {node.node} ended with status {status} after a failed sync")
        node.kill()
    node.start()


async def slow_syncs(scene: Scene, role: str) -> None:
    node = scene.victim(role)
    strace = Strace(node, f"delay_enter={SLOW_US}")
    await strace.attach()
    await scene.wait(lambda: strace.count() > 0, "no sync was made slow", look_s=FINE_S)
    scene.strike(lambda: None)
    await scene.hold(hold_s=SLOW_S)
    await strace.detach()
    scene.injected += strace.injected


async def fill_disk(scene: Scene, role: str) -> None:
    """Fill a node's disk to the last byte until its log stops growing, and then free the space."""
    node = scene.victim(role)
    if node.data.is_mount():
        await _fill_and_free(scene, node, role)
    else:
        await _to_small_disk(scene, node)
        await _fill_and_free(scene, node, role)
        await _from_small_disk(scene, node)


async def _fill_and_free(scene: Scene, node: FaultNode, role: str) -> None:
    await scene.deployment.leader()
    is_replicated = "raft" in scene.deployment.parts
    if is_replicated and role == "leader":  # it handed over its leadership when it was stopped for the move
        await scene.ask_leader(list(scene.deployment.nodes), "transfer", node.node)
    await scene.deployment.healthy()
    usage = shutil.disk_usage(node.data)
    await _command("mount", "-o", f"remount,size={usage.used + ROOM_BYTES}", str(node.data))
    ballast = node.data / "ballast"

    def fill() -> None:
        with ballast.open("ab", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(1 << 16))

    async def keep_full() -> None:
        """Keep refilling the disk, because the node frees space by taking snapshots and removing segments."""
        while True:
            await asyncio.sleep(FINE_S)
            fill()

    scene.strike(fill)
    filling = asyncio.create_task(keep_full())
    if is_replicated and not await _bulk_until_full(scene, node):
        scene.problems.append(f"node {node.node} wrote on, though its disk is full")
    if not is_replicated:
        await scene.reports(node, "disk")
    scene.strike(lambda: None)  # time the recovery from the moment when the log has stopped growing
    await scene.hold()
    if node.running:
        await scene.reports(node, "disk")
        if (await node.get("/readyz"))[0] == HTTPStatus.OK:
            scene.problems.append(f"node {node.node} is ready, though its disk is full")
    filling.cancel()
    ballast.unlink()
    if not node.running:
        node.start()
    await scene.deployment.leader()
    await _command("mount", "-o", f"remount,size={usage.total}", str(node.data))


@contextlib.asynccontextmanager
async def small_disks(scene: Scene, free_bytes: int) -> AsyncIterator[None]:
    """Give every node a volume of its own with ``free_bytes`` left, during an ``async with`` block."""
    nodes = list(scene.deployment.nodes.values())
    moved = [node for node in nodes if not node.data.is_mount()]
    for node in moved:
        await _to_small_disk(scene, node)
        await scene.deployment.healthy()
    usages = {node: shutil.disk_usage(node.data) for node in nodes}
    for node, usage in usages.items():
        await _command("mount", "-o", f"remount,size={usage.used + free_bytes}", str(node.data))

    yield

    for node, usage in usages.items():
        await _command("mount", "-o", f"remount,size={usage.total + free_bytes}", str(node.data))
    for node in moved:
        await _from_small_disk(scene, node)
        await scene.deployment.healthy()


async def _bulk_until_full(scene: Scene, node: FaultNode) -> bool:
    """Write large values until ``node`` stalls, stops responding or exits. Return False if it never does."""
    done = total = 0
    others = [other.node for other in scene.deployment.others(node.node)]

    async def one(number: int) -> None:
        nonlocal done, total
        total += BULK_BYTES
        if await scene.keys.bulk(others[number % len(others)], number, BULK_BYTES):
            done += 1

    number = 0
    tasks = set[asyncio.Task[None]]()
    last = (-1, -1)
    moved_s = asyncio.get_running_loop().time()
    while total < BULK_TOTAL_BYTES and node.running:
        # Stay close to the watchers. If changes left the history before they saw them, nothing could be compared.
        while len(tasks) < BULK_WINDOW and scene.keys.untold() < BULK_AHEAD:
            number += 1
            tasks.add(asyncio.create_task(one(number)))
        if tasks:
            _, tasks = await asyncio.wait(tasks, timeout=0.5, return_when=asyncio.FIRST_COMPLETED)
        else:
            await asyncio.sleep(FINE_S)
        now = asyncio.get_running_loop().time()
        if number % 32 and now - moved_s < STALLED_S / 2:
            continue
        status = await scene.deployment.status(node.node)
        at = (-1 if status is None else status["last"], done)
        if at[0] != last[0]:
            last, moved_s = at, now
        elif now - moved_s > STALLED_S:
            break
    full = total < BULK_TOTAL_BYTES
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    return full


async def _to_small_disk(scene: Scene, node: FaultNode) -> None:
    aside = node.folder / "aside"
    await scene.stop(node)
    node.data.rename(aside)
    node.data.mkdir()
    size = sum(path.stat().st_size for path in aside.rglob("*") if path.is_file()) + WORKING_BYTES
    await _command("mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(node.data))
    await asyncio.to_thread(shutil.copytree, aside, node.data, dirs_exist_ok=True)
    await asyncio.to_thread(shutil.rmtree, aside)
    node.start()


async def _from_small_disk(scene: Scene, node: FaultNode) -> None:
    aside = node.folder / "aside"
    await scene.stop(node)
    await asyncio.to_thread(shutil.copytree, node.data, aside)
    await _command("umount", str(node.data))
    node.data.rmdir()
    aside.rename(node.data)
    node.start()


async def _command(*argv: str) -> None:
    await asyncio.to_thread(subprocess.run, argv, check=True)
