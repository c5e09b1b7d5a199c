"""Listeners and compatibility scenarios for Cable clients."""

from __future__ import annotations

import asyncio
from typing import Any, Final

import grpc

from relay.test.interop.compat import with_due, with_teleport
from relay.test.interop.compat.cable import (
    CHANNEL,
    CLOSE,
    MESSAGE,
    OK,
    PING,
    PONG,
    REQUEST,
    RESPONSE,
    USER,
    Cable,
    Packet,
    pack,
)
from relay.test.interop.compat.due import Frame
from relay.test.interop.compat.fields import protobuf
from relay.test.interop.compat.pipes import HOST
from relay.test.interop.compat.stage import API_KEY, ListenerSpec, Stage, assert_equal, failure, rows, token

TRANSPORTS: Final = [
    ListenerSpec("cable", transport) for transport in ("TCP", "TLS", "WebSocket", "WebSocket, TLS", "UDP", "QUIC")
]
TCP: Final = TRANSPORTS[0]
KINDS: Final = [{"kind": 0, "to": "user"}, {"kind": 1, "to": "channel"}, {"kind": 2, "to": "all"}]
TABLE: Final = ListenerSpec("cable", "TCP", "kinds", {"kinds": KINDS})
OPEN: Final = ListenerSpec("cable", "TCP", "no passwords", {"passwords": False})
BACK_END: Final = ListenerSpec("cable", "HTTP", more={"protocols": ["cable", "http"]})
GRPC: Final = ListenerSpec("cable", "gRPC", more={"protocols": ["cable", "http", "grpc"]})


async def new_client(stage: Stage, way: ListenerSpec, user: str, device: str = "phone") -> Cable:
    """Return a client that has not sent CONNECT yet."""
    return Cable(await stage.pipe(way, subprotocol="cable"), user, device)


async def member(stage: Stage, way: ListenerSpec, *channels: str, user: str = "", device: str = "phone") -> Cable:
    """Return a client that is logged in."""
    client = await new_client(stage, way, user or stage.unique_name(), device)
    assert_equal(await client.connect(token(client.user, *channels)), 0)
    if way.transport == "UDP":  # or its session would stay, and a later client might get the same port
        stage.push_async_callback(client.send, Packet(CLOSE, (0,)))
    return client


async def expect_close(client: Cable, way: ListenerSpec, code: int) -> None:
    """Check that the next and last packet is CLOSE with this code."""
    assert_equal(await client.receive(), Packet(CLOSE, (code,)))
    if way.transport != "UDP":
        await client.pipe.ended()


async def connects(stage: Stage, way: ListenerSpec) -> None:
    """CONNECT, PING, CLOSE; a wrong password, another's token."""
    client = await member(stage, way)
    own = await stage.relay_client()
    await client.send(Packet(PING))
    assert_equal(await client.receive(), Packet(PONG))
    watched = await own.subscribe(f"$user.{client.user}", presence=True)
    await client.send(Packet(CLOSE, (0,)))
    assert_equal((await anext(aiter(watched))).kind, "vacated")
    for password in ("wrong", token("another")):
        assert_equal(await (await new_client(stage, way, "joe")).connect(password), 1)


async def out_of_turn(stage: Stage, way: ListenerSpec) -> None:
    """A first packet that is not CONNECT gets CLOSE 6."""
    client = await new_client(stage, way, stage.unique_name())
    await client.send(Packet(PING))
    await expect_close(client, way, 6)


async def messages(stage: Stage, way: ListenerSpec) -> None:
    """Messages to users and channels, with relay's client and its own kind."""
    channel = f"room.{stage.unique_name()}"
    user = stage.unique_name()
    client = await member(stage, way)
    other = await member(stage, way, channel)
    own = await stage.relay_client(user)
    pushes = own.on_push("cable.3")
    events = await own.subscribe(channel)
    await client.send(Packet(MESSAGE, (3,), {USER: user, 7: "é"}, b'{"a":1}'))
    event = await anext(aiter(pushes))
    assert_equal((event.value, event.sender_user, event.sender_device), ({"a": 1}, client.user, "phone"))
    assert_equal(event.metadata["cable.7"], "é")
    for kind, properties in ((255, {USER: other.user, 9: "x"}), (1, {CHANNEL: channel})):
        sent = Packet(MESSAGE, (kind,), properties, b"\xff")
        await client.send(sent)
        assert_equal(await other.receive(), sent)
    assert_equal((await anext(aiter(events))).metadata["cable.kind"], "1")
    await own.push("cable.4", "hi", user=client.user)
    assert_equal(await client.receive(), Packet(MESSAGE, (4,), {USER: client.user}, b"hi"))
    await own.publish(channel, "all", metadata={"cable.kind": "5"})
    assert_equal(await other.receive(), Packet(MESSAGE, (5,), {CHANNEL: channel}, b"all"))


async def requests(stage: Stage, way: ListenerSpec) -> None:
    """Requests to a handler, to relay's client and from it; NotFound."""
    client = await member(stage, way)
    own = await stage.relay_client()
    assert_equal(await client.request("group.home.test", b"\0\xff", 65_535), (OK, b"\0\xff"))
    await stage.provider("reverse")
    for payload in (b"ab", b"cd"):  # Cable's own client gives all its requests the id 0
        await client.send(Packet(REQUEST, (0, "reverse"), payload=payload))
    assert_equal(
        [await client.receive() for _ in "12"],
        [Packet(RESPONSE, (0, OK), payload=payload) for payload in (b"ba", b"dc")],
    )
    assert_equal((await client.request("nothing", b""))[0], 100)
    asking = asyncio.ensure_future(own.pull("who", "there?", user=client.user))
    request = await client.receive()
    assert_equal((request.type, request.head[1], request.payload), (REQUEST, "who", b"there?"))
    await client.send(Packet(RESPONSE, (request.head[0], OK), payload=b"me"))
    assert_equal((await asking).value, "me")


async def sizes(stage: Stage, way: ListenerSpec) -> None:
    """Lengths of two, three and four bytes; 300 messages in order."""
    client = await member(stage, way)
    other = await member(stage, way)
    sent = [Packet(MESSAGE, (0,), {USER: other.user}, b"x" * size) for size in (*range(850, 1150), 300_000)]
    for packet in sent:
        await client.send(packet)
    for packet in sent:
        assert_equal(await other.receive(), packet)


async def across_messages(stage: Stage, way: ListenerSpec) -> None:
    """Packets that do not end with the messages of WebSocket."""
    client = await member(stage, way)
    data = pack(Packet(PING)) + pack(Packet(REQUEST, (1, "group.home.test"), payload=b"hi"))
    for chunk in (data[:1], data[1:9], data[9:]):
        await client.pipe.send(chunk)
    assert_equal([await client.receive() for _ in "12"], [Packet(PONG), Packet(RESPONSE, (1, OK), payload=b"hi")])


async def logs_in_again(stage: Stage, way: ListenerSpec) -> None:
    """A second login closes the first, is reached, and leaves other devices."""
    old = await member(stage, way)
    tablet = await member(stage, way, user=old.user, device="tablet")
    new = await member(stage, way, user=old.user)
    await expect_close(old, way, 8)
    assert_equal((await (await stage.relay_client()).push("cable.0", "hi", user=old.user)).reached, 2)
    assert_equal([(await device.receive()).payload for device in (new, tablet)], [b"hi", b"hi"])


async def meets_others(stage: Stage, way: ListenerSpec) -> None:
    """Messages with a client of due; a request to a peer of Teleport."""
    user = stage.unique_name()
    client = await member(stage, way, "lobby.chat")
    player = await with_due.player(stage, with_due.TCP, user)
    await client.send(Packet(MESSAGE, (3,), {USER: user}, b"hi"))
    assert_equal(await player.receive(), Frame(with_due.CABLE, 0, b"hi"))
    await player.send(Frame(with_due.CHAT, 0, b"ho"))
    assert_equal(await client.receive(), Packet(MESSAGE, (0,), {CHANNEL: "lobby.chat"}, b"ho"))
    peer = await with_teleport.peer(stage, with_teleport.FOR_OTHERS)
    answering = with_teleport.answer_one(peer, "/peer/greet", b"[1]", b"[2]")
    assert_equal((await asyncio.gather(client.request("peer.greet", b"[1]"), answering))[0], (OK, b"[2]"))


async def by_kind(stage: Stage, way: ListenerSpec) -> None:
    """The kind decides: user, channel, all, dropped."""
    channel = f"room.{stage.unique_name()}"
    client = await member(stage, way)
    named = await member(stage, way)
    joined = await member(stage, way, channel)
    for kind in (9, 0, 1, 2):
        await client.send(Packet(MESSAGE, (kind,), {USER: named.user, CHANNEL: channel}, b"hi"))
    for receiver, kinds in ((named, (0, 2)), (joined, (1, 2)), (client, (2,))):
        for kind in kinds:
            assert_equal(
                await receiver.receive(), Packet(MESSAGE, (kind,), {USER: named.user, CHANNEL: channel}, b"hi")
            )


async def any_password(stage: Stage, way: ListenerSpec) -> None:
    """Any password will do; a message without a target goes to a procedure."""
    client = await new_client(stage, way, stage.unique_name())
    calls = await stage.provider("cable.8")
    assert_equal(await client.connect("tok"), 0)
    await client.send(Packet(MESSAGE, (8,), payload=b"hello world"))
    event = await calls.get()
    assert_equal((event.sender_user, event.value), (client.user, "hello world"))


async def back_end(stage: Stage, way: ListenerSpec) -> None:
    """Send, join, leave, list, kick; nothing without a key."""
    client = await member(stage, TCP)
    channel = f"room.{stage.unique_name()}"
    user = client.user
    one = (200, {"total": 1, "success": 1})
    assert_equal((await stage.http(way, "/health", key=False))[0], 200)
    assert_equal((await stage.http(way, f"/kickUser?uid={user}", key=False))[0], 401)
    assert_equal(await stage.http(way, "/sendToUser", b"\xff", {"message-uid": user, "message-kind": "7"}), one)
    assert_equal(await client.receive(), Packet(MESSAGE, (7,), {USER: user}, b"\xff"))
    membership = {"uid": user, "channels": {channel: "guest"}}
    to_channel = {"message-channel": channel}
    assert_equal((await stage.http(way, "/joinChannel", membership))[0], 200)
    assert channel in str(await stage.http(way, f"/listChannels?uid={user}"))
    assert_equal(await stage.http(way, "/sendToChannel", b"hi", to_channel | {"message-kind": "1"}), one)
    assert_equal(await client.receive(), Packet(MESSAGE, (1,), {CHANNEL: channel}, b"hi"))
    assert_equal((await stage.http(way, "/leaveChannel", membership))[0], 200)
    assert_equal((await stage.http(way, "/sendToChannel", b"", to_channel | {"message-kind": "1"}))[1]["total"], 0)
    assert_equal((await stage.http(way, "/sendToAll", b"all", {"message-kind": "2"}))[0], 200)
    assert_equal(await client.receive(), Packet(MESSAGE, (2,), payload=b"all"))
    online = await stage.http(way, f"/isOnline?uid={user}")
    assert_equal((await stage.http(way, f"/kickUser?uid={user}"))[0], 200)
    await expect_close(client, TCP, 1)
    assert online[0] == 200 and online != await stage.http(way, f"/isOnline?uid={user}"), online


async def by_grpc(stage: Stage, way: ListenerSpec) -> None:
    """pb.CableService: send, join, leave, list, kick; nothing without a key."""
    client = await member(stage, TCP)
    channel = f"room.{stage.unique_name()}".encode()
    link = await stage.enter_async_context(
        grpc.aio.insecure_channel(f"{HOST}:{way.port}", options=[("grpc.enable_http_proxy", 0)])
    )

    async def ask(method: str, fields: dict[int, int | bytes], key: bool = True) -> Any:
        call = link.unary_unary(f"/pb.CableService/{method}")
        return await call(protobuf(fields), metadata=[("authorization", f"Bearer {API_KEY}")] if key else [])

    user = client.user.encode()
    role = protobuf({1: channel, 2: b"guest"})
    one = protobuf({1: 1, 2: 1})
    refusal = await failure(ask("KickUser", {1: user}, key=False))
    assert isinstance(refusal, grpc.RpcError) and "UNAUTHENTICATED" in str(refusal), refusal
    assert_equal(await ask("IsOnline", {1: user}), protobuf({1: True}))
    assert_equal(await ask("SendToUser", {1: user, 2: 7, 3: b"\xff"}), one)
    assert_equal(await client.receive(), Packet(MESSAGE, (7,), {USER: client.user}, b"\xff"))
    await ask("JoinChannel", {1: user, 2: role})
    assert_equal(await ask("ListChannels", {1: user}), protobuf({1: role}))
    assert_equal(await ask("SendToChannel", {1: channel, 2: 1, 3: b"hi"}), one)
    assert_equal(await client.receive(), Packet(MESSAGE, (1,), {CHANNEL: channel.decode()}, b"hi"))
    await ask("LeaveChannel", {1: user, 2: role})
    assert_equal(await ask("ListChannels", {1: user}), b"")
    await ask("SendToAll", {1: 2, 2: b"all"})
    assert_equal(await client.receive(), Packet(MESSAGE, (2,), payload=b"all"))
    await ask("KickUser", {1: user})
    await expect_close(client, TCP, 1)
    assert_equal(await ask("IsOnline", {1: user}), b"")


ROWS: Final = [
    *rows(TRANSPORTS, connects, messages, requests, logs_in_again, meets_others),
    *rows([way for way in TRANSPORTS if way.transport != "UDP"], out_of_turn, sizes),
    *rows([way for way in TRANSPORTS if way.transport == "WebSocket"], across_messages),
    *rows([TABLE], by_kind),
    *rows([OPEN], any_password),
    *rows([BACK_END], back_end),
    *rows([GRPC], by_grpc),
]
