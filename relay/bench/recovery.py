"""Benchmarks reading stored data back: history recovery, and start-up with many queues in SQLite.

::

    recovery    10,000 publications ─▶ a new connection subscribes with ``last`` ─▶ the last one arrives
    queues      100,000 stored queues of one message each ─▶ the node starts ─▶ a consumer receives a message

Both report wall-clock time as measured by a TCP client that runs on a different core from the node. They also report
the node's CPU time, which is less sensitive to background load.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import attrs

from relay.bench.load import Load
from relay.bench.measurement import Measurement
from relay.bench.python_load import Client, Run
from relay.bench.server import Server, benchmark_node, cpu_s, divide_cores, pin_to_cores, resident_bytes
from relay.config.store import Store
from relay.errors import RelayError
from relay.interfaces.records import QueuePut
from relay.store.sqlite.store import SqliteStore
from relay.wire import kinds
from relay.wire.binary import LENGTH_BYTES, encode_frame, encode_stream
from relay.wire.handshake import Hello, SubscribeOptions, write
from relay.wire.message import Message

PUBLICATIONS: Final = 10_000
RECOVERY_MS_MAX: Final = 200.0
QUEUES: Final = 100_000
START_S_MAX: Final = 3.0
RSS_MB_MAX: Final = 300.0
PAYLOAD: Final = 200
WAIT_S: Final = 60.0
FILL: Final = 10_000


def _driven(address: str, drive: Callable[[Run], Awaitable[Any]]) -> Any:
    """Run ``drive`` as a client of ``address`` on the core for load generators.

    Raises ``RelayError`` if ``drive`` records any errors.
    """
    run = Run(argparse.Namespace(**attrs.asdict(Load("recovery", address, payload=PAYLOAD))))
    usable = set(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else set()
    pin_to_cores(divide_cores()[1])
    try:
        result = asyncio.run(asyncio.wait_for(_awaited(drive, run), WAIT_S))
    finally:
        pin_to_cores(usable)
    if run.errors:
        raise RelayError(run.first_error)
    return result


async def _awaited(drive: Callable[[Run], Awaitable[Any]], run: Run) -> Any:
    return await drive(run)


async def _count(client: Client, kind: int, expected: int, begin: Callable[[], None]) -> None:
    """Call ``begin()``, and then wait for ``expected`` messages of ``kind``."""
    done = asyncio.get_running_loop().create_future()
    count = 0

    def received(message: Message) -> None:
        nonlocal count
        count += message.kind == kind
        if count == expected and not done.done():
            done.set_result(None)

    client.on_message = received
    begin()
    await done


async def _publish(run: Run, channel: str) -> None:
    client = await run.connect()

    def begin() -> None:
        for seq in range(1, PUBLICATIONS + 1):
            client.send(Message(kinds.PUBLISH, channel, run.body(0), seq=seq))

    await _count(client, kinds.REPLY, PUBLICATIONS, begin)
    client.transport.close()


class RecoveryClient(asyncio.Protocol):
    """Subscribes immediately and counts events without decoding them, so that client work is not measured."""

    def __init__(self, channel: str, done: asyncio.Future[float]) -> None:
        self._channel = channel
        self._done = done
        self._buffer = b""
        self._events = 0
        self._started_at = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the timer, and send the handshake and subscription together."""
        assert isinstance(transport, asyncio.WriteTransport)
        self._started_at = time.perf_counter()
        subscribe = write(kinds.SUBSCRIBE, SubscribeOptions(last=PUBLICATIONS), 1, self._channel)
        transport.write(kinds.PREFACE + encode_stream(write(kinds.HELLO, Hello())) + encode_stream(subscribe))

    def data_received(self, data: bytes) -> None:
        """Count complete event frames, and finish when all have arrived."""
        data = self._buffer + data
        offset, size = 0, len(data)
        while offset + LENGTH_BYTES < size:
            end = offset + LENGTH_BYTES + int.from_bytes(data[offset : offset + LENGTH_BYTES])
            if end > size:
                break
            kind = data[offset + LENGTH_BYTES]
            self._events += kind == kinds.EVENT
            if kind in (kinds.ERROR, kinds.GOODBYE) and not self._done.done():
                self._done.set_exception(RelayError(repr(data[offset:end])))
            offset = end
        self._buffer = data[offset:]
        if self._events == PUBLICATIONS and not self._done.done():
            self._done.set_result((time.perf_counter() - self._started_at) * 1000)


async def _recover(run: Run, channel: str) -> float:
    """Return the milliseconds from connecting to receiving the last event."""
    loop = asyncio.get_running_loop()
    done: asyncio.Future[float] = loop.create_future()
    host, _, port = run.load.address.partition("://")[2].rpartition(":")
    transport, _ = await loop.create_connection(lambda: RecoveryClient(channel, done), host, int(port))
    try:
        return await done
    finally:
        transport.abort()


def recovery(server: Server, rounds: int = 7) -> list[Measurement]:
    """Measure recovery from in-memory and durable history, in interleaved rounds."""
    address = server.addresses["tcp"]
    channels = {"memory": "memory.recovery", "durable": "durable.recovery"}
    durations_ms: dict[str, list[float]] = {kind: [] for kind in channels}
    cpu: dict[str, list[float]] = {kind: [] for kind in channels}
    for channel in channels.values():
        _driven(address, lambda run, channel=channel: _publish(run, channel))  # type: ignore[misc]  # mypy, defaults

    for _ in range(rounds):
        for kind, channel in channels.items():
            before = cpu_s(server.pid)
            durations_ms[kind].append(_driven(address, lambda run, channel=channel: _recover(run, channel)))  # type: ignore[misc]
            cpu[kind].append((cpu_s(server.pid) - before) * 1000)

    measurements = []
    for kind, times in durations_ms.items():
        name = f"recovery of {PUBLICATIONS:,} messages, {kind}"
        measurements.append(Measurement(name, statistics.median(times), "ms", RECOVERY_MS_MAX, {"all_ms": times}))
        measurements.append(Measurement(f"{name}: node CPU time", statistics.mean(cpu[kind]), "ms"))
    return measurements


def fill(data: Path) -> None:
    """Create a data directory whose store has ``QUEUES`` queues with one message each."""
    data.mkdir(parents=True)
    store = SqliteStore(str(data / Store().file), Store(), lambda: int(time.time() * 1000), os.urandom)
    store.open()
    for first in range(0, QUEUES, FILL):
        batch = []
        for number in range(first, min(QUEUES, first + FILL)):
            frame = encode_frame(Message(kinds.PUSH, "job", bytes(PAYLOAD)))
            batch.append(QueuePut("default", f"many.{number}", frame, int(time.time() * 1000)))
        store.queues.put(batch, lambda _: None)
        store.run_once()
        refused = [put.error for put in batch if put.error is not None]
        if refused:
            raise refused[0]
    store.stop()


async def _consume(run: Run) -> None:
    client = await run.connect()
    consume = Message(kinds.CONSUME, f"many.{QUEUES - 1}", seq=1, fields={kinds.CREDITS: 1})
    await _count(client, kinds.PUSH, 1, lambda: client.send(consume))
    client.transport.close()


def queues(reactor: str) -> list[Measurement]:
    """Measure start-up with many stored queues, compared with an empty store."""
    with benchmark_node(reactor) as server:
        empty = {"start_s": server.start_s, "cpu_s": cpu_s(server.pid), "mb": resident_bytes(server.pid) / 2**20}
    started_at = 0.0

    def prepared(data: Path) -> None:
        nonlocal started_at
        fill(data)
        started_at = time.monotonic()

    with benchmark_node(reactor, prepare=prepared) as server:
        _driven(server.addresses["tcp"], _consume)
        elapsed_s = time.monotonic() - started_at
        cpu = cpu_s(server.pid)
        megabytes = resident_bytes(server.pid) / 2**20
    details = {"node_cpu_s": cpu, "empty": empty}
    return [
        Measurement(f"start-up with {QUEUES:,} queues, until the first delivery", elapsed_s, "s", START_S_MAX, details),
        Measurement("node CPU time during start-up", cpu, "s", START_S_MAX),
        Measurement("resident memory", megabytes, "MB", RSS_MB_MAX, {"empty_mb": empty["mb"]}),
    ]
