"""Compatibility scenarios for due's cluster links, with relay acting as a due node and as a gate (gateway)."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from relay.test.interop.compat import due_link as its
from relay.test.interop.compat import pipes, with_cable, with_due
from relay.test.interop.compat.cable import MESSAGE, USER, Packet
from relay.test.interop.compat.due import Format, Frame
from relay.test.interop.compat.due_link import OK, Link, i64
from relay.test.interop.compat.pipes import HOST
from relay.test.interop.compat.stage import PATIENCE_S, Stage, Way, rows, same

AS_NODE: Final = Way("due", "link, TCP", "relay as node", listens=False)
AS_GATE: Final = Way("due", "link, TCP", "relay as gate", listens=False)
OTHER: Final = Way("due", "link, TCP", listens=False)
"""Where the gate or node of the scenario listens."""
ROUTE: Final = 60

pack = Format().pack


def section(way: Way) -> dict[str, Any]:
    """``due_cluster``."""
    ours, other = {"id": "relay", "address": f"{HOST}:{way.port}"}, {"id": "other", "address": f"{HOST}:{OTHER.port}"}
    waits = {"connect_s": PATIENCE_S, "heartbeat_s": PATIENCE_S}
    if way is AS_GATE:
        return ours | waits | {"role": "gate", "peers": [other | {"routes": [ROUTE]}]}
    return ours | waits | {"role": "node", "peers": [other], "clients": {"routes": with_due.ROUTES}}


class Other:
    """A gate or a node of due. ``asks``: its link to relay; ``asked``: what comes on the links from relay."""

    asks: Link

    def __init__(self) -> None:
        self.asked: asyncio.Queue[tuple[int, bytes] | BaseException] = asyncio.Queue()
        self._serving: list[tuple[pipes.Socket, asyncio.Task[None]]] = []

    async def start(self, stage: Stage, way: Way) -> Other:
        """Listen, and dial."""
        server = await asyncio.get_running_loop().create_server(lambda: self._accept(way), HOST, OTHER.port)
        stage.push_async_callback(self._stop, server)
        self.asks = Link(await stage.pipe(way))
        same(await self.asks.ask(its.HANDSHAKE, (its.NODE if way is AS_GATE else its.GATE) + b"other"), OK)
        await self.asks.pipe.send(its.HEARTBEAT)
        return self

    async def next(self) -> tuple[int, bytes]:
        """Route and body of relay's next request."""
        found = await self.asked.get()
        if isinstance(found, BaseException):
            raise found
        return found

    def _accept(self, way: Way) -> pipes.Socket:
        pipe = pipes.Socket()
        self._serving.append((pipe, asyncio.create_task(self._serve(Link(pipe), way))))
        return pipe

    async def _serve(self, link: Link, way: Way) -> None:
        try:
            same(await link.serve(), (its.HANDSHAKE, (its.GATE if way is AS_GATE else its.NODE) + b"relay"))
            while True:
                self.asked.put_nowait(await link.serve())
        except (AssertionError, EOFError) as error:
            self.asked.put_nowait(error)

    async def _stop(self, server: asyncio.Server) -> None:
        server.close()
        for pipe, task in self._serving:
            task.cancel()
            await pipe.close()


async def behind_a_gate(stage: Stage, way: Way) -> None:
    """Deliver, push, bind, disconnect; with relay's client and one of Cable."""
    gate, user, cid = await Other().start(stage, way), stage.name(), i64(5)

    async def deliver(uid: int | str, frame: Frame) -> None:
        await gate.asks.send(its.DELIVER, cid + i64(uid) + pack(frame))

    async def pushed(frame: Frame) -> None:
        same(await gate.next(), (its.PUSH, its.CONNECTION + cid + pack(frame)))

    same(await gate.asks.ask(its.GET_STATE), OK + b"\1")
    await gate.asks.send(its.TRIGGER, its.CONNECTED + cid)
    await deliver(0, Frame(with_due.ECHO, 1, b"hello"))
    await pushed(Frame(with_due.ECHO, 1, b"hello"))
    await deliver(0, Frame(with_due.LOGIN, 2, user.encode()))
    bound = (its.BIND, cid + i64(user)), (its.PUSH, its.CONNECTION + cid + pack(Frame(1, 2, b"auth success")))
    same((await gate.next(), await gate.next()), bound)
    asked = await stage.provider("table.play")
    await deliver(user, Frame(with_due.TABLE, 3, b"ab"))
    await pushed(Frame(with_due.TABLE, 3, b"ba"))
    same((await asked.get()).sender_user, user)
    await (await with_cable.member(stage, with_cable.TCP)).send(Packet(MESSAGE, (3,), {USER: user}, b"hi"))
    await pushed(Frame(with_due.CABLE, 0, b"hi"))
    await stage.http(with_cable.BACK_END, f"/kickUser?uid={user}")
    route, body = await gate.next()
    same((route, body[:-1]), (its.DISCONNECT, its.CONNECTION + cid))
    watched = await (await stage.own()).subscribe("$user.77", presence=True)
    await gate.asks.send(its.DELIVER, i64(6) + i64(77) + pack(Frame(with_due.ECHO, 1, b"")))
    same((await anext(aiter(watched))).kind, "occupied")
    await gate.asks.send(its.TRIGGER, its.DISCONNECTED + i64(6) + i64(77))
    same((await anext(aiter(watched))).kind, "vacated")


async def before_a_node(stage: Stage, way: Way) -> None:
    """Deliver, and all that a node may ask of a gate; a push of relay's client."""
    node, user = await Other().start(stage, way), stage.name()
    client, ask, frame = await with_due.player(stage, with_due.TCP), node.asks.ask, Frame(ROUTE, 7, b"hello")
    await client.send(frame)
    while (request := await node.next())[0] == its.TRIGGER:
        same(request[1][:1], its.CONNECTED)
    cid, uid, one = request[1][:8], i64(user), OK + i64(1)
    same(request, (its.DELIVER, cid + i64(0) + pack(frame)))
    same(await ask(its.BIND, cid + uid), OK)
    same(await ask(its.IS_ONLINE, its.USER + uid), OK + b"\1")
    same(await ask(its.GET_IP, its.USER + uid), OK + bytes([127, 0, 0, 1]))
    same([await ask(its.STAT, each) for each in (its.CONNECTION, its.USER)], [one, one])
    same(await ask(its.GET_STATE), OK + b"\1")
    same(await ask(its.SUBSCRIBE, its.USER + b"\0\1" + uid + b"hall"), OK)
    for route, target, answer in (
        (its.PUSH, its.CONNECTION + cid, OK),
        (its.PUSH, its.USER + uid, OK),
        (its.BROADCAST, its.USER, one),
        (its.MULTICAST, its.USER + b"\0\2" + uid + i64(1), one),
        (its.PUBLISH, b"\4hall", one),
    ):
        same(await ask(route, target + pack(Frame(61, route, b"news"))), answer)
        same(await client.receive(), Frame(61, route, b"news"))
    same(await ask(its.UNSUBSCRIBE, its.USER + b"\0\1" + uid + b"hall"), OK)
    same(await ask(its.PUBLISH, b"\4hall" + pack(frame)), OK)
    same(await ask(its.PUSH, its.USER + i64(1) + pack(frame)), its.NO_SESSION)
    await (await stage.own()).push("due.9", b"hi", user=user)
    same(await client.receive(), Frame(9, 0, b"hi"))
    await client.send(frame)
    while (request := await node.next())[0] == its.TRIGGER:
        same(request[1], its.RECONNECTED + cid + uid)
    same(request, (its.DELIVER, cid + uid + pack(frame)))
    same(await ask(its.UNBIND, uid), OK)
    same(await ask(its.IS_ONLINE, its.USER + uid), OK + b"\0")
    await node.asks.send(its.PUSH, its.CONNECTION + cid + pack(frame), header=its.THEN_CLOSE)
    same(await client.receive(), frame)
    await client.pipe.ended()
    route, body = await node.next()
    same((route, body[:9]), (its.TRIGGER, its.DISCONNECTED + cid))


ROWS: Final = rows([AS_NODE], behind_a_gate)
GATE_ROWS: Final = rows([AS_GATE], before_a_node)
"""For a second node, as each has one role."""
