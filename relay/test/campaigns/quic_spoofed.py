"""Measures the memory use and traffic amplification that spoofed datagrams cause on a QUIC port.

    python -m relay.test.campaigns.quic_spoofed [--datagrams 1000000] [--retry load]

Each datagram has a different source address. The mix includes noise with short and long headers, real clients' Initial
packets (intact and corrupted), and another QUIC version. The report gives the number of sessions and of unfinished
handshakes (limited by ``retry_from``), the amplification factor overall and for the worst address, and memory growth.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from relay.test.support.fixtures.quic import Client, QuicHarness
from relay.test.support.servers.node_process import report

BATCH = 64
REAL = 100
"""The number of genuine Initial packets, which are replayed from many addresses."""


def resident() -> int:
    """Return this process's resident memory in bytes."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def initials(world: QuicHarness) -> list[bytes]:
    """Return the first datagram of each of ``REAL`` clients."""
    results = []
    for _ in range(REAL):
        client = Client(world)
        client.start()
        results.append(client.datagrams()[0][0])
    world.clients.clear()
    return results


def datagrams(rng: random.Random, real: list[bytes]) -> Iterator[bytes]:
    """Yield an endless mix of noise, intact and corrupted Initial packets, and unknown QUIC versions."""
    while True:
        yield bytes((0x40 | rng.randrange(64),)) + rng.randbytes(rng.randrange(200))
        yield bytes((0xC0 | rng.randrange(64),)) + b"\0\0\0\1\x08" + rng.randbytes(1200)
        yield rng.choice(real)
        damaged = bytearray(rng.choice(real))
        damaged[rng.randrange(len(damaged))] ^= 1 << rng.randrange(8)
        yield bytes(damaged)
        yield bytes((0xC0,)) + rng.randbytes(4) + b"\x08" + rng.randbytes(8) + b"\x08" + rng.randbytes(1180)


def campaign(count: int, retry: str, seed: int = 1) -> dict[str, Any]:
    """Deliver ``count`` spoofed datagrams to a simulated port, and return the results."""
    rng = random.Random(seed)
    world = QuicHarness(retry=retry)
    source = datagrams(rng, initials(world))
    came = went = before = most = 0
    worst = 0.0
    for start in range(0, count, BATCH):
        batch = [
            (next(source), (f"198.{18 + (index >> 16) % 2}.{index >> 8 & 255}.{index & 255}", 1 + index % 65_000))
            for index in range(start, min(start + BATCH, count))
        ]
        sizes = {place: len(datagram) for datagram, place in batch}
        came += sum(sizes.values())
        world.port.receive(batch)
        world.clock.advance(0.001)
        back: dict[Any, int] = {}
        for datagram, place in world.wire.take():
            back[place] = back.get(place, 0) + len(datagram)
        went += sum(back.values())
        # Retransmissions go to addresses of earlier batches, so they count only towards the total.
        worst = max([worst, *(size / sizes[place] for place, size in back.items() if place in sizes)])
        most = max(most, len(world.port.transports))
        before = before or resident()
    sessions = len(world.gate.connections)
    return {
        "retry": retry,
        "datagrams": count,
        "sessions": sessions,
        "in handshake at most": most,
        "bytes out for a byte in": went / came,
        "of one address": worst,
        "growth in MB": (resident() - before) / 1e6,
        "ok": sessions == 0 and most <= world.settings.retry_from + BATCH and went <= 3 * came and worst <= 3,
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m relay.test.campaigns.quic_spoofed")
    parser.add_argument("--datagrams", type=int, default=1_000_000)
    parser.add_argument("--retry", choices=("load", "always", "never"), default="load")
    options = parser.parse_args()
    return report(campaign(options.datagrams, options.retry), False)


if __name__ == "__main__":
    sys.exit(main())
