"""Listeners and compatibility scenarios for due clients."""

from __future__ import annotations

import asyncio
import itertools
import time
from typing import Any, Final

from relay.client.events import Answer
from relay.test.interop.compat import with_teleport
from relay.test.interop.compat.due import Due, Format, Frame, Heartbeat
from relay.test.interop.compat.janus import is_since
from relay.test.interop.compat.stage import ListenerSpec, Stage, assert_equal, rows
from relay.test.interop.compat.teleport import PUSH

LOGIN, ECHO, MOVE, CHAT, TABLE, CABLE = 1, 2, 3, 4, 5, 6
ROUTES: Final = [
    {"route": LOGIN, "name": "group.home.login"},
    {"route": MOVE, "name": "arena.move", "kind": "push"},
    {"route": CHAT, "name": "lobby.chat", "kind": "publish"},
    {"route": TABLE, "name": "table.play", "stateful": True},
    {"route": CABLE, "name": "cable.3"},
]


def _way(transport: str, variant: str = "", **options: Any) -> ListenerSpec:
    return ListenerSpec("due", transport, variant, {"routes": ROUTES, "heartbeat_s": 600, **options})


TRANSPORTS: Final = [_way(transport) for transport in ("TCP", "TLS", "WebSocket", "WebSocket, TLS", "KCP")]
TCP: Final = TRANSPORTS[0]
FORMATS: Final = [
    _way(transport, f"{order}, route {route}, seq {seq}", byte_order=order, route_bytes=route, seq_bytes=seq)
    for transport, (order, route, seq) in zip(
        itertools.cycle(("TCP", "WebSocket", "KCP", "TCP", "TLS")),
        itertools.product(("big", "little"), (1, 2, 4), (0, 1, 2, 4)),
    )
]
TIMED: Final = [_way("TCP", f"{order}, time", heartbeat_time=True, byte_order=order) for order in ("big", "little")]
TICKING: Final = _way("TCP", "tick", heartbeat="tick", heartbeat_s=1, heartbeat_time=True)
IMPATIENT: Final = _way("TCP", "interval 0.02 s", heartbeat_s=0.02)


def format_of(way: ListenerSpec) -> Format:
    """Return the frame format of a listener."""
    return Format(**{key: value for key, value in way.options.items() if key in Format._fields})


async def player(stage: Stage, way: ListenerSpec, *words: str) -> Due:
    """Return a client. If ``words`` gives a user and channels, log it in."""
    client = Due(await stage.pipe(way), format_of(way))
    if words:
        assert_equal(await client.request(LOGIN, " ".join(words).encode()), b"auth success")
    return client


async def requests(stage: Stage, way: ListenerSpec) -> None:
    """Request to a handler and to relay's client; 100 at once."""
    client = await player(stage, way)
    assert_equal(await client.request(ECHO, b""), b"")
    await stage.provider("due.7")
    payload = bytes(range(250)) * 20
    assert_equal(await client.request(7, payload), payload[::-1])
    sent = [Frame(ECHO, seq, b"%d" % seq) for seq in range(100)]
    for frame in sent:
        await client.send(frame)
    assert_equal([await client.receive() for _ in sent], sent)


async def long_reply(stage: Stage, way: ListenerSpec) -> None:
    """A short first request with a long reply."""
    await stage.provider("due.8", lambda pull: bytes(5000))
    assert_equal(await (await player(stage, way)).request(8, b""), bytes(5000))


async def extremes(stage: Stage, way: ListenerSpec) -> None:
    """Least and greatest route and seq; heartbeat."""
    client = await player(stage, way)
    own = await stage.relay_client()
    routes, seqs = (1 << 8 * width >> 1 for width in client.format[1:])
    for route, seq in ((-routes, seqs - 1), (routes - 1, -seqs)):
        await own.register(f"due.{route}", lambda pull: pull.body[::-1])
        assert_equal(await client.request(route, b"hi", seq), b"ih")
    await client.send(Heartbeat())
    assert_equal(await client.receive(), Heartbeat())


async def pushes(stage: Stage, way: ListenerSpec) -> None:
    """Login by a handler; pushes and channels with relay's client."""
    user = stage.unique_name()
    own = await stage.relay_client()
    client = await player(stage, way, user, "lobby.chat")
    await own.push("due.9", b"\xff", user=user)
    assert_equal(await client.receive(), Frame(9, 0, b"\xff"))
    await own.push("any.name", b"a", user=user, metadata={"due.route": "11", "due.seq": "-3"})
    assert_equal(await client.receive(), Frame(11, -3, b"a"))
    await own.publish("lobby.chat", b"hello")
    assert_equal(await client.receive(), Frame(CHAT, 0, b"hello"))
    moves = await stage.provider("arena.move")
    chat = await own.subscribe("lobby.chat")
    await client.send(Frame(MOVE, 0, b"left"))
    await client.send(Frame(CHAT, 0, b"hi"))
    for event, body in ((await moves.get(), b"left"), (await anext(aiter(chat)), b"hi")):
        assert_equal((event.sender_user, event.body), (user, body))


async def answers(stage: Stage, way: ListenerSpec) -> None:
    """Reply on another route, and in parts; no answer to an unknown route."""

    async def parts(pull: Any) -> Any:
        yield b"one"
        yield b"two"

    client = await player(stage, way)
    own = await stage.relay_client()
    await own.register("due.12", lambda pull: Answer(b"there", metadata={"due.route": "13"}))
    await own.register("due.14", parts)
    await client.send(Frame(99, 1, b""))
    await client.send(Frame(12, 2, b""))
    assert_equal(await client.receive(), Frame(13, 2, b"there"))
    await client.send(Frame(14, 3, b""))
    assert_equal([await client.receive() for _ in range(3)], [Frame(14, 3, part) for part in (b"one", b"two", b"")])


async def stateful(stage: Stage, way: ListenerSpec) -> None:
    """A stateful route goes to the provider that has bound the user."""
    users = stage.unique_name(), stage.unique_name()
    for user in users:
        own = await stage.relay_client()
        await own.register("table.play", lambda pull, user=user: user.encode(), policy="round_robin")
        await own.pull("$route.bind", {"procedure": "table.play", "key": user})
    for user in users:
        client = await player(stage, way)
        await client.send(Frame(TABLE, 9, b"before the login"))
        await client.request(LOGIN, user.encode())
        assert_equal([await client.request(TABLE, b"") for _ in range(3)], [user.encode()] * 3)


async def meets_teleport(stage: Stage, way: ListenerSpec) -> None:
    """Request to a peer of Teleport, and a push from it."""
    user = stage.unique_name()
    client = await player(stage, way, user)
    peer = await with_teleport.peer(stage, with_teleport.FOR_OTHERS)
    reply, _ = await asyncio.gather(
        client.request(50, b"ask"), with_teleport.answer_one(peer, "/due/50", b"ask", b"so")
    )
    assert_equal(reply, b"so")
    await peer.send(PUSH, "/due/51", b"[1]", metadata={"relay.user": user})
    assert_equal(await client.receive(), Frame(51, 0, b"[1]"))


async def timed(stage: Stage, way: ListenerSpec) -> None:
    """The heartbeat has the time in nanoseconds."""
    client = await player(stage, way)
    before = time.time()
    await client.send(Heartbeat())
    assert is_since(told_s := _time_of(await client.receive()), before), told_s


async def ticks(stage: Stage, way: ListenerSpec) -> None:
    """The server sends heartbeats by itself, and answers none."""
    before = time.time()
    client = await player(stage, way)
    await client.send(Heartbeat())
    waited_s = _time_of(await client.receive()) - before
    assert waited_s > way.options["heartbeat_s"] / 4, f"an answer, after {waited_s} s"


async def silent(stage: Stage, way: ListenerSpec) -> None:
    """A silent client is closed."""
    await (await player(stage, way)).pipe.ended()


def _time_of(frame: Frame | Heartbeat) -> float:
    assert isinstance(frame, Heartbeat) and frame.time_ns, frame
    return frame.time_ns / 1e9


ROWS: Final = [
    *rows(TRANSPORTS, requests, long_reply, extremes, pushes, answers, stateful, meets_teleport),
    *rows(FORMATS, extremes),
    *rows(TIMED, timed),
    *rows([TICKING], ticks),
    *rows([IMPATIENT], silent),
]
