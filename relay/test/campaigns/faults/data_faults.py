"""Faults that threaten data at rest: wrong clocks, and silent damage to a node's database files."""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

from relay.test.campaigns.faults.canaries import CHANNELS, MESSAGES, QUEUES, Canaries
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.scene import Scene
from relay.test.support.faults.settable_clock import SteppedClock

TARGETS: Final = {"history": CHANNELS, "queue": QUEUES}
EXPIRY_S: Final = 2.5
"""Long enough for a node to look for expired data twice."""


async def wrong_clock(scene: Scene, offsets_s: Sequence[float]) -> None:
    """Restart the leader with a clock that is off by the first offset, and step it to each of the others.

    The node accepts messages meanwhile, and leads every Raft group. Nothing may expire, whether it was stored before or
    through that node, and the node must report its clock if it has another to compare it with.
    """
    node = scene.leader
    canaries = Canaries()
    await canaries.store(scene.follower)
    scene.deployment.clocks_may_be_wrong = True
    clock = SteppedClock(node.folder)
    clock.set(offsets_s[0])
    await scene.restart(node, {"PYTHONPATH": str(node.folder)})
    for offset_s in offsets_s:
        await scene.deployment.lead(node)
        scene.strike(partial(clock.set, offset_s))
        if offset_s:
            if "peers" in scene.deployment.parts:
                await scene.reports(node, "clock")
            await canaries.store(node)
            await scene.hold(hold_s=EXPIRY_S)
    await scene.restart(node, {})
    await scene.verify(canaries, node)


async def flipped_bit(scene: Scene, names: Sequence[str]) -> None:
    """Flip one bit in the body of a message that is stored in one of the channels or queues ``names``."""
    node, canaries = await _stop_with_canaries(scene)
    body = canaries.body(scene.dice.choice(names), scene.dice.randrange(MESSAGES))
    scene.injected += flip_bit(_file_with(node, body), body)
    await _expect_rebuild(scene, node, canaries)


async def lost_write(scene: Scene, names: Sequence[str]) -> None:
    """Revert the page that holds a new message to its earlier contents, as if the disk had dropped the write."""
    old = await _copy_files(scene)
    node, canaries = await _stop_with_canaries(scene)
    body = canaries.body(scene.dice.choice(names), scene.dice.randrange(MESSAGES))
    file = _file_with(node, body)
    scene.injected += revert_pages(file, old / file.name, body)
    shutil.rmtree(old)
    await _expect_rebuild(scene, node, canaries)


async def lost_writes(scene: Scene) -> None:
    """Revert the database files entirely. The node must apply its log again, or else fetch a copy."""
    old = await _copy_files(scene)
    node, canaries = await _stop_with_canaries(scene)
    for file in _files(node):
        (old / file.name).replace(file)
        scene.injected += 1
    shutil.rmtree(old)
    await _start_and_verify(scene, node, canaries)


def flip_bit(file: Path, body: bytes) -> int:
    """Flip the last bit of each occurrence of ``body`` in ``file``, and return their number."""
    data = file.read_bytes()
    file.write_bytes(data.replace(body, body[:-1] + bytes((body[-1] ^ 1,))))
    return data.count(body)


def revert_pages(file: Path, old: Path, body: bytes) -> int:
    """Replace each page of a database that contains ``body`` with that page of ``old``, and return their number."""
    data = bytearray(file.read_bytes())
    before = old.read_bytes()
    size = int.from_bytes(data[16:18])
    pages = [at for at in range(0, len(data), size) if body in data[at : at + size]]
    for at in pages:
        data[at : at + size] = before[at : at + size].ljust(size, b"\0")
    file.write_bytes(data)
    return len(pages)


async def _stop_with_canaries(scene: Scene) -> tuple[FaultNode, Canaries]:
    """Store canaries, and stop the follower once they are in its files."""
    node = scene.follower
    canaries = Canaries()
    await canaries.store(node)
    scene.problems += await canaries.check(node)
    scene.strike(lambda: None)
    await scene.stop(node)
    for file in _files(node):
        with closing(sqlite3.connect(file)) as database:
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    return node, canaries


async def _expect_rebuild(scene: Scene, node: FaultNode, canaries: Canaries) -> None:
    at = len(node.log)
    await _start_and_verify(scene, node, canaries, "has been rebuilt")
    if ".db" not in node.log[at:]:
        scene.problems.append(f"node {node.node} did not name the damaged file")


async def _start_and_verify(scene: Scene, node: FaultNode, canaries: Canaries, message: str = "") -> None:
    at = len(node.log)
    node.start()
    scene.problems += await canaries.check(node)  # at once, so that reads race with the node's own verification
    await scene.wait(lambda: message in node.log[at:], f"node {node.node} did not rebuild its damaged file")
    await scene.verify(canaries, node)
    node.excuse_rebuilds()


async def _copy_files(scene: Scene) -> Path:
    """Copy the running follower's databases page by page, and return the directory of the copies."""
    old = scene.follower.folder / "old"
    old.mkdir()

    def copy() -> None:
        for file in _files(scene.follower):
            source = sqlite3.connect(f"file:{file}?mode=ro", uri=True)
            with closing(source), closing(sqlite3.connect(old / file.name)) as target:
                source.backup(target)

    await asyncio.to_thread(copy)
    return old


def _files(node: FaultNode) -> list[Path]:
    return sorted((node.data / "cluster" / "slots").glob("*.db"))


def _file_with(node: FaultNode, body: bytes) -> Path:
    (file,) = (file for file in _files(node) if body in file.read_bytes())
    return file
