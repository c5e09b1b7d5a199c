"""Measures what checkpoints cost: ``bin/compile bench/checkpoints.py [--seconds 20]``.

The rooms have no players and hardly any steps, so that their checkpoints stand out. Rooms with and without checkpoints
are measured one after the other on the same nodes, each as the processor time that they add.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import time
from collections.abc import Iterator
from typing import Final
from uuid import uuid4

from relay.bench.server import cpu_s
from relay.client.aio import connect
from relay.errors import Unavailable
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess

EVERY_S: Final = 5
CREATION_S_MAX: Final = 120
GAME: Final = f"""
from relay.rooms import Room, checkpointed

class Plain(Room):
    pattern = "plain.*"
    rate = 0.1
    empty_s = 3600

    def created(self):
        self.state = {{str(number): {{"x": 100.5, "y": 200.5, "hits": 100}} for number in range(108)}}  # 4 KB

@checkpointed(every_s={EVERY_S})
class Saved(Plain):
    pattern = "saved.*"
"""
SETTINGS: Final = {
    "rooms": {"classes": ["game:Plain", "game:Saved"], "rooms_max": 3000},
    "store": {"kind": "sqlite"},
    "auth": {"anonymous": {"permissions": {"call": ["$admin.**", "**"]}}},
}


@contextlib.contextmanager
def start_nodes(count: int) -> Iterator[list[NodeProcess]]:
    """Run a single node or a cluster."""
    nodes = [NodeProcess(SETTINGS)] if count == 1 else list(ClusterProcesses(count, **SETTINGS).nodes.values())
    with contextlib.ExitStack() as stack:
        for node in nodes:
            stack.callback(node.close)
            (node.folder / "game.py").write_text(GAME)
            node.start()
        yield nodes


async def create_rooms(node: NodeProcess, pattern: str, count: int) -> None:
    """Create rooms over at least one interval, because simultaneous checkpoints would share their writes."""
    started_at = time.monotonic()
    created = 0
    async with await connect(node.tcp) as client:
        while created < count:
            try:
                await client.call("$admin.room.create", {"room": pattern.replace("*", uuid4().hex)})
            except Unavailable:  # A new cluster has no leader yet.
                if time.monotonic() > started_at + CREATION_S_MAX:
                    raise
                await asyncio.sleep(1)
            else:
                created += 1
                await asyncio.sleep(started_at + EVERY_S * created / count - time.monotonic())


def measure_percent(nodes: list[NodeProcess], seconds: float) -> float:
    """Return the share of a core that the nodes use together."""
    before_s = sum(cpu_s(node.pid) for node in nodes)
    time.sleep(seconds)
    return 100 * (sum(cpu_s(node.pid) for node in nodes) - before_s) / seconds


def main() -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=20, help="a multiple of 10, which is the time of a step")
    seconds = parser.parse_args().seconds

    print("| Nodes | Rooms | Without checkpoints | With checkpoints | For each checkpoint |\n|---|---|---|---|---|")
    for node_count in (1, 3):
        with start_nodes(node_count) as nodes:
            asyncio.run(create_rooms(nodes[0], "saved.*", 1))
            previous = measure_percent(nodes, seconds)
            costs = {"plain.*": 0.0, "saved.*": 0.0}
            for added, total in ((100, 100), (900, 1000)):
                for pattern in costs:
                    asyncio.run(create_rooms(nodes[0], pattern, added))
                    percent = measure_percent(nodes, seconds)
                    costs[pattern] += percent - previous
                    previous = percent
                plain, saved = costs.values()
                each_ms = 1000 * (saved - plain) / 100 * EVERY_S / total
                print(f"| {node_count} | {total:,} | {plain:.1f}% | {saved:.1f}% | {each_ms:.1f} ms |", flush=True)


if __name__ == "__main__":
    main()
