"""Listeners and compatibility scenarios for Teleport and erpc peers."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from relay.client.events import Answer
from relay.errors import ApplicationError, NotFound
from relay.test.interop.compat.stage import ListenerSpec, Stage, assert_equal, failure, rows, token
from relay.test.interop.compat.teleport import CALL, LAYOUTS, PUSH, REPLY, STATUS, Teleport

PASSWORD: Final = "joe", "a pass: word"


def _way(transport: str, version: str, variant: str = "", **options: Any) -> ListenerSpec:
    setting = int(version) if version.isdigit() else version
    return ListenerSpec("teleport", transport, f"{version} {variant}".strip(), {"version": setting, **options})


VERSIONS: Final = [_way("TCP", layout) for layout in LAYOUTS]
TRANSPORTS: Final = [_way(transport, "7") for transport in ("TLS", "KCP")] + [_way("TLS", "3")]
AUTO: Final = ListenerSpec("teleport", "TCP", "auto")
RPC: Final = _way("TCP", "7", "naming rpc", naming="rpc")
LOGINS: Final = [_way(transport, "7", "auth", auth=True) for transport in ("TCP", "TLS", "KCP")]
SERVING: Final = [
    _way(transport, version, "provides", provides=[f"math{index}.*"])
    for index, (transport, version) in enumerate([*(("TCP", layout) for layout in LAYOUTS), ("TLS", "7"), ("KCP", "7")])
]
FOR_OTHERS: Final = _way("TCP", "7", provides=["due.50", "fabrica.50.1", "janus.50.1", "peer.greet"])


async def peer(stage: Stage, way: ListenerSpec) -> Teleport:
    """Return a peer whose session has started."""
    client = Teleport(await stage.pipe(way), str(way.options["version"]))
    if not way.options.get("auth"):
        assert_equal((await client.call("/heartbeat")).code, 0)
    return client


async def answer_one(serving: Teleport, route: str, body: bytes, answer: bytes) -> None:
    """Check that the next message is this call, and reply with ``answer``."""
    call = await serving.receive()
    assert_equal((call.route, call.body), (route, body))
    await serving.reply(call, answer)


async def calls(stage: Stage, way: ListenerSpec) -> None:
    """Call of a handler and of relay's client; metadata, codecs."""
    client = await peer(stage, way)
    assert_equal((await client.call("/group/home/test", b'{"a":1}')).body, b'{"a":1}')
    received = await stage.provider("shop.look_up", lambda pull: Answer(pull.value, pull.codec, {"from": "a&b =é"}))
    for codec, name, body in (
        ("j", "json", b"[1,2]"),
        ("s", "text", "é".encode()),
        ("p", "protobuf", b"\x08\x0a"),
        ("f", "form", b"a=1"),
        ("x", "raw", b"<a/>"),
    ):
        reply = await client.call("/shop/look_up", body, codec=codec, metadata={"to": "c&d =é"})
        assert_equal((reply.code, reply.codec, reply.body, reply.metadata), (0, codec, body, {"from": "a&b =é"}))
        pull = await received.get()
        assert_equal((pull.codec, pull.metadata), (name, {"to": "c&d =é"}))


async def filters(stage: Stage, way: ListenerSpec) -> None:
    """Filters gzip and md5, 100 KB."""
    client = await peer(stage, way)
    body = b" ".join(b"%d" % number for number in range(20_000))
    for filter_ids in ("g", "m", "gm", "mg"):
        assert_equal((await client.call("/group/home/test", body, codec="s", filters=filter_ids)).body, body)


async def errors(stage: Stage, way: ListenerSpec) -> None:
    """Errors: 404, and an application's own."""

    def refuse(pull: Any) -> None:
        raise ApplicationError("sold out & gone", app_code=1404)

    client = await peer(stage, way)
    reply = await client.call("/group/nobody/home", b"{}")
    assert_equal((reply.code, reply.text, reply.body), (404, "Not Found", b""))
    assert_equal(reply.codec, "\0" if client.version in STATUS else "j")
    await stage.provider("shop.buy", refuse)
    reply = await client.call("/shop/buy", b"{}")
    assert reply.code == 1404 and "sold out & gone" in reply.text + reply.cause, reply


async def pushes(stage: Stage, way: ListenerSpec) -> None:
    """Push to relay's client; channels both ways."""
    client = await peer(stage, way)
    user = stage.unique_name()
    channel = f"room.{stage.unique_name()}"
    own = await stage.relay_client(user)
    received = own.on_push("push.test")
    query = "?tag=from home" if client.version == "3" else ""
    await client.send(PUSH, f"/push/test{query}", b'{"id":1}', metadata={"relay.user": user})
    event = await anext(aiter(received))
    assert_equal((event.value, event.metadata.get("tag")), ({"id": 1}, "from home" if query else None))
    assert_equal((await client.call("/relay/subscribe", metadata={"relay.channel": channel})).code, 0)
    await own.publish(channel, {"n": 1})
    message = await client.receive()
    assert_equal((message.type, message.route, message.body), (PUSH, "/" + channel.replace(".", "/"), b'{"n":1}'))
    assert_equal((await client.call("/relay/unsubscribe", metadata={"relay.channel": channel})).code, 0)
    events = await own.subscribe(channel)
    assert_equal((await client.call("/relay/publish", b"[2]", metadata={"relay.channel": channel})).code, 0)
    assert_equal((await anext(aiter(events))).value, [2])


async def heartbeats(stage: Stage, way: ListenerSpec) -> None:
    """Heartbeats; 100 calls at once."""
    client = await peer(stage, way)
    route = "/heartbeat" if client.version in STATUS else "/heart/beat"
    reply = await client.call(route, metadata={"hb_": "3"})
    assert_equal((reply.code, reply.body), (0, b"null"))
    await client.send(PUSH, route, metadata={"hb_": "3"})
    sent = {await client.send(CALL, "/group/home/test", b"%d" % number): b"%d" % number for number in range(100)}
    replies = [await client.receive() for _ in sent]
    assert_equal({message.seq: message.body for message in replies if message.type == REPLY}, sent)


async def serves(stage: Stage, way: ListenerSpec) -> None:
    """relay's client calls the peer; its errors."""
    client = await peer(stage, way)
    own = await stage.relay_client()
    name = way.options["provides"][0].replace("*", "add")
    route = "/" + name.replace(".", "/")
    reply, _ = await asyncio.gather(own.pull(name, [1, 2]), answer_one(client, route, b"[1,2]", b"3"))
    assert_equal(reply.value, 3)
    for code, kind in ((404, NotFound), (1001, ApplicationError)):
        asking = asyncio.ensure_future(own.pull(name, []))
        await client.reply(await client.receive(), code=code, text="no numbers", cause="none given")
        error = await failure(asking)
        assert isinstance(error, kind) and "no numbers" in str(error), repr(error)


async def recognized(stage: Stage, way: ListenerSpec) -> None:
    """Each version is recognized, and they meet in a channel."""
    channel = {"relay.channel": f"room.{stage.unique_name()}"}
    clients = [Teleport(await stage.pipe(way), layout) for layout in LAYOUTS]
    for client in clients:
        assert_equal((await client.call("/relay/subscribe", metadata=channel)).code, 0)
    await clients[0].send(PUSH, "/relay/publish", b"[1]", metadata=channel)
    for client in clients[1:]:
        assert_equal((await client.receive()).body, b"[1]")


async def named(stage: Stage, way: ListenerSpec) -> None:
    """Routes as a.b, both ways."""
    client = await peer(stage, way)
    channel = f"Room.{stage.unique_name()}"
    await stage.provider("Hello.Say")
    assert_equal((await client.call("Hello.Say", b"\x08\x01", codec="p")).body, b"\x01\x08")
    await client.call("/relay/subscribe", metadata={"relay.channel": channel})
    await (await stage.relay_client()).publish(channel, "hi")
    assert_equal((await client.receive()).route, channel)


async def logs_in(stage: Stage, way: ListenerSpec) -> None:
    """AUTH_CALL: token, password, refusal; push and call to the user."""
    user = stage.unique_name()
    client = await peer(stage, way)
    own = await stage.relay_client()
    reply = await client.authenticate(token(user))
    assert_equal((reply.code, reply.seq, reply.codec, reply.body), (0, 1, "s", b"pass"))
    await own.push("push.status", "x", user=user)
    message = await client.receive()
    assert_equal((message.type, message.route, message.codec, message.body), (PUSH, "/push/status", "s", b"x"))
    answer, _ = await asyncio.gather(own.pull("who.is", {}, user=user), answer_one(client, "/who/is", b"{}", b"[7]"))
    assert_equal(answer.value, [7])
    assert_equal((await (await peer(stage, way)).authenticate(":".join(PASSWORD))).code, 0)
    assert_equal((await (await peer(stage, way)).authenticate("joe:wrong")).code, 401)


ROWS: Final = [
    *rows([*VERSIONS, *TRANSPORTS], calls, filters, errors, pushes, heartbeats),
    *rows(SERVING, serves),
    *rows([AUTO], recognized),
    *rows([RPC], named),
    *rows(LOGINS, logs_in),
]
