"""Faults that strike the hosts, the gate and the store of running matches."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import time
from functools import partial
from typing import Final

from relay.client.aio import Client
from relay.errors import Full, RelayError
from relay.test.campaigns.faults import rollouts
from relay.test.campaigns.faults.clients import CLIENT, LOOK_S, cancel, patiently
from relay.test.campaigns.faults.match_ledger import EVERY_S, UNDONE_S_MAX
from relay.test.campaigns.faults.matches import GROUP, RELEASES
from relay.test.campaigns.faults.node import FaultNode
from relay.test.campaigns.faults.process_faults import paused
from relay.test.campaigns.faults.scene import Scene

RESUME_S: Final = 13.0
"""With the default ``--grace``, play must resume within 15 seconds."""
OUTAGE_S: Final = 12.0
"""Long enough for another host to take over, and for a gate to give up on a room without checkpoints."""


async def kill_host(scene: Scene) -> None:
    """Kill a node with matches. If it is the only one, the time counts from when it is ready again."""
    host = await start_matches(scene, has_crash=True)
    scene.strike(host.kill)
    if "peers" in scene.deployment.parts:
        await _check_resumption(scene, scene.began_s)
    else:
        host.start()
        await scene.deployment.healthy()
        await _check_resumption(scene, time.monotonic())


async def kill_gate(scene: Scene) -> None:
    await start_matches(scene, has_crash=False)
    gates = (node for node in scene.deployment.nodes.values() if node.config()["rooms"].get("rooms_max") == 0)
    gate = next(gates, None)
    if gate is None:  # An earlier fault has replaced it, or reset its settings.
        gate = scene.follower
        scene.workloads["matches"].has_crash = True
    scene.strike(gate.kill)
    await _check_resumption(scene, scene.began_s)


async def kill_worker(scene: Scene) -> None:
    host = await start_matches(scene, has_crash=True)
    scene.strike(partial(os.kill, host.pids()[1], signal.SIGKILL))
    await _check_resumption(scene, scene.began_s)


async def kill_redis(scene: Scene) -> None:
    await start_matches(scene, has_crash=True)  # A host that reconnects late loses its rooms.
    server = scene.victim("redis")
    scene.deployment.epochs_may_change = True
    scene.strike(server.kill)
    await asyncio.sleep(OUTAGE_S)
    await asyncio.to_thread(server.start)
    await _wait_for_moves(scene, time.monotonic())


async def pause_host(scene: Scene) -> None:
    """Suspend the last process of a node with matches. Its own players' moves are waiting when it continues."""
    host = await start_matches(scene, has_crash=True)
    with paused(scene, host.pids()[-1:]):
        await asyncio.sleep(OUTAGE_S)
    await _wait_for_moves(scene, time.monotonic())


async def cut_host(scene: Scene) -> None:
    """Cut off a node with matches, while players keep moving on both sides."""
    host = await start_matches(scene, has_crash=True)
    with scene.network_fault(partial(scene.deployment.cut, host)):
        await asyncio.sleep(OUTAGE_S)
    await _wait_for_moves(scene, time.monotonic())


async def fill_keys(scene: Scene) -> None:
    """Keep the checkpoints' group full for several intervals, and then kill a host, which shows what was unsaved."""
    host = await start_matches(scene, has_crash=True, is_full=True)
    matches = scene.workloads["matches"]
    client = await matches.connect(0, CLIENT)
    filling = matches.spawn(_keep_full(client))
    await scene.reports(host, "application")
    await asyncio.sleep(2 * UNDONE_S_MAX)
    scene.strike(host.kill)
    await cancel([filling])
    host.start()
    await patiently(partial(client.call, f"$keys.{GROUP}.delete", {"prefix": ""}))
    await _wait_for_moves(scene, time.monotonic())


async def _keep_full(client: Client) -> None:
    keys = client.key_group(GROUP)
    names = map(str, itertools.count())
    while True:
        with contextlib.suppress(RelayError):
            for size in (50_000, 5000, 500, 50, 0):
                with contextlib.suppress(Full):
                    while True:
                        await keys.put(next(names), "x" * size)
        await asyncio.sleep(2 * LOOK_S)


async def roll(scene: Scene, signal_number: int) -> None:
    """Give each node in turn the other release, whose state has another type."""
    await start_matches(scene, has_crash=False)
    for node in scene.deployment.nodes.values():
        settings = node.config()["rooms"]
        node.change["rooms"] = settings | {"classes": [each for each in RELEASES if each not in settings["classes"]]}
        node.write_config()
        await rollouts.deploy(scene, node, signal_number)
        await _wait_for_moves(scene, time.monotonic())


async def start_matches(scene: Scene, **kind: bool) -> FaultNode:
    """Play beyond the first interval, and return a node that hosts a long match: the leader, if that is one."""
    matches = scene.workloads["matches"]
    await matches.start_playing(**kind)
    await _wait_for_moves(scene, time.monotonic() + UNDONE_S_MAX + scene.dice.uniform(0, EVERY_S))
    pids = {player.receipts[-1].pid for player in matches.long_players}
    return next(node for node in (scene.leader, *scene.deployment.nodes.values()) if pids & set(node.pids()))


async def _wait_for_moves(scene: Scene, since_s: float) -> float | None:
    matches = scene.workloads["matches"]
    await scene.wait(lambda: matches.resumed_s(since_s), "not every player can move")
    return matches.resumed_s(since_s)


async def _check_resumption(scene: Scene, available_s: float) -> None:
    resumed_s = await _wait_for_moves(scene, scene.struck_s + LOOK_S)
    if resumed_s is None:
        return
    took_s = resumed_s - available_s
    counts = scene.workloads["matches"].counts
    counts["slowest_resumption_ms"] = max(counts["slowest_resumption_ms"], round(1000 * took_s))
    if took_s > RESUME_S + scene.deployment.options.grace:
        scene.problems.append(f"play resumed only after {took_s:.1f} s")
