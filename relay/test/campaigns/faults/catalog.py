"""The faults that the campaign can inject. Each lasts until writes are acknowledged again, and is then repaired."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import signal
import subprocess
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import attrs

from relay.client.aio import connect
from relay.test.campaigns.faults.data_faults import TARGETS, flipped_bit, lost_write, lost_writes, wrong_clock
from relay.test.campaigns.faults.raft_cluster import CLIENT, DAY_S, FaultNode
from relay.test.campaigns.faults.scene import Scene, Strace
from relay.test.campaigns.faults.session_faults import migrations, revocations

LOSS_PERCENT: Final = 20
NARROW_BITS_PER_S: Final = 200_000
"""Less bandwidth than a node needs."""
FLOOD_BYTES: Final = 20_000
FLOOD_AT_ONCE: Final = 20
HOUR_S: Final = 3600
SLOW_US: Final = 200_000
"""The delay that a slow disk adds to each sync."""
SLOW_S: Final = 2.0
ROOM_BYTES: Final = 16 << 20
"""The initial free space on the small disk that is filled up."""
BULK_BYTES: Final = 100_000
BULK_WINDOW: Final = 8
BULK_AHEAD: Final = 30
"""The number of changes by which bulk writes may run ahead of the watchers. A node's history holds 83 of 100 kB."""
BULK_TOTAL_BYTES: Final = 400 << 20
"""The maximum to write before a full disk must have an effect. It is large because log segments are preallocated."""
STALLED_S: Final = 3.0
FINE_S: Final = 0.002
"""The poll interval for detecting the moment from which recovery is timed."""


@attrs.frozen
class Fault:
    """A named fault. It is skipped if the facility that it ``needs`` (network, strace or mount) is unavailable."""

    name: str
    run: Callable[[Scene], Awaitable[None]]
    needs: str = ""


async def _killed(scene: Scene, role: str) -> None:
    node = scene.victim(role)
    scene.strike(node.kill)
    await scene.hold()
    node.start()


async def _terminated(scene: Scene, role: str) -> None:
    """Stop a node gracefully, so that it hands over its sessions and leadership first."""
    node = scene.victim(role)
    scene.strike(partial(node.signal, signal.SIGTERM))
    await scene.hold()
    await scene.stopped(node)
    scene.check_sessions()
    node.start()


async def _silent(scene: Scene, role: str) -> None:
    node = scene.victim(role)
    scene.strike(partial(node.signal, signal.SIGSTOP))
    try:
        await scene.hold()
    finally:
        node.signal(signal.SIGCONT)


async def _all_killed(scene: Scene) -> None:
    def kill() -> None:
        for node in scene.cluster.nodes.values():
            node.signal(signal.SIGKILL)
        for node in scene.cluster.nodes.values():
            node.kill()

    scene.strike(kill)
    scene.cluster.start()
    await scene.hold(lasting_s=60.0)


async def _all_silent(scene: Scene) -> None:
    nodes = list(scene.cluster.nodes.values())

    def stop() -> None:
        for node in nodes:
            node.signal(signal.SIGSTOP)

    scene.strike(stop)
    await asyncio.sleep(scene.dice.uniform(0.5, 1.5))
    for node in nodes:
        node.signal(signal.SIGCONT)
    await scene.hold()


async def _cut(scene: Scene, role: str, ways: str) -> None:
    """Drop a node's incoming packets, its outgoing packets or both. ``ways`` is ``in``, ``out`` or ``both``."""
    network = scene.network
    node = scene.victim(role).node

    def cut() -> None:
        for other in scene.cluster.others(node):
            if ways != "out":
                network.cut(node, other.node)
            if ways != "in":
                network.cut(other.node, node)

    scene.strike(cut)
    try:
        await scene.hold()
    finally:
        network.mend()


async def _one_link(scene: Scene) -> None:
    """Cut the link between the leader and one follower. The third node still reaches both."""
    network = scene.network
    leader = scene.leader.node
    follower = scene.follower.node

    def cut() -> None:
        network.cut(leader, follower)
        network.cut(follower, leader)

    scene.strike(cut)
    try:
        await scene.hold()
    finally:
        network.mend()


async def _loss(scene: Scene) -> None:
    network = scene.network

    def lose() -> None:
        for node in scene.cluster.nodes:
            network.lose(node, LOSS_PERCENT)

    scene.strike(lose)
    try:
        await scene.hold(hold_s=SLOW_S)
    finally:
        network.mend()


async def _narrow(scene: Scene, role: str) -> None:
    with contextlib.ExitStack() as lasting:
        scene.strike(lambda: lasting.enter_context(scene.network.narrow(scene.victim(role).node, NARROW_BITS_PER_S)))
        await scene.hold(hold_s=SLOW_S)


async def _flood(scene: Scene) -> None:
    """Publish to the leader as fast as it reads, with subscribers on the other nodes."""
    nodes = (scene.leader, *scene.cluster.others(scene.leader.node))
    clients = [await connect(server.url, options=CLIENT) for server in nodes]

    async def flood() -> None:
        while True:
            for _ in range(FLOOD_AT_ONCE):
                await clients[0].publish("flood", bytes(FLOOD_BYTES), ack=False)
            await asyncio.sleep(0)

    for client in clients[1:]:
        await client.subscribe("flood", lambda event: None)
    scene.strike(lambda: None)
    flooding = asyncio.create_task(flood())
    await scene.hold(hold_s=SLOW_S)
    flooding.cancel()
    await asyncio.gather(*(client.close() for client in clients))


# --- disks ----------------------------------------------------------------------------------------------------------


async def _failing_sync(scene: Scene, role: str) -> None:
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


async def _slow_sync(scene: Scene, role: str) -> None:
    node = scene.victim(role)
    strace = Strace(node, f"delay_enter={SLOW_US}")
    await strace.attach()
    await scene.wait(lambda: strace.count() > 0, "no sync was made slow", look_s=FINE_S)
    scene.strike(lambda: None)
    await scene.hold(hold_s=SLOW_S)
    await strace.detach()
    scene.injected += strace.injected


async def _full(scene: Scene, role: str) -> None:
    """Fill a node's disk to the last byte until its log stops growing, and then free the space."""
    node = scene.victim(role)
    await _to_small_disk(scene, node)
    await scene.cluster.leader()
    if role == "leader":  # it handed over its leadership when it was stopped for the move
        await scene.ask_leader(list(scene.cluster.nodes), "transfer", node.node)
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
    felt = await _bulk_until_full(scene, node)
    if not felt:
        scene.problems.append(f"node {node.node} wrote on, though its disk is full")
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
    await scene.cluster.leader()
    await _from_small_disk(scene, node)


async def _bulk_until_full(scene: Scene, node: FaultNode) -> bool:
    """Write large values until ``node`` stalls, stops responding or exits. Return False if it never does."""
    done = total = 0
    others = [other.node for other in scene.cluster.others(node.node)]

    async def one(number: int) -> None:
        nonlocal done, total
        total += BULK_BYTES
        if await scene.traffic.bulk(others[number % len(others)], number, BULK_BYTES):
            done += 1

    number = 0
    tasks = set[asyncio.Task[None]]()
    last = (-1, -1)
    moved_s = asyncio.get_running_loop().time()
    while total < BULK_TOTAL_BYTES and node.running:
        # Stay close to the watchers. If changes left the history before they saw them, nothing could be compared.
        while len(tasks) < BULK_WINDOW and scene.traffic.untold() < BULK_AHEAD:
            number += 1
            tasks.add(asyncio.create_task(one(number)))
        if tasks:
            _, tasks = await asyncio.wait(tasks, timeout=0.5, return_when=asyncio.FIRST_COMPLETED)
        else:
            await asyncio.sleep(FINE_S)
        now = asyncio.get_running_loop().time()
        if number % 32 and now - moved_s < STALLED_S / 2:
            continue
        status = await scene.cluster.status(node.node)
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
    size = sum(path.stat().st_size for path in aside.rglob("*") if path.is_file()) + ROOM_BYTES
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


# --- data directories and files -------------------------------------------------------------------------------------


async def _erased(scene: Scene, role: str) -> None:
    """Erase a voter's data. It must not rejoin under its ID, because its votes and acknowledged entries are gone."""
    node = scene.victim(role)
    scene.strike(node.kill)
    await scene.hold()
    await asyncio.to_thread(shutil.rmtree, node.data)
    node.data.mkdir()
    await scene.refuses(node, "came back with another data directory")
    await scene.replace(node)


async def _stale(scene: Scene) -> None:
    """Restore an old copy of a voter's data. It then lacks acknowledged entries and must not rejoin."""
    node = scene.follower
    old = scene.follower.folder / "old"
    node.kill()
    await asyncio.to_thread(shutil.copytree, node.data, old)
    node.start()
    await scene.cluster.leader()
    await scene.before()
    await _caught_up(scene, node)
    scene.strike(node.kill)
    await scene.hold()
    await asyncio.to_thread(shutil.rmtree, node.data)
    old.rename(node.data)
    await scene.refuses(node, "older copy", "must stop")
    await scene.replace(node)


async def _caught_up(scene: Scene, node: FaultNode) -> None:
    leader = await scene.cluster.leader()
    status = await scene.cluster.status(leader)
    assert status is not None
    for _ in range(200):
        mine = await scene.cluster.status(node.node)
        if mine is not None and mine["last"] >= status["last"]:
            return
        await asyncio.sleep(0.02)
    scene.problems.append(f"node {node.node} does not catch up")


async def _wrong_file(scene: Scene) -> None:
    """Configure a node with the wrong cluster name, ID, voters or address. It must report the error and not start."""
    node = scene.follower
    scene.strike(node.kill)
    await scene.hold()
    cluster = node.config()["cluster"]
    other = max(scene.cluster.nodes) + 1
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


async def _wrong_secret(scene: Scene) -> None:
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


def _of_both(name: str, run: Callable[[Scene, str], Awaitable[None]], needs: str = "") -> list[Fault]:
    def of(role: str) -> Fault:
        return Fault(f"{name}-{role}", lambda scene: run(scene, role), needs)

    return [of("leader"), of("follower")]


FAULTS: Final[dict[str, Fault]] = {
    fault.name: fault
    for fault in (
        *_of_both("kill", _killed),
        *_of_both("stop", _silent),
        Fault("kill-all", _all_killed),
        Fault("stop-all", _all_silent),
        *_of_both("term", _terminated),
        *_of_both("cut", partial(_cut, ways="both"), "network"),
        *_of_both("deaf", partial(_cut, ways="in"), "network"),
        *_of_both("mute", partial(_cut, ways="out"), "network"),
        Fault("cut-link", _one_link, "network"),
        Fault("loss", _loss, "network"),
        *_of_both("narrow", _narrow, "network"),
        Fault("flood-leader", _flood),
        Fault("migrate-transfer", partial(migrations, kill=False)),
        Fault("migrate-kill", partial(migrations, kill=True)),
        Fault("revoke-cut", revocations, "network"),
        Fault("clock-ahead", partial(wrong_clock, offsets_s=[3 * DAY_S])),
        Fault("clock-behind", partial(wrong_clock, offsets_s=[-3 * DAY_S])),
        Fault("clock-leader", partial(wrong_clock, offsets_s=[0, HOUR_S, -HOUR_S, 3 * DAY_S])),
        *(Fault(f"flip-{kind}", partial(flipped_bit, names=names)) for kind, names in TARGETS.items()),
        *(Fault(f"lost-write-{kind}", partial(lost_write, names=names)) for kind, names in TARGETS.items()),
        Fault("lost-writes", lost_writes),
        *_of_both("full", _full, "mount"),
        *_of_both("sync-fails", _failing_sync, "strace"),
        *_of_both("sync-slow", _slow_sync, "strace"),
        *_of_both("erased", _erased),
        Fault("stale-follower", _stale),
        Fault("wrong-file", _wrong_file),
        Fault("wrong-secret", _wrong_secret),
    )
}
"""All faults by name.

``leader`` and ``follower`` are the roles at the start of the round. ``deaf`` drops a node's incoming packets, and
``mute`` its outgoing ones.
"""
