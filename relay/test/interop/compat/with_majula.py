"""Listeners and compatibility scenarios for Majula nodes."""

from __future__ import annotations

import asyncio
import json
from typing import Any, Final

from relay.test.interop.compat import majula as protocol
from relay.test.interop.compat import with_cable, with_teleport
from relay.test.interop.compat.cable import CHANNEL, MESSAGE, Packet
from relay.test.interop.compat.majula import Node
from relay.test.interop.compat.stage import LONG_TIMEOUT_S, ListenerSpec, Stage, assert_equal, failure, rows

TOKEN: Final = "default_token"
RELAY: Final = "relay"
SECTION: Final = {"node": RELAY, "token": TOKEN, "idle_timeout_s": LONG_TIMEOUT_S, "call_timeout_s": LONG_TIMEOUT_S}
LINKS: Final = [ListenerSpec("majula", transport, "node link") for transport in ("TCP", "TLS", "KCP")]
TCP: Final = LINKS[0]


async def linked(stage: Stage, way: ListenerSpec) -> Node:
    """Return a new node to which relay has a route."""
    node = Node(await stage.pipe(way), f"n{stage.unique_name()}", TOKEN)
    await node.join()
    assert_equal(node.neighbour, RELAY)
    return node


async def settled(node: Node) -> None:
    """Wait until relay has read everything that ``node`` has sent."""
    assert_equal((await node.call("init", "whoami", {}))["Result"], {"id": RELAY})


async def calls(stage: Stage, way: ListenerSpec) -> None:
    """Register, cost; calls to relay's client and from it, in fragments; P2P."""
    node = await linked(stage, way)
    user = stage.unique_name()
    own = await stage.relay_client(user)
    long = {"text": "é<" * 5000}
    await own.register("calc.echo", lambda pull: {"echo": pull.value})
    assert_equal(await node.call("calc", "echo", long), {"Fun": "echo", "Result": {"echo": long}, "Error": ""})
    assert_equal((await node.call("calc", "nothing", {}))["Error"], "function not found or no callback registered")
    await node.flood(protocol.SERVICES, {"node_id": node.name, "functions": {"add": node.name}})
    await settled(node)
    answering = node.answer(node.name, "add", {"a": 1}, [2])
    reply, _ = await asyncio.gather(own.pull(f"{node.name}.add", {"a": 1}), answering)
    assert_equal(reply.value, [2])
    private = own.on_push("majula.private")
    await node.send(protocol.P2P, {"target_client": user, "payload": {"n": 1}})
    event = await anext(aiter(private))
    assert_equal((event.sender_user, event.value), (f"majula:{node.name}", {"n": 1}))
    await own.push("bob", {"n": 2}, user=f"majula:{node.name}")
    assert_equal(json.loads((await node.next(protocol.P2P))["Data"]), {"target_client": "bob", "payload": {"n": 2}})


async def topics(stage: Stage, way: ListenerSpec) -> None:
    """Topics with relay's client and one of Cable; a call to a peer of Teleport."""
    node = await linked(stage, way)
    topic = f"news.{stage.unique_name()}"
    own = await stage.relay_client()
    member = await with_cable.member(stage, with_cable.TCP, topic)
    events = await own.subscribe(topic)
    await node.flood(protocol.TOPIC_INIT, topic)
    await node.send(protocol.PUBLISH, f'{topic}|{{"a":"b|c"}}')
    assert_equal((await anext(aiter(events))).value, {"a": "b|c"})
    assert_equal(await member.receive(), Packet(MESSAGE, (0,), {CHANNEL: topic}, b'{"a":"b|c"}'))
    await member.send(Packet(MESSAGE, (0,), {CHANNEL: topic}, b"hi"))
    published = await node.next(protocol.PUBLISH)
    assert_equal((published["Data"], published["To"]), (f"{topic}|hi", node.name))
    await own.publish(topic, [1])
    assert_equal((await node.next(protocol.PUBLISH))["Data"], f"{topic}|[1]")
    peer = await with_teleport.peer(stage, with_teleport.FOR_OTHERS)
    answering = with_teleport.answer_one(peer, "/peer/greet", b"{}", b'{"hi":1}')
    assert_equal((await asyncio.gather(node.call("peer", "greet", {}), answering))[0]["Result"], {"hi": 1})


async def announces(stage: Stage, way: ListenerSpec) -> None:
    """relay announces its link, its topics and its procedures."""
    own = await stage.relay_client()
    topic = f"news.{stage.unique_name()}"
    await own.subscribe(topic)
    await own.register("calc.sum", lambda pull: 0)
    node = await linked(stage, way)

    async def next_announcement(kind: int, matches: Any) -> Any:
        return json.loads((await node.next(kind, lambda message: matches(json.loads(message["Data"]))))["Data"])

    link = (await next_announcement(protocol.HEARTBEAT, lambda links: node.name in links.get(RELAY, {})))[RELAY][
        node.name
    ]
    assert_equal(list(link), ["source", "target", "cost", "version", "Channel", "LastUpdateTime"])
    assert (link["source"], link["target"]) == (RELAY, node.name) and link["cost"] > 0, link
    assert_equal((await next_announcement(protocol.TOPICS, lambda data: topic in data["topics"]))["node_id"], RELAY)
    assert_equal(
        (await next_announcement(protocol.SERVICES, lambda data: "sum" in data["functions"]))["functions"]["sum"],
        "calc",
    )


async def routes(stage: Stage, way: ListenerSpec) -> None:
    """Between two nodes: a call, a flood, a bundle, the data of a tunnel."""
    near = await linked(stage, way)
    far = await linked(stage, TCP)
    topic = f"news.{stage.unique_name()}"
    await settled(far)
    data, request = await asyncio.gather(near.call("init", "echo", {}, far.name), far.answer("init", "echo", {}, 7))
    assert_equal((data["Result"], request["From"], request["TTL"]), (7, near.name, 99))
    await far.flood(protocol.TOPIC_INIT, topic)
    assert_equal((await near.next(protocol.TOPIC_INIT, lambda message: message["Data"] == topic))["From"], far.name)
    await near.send(protocol.PUBLISH, f"{topic}|hi", BundleTo=[far.name], TTL=1)
    assert_equal((await far.next(protocol.PUBLISH))["Data"], f"{topic}|hi")
    piece = {"stub_id": "stub-1", "seq": 1, "data": "aGk="}
    await near.send(protocol.FRP_DATA, piece, far.name)
    assert_equal(json.loads((await far.next(protocol.FRP_DATA))["Data"]), piece)


async def wrong_token(stage: Stage, way: ListenerSpec) -> None:
    """A register with another token ends the link."""
    node = Node(await stage.pipe(way), "stranger", "another token")
    await node.send_register()
    outcome = await failure(node.next(protocol.HEARTBEAT))
    assert isinstance(outcome, EOFError), outcome


ROWS: Final = [*rows(LINKS, calls, topics, routes), *rows([TCP], announces, wrong_token)]
