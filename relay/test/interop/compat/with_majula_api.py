"""Compatibility scenarios for Majula's API and signaling server. They use keys only where the manual requires them."""

from __future__ import annotations

import asyncio
import json
from typing import Any, Final

from relay.test.interop.compat import majula as protocol
from relay.test.interop.compat import pipes, with_cable, with_majula
from relay.test.interop.compat.cable import CHANNEL, MESSAGE, Packet
from relay.test.interop.compat.majula import Json
from relay.test.interop.compat.stage import API_KEY, ListenerSpec, Stage, assert_equal, rows
from relay.test.interop.compat.with_majula import RELAY

API: Final = {"protocols": ["majula", "http"]}
HTTP: Final = ListenerSpec("majula", "HTTP", "API", more=API)
SOCKETS: Final = [ListenerSpec("majula", transport, "API", more=API) for transport in ("WebSocket", "WebSocket, TLS")]
SIGNALING: Final = ListenerSpec("majula", "WebSocket", "signaling", more={"protocols": ["majula-signaling", "http"]})
PROBES: Final = ListenerSpec(
    "majula", "UDP", "signaling", more={"protocols": ["majula-signaling"], "transport": "stun"}
)


async def client(stage: Stage, way: ListenerSpec, name: str) -> Json:
    """Return a client of the WebSocket API."""
    socket = Json(await stage.pipe(way, path=f"/majula/ws/{name}", text=True))
    await socket.send(method="REGISTER_CLIENT", args={"client_id": name})
    await socket.send(method="HEARTBEAT")
    return socket


async def call(caller: Json, provider: str, fun: str, node: str = RELAY, **args: Any) -> Any:
    """Make a call, and return its result, which must be the next message."""
    await caller.send(method="RPC", fun=fun, invokeid=3, args={"_target_node": node, "_provider": provider, **args})
    answer = await caller.receive()
    answer.pop("detail", None)  # relay's own: the cause of a failure
    assert_equal(answer, {"method": "RPC_RESULT", "fun": fun, "invokeid": 3, "result": answer.get("result")})
    return answer["result"]


async def socket_calls(stage: Stage, way: ListenerSpec) -> None:
    """RPC to a built-in, to relay's client and from it, to a linked node."""
    name = f"c{stage.unique_name()}"
    own = await stage.relay_client()
    socket = await client(stage, way, name)
    node = await with_majula.linked(stage, with_majula.TCP)
    await socket.send(method="REGISTER_RPC", fun="greet", args={"parameters": {}, "results": {}, "note": ""})
    assert_equal(await call(socket, "init", "add", a=5, b=6), {"sum": 11})
    await own.register("calc.echo", lambda pull: pull.value)
    assert_equal(await call(socket, "calc", "echo", a=[1]), {"a": [1]})
    assert_equal((await call(socket, "calc", "nothing"))["error"], f"RPC to calc on {RELAY} failed")
    asking = asyncio.ensure_future(own.pull(f"{name}.greet", {"who": "you"}))
    invocation = await socket.receive()
    assert_equal(
        (invocation["method"], invocation["fun"], invocation["args"]), ("RPC_CALL_FROM_REMOTE", "greet", {"who": "you"})
    )
    await socket.send(method="RETURN_RESULT", fun="greet", invokeid=invocation["invokeid"], result={"hi": 1})
    assert_equal((await asking).value, {"hi": 1})
    answering = node.answer("init", "add", {"a": 1}, {"sum": 1})
    assert_equal((await asyncio.gather(call(socket, "init", "add", node.name, a=1), answering))[0], {"sum": 1})


async def socket_messages(stage: Stage, way: ListenerSpec) -> None:
    """Topics with a client of Cable; private messages with relay's client."""
    name = f"c{stage.unique_name()}"
    user = stage.unique_name()
    topic = f"news.{stage.unique_name()}"
    socket = await client(stage, way, name)
    own = await stage.relay_client(user)
    member = await with_cable.member(stage, with_cable.TCP, topic)
    private = own.on_push("majula.private")
    await socket.send(method="SUBSCRIBE", topic=topic)
    await socket.send(method="PUBLISH", topic=topic, args={"n": 1})
    assert_equal(await socket.receive(), {"method": "SUB_RESULT", "topic": topic, "args": {"n": 1}})
    assert_equal(json.loads((await member.receive()).payload), {"n": 1})
    await member.send(Packet(MESSAGE, (0,), {CHANNEL: topic}, b'{"n":2}'))
    assert_equal((await socket.receive())["args"], {"n": 2})
    await socket.send(method="UNSUBSCRIBE", topic=topic)
    await socket.send(method="SEND", args={"target_node": RELAY, "target_client": user, "content": "psst"})
    assert_equal((await anext(aiter(private))).value, "psst")
    await own.publish(topic, {"n": 3})
    await own.push("any", "hi", user=name)
    assert_equal(await socket.receive(), {"method": "PRIVATE_MESSAGE", "args": {"source_node": RELAY, "message": "hi"}})


async def requests(stage: Stage, way: ListenerSpec) -> None:
    """/pub, /rpc, /send and /list_rpc with relay's client; their errors."""

    async def ask(path: str, body: Any = None) -> Any:
        return await stage.http(way, f"/majula/{path}", body, key=False)

    user = stage.unique_name()
    topic = f"news.{stage.unique_name()}"
    own = await stage.relay_client(user)
    calc = {"target_node": RELAY, "provider": "calc"}
    events = await own.subscribe(topic)
    private = own.on_push("majula.private")
    published = {"status": "published", "topic": topic, "client": "me", "message": "hi"}
    assert_equal(await ask(f"pub/me?topic={topic}", {"topic": "another", "msg": "hi"}), (200, published))
    assert_equal((await anext(aiter(events))).value, "hi")
    await own.register("calc.echo", lambda pull: pull.value)
    called = calc | {"fun": "echo", "args": {"a": 5}, "client": "me", "result": {"a": 5}, "success": True}
    assert_equal(await ask("rpc/me", calc | {"fun": "echo", "args": '{"a":5}'}), (200, called))
    assert_equal(await ask("rpc/me", calc | {"fun": "echo", "a": 5}), (200, called))
    status, failed = await ask("rpc", calc | {"fun": "nothing"})
    assert_equal((status, failed["success"], bool(failed["error"])), (200, False, True))
    assert_equal(await ask("list_rpc", calc), (200, calc | {"rpcs": [{"name": "echo", "note": ""}]}))
    target = {"target_node": RELAY, "target_client": user}
    sent = target | {"status": "sent", "source_client": "me", "message": "psst"}
    assert_equal(await ask("send/me", target | {"msg": "psst"}), (200, sent))
    assert "psst" in str((await anext(aiter(private))).value)
    for path, error in (
        ("sub", "missing topic"),
        ("pub?topic=a", "missing topic or msg"),
        ("rpc", "missing required fields: fun, targetNode, provider"),
        (f"rpc?fun=a&target_node={RELAY}&provider=b&args=%7B", "invalid args JSON"),
        ("send", "missing required fields: to_node, to_client, msg"),
    ):
        assert_equal(await ask(path), (400, {"error": error}))


async def streams(stage: Stage, way: ListenerSpec) -> None:
    """/sub and /h as server-sent events, from a linked node."""

    async def opened(path: str) -> pipes.Pipe:
        pipe = await stage.pipe(way)
        await pipe.send(f"GET /majula/{path} HTTP/1.1\r\nHost: {pipes.HOST}:{way.port}\r\n\r\n".encode())
        head = await up_to(pipe, b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200") and b"text/event-stream" in head, head
        return pipe

    async def up_to(pipe: pipes.Pipe, end: bytes) -> bytes:
        return await pipe.frame(lambda data: data.index(end) + len(end) if end in data else None)

    async def event(pipe: pipes.Pipe) -> Any:
        await up_to(pipe, b"data: ")
        return json.loads(await up_to(pipe, b"\n\n"))

    name = f"c{stage.unique_name()}"
    topic = f"news.{stage.unique_name()}"
    events = await opened(f"sub?topic={topic}")
    packages = await opened(f"h/{name}")
    node = await with_majula.linked(stage, with_majula.TCP)
    for payload, args in (('{"n":1}', {"args": {"n": 1}}), ("text", {})):
        await node.send(protocol.PUBLISH, f"{topic}|{payload}")
        assert_equal(await event(events), {"method": "PUBLISH", "topic": topic, **args})
    await node.send(protocol.P2P, {"target_client": name, "payload": "hi"})
    assert_equal(
        await event(packages), {"method": "PRIVATE_MESSAGE", "args": {"source_node": node.name, "message": "hi"}}
    )


async def signals(stage: Stage, way: ListenerSpec) -> None:
    """Register, heartbeat, request and response; /api/nodes, /api/health."""

    async def send(node: str, kind: str, to: str = "", **data: Any) -> None:
        fields = {"type": kind, "from": node, "to": to, "data": data, "timestamp": "2026-01-01T00:00:00Z"}
        await sockets[node].send(**fields)

    async def receive(node: str, kind: str) -> Any:
        message = await sockets[node].receive()
        assert_equal(message["type"], kind)
        return message["data"]

    one = f"n{stage.unique_name()}"
    other = f"n{stage.unique_name()}"
    sockets = {name: Json(await stage.pipe(way, path="/ws", text=True)) for name in (one, other)}
    for name in sockets:
        await send(name, "register", node_id=name, name=f"the {name}")
        assert_equal((await receive(name, "register_response"))["status"], "success")
    await send(one, "heartbeat", timestamp=1)
    await receive(one, "heartbeat_response")
    await send(one, "request_kcp_connection", to_node_id="nobody", invoke_id="i1")
    why = "target node not found"
    failed = {"error": why, "error_msg": why, "invoke_id": "i1", "from_node_id": one, "to_node_id": "nobody"}
    assert_equal(await receive(one, "kcp_connection_response"), failed | {"public_addr": "", "success": False})
    await send(one, "request_kcp_connection", other, to_node_id=other, invoke_id="i2")
    request = {"to_node_id": other, "invoke_id": "i2", "from_node_id": one}
    assert_equal(await receive(other, "request_kcp_connection"), request)
    response = request | {"public_addr": "192.0.2.1:4000", "success": True, "error_msg": ""}
    await send(other, "kcp_connection_response", one, **response)
    assert_equal(await receive(one, "kcp_connection_response"), response)
    status, listed = await stage.http(way, "/api/nodes", key=False)
    registered = {entry["id"]: (entry["name"], entry["status"]) for entry in listed["nodes"]}
    assert_equal((status, listed["count"], registered), (200, 2, {name: (f"the {name}", "online") for name in sockets}))
    _, health = await stage.http(way, "/api/health", key=False)
    assert_equal((health["status"], set(health)), ("healthy", {"status", "total_nodes", "online_nodes", "timestamp"}))


async def probes(stage: Stage, way: ListenerSpec) -> None:
    """A registered node learns its public address."""
    name = f"n{stage.unique_name()}"
    socket = Json(await stage.pipe(SIGNALING, path="/ws", text=True))
    await socket.send(type="register", data={"node_id": name, "name": name})
    await socket.receive()
    pipe: Any = await stage.pipe(way)
    await Json(pipe).send(node_id=name, port=4000)
    host, port = pipe.transport.get_extra_info("sockname")
    place = {"public_ip": host, "public_port": port, "public_addr": f"{host}:{port}"}
    rest = {"node_id": name, "local_port": 4000, "success": True, "error_message": ""}
    assert_equal(await Json(pipe).receive(), place | rest)


async def keys(stage: Stage, way: ListenerSpec) -> None:
    """/raft and /elect, on a cluster of one node; the same keys by WebSocket."""

    async def ask(path: str, **fields: Any) -> Any:
        status, answer = await stage.http(way, f"/majula/{path}", {"group": "g", **fields})
        assert_equal((status, answer.get("status"), answer.get("group")), (200, "ok", "g"))
        return answer

    assert_equal((await ask("raft/put", key="k", value={"n": 1}))["result"]["success"], True)
    assert_equal((await ask("raft/get", key="k"))["result"], {"success": True, "value": {"n": 1}})
    socket = await client(stage, SOCKETS[0], f"c{stage.unique_name()}?api_key={API_KEY}")
    await socket.send(method="GET_FROM_GROUP", invokeid=4, args={"group": "g", "key": "k"})
    result = {"success": True, "value": {"n": 1}}
    assert_equal(await socket.receive(), {"method": "GET_FROM_GROUP_RESPONSE", "invokeid": 4, "result": result})
    assert_equal((await ask("raft/delete", key="k"))["key"], "k")
    assert_equal(await stage.http(way, "/majula/raft/get?group=g&key=k"), (500, {"error": "leveldb: not found"}))
    assert_equal((await ask("elect/join", base_overtime_t=1000))["config"], {"BaseOvertimeT": 1000, "GroupName": "g"})
    twice = {"error": "candidate for group g already exists"}
    assert_equal(await stage.http(way, "/majula/elect/join?group=g"), (500, twice))
    while not (stats := (await ask("elect/status"))["stats"])["is_duty"]:
        continue
    assert_equal(
        (stats["state"], set(stats)), (2, {"id", "state", "group", "heartbeat_count", "state_changes", "is_duty"})
    )
    assert_equal([(await ask(f"elect/{action}"))["action"] for action in ("giveup", "leave")], ["giveup", "leave"])
    assert_equal((await stage.http(way, "/majula/elect/status?group=g"))[0], 404)


CLUSTER_ROWS: Final = rows([HTTP], keys)
"""For a node that is a cluster."""
ROWS: Final = [
    *rows(SOCKETS, socket_calls, socket_messages),
    *rows([HTTP], requests, streams),
    *rows([SIGNALING], signals),
    *rows([PROBES], probes),
]
