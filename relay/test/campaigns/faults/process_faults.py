"""Faults that kill, stop or pause processes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator
from functools import partial
from typing import Final

from relay.test.campaigns.faults.jobs import DELAY_S_MAX
from relay.test.campaigns.faults.scene import Scene

CALM_S: Final = 3.0


async def do_nothing(scene: Scene) -> None:
    """The control: a round without a fault, in which nobody may be told of a gap."""
    scene.deployment.is_calm = True
    scene.strike(lambda: None)
    await scene.hold(hold_s=CALM_S)


async def kill(scene: Scene, role: str) -> None:
    node = scene.victim(role)
    scene.strike(node.kill)
    await scene.hold()
    node.start()


async def terminate(scene: Scene, role: str) -> None:
    """Stop a node gracefully, so that it hands over its sessions and leadership first."""
    node = scene.victim(role)
    scene.strike(partial(node.signal, signal.SIGTERM))
    await scene.hold()
    await scene.stopped(node)
    if "peers" in scene.deployment.parts:
        scene.check_sessions()
    node.start()


async def restart(scene: Scene, role: str) -> None:
    """Restart a node in its own process."""
    node = scene.victim(role)
    started = f"is running (pid {node.pid})"
    count = node.log.count(started)
    scene.strike(partial(node.signal, signal.SIGUSR2))
    await scene.act()
    await scene.wait(lambda: node.log.count(started) > count, f"node {node.node} does not restart")
    await scene.hold()


async def kill_all(scene: Scene) -> None:
    def kill() -> None:
        for node in scene.deployment.nodes.values():
            node.signal(signal.SIGKILL)
        for node in scene.deployment.nodes.values():
            node.kill()

    scene.strike(kill)
    scene.deployment.start()
    await scene.hold(lasting_s=60.0)


async def kill_worker(scene: Scene) -> None:
    """Kill the second worker, which the first must replace."""
    scene.strike(partial(os.kill, scene.leader.pids()[1], signal.SIGKILL))
    await scene.hold()


async def pause(scene: Scene, role: str) -> None:
    server = scene.victim(role)
    with paused(scene, [server.pid, *server.child_pids()]):
        await scene.hold()


async def pause_long(scene: Scene) -> None:
    """Pause the leader of the queues until the delayed jobs that were cancelled meanwhile have become due."""
    node = scene.leader
    await scene.deployment.lead(node)
    with paused(scene, node.pids()):
        await scene.hold(hold_s=DELAY_S_MAX)


async def pause_worker(scene: Scene) -> None:
    with paused(scene, scene.leader.pids()[1:]):
        await scene.hold()


async def pause_all(scene: Scene) -> None:
    with paused(scene, [pid for node in scene.deployment.nodes.values() for pid in node.pids()]):
        await asyncio.sleep(scene.deployment.takeover_s + scene.dice.uniform(0.5, 1.5))
    await scene.hold()


@contextlib.contextmanager
def paused(scene: Scene, pids: list[int]) -> Iterator[None]:
    """Suspend processes for the duration of the ``with`` block."""

    def send(number: int) -> None:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    scene.strike(partial(send, signal.SIGSTOP))
    try:
        yield
    finally:
        send(signal.SIGCONT)
