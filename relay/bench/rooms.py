"""Benchmarks a game room that has 16 players and is updated 20 times a second.

It measures the node's CPU usage, and how long a player's input takes to appear in the state that the others receive.

To measure the CPU cost, each player sends 20 inputs a second. To measure latency, each sends only 4 a second, at random
times, so that the delay caused by a lost input is not hidden by the next input. In the latency run, datagrams are
delayed by 30 ms and 3% are dropped, in each direction. An input counts as delivered once another player receives a
state that includes that input or a newer one.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import socket
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from typing import Final

from relay.bench.measurement import Measurement
from relay.bench.server import Server, benchmark_node, cpu_s, divide_cores, pin_to_cores
from relay.client.aio import connect
from relay.client.rooms import JoinedRoom
from relay.wire.rooms import State

PLAYERS: Final = 16
DELAY_S: Final = 0.03
LOSS: Final = 0.03
CORE_PERCENT_MAX: Final = 15.0
P99_MS_MAX: Final = 150.0
SETTLE_S: Final = 1.0
DATAGRAM_BYTES_MAX: Final = 2048
SETTINGS: Final[dict[str, object]] = {"rooms": {"classes": ["relay.bench.rooms_game:Field"]}}

Address = tuple[str, int]


def measure(reactor: str, seconds: float) -> list[Measurement]:
    """Start a node per transport and run each measurement for ``seconds``."""
    usable = set(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else set()
    measurements = []
    for transport in ("ws", "udp", "kcp-game"):
        with benchmark_node(reactor, transport=transport, more=SETTINGS) as server:
            pin_to_cores(divide_cores()[1])
            try:
                measurements += asyncio.run(_measurements(server, transport, seconds))
            finally:
                pin_to_cores(usable)
    return measurements


async def _measurements(server: Server, transport: str, seconds: float) -> list[Measurement]:
    url = server.addresses[transport] + ("?form=json" if transport == "ws" else "")
    async with _game(url, 20) as game:
        before, started_at = cpu_s(server.pid), time.monotonic()
        await asyncio.sleep(seconds)
        percent = 100 * (cpu_s(server.pid) - before) / (time.monotonic() - started_at)
    measurements = [
        Measurement(f"node CPU with {PLAYERS} players over {transport}", percent, "% of a core", most=CORE_PERCENT_MAX)
    ]
    if transport == "ws":
        return measurements

    port = int(url.partition("?")[0].rpartition(":")[2])
    with contextlib.closing(LossyProxy(port)) as proxy:
        async with _game(url.replace(f":{port}", f":{proxy.port}"), 4) as game:
            used, started_at = time.process_time(), time.monotonic()
            await asyncio.sleep(seconds)
            percent = 100 * (time.process_time() - used) / (time.monotonic() - started_at)

    delays = sorted(game.delays)
    name = f"input latency to other players over {transport}, {len(delays)} samples,"
    return [
        *measurements,
        Measurement(f"{name} p50", 1000 * delays[len(delays) // 2], "ms"),
        Measurement(f"{name} p99", 1000 * delays[len(delays) * 99 // 100], "ms", most=P99_MS_MAX),
        Measurement("CPU of the players' process (adds latency when near 100)", percent, "% of a core"),
    ]


class Game:
    """Simulates the players. ``delays`` holds the seconds that each input took to reach each of the other players."""

    def __init__(self) -> None:
        self.delays: list[float] = []
        self._sent: defaultdict[str, list[float]] = defaultdict(list)

    async def steer(self, room: JoinedRoom, rate: float) -> None:
        """Send random inputs for one player, ``rate`` times a second on average."""
        sent = self._sent[room.member]
        while True:
            await asyncio.sleep(random.uniform(0.5, 1.5) / rate)
            sent.append(time.monotonic())
            room.input((round(random.uniform(-1, 1), 2), round(random.uniform(-1, 1), 2), len(sent)))

    async def watch(self, room: JoinedRoom) -> None:
        """Receive one player's state updates, recording the latency of the other players' inputs."""
        seen: defaultdict[str, int] = defaultdict(int)
        state: State
        async for state in room:
            now = time.monotonic()
            for member, player in state["players"].items():
                if member != room.member:
                    self.delays += [now - sent_at for sent_at in self._sent[member][seen[member] : player["mark"]]]
                    seen[member] = player["mark"]


@contextlib.asynccontextmanager
async def _game(url: str, rate: float) -> AsyncIterator[Game]:
    game = Game()
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(await connect(url, user=f"p{number}")) for number in range(PLAYERS)]
        name = f"field.{rate:.0f}"
        seats = await asyncio.gather(*(client.rooms.join_or_create(name) for client in clients))
        tasks = [asyncio.create_task(work) for seat in seats for work in (game.steer(seat, rate), game.watch(seat))]
        await asyncio.sleep(SETTLE_S)
        game.delays.clear()
        try:
            yield game
        finally:
            for task in tasks:
                if not task.cancel():
                    task.result()  # it has already failed, so raise its exception


class LossyProxy:
    """A UDP proxy to a local port that adds delay and packet loss, with one upstream socket per client.

    It uses raw sockets, because asyncio's endpoints read one datagram per loop iteration, which would add unintended
    delay.
    """

    def __init__(self, port: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._node = "127.0.0.1", port
        self._upstreams: dict[Address, socket.socket] = {}
        self._listener = self._open(self._from_client)
        self.port: int = self._listener.getsockname()[1]

    def close(self) -> None:
        """Close all sockets."""
        for sock in (self._listener, *self._upstreams.values()):
            self._loop.remove_reader(sock)
            sock.close()

    def _open(self, received: Callable[[bytes, Address], None]) -> socket.socket:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.setblocking(False)
        sock.bind(("127.0.0.1", 0))

        def read() -> None:
            with contextlib.suppress(BlockingIOError):
                while True:
                    received(*sock.recvfrom(DATAGRAM_BYTES_MAX))

        self._loop.add_reader(sock, read)
        return sock

    def _from_client(self, data: bytes, client: Address) -> None:
        if client not in self._upstreams:
            self._upstreams[client] = self._open(lambda answer, _: self._pass(self._listener, answer, client))
        self._pass(self._upstreams[client], data, self._node)

    def _pass(self, sock: socket.socket, data: bytes, to: Address) -> None:
        if random.random() >= LOSS:
            self._loop.call_later(DELAY_S, lambda: sock.fileno() < 0 or sock.sendto(data, to))
