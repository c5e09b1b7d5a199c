"""Listeners and compatibility scenarios for Majula nodes."""

from __future__ import annotations

import asyncio
import json
from typing import Any, Final

from relay.test.interop.compat import majula as its
from relay.test.interop.compat import with_cable, with_teleport
from relay.test.interop.compat.cable import CHANNEL, MESSAGE, Packet
from relay.test.interop.compat.majula import Node
from relay.test.interop.compat.stage import PATIENCE_S, Stage, Way, failure, rows, same

TOKEN: Final = "default_token"
RELAY: Final = "relay"
SECTION: Final = {"node": RELAY, "token": TOKEN, "idle_timeout_s": PATIENCE_S, "call_timeout_s": PATIENCE_S}
LINKS: Final = [Way("majula", each, "node link") for each in ("TCP", "TLS", "KCP")]
TCP: Final = LINKS[0]


async def linked(stage: Stage, way: Way) -> Node:
    """A node to which relay has a route."""
    node = Node(await stage.pipe(way), f"n{stage.name()}", TOKEN)
    await node.join()
    same(node.neighbour, RELAY)
    return node


async def settled(node: Node) -> None:
    """relay has read what the node sent before."""
    same((await node.call("init", "whoami", {}))["Result"], {"id": RELAY})


async def calls(stage: Stage, way: Way) -> None:
    """Register, cost; calls to relay's client and from it, in fragments; P2P."""
    node, user = await linked(stage, way), stage.name()
    own, long = await stage.own(user), {"text": "é<" * 5000}
    await own.register("calc.echo", lambda pull: {"echo": pull.value})
    same(await node.call("calc", "echo", long), {"Fun": "echo", "Result": {"echo": long}, "Error": ""})
    same((await node.call("calc", "nothing", {}))["Error"], "function not found or no callback registered")
    await node.flood(its.SERVICES, {"node_id": node.name, "functions": {"add": node.name}})
    await settled(node)
    answering = node.answer(node.name, "add", {"a": 1}, [2])
    reply, _ = await asyncio.gather(own.pull(f"{node.name}.add", {"a": 1}), answering)
    same(reply.value, [2])
    private = own.on_push("majula.private")
    await node.send(its.P2P, {"target_client": user, "payload": {"n": 1}})
    event = await anext(aiter(private))
    same((event.sender_user, event.value), (f"majula:{node.name}", {"n": 1}))
    await own.push("bob", {"n": 2}, user=f"majula:{node.name}")
    same(json.loads((await node.next(its.P2P))["Data"]), {"target_client": "bob", "payload": {"n": 2}})


async def topics(stage: Stage, way: Way) -> None:
    """Topics with relay's client and one of Cable; a call to a peer of Teleport."""
    node, topic, own = await linked(stage, way), f"news.{stage.name()}", await stage.own()
    member, events = await with_cable.member(stage, with_cable.TCP, topic), await own.subscribe(topic)
    await node.flood(its.TOPIC_INIT, topic)
    await node.send(its.PUBLISH, f'{topic}|{{"a":"b|c"}}')
    same((await anext(aiter(events))).value, {"a": "b|c"})
    same(await member.receive(), Packet(MESSAGE, (0,), {CHANNEL: topic}, b'{"a":"b|c"}'))
    await member.send(Packet(MESSAGE, (0,), {CHANNEL: topic}, b"hi"))
    published = await node.next(its.PUBLISH)
    same((published["Data"], published["To"]), (f"{topic}|hi", node.name))
    await own.publish(topic, [1])
    same((await node.next(its.PUBLISH))["Data"], f"{topic}|[1]")
    peer = await with_teleport.peer(stage, with_teleport.FOR_OTHERS)
    answering = with_teleport.answer_one(peer, "/peer/greet", b"{}", b'{"hi":1}')
    same((await asyncio.gather(node.call("peer", "greet", {}), answering))[0]["Result"], {"hi": 1})


async def announces(stage: Stage, way: Way) -> None:
    """relay announces its link, its topics and its procedures."""
    own, topic = await stage.own(), f"news.{stage.name()}"
    await own.subscribe(topic)
    await own.register("calc.sum", lambda pull: 0)
    node = await linked(stage, way)

    async def told(kind: int, wanted: Any) -> Any:
        return json.loads((await node.next(kind, lambda message: wanted(json.loads(message["Data"]))))["Data"])

    link = (await told(its.HEARTBEAT, lambda links: node.name in links.get(RELAY, {})))[RELAY][node.name]
    same(list(link), ["source", "target", "cost", "version", "Channel", "LastUpdateTime"])
    assert (link["source"], link["target"]) == (RELAY, node.name) and link["cost"] > 0, link
    same((await told(its.TOPICS, lambda data: topic in data["topics"]))["node_id"], RELAY)
    same((await told(its.SERVICES, lambda data: "sum" in data["functions"]))["functions"]["sum"], "calc")


async def routes(stage: Stage, way: Way) -> None:
    """Between two nodes: a call, a flood, a bundle, the data of a tunnel."""
    near, far, topic = await linked(stage, way), await linked(stage, TCP), f"news.{stage.name()}"
    await settled(far)
    data, request = await asyncio.gather(near.call("init", "echo", {}, far.name), far.answer("init", "echo", {}, 7))
    same((data["Result"], request["From"], request["TTL"]), (7, near.name, 99))
    await far.flood(its.TOPIC_INIT, topic)
    same((await near.next(its.TOPIC_INIT, lambda message: message["Data"] == topic))["From"], far.name)
    await near.send(its.PUBLISH, f"{topic}|hi", BundleTo=[far.name], TTL=1)
    same((await far.next(its.PUBLISH))["Data"], f"{topic}|hi")
    piece = {"stub_id": "stub-1", "seq": 1, "data": "aGk="}
    await near.send(its.FRP_DATA, piece, far.name)
    same(json.loads((await far.next(its.FRP_DATA))["Data"]), piece)


async def wrong_token(stage: Stage, way: Way) -> None:
    """A register with another token ends the link."""
    node = Node(await stage.pipe(way), "stranger", "another token")
    await node.send_register()
    outcome = await failure(node.next(its.HEARTBEAT))
    assert isinstance(outcome, EOFError), outcome


ROWS: Final = [*rows(LINKS, calls, topics, routes), *rows([TCP], announces, wrong_token)]
