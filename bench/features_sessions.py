"""The rows of ``bulk.py`` for channels whose members all watch presence, and for pushes that wait for receipts.

Each member gets an event for every other, so the cost for one member grows with the size of the channel.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec
from bulk_rows import Row, Side, Supply, start
from deployments import Deployment
from last_values import BODY, LOAD_S_MAX, Round, connect_to, put_all

from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.message import Message

LIMITS: Final = {"connections_per_address_max": 100_000}
PUSHES: Final = 2000
QUIET_S: Final = 0.3
ACK_BYTES: Final = 65_536
CONTROL_KINDS: Final = (kinds.WELCOME, kinds.PING, kinds.PONG, kinds.GOODBYE)


class Member(asyncio.Protocol):
    """A resumable session that only counts its frames, since thousands of real clients would not fit on one core."""

    def __init__(self) -> None:
        self.counts: Counter[int] = Counter()
        self._input = b""
        self._unreported_bytes = 0

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        transport.write(kinds.PREFACE)

    def send(self, kind: int, name: str = "", seq: int = 0, **body: object) -> None:
        self._write(Message(kind, name, msgspec.json.encode(body), kinds.JSON, seq=seq))

    def close(self) -> None:
        self._transport.close()

    def data_received(self, data: bytes) -> None:
        self._unreported_bytes += len(data)
        data = self._input + data
        start = 0
        while len(data) - start > 4 and (end := start + 4 + int.from_bytes(data[start : start + 4])) <= len(data):
            kind = data[start + 4]
            assert kind != kinds.ERROR, data[start:end]
            self.counts[kind] += 1
            if kind == kinds.PING:
                self._send_pong(decode_frame(data[start + 4 : end]).seq)
            start = end
        self._input = data[start:]
        if self._unreported_bytes >= ACK_BYTES:
            self._send_pong(0)

    def _send_pong(self, seq: int) -> None:
        self._unreported_bytes = 0
        received = self.counts.total() - sum(self.counts[kind] for kind in CONTROL_KINDS)
        self._write(Message(kinds.PONG, seq=seq, fields={kinds.RECEIVED: received}))

    def _write(self, message: Message) -> None:
        frame = encode_frame(message)
        self._transport.write(len(frame).to_bytes(4) + frame)


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(LOAD_S_MAX):
        while not condition():  # noqa: ASYNC110 - The conditions are about thousands of connections.
            await asyncio.sleep(0.005)


async def connect_members(
    stack: AsyncExitStack, deployment: Deployment, users: list[str], realm: str = ""
) -> list[Member]:
    """Connect a session of each user, to the nodes in turn."""
    members = []
    for user, server in zip(users, itertools.cycle(deployment.servers)):
        url = urlsplit(server.addresses["tcp"])
        _, member = await asyncio.get_running_loop().create_connection(Member, url.hostname, url.port)
        stack.callback(member.close)
        member.send(kinds.HELLO, realm=realm, user=user, features=["resume"])
        members.append(member)
    await wait_until(lambda: all(member.counts[kinds.WELCOME] for member in members))
    return members


class Room:
    """A channel that its members fill and leave. One more member, the observer, stays in it."""

    def __init__(self, name: str, observer: Member, members: list[Member]) -> None:
        self._name = name
        self._observer = observer
        self._members = members

    async def observe(self) -> None:
        self._observer.send(kinds.SUBSCRIBE, self._name, seq=1, presence=True)
        await wait_until(lambda: self._observer.counts[kinds.REPLY] == 1)

    async def join(self) -> None:
        for member in self._members:
            member.send(kinds.SUBSCRIBE, self._name, seq=1, presence=True)
        await wait_until(lambda: all(member.counts[kinds.REPLY] for member in self._members))
        await self._wait_for_events(kinds.JOINED)

    async def leave(self, pause_s: float) -> None:
        for member in self._members:
            member.send(kinds.GOODBYE, reason=kinds.NORMAL)
            if pause_s:
                await asyncio.sleep(pause_s)
        await self._wait_for_events(kinds.LEFT)

    async def _wait_for_events(self, kind: int) -> None:
        """Wait until the observer has all events, and the other members get no more."""
        await wait_until(lambda: self._observer.counts[kind] == len(self._members))
        previous = -1
        while previous != (total := sum(member.counts[kind] for member in self._members)):
            previous = total
            await asyncio.sleep(QUIET_S)


async def watch_presence(pause_s: float | None, on: str, stack: AsyncExitStack, source: Path, size: int) -> Side:
    """Let the members leave with ``pause_s`` between them. If that is None, measure their joining instead."""
    deployment, _ = start(stack, source, on, limits=LIMITS)
    names = (f"room.{number}" for number in itertools.count())

    async def add_room() -> Round:
        observer, *members = await connect_members(stack, deployment, [f"user-{number}" for number in range(size + 1)])
        room = Room(next(names), observer, members)
        await room.observe()
        if pause_s is None:
            return room.join
        await room.join()
        return partial(room.leave, pause_s)

    return deployment, Supply(add_room)


async def push_with_receipts(on: str, stack: AsyncExitStack, source: Path, size: int) -> Side:
    """Push to ``size`` connected users in turn. Each push would go to the inbox without a receipt."""
    deployment, _ = start(stack, source, on, limits=LIMITS, pushes=[{"pattern": "note", "inbox": "away"}])
    users = [f"user-{number}" for number in range(size)]
    await connect_members(stack, deployment, users)
    sender = await connect_to(stack, deployment, -1)

    async def push(user: str) -> None:
        pushed = await sender.push("note", BODY, user=user)
        assert pushed.reached == 1, pushed

    return deployment, partial(put_all, push, list(itertools.islice(itertools.cycle(users), PUSHES)))


def presence_row(pause_s: float | None, on: str = "single") -> Row:
    return Row(partial(watch_presence, pause_s, on), "members", (100, 1000))


def receipts_row(on: str) -> Row:
    return Row(partial(push_with_receipts, on), "users", (1, 2000), PUSHES, is_new=True)


ROWS: Final = {
    "presence-join": presence_row(None),
    "presence-join-workers": presence_row(None, "workers"),
    "presence-join-cluster": presence_row(None, "cluster"),
    "presence-leave": presence_row(0.001),
    "presence-leave-at-once": presence_row(0),
    "receipts": receipts_row("single"),
    "receipts-cluster": receipts_row("cluster"),
}
