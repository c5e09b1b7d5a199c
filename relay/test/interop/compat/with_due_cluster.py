"""Compatibility scenarios for due's cluster links, with relay acting as a due node and as a gate (gateway)."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from relay.test.interop.compat import due_link as protocol
from relay.test.interop.compat import pipes, with_cable, with_due
from relay.test.interop.compat.cable import MESSAGE, USER, Packet
from relay.test.interop.compat.due import Format, Frame
from relay.test.interop.compat.due_link import OK, Link, i64
from relay.test.interop.compat.pipes import HOST
from relay.test.interop.compat.stage import LONG_TIMEOUT_S, ListenerSpec, Stage, assert_equal, rows

AS_NODE: Final = ListenerSpec("due", "link, TCP", "relay as node", listens=False)
AS_GATE: Final = ListenerSpec("due", "link, TCP", "relay as gate", listens=False)
OTHER: Final = ListenerSpec("due", "link, TCP", listens=False)
"""Where the gate or node of the scenario listens."""
ROUTE: Final = 60

pack = Format().pack


def section(way: ListenerSpec) -> dict[str, Any]:
    """Return the ``due_cluster`` settings."""
    ours = {"id": "relay", "address": f"{HOST}:{way.port}"}
    other = {"id": "other", "address": f"{HOST}:{OTHER.port}"}
    waits = {"connect_s": LONG_TIMEOUT_S, "heartbeat_s": LONG_TIMEOUT_S}
    if way is AS_GATE:
        return ours | waits | {"role": "gate", "peers": [other | {"routes": [ROUTE]}]}
    return ours | waits | {"role": "node", "peers": [other], "clients": {"routes": with_due.ROUTES}}


class DuePeer:
    """Plays a due gate or node. ``link`` is its link to relay, and ``requests`` has what relay sends to it."""

    link: Link

    def __init__(self) -> None:
        self.requests: asyncio.Queue[tuple[int, bytes] | BaseException] = asyncio.Queue()
        self._serving: list[tuple[pipes.Socket, asyncio.Task[None]]] = []

    async def start(self, stage: Stage, way: ListenerSpec) -> DuePeer:
        """Listen, and dial."""
        server = await asyncio.get_running_loop().create_server(lambda: self._accept(way), HOST, OTHER.port)
        stage.push_async_callback(self._stop, server)
        self.link = Link(await stage.pipe(way))
        assert_equal(
            await self.link.ask(protocol.HANDSHAKE, (protocol.NODE if way is AS_GATE else protocol.GATE) + b"other"), OK
        )
        await self.link.pipe.send(protocol.HEARTBEAT)
        return self

    async def next(self) -> tuple[int, bytes]:
        """Route and body of relay's next request."""
        request = await self.requests.get()
        if isinstance(request, BaseException):
            raise request
        return request

    def _accept(self, way: ListenerSpec) -> pipes.Socket:
        pipe = pipes.Socket()
        self._serving.append((pipe, asyncio.create_task(self._serve(Link(pipe), way))))
        return pipe

    async def _serve(self, link: Link, way: ListenerSpec) -> None:
        try:
            assert_equal(
                await link.serve(),
                (protocol.HANDSHAKE, (protocol.GATE if way is AS_GATE else protocol.NODE) + b"relay"),
            )
            while True:
                self.requests.put_nowait(await link.serve())
        except (AssertionError, EOFError) as error:
            self.requests.put_nowait(error)

    async def _stop(self, server: asyncio.Server) -> None:
        server.close()
        for pipe, task in self._serving:
            task.cancel()
            await pipe.close()


async def behind_a_gate(stage: Stage, way: ListenerSpec) -> None:
    """Deliver, push, bind, disconnect; with relay's client and one of Cable."""
    gate = await DuePeer().start(stage, way)
    user = stage.unique_name()
    cid = i64(5)

    async def deliver(uid: int | str, frame: Frame) -> None:
        await gate.link.send(protocol.DELIVER, cid + i64(uid) + pack(frame))

    async def pushed(frame: Frame) -> None:
        assert_equal(await gate.next(), (protocol.PUSH, protocol.CONNECTION + cid + pack(frame)))

    assert_equal(await gate.link.ask(protocol.GET_STATE), OK + b"\1")
    await gate.link.send(protocol.TRIGGER, protocol.CONNECTED + cid)
    await deliver(0, Frame(with_due.ECHO, 1, b"hello"))
    await pushed(Frame(with_due.ECHO, 1, b"hello"))
    await deliver(0, Frame(with_due.LOGIN, 2, user.encode()))
    bound = (
        (protocol.BIND, cid + i64(user)),
        (protocol.PUSH, protocol.CONNECTION + cid + pack(Frame(1, 2, b"auth success"))),
    )
    assert_equal((await gate.next(), await gate.next()), bound)
    calls = await stage.provider("table.play")
    await deliver(user, Frame(with_due.TABLE, 3, b"ab"))
    await pushed(Frame(with_due.TABLE, 3, b"ba"))
    assert_equal((await calls.get()).sender_user, user)
    await (await with_cable.member(stage, with_cable.TCP)).send(Packet(MESSAGE, (3,), {USER: user}, b"hi"))
    await pushed(Frame(with_due.CABLE, 0, b"hi"))
    await stage.http(with_cable.BACK_END, f"/kickUser?uid={user}")
    route, body = await gate.next()
    assert_equal((route, body[:-1]), (protocol.DISCONNECT, protocol.CONNECTION + cid))
    watched = await (await stage.relay_client()).subscribe("$user.77", presence=True)
    await gate.link.send(protocol.DELIVER, i64(6) + i64(77) + pack(Frame(with_due.ECHO, 1, b"")))
    assert_equal((await anext(aiter(watched))).kind, "occupied")
    await gate.link.send(protocol.TRIGGER, protocol.DISCONNECTED + i64(6) + i64(77))
    assert_equal((await anext(aiter(watched))).kind, "vacated")


async def before_a_node(stage: Stage, way: ListenerSpec) -> None:
    """Deliver, and all that a node may ask of a gate; a push of relay's client."""
    node = await DuePeer().start(stage, way)
    user = stage.unique_name()
    client = await with_due.player(stage, with_due.TCP)
    ask = node.link.ask
    frame = Frame(ROUTE, 7, b"hello")
    await client.send(frame)
    while (request := await node.next())[0] == protocol.TRIGGER:
        assert_equal(request[1][:1], protocol.CONNECTED)
    cid = request[1][:8]
    uid = i64(user)
    one = OK + i64(1)
    assert_equal(request, (protocol.DELIVER, cid + i64(0) + pack(frame)))
    assert_equal(await ask(protocol.BIND, cid + uid), OK)
    assert_equal(await ask(protocol.IS_ONLINE, protocol.USER + uid), OK + b"\1")
    assert_equal(await ask(protocol.GET_IP, protocol.USER + uid), OK + bytes([127, 0, 0, 1]))
    assert_equal([await ask(protocol.STAT, kind) for kind in (protocol.CONNECTION, protocol.USER)], [one, one])
    assert_equal(await ask(protocol.GET_STATE), OK + b"\1")
    assert_equal(await ask(protocol.SUBSCRIBE, protocol.USER + b"\0\1" + uid + b"hall"), OK)
    for route, target, answer in (
        (protocol.PUSH, protocol.CONNECTION + cid, OK),
        (protocol.PUSH, protocol.USER + uid, OK),
        (protocol.BROADCAST, protocol.USER, one),
        (protocol.MULTICAST, protocol.USER + b"\0\2" + uid + i64(1), one),
        (protocol.PUBLISH, b"\4hall", one),
    ):
        assert_equal(await ask(route, target + pack(Frame(61, route, b"news"))), answer)
        assert_equal(await client.receive(), Frame(61, route, b"news"))
    assert_equal(await ask(protocol.UNSUBSCRIBE, protocol.USER + b"\0\1" + uid + b"hall"), OK)
    assert_equal(await ask(protocol.PUBLISH, b"\4hall" + pack(frame)), OK)
    assert_equal(await ask(protocol.PUSH, protocol.USER + i64(1) + pack(frame)), protocol.NO_SESSION)
    await (await stage.relay_client()).push("due.9", b"hi", user=user)
    assert_equal(await client.receive(), Frame(9, 0, b"hi"))
    await client.send(frame)
    while (request := await node.next())[0] == protocol.TRIGGER:
        assert_equal(request[1], protocol.RECONNECTED + cid + uid)
    assert_equal(request, (protocol.DELIVER, cid + uid + pack(frame)))
    assert_equal(await ask(protocol.UNBIND, uid), OK)
    assert_equal(await ask(protocol.IS_ONLINE, protocol.USER + uid), OK + b"\0")
    await node.link.send(protocol.PUSH, protocol.CONNECTION + cid + pack(frame), header=protocol.THEN_CLOSE)
    assert_equal(await client.receive(), frame)
    await client.pipe.ended()
    route, body = await node.next()
    assert_equal((route, body[:9]), (protocol.TRIGGER, protocol.DISCONNECTED + cid))


ROWS: Final = rows([AS_NODE], behind_a_gate)
GATE_ROWS: Final = rows([AS_GATE], before_a_node)
"""For a second node, as each has one role."""
