"""Runs a workload with relay's asyncio client or with nats-py, as a stand-in for ``bench/load -rounds``.

One process runs both ends, on two connections, and reports its own CPU time. Both libraries use callbacks, bodies of
bytes and the standard event loop.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import attrs
import nats

from relay.client.aio import connect

BODY = b"x" * 128


@attrs.frozen
class Library:
    """A connected pair of clients. The functions return the library's own awaitables, to add no overhead."""

    publish: Callable[[], Awaitable[object]]
    call: Callable[[], Awaitable[object]]
    clients: tuple[Any, Any]


class Counter:
    """Counts deliveries, and wakes the publisher when it has received all that it sent."""

    def __init__(self) -> None:
        self.missing = 0
        self.complete = asyncio.Event()

    def received(self, message: object) -> None:
        """Count one delivery."""
        self.missing -= 1
        if not self.missing:
            self.complete.set()

    async def received_async(self, message: object) -> None:
        """Count one delivery. nats-py requires a coroutine; the code is repeated to spare it a second call."""
        self.missing -= 1
        if not self.missing:
            self.complete.set()


async def with_relay(options: argparse.Namespace, counter: Counter) -> Library:
    """Connect relay's client."""
    sender, receiver = await connect(options.address), await connect(options.address)
    channel, procedure = options.channel, options.procedure
    await receiver.subscribe(channel, counter.received)
    await receiver.register(procedure, lambda call: call.value)
    return Library(
        lambda: sender.publish(channel, BODY, ack=False), lambda: sender.call(procedure, BODY), (sender, receiver)
    )


async def with_nats(options: argparse.Namespace, counter: Counter) -> Library:
    """Connect nats-py."""
    url = options.address.replace("tcp://", "nats://")
    sender, receiver = await nats.connect(url), await nats.connect(url)
    channel, procedure = options.channel, options.procedure

    async def echo(message: Any) -> None:
        await message.respond(message.data)

    await receiver.subscribe(channel, cb=counter.received_async)
    await receiver.subscribe(procedure, cb=echo)
    await receiver.flush()
    return Library(
        lambda: sender.publish(channel, BODY), lambda: sender.request(procedure, BODY, timeout=30), (sender, receiver)
    )


async def publish_until(deadline: float, library: Library, counter: Counter, window: int) -> int:
    """Publish bursts of ``window`` messages, waiting for each to arrive. Return the number of deliveries."""
    count = 0
    while time.monotonic() < deadline:
        counter.missing = window
        counter.complete.clear()
        for _ in range(window):
            await library.publish()
        await counter.complete.wait()
        count += window
    return count


async def call_until(deadline: float, library: Library, counter: Counter, window: int) -> int:
    """Keep ``window`` calls in flight. Return the number of replies."""

    async def caller() -> int:
        count = 0
        while time.monotonic() < deadline:
            await library.call()
            count += 1
        return count

    return sum(await asyncio.gather(*(caller() for _ in range(window))))


def emit(**values: object) -> None:
    """Print one line of JSON."""
    print(json.dumps(values), flush=True)


async def main() -> None:
    """Measure once for each line on standard input."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    for name in ("address", "dialect", "workload", "channel", "procedure"):
        parser.add_argument(f"-{name}", required=True)
    parser.add_argument("-window", type=int, required=True)
    parser.add_argument("-seconds", type=float, required=True)
    options, _ = parser.parse_known_args()  # the other options of bench/load do not apply
    counter = Counter()
    library = await (with_nats if options.dialect == "nats" else with_relay)(options, counter)
    workload = {"bursts": publish_until, "rpc": call_until}[options.workload]
    emit(mark="open")
    while await asyncio.to_thread(sys.stdin.readline):
        emit(mark="begin")
        began, cpu = time.monotonic(), time.process_time()
        count = await workload(began + options.seconds, library, counter, options.window)
        seconds, cpu = time.monotonic() - began, time.process_time() - cpu
        emit(mark="end")
        emit(count=count, seconds=seconds, cpu_s=cpu)
    for client in library.clients:
        await client.close()


if __name__ == "__main__":
    asyncio.run(main())
