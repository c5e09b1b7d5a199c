"""The ``soak`` campaign's network process, which runs a fault-injecting proxy for each transport.

It reports its ports, starts injecting faults on the first command, and stops when its input closes.
"""

from __future__ import annotations

import asyncio
import random
from functools import partial
from typing import Any, Final

import msgspec

from relay.test.campaigns.helper_process import Lag, on_order, run, say, task
from relay.test.support.faults.lossy_tcp_proxy import Balancer
from relay.test.support.faults.lossy_udp_proxy import BadDatagrams

SWALLOW_BYTES_MAX: Final = 200_000


class Ways(msgspec.Struct, frozen=True):
    """The task of the network process.

    Attributes:
        ports: For each transport, its port on every node and whether it uses datagrams. Each stream connection goes to
            a random node.
    """

    ports: list[tuple[list[int], bool]]
    breaks_per_s: float
    seed: int


async def main(ways: Ways) -> None:
    """Run the proxies, and inject faults on command, until the input closes."""
    lag = Lag()
    rng = random.Random(ways.seed)
    networks: list[Any] = [
        BadDatagrams(("127.0.0.1", ports[0]), rng.randrange(1000))
        if datagrams
        else Balancer(partial(rng.sample, ports, len(ports)))
        for ports, datagrams in ways.ports
    ]
    for network in networks:
        await network.start()
    breaking = asyncio.Event()
    over = asyncio.Event()
    on_order(lambda order: over.set() if order is None else breaking.set() if order else breaking.clear())
    say([network.port for network in networks])
    while not over.is_set():
        await asyncio.sleep(rng.expovariate(ways.breaks_per_s))
        network = rng.choice(networks)
        if breaking.is_set() and network.links:
            network.break_one(rng.choice(list(network.links)), rng.randrange(SWALLOW_BYTES_MAX))
    for network in networks:
        await network.stop()
    say(
        {
            "breaks": sum(network.breaks for network in networks),
            "swallowed_bytes": sum(network.lost_bytes for network in networks),
            "dropped": sum(network.dropped for network in networks if isinstance(network, BadDatagrams)),
            "lag_s": round(lag.most_s, 3),
        }
    )


if __name__ == "__main__":
    run(main(task(Ways)))
