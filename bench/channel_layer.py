"""Compares relay's layer for Django Channels with those of channels_redis, and checks that its memory stays level.

    bin/compile bench/channel_layer.py speed [--members 100] [--rounds 7] [--consumers]
    bin/compile bench/channel_layer.py memory [--total 10000] [--history]

In ``speed``, each side has a server, a process that sends to a group, and a process with the group's members. The
sender awaits each message, and after 20 waits until every member has them. The sides take turns, and the CPU time of
all three processes counts. Members only call ``receive``, unless ``--consumers`` adds the dispatching of Channels.

``memory`` runs short-lived consumers, each of which joins a group of its own and a common one, and gets a message.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import statistics
import sys
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from channels.consumer import AsyncConsumer
from channels.exceptions import StopConsumer
from channels.layers import get_channel_layer
from django.conf import settings

from relay.bench.server import cpu_s, resident_bytes
from relay.test.support.fixtures.channel_layer import channel_layers, node_settings
from relay.test.support.servers.node_process import running
from relay.test.support.servers.python_tools import python_with
from relay.test.support.servers.redis_process import RedisProcess

REQUIREMENTS: Final = Path(__file__).resolve().parent / "peers" / "channels.txt"
REDIS_LAYERS: Final = {
    "Redis, default": "channels_redis.core.RedisChannelLayer",
    "Redis, pub/sub": "channels_redis.pubsub.RedisPubSubChannelLayer",
}
MESSAGE: Final = {"type": "chat.message", "text": "x" * 100}
BATCH: Final = 20
ROUND_S: Final = 1.0
WAIT_S: Final = 60.0
VISITORS_AT_ONCE: Final = 50


async def send_batches(pipe: Connection, options: argparse.Namespace) -> None:
    layer = get_channel_layer()
    while await asyncio.to_thread(pipe.recv):
        for _ in range(BATCH):
            await layer.group_send("room", MESSAGE)


async def run_members(pipe: Connection, options: argparse.Namespace) -> None:
    """Report when all members have joined, and whenever they have all received a batch."""
    layer = get_channel_layer()
    remaining = options.members

    def count() -> None:
        nonlocal remaining
        remaining -= 1
        if not remaining:
            remaining = BATCH * options.members
            pipe.send(True)

    class Member(AsyncConsumer):
        async def join(self, message: object) -> None:
            await layer.group_add("room", self.channel_name)
            count()

        async def chat_message(self, message: object) -> None:
            count()

    async def receive_forever() -> None:
        channel = await layer.new_channel()
        await layer.group_add("room", channel)
        while True:
            count()
            await layer.receive(channel)

    async with asyncio.TaskGroup() as members:
        for _ in range(options.members):
            members.create_task(run_consumer(Member()) if options.consumers else receive_forever())
            await asyncio.sleep(0.005)  # Otherwise channels_redis opens a connection for each.


async def run_consumer(consumer: AsyncConsumer) -> None:
    events: asyncio.Queue[dict[str, str]] = asyncio.Queue()
    events.put_nowait({"type": "join"})
    await consumer({}, events.get, None)


def run_role(role: Any, layers: dict[str, Any], pipe: Connection, options: argparse.Namespace) -> None:
    settings.configure(CHANNEL_LAYERS=layers)
    asyncio.run(role(pipe, options))


class Side:
    """The three processes of one layer."""

    def __init__(self, stack: ExitStack, server_pid: int, layers: dict[str, Any], options: argparse.Namespace) -> None:
        self._member_count = options.members
        self._pids = [server_pid]
        pipes = []
        for role in (send_batches, run_members):
            ours, theirs = multiprocessing.Pipe()
            process = multiprocessing.get_context("fork").Process(target=run_role, args=(role, layers, theirs, options))
            process.start()
            stack.callback(process.kill)
            self._pids.append(process.pid)
            pipes.append(ours)
        self._sender, self._members = pipes
        self._wait_for_members()

    def measure(self) -> float:
        """Run a round, and return the deliveries per second of CPU time."""
        cpu_before = sum(map(cpu_s, self._pids))
        ends_at = time.monotonic() + ROUND_S
        deliveries = 0
        while time.monotonic() < ends_at:
            self._sender.send(True)
            self._wait_for_members()
            deliveries += BATCH * self._member_count
        return deliveries / (sum(map(cpu_s, self._pids)) - cpu_before)

    def _wait_for_members(self) -> None:
        if not self._members.poll(WAIT_S):
            sys.exit(f"the members were still waiting after {WAIT_S:g} s")
        self._members.recv()


def compare_speed(options: argparse.Namespace) -> None:
    sys.path += map(str, python_with(REQUIREMENTS).parents[1].glob("lib/*/site-packages"))
    with ExitStack() as stack:
        sides = {}
        for name, changes in (("relay", {"channels": []}), ("relay, durable", {})):
            node = stack.enter_context(running(node_settings() | changes))
            sides[name] = Side(stack, node.pid, channel_layers([node.tcp]), options)
        for name, backend in REDIS_LAYERS.items():
            redis = RedisProcess()
            stack.callback(redis.close)
            # The default timeout of redis-py would end a member's wait while the other sides run.
            host = {"host": "127.0.0.1", "port": redis.start().port, "socket_timeout": None}
            sides[name] = Side(
                stack, redis.pid, {"default": {"BACKEND": backend, "CONFIG": {"hosts": [host]}}}, options
            )
        _warm_up, *rounds = [{name: side.measure() for name, side in sides.items()} for _ in range(options.rounds + 1)]

    print(f"{options.members} members; deliveries per CPU second, and median (lowest-highest) ratios within a round")
    for name in sides:
        line = f"{name:16}{statistics.median(rates[name] for rates in rounds):9,.0f}"
        for peer in REDIS_LAYERS:
            ratios = [rates[name] / rates[peer] for rates in rounds]
            line += f"   {statistics.median(ratios):5.2f} ({min(ratios):.2f}-{max(ratios):.2f}) of {peer}"
        print(line)


class Visitor(AsyncConsumer):
    async def join(self, message: object) -> None:
        self.own_group = self.channel_name.partition("!")[2]
        for group in ("everybody", self.own_group):
            await self.channel_layer.group_add(group, self.channel_name)
        await self.channel_layer.group_send(self.own_group, MESSAGE)

    async def chat_message(self, message: object) -> None:
        for group in ("everybody", self.own_group):
            await self.channel_layer.group_discard(group, self.channel_name)
        raise StopConsumer


async def watch_memory(total: int, has_history: bool) -> None:
    with running(node_settings() | ({} if has_history else {"channels": []})) as node:
        settings.configure(CHANNEL_LAYERS=channel_layers([node.tcp]))
        print("consumers   site MiB   node MiB")
        for done in range(VISITORS_AT_ONCE, total + 1, VISITORS_AT_ONCE):
            async with asyncio.timeout(WAIT_S):
                await asyncio.gather(*(run_consumer(Visitor()) for _ in range(VISITORS_AT_ONCE)))
            if done % 2000 == 0:
                print(f"{done:9}{resident_bytes(os.getpid()) / 2**20:11.1f}{resident_bytes(node.pid) / 2**20:11.1f}")
        await get_channel_layer().close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=("speed", "memory"))
    parser.add_argument("--members", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--consumers", action="store_true")
    parser.add_argument("--total", type=int, default=10_000)
    parser.add_argument("--history", action="store_true")
    options = parser.parse_args()
    if options.case == "speed":
        compare_speed(options)
    else:
        asyncio.run(watch_memory(options.total, options.history))


if __name__ == "__main__":
    main()
