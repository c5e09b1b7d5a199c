"""Measures what a plugin's choices cost: a handler on asyncio, and a client inside the node.

    bin/compile bench/plugins.py [--rounds 5] [--calls 10000]

One node runs the two plugins below. Each round measures every case once, as the CPU time of the node's process per
call, with 16 calls in flight. A client inside the node is part of that process, whether it uses a socket or not.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import time
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults
from zope.interface import implementer

from relay.app import use_asyncio
from relay.client import aio, tx
from relay.client.api import Client
from relay.interfaces import IConnectableNode, IRelayPlugin
from relay.testing import RelayServer

IN_FLIGHT: Final = 16
BODY: Final = bytes(128)
TIMEOUT_S: Final = 300


async def call_repeatedly(client: Client, procedure: str, count: int) -> None:
    for _ in range(count):
        await client.call(procedure, BODY)


class Echo:
    def __init__(self, prefix: str) -> None:
        self.prefix = prefix

    async def run(self, body: bytes) -> bytes:
        return body


class Driver:
    """Makes calls from inside the node."""

    def __init__(self, plugin: OnTwisted) -> None:
        self._plugin = plugin

    def cpu_s(self) -> float:
        return time.process_time()

    async def call(self, count: int, url: str = "", token: str = "") -> None:
        from twisted.internet import reactor  # The node has chosen its reactor by now.

        connecting: Any = tx.connect(reactor, url, token=token) if url else self._plugin.node.connect()
        async with await connecting as client:
            callers = [call_repeatedly(client, "twisted.echo.run", count // IN_FLIGHT) for _ in range(IN_FLIGHT)]
            await gatherResults([Deferred.fromCoroutine(caller) for caller in callers])


@implementer(IRelayPlugin)
class OnTwisted:
    name = "twisted"

    def routes(self) -> list[object]:
        return [Echo("twisted"), Driver(self)]

    def start(self, node: IConnectableNode) -> None:
        self.node = node


@implementer(IRelayPlugin)
@use_asyncio
class OnAsyncio:
    name = "asyncio"

    def routes(self) -> list[object]:
        return [Echo("asyncio")]


async def measure(server: RelayServer, rounds: int, count: int) -> dict[str, list[float]]:
    """Return the microseconds per call of each case, for each round."""
    token = server.token("bench")
    async with await aio.connect(server.tcp_url, token=token) as client:

        async def from_outside(procedure: str) -> None:
            await asyncio.gather(*(call_repeatedly(client, procedure, count // IN_FLIGHT) for _ in range(IN_FLIGHT)))

        async def from_inside(**arguments: str) -> None:
            await client.call("driver.call", {"count": count, **arguments}, timeout_s=TIMEOUT_S)

        cases = {
            "handler on Twisted": lambda: from_outside("twisted.echo.run"),
            "handler on asyncio": lambda: from_outside("asyncio.echo.run"),
            "client over loopback TCP": lambda: from_inside(url=server.tcp_url, token=token),
            "client in process": from_inside,
        }
        times_us: dict[str, list[float]] = {name: [] for name in cases}
        for _ in range(rounds):
            for name, run in cases.items():
                before_s = (await client.call("driver.cpu_s")).value
                await run()
                after_s = (await client.call("driver.cpu_s")).value
                times_us[name].append((after_s - before_s) / count * 1e6)
        return times_us


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--calls", type=int, default=10_000)
    options = parser.parse_args()

    with RelayServer({"handlers": {"plugins": ["plugins:OnTwisted", "plugins:OnAsyncio"]}}) as server:
        times_us = asyncio.run(measure(server, options.rounds, options.calls))

    for name, times in times_us.items():
        print(f"{name:26} {statistics.median(times):6.1f} µs  ({min(times):.1f} to {max(times):.1f})")
    for name, baseline in (
        ("handler on asyncio", "handler on Twisted"),
        ("client in process", "client over loopback TCP"),
    ):
        ratios = [time_us / other_us for time_us, other_us in zip(times_us[name], times_us[baseline], strict=True)]
        print(f"{name} ÷ {baseline}: {statistics.median(ratios):.2f}")


if __name__ == "__main__":
    main()
