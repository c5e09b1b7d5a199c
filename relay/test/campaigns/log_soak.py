"""Writes many times ``cluster.log_bytes_max`` to one Raft group, while the other groups are idle.

    python -m relay.test.campaigns.log_soak [--seconds 1800] [--times 20] [--data 4.5] [--json]

The idle groups first receive more than four times the limit. With that much data, a node does not compact them until
its log is full, so the log reaches its limit again and again, and has to free itself. Writes must never stop for more
than 10 s, disk and memory must level off, and every node must have everything that was acknowledged and is meant to be
kept, after all of them have been killed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import math
import sys
import time
from random import Random
from typing import Any, Final, NamedTuple

from relay.client.aio import Client, connect
from relay.errors import RelayError
from relay.test.support.servers.cluster_processes import CHANNELS, ClusterProcesses, cluster, keep_logs
from relay.test.support.servers.node_process import NodeProcess, report

LOG_BYTES_MAX: Final = 256 << 20
MESSAGE_BYTES: Final = 900_000
MESSAGES_KEPT: Final = 4
BUSY: Final = "busy"
STALL_S_MAX: Final = 10.0
GIVE_UP_S: Final = 60.0
GROWTH_MAX: Final = 1.25
"""How far the peak of the last third of the run may exceed that of the first two thirds."""
SETTINGS: Final[dict[str, Any]] = {
    "channels": [
        {"pattern": BUSY, "history": {"kind": "durable", "messages_max": MESSAGES_KEPT, "bytes_max": 0}},
        {"pattern": "kept.*", "history": {"kind": "durable", "messages_max": 0, "bytes_max": 0}},
    ],
    # The busy group takes no snapshots of its own accord either.
    "cluster": {"log_bytes_max": LOG_BYTES_MAX, "snapshot_log_bytes": 1 << 40},
}
FILLING: Final = Random(1).randbytes(MESSAGE_BYTES)


class Sample(NamedTuple):
    """The largest use of disk and memory among the nodes at one moment, in bytes. ``log`` is a part of ``disk``."""

    disk: int
    log: int
    memory: int


def message(number: int) -> bytes:
    """Return the body of a channel's message with this offset."""
    return number.to_bytes(8, "big") + FILLING


def disk_bytes(node: NodeProcess, pattern: str) -> int:
    """Return the size of the matching files in a node's data directory."""
    total = 0
    for path in (node.folder / "data").rglob(pattern):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def measure(nodes: list[NodeProcess]) -> Sample:
    """Measure the nodes' use of disk and memory."""
    return Sample(
        disk=max(disk_bytes(node, "*") for node in nodes),
        log=max(disk_bytes(node, "*.wal") for node in nodes),
        memory=max(node.rss() for node in nodes),
    )


async def publish(client: Client, channel: str, number: int) -> float:
    """Publish a message until it is acknowledged, and return how long that took. Its offset must be ``number``."""
    began = time.monotonic()
    while True:
        try:
            stored = await client.publish(channel, message(number), idempotency_key=f"{channel} {number}")
        except RelayError as error:
            assert time.monotonic() - began < GIVE_UP_S, f"writes have stopped: {error}"
            await asyncio.sleep(0.1)
        else:
            assert stored.offset == number, f"message {number} of {channel} has the offset {stored.offset}"
            return time.monotonic() - began


async def fill_idle_channels(processes: ClusterProcesses, count: int) -> float:
    """Publish ``count`` messages to each channel that is idle afterwards. Return the longest wait."""
    await processes.founded(BUSY, *CHANNELS)
    stall_s = 0.0
    async with await connect(processes.url(1)) as client:
        for channel, number in itertools.product(CHANNELS, range(1, count + 1)):
            stall_s = max(stall_s, await publish(client, channel, number))
    return stall_s


async def write(processes: ClusterProcesses, count: int, seconds: float) -> tuple[float, list[Sample]]:
    """Spread ``count`` messages to the busy channel over ``seconds``. Return the longest wait, and samples."""
    nodes = list(processes.nodes.values())
    samples = []
    stall_s = 0.0
    async with await connect(processes.url(1)) as client:
        began = time.monotonic()
        for number in range(1, count + 1):
            await asyncio.sleep(began + seconds * number / count - time.monotonic())
            stall_s = max(stall_s, await publish(client, BUSY, number))
            if number % 5 == 0:
                samples.append(measure(nodes))
    return stall_s, samples


async def find_losses(processes: ClusterProcesses, idle_count: int, count: int) -> list[str]:
    """Return the acknowledged messages that a node lacks, among those that the channels are meant to keep."""
    expected = {channel: range(1, idle_count + 1) for channel in CHANNELS}
    expected[BUSY] = range(count - MESSAGES_KEPT + 1, count + 1)
    await processes.founded(*expected)

    losses = []
    for node in processes.nodes:
        async with await connect(processes.url(node)) as client:
            for channel, numbers in expected.items():
                for number in numbers:
                    page = await client.history(channel, after=number - 1, limit=1)
                    if [event.body for event in page.events] != [message(number)]:
                        losses.append(f"{channel} {number} on node {node}")
    return losses


def peaks(values: list[int]) -> tuple[int, int]:
    """Return the highest of the first two thirds of ``values``, and of the last third, in MiB."""
    split = len(values) * 2 // 3
    return max(values[:split]) >> 20, max(values[split:]) >> 20


def campaign(seconds: float, times: float, data: float) -> dict[str, Any]:
    """Store ``data`` times the log's limit, and then write ``times`` that limit in no less than ``seconds``."""
    idle_count = math.ceil(data * LOG_BYTES_MAX / MESSAGE_BYTES / len(CHANNELS))
    count = math.ceil(times * LOG_BYTES_MAX / MESSAGE_BYTES)
    with cluster(**SETTINGS) as processes:
        fill_stall_s = asyncio.run(fill_idle_channels(processes, idle_count))
        began = time.monotonic()
        stall_s, samples = asyncio.run(write(processes, count, seconds))
        took_s = time.monotonic() - began
        stall_s = max(stall_s, fill_stall_s)

        for node in processes.nodes.values():
            node.kill()
        for node in processes.nodes.values():
            node.start()
        losses = asyncio.run(find_losses(processes, idle_count, count))

        disk = peaks([sample.disk for sample in samples])
        memory = peaks([sample.memory for sample in samples])
        is_level = all(late <= early * GROWTH_MAX for early, late in (disk, memory))
        log_bytes = max(sample.log for sample in samples)
        ok = stall_s <= STALL_S_MAX and is_level and log_bytes <= LOG_BYTES_MAX and not losses
        if not ok:
            keep_logs("log-soak", {number: node.log for number, node in processes.nodes.items()})
    return {
        "seconds": round(took_s),
        "idle data MiB": idle_count * len(CHANNELS) * MESSAGE_BYTES >> 20,
        "written MiB": count * MESSAGE_BYTES >> 20,
        "longest wait for a write s": round(stall_s, 2),
        "peak log MiB": log_bytes >> 20,
        "peak disk MiB, early and late": disk,
        "peak memory MiB, early and late": memory,
        "lost": losses,
        "ok": ok,
    }


def main() -> int:
    """Run the campaign from the command line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=1800, help="the time over which the writes are spread")
    parser.add_argument("--times", type=float, default=20, help="how many times the log's limit to write")
    parser.add_argument("--data", type=float, default=4.5, help="how many times that limit the idle groups hold")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.times < 1.5:
        parser.error("--times must be at least 1.5, or the log is not full before the last third of the run")
    return report(campaign(options.seconds, options.times, options.data), options.json)


if __name__ == "__main__":
    sys.exit(main())
