"""The promises about what visitors, webhooks and brokers are told when a connection or a node ends."""

import asyncio
import contextlib
import json
import os
import re
import signal
import tempfile
from pathlib import Path

from relay.client.tunnels.options import Exposure
from relay.client.tunnels.tunnels import Tunnels
from relay.test.interop.topologies.behaviour import TIMEOUT_S, assert_equal, behaviour
from relay.test.interop.topologies.endpoints import HOST, has_descriptors, http_request, new_user, token_for
from relay.test.interop.topologies.fleet import SINGLE_NODE, TOPOLOGIES
from relay.test.interop.topologies.tunnels import start_service
from relay.test.support.polling import until, until_response

EVERYWHERE = "messages and calls"


async def log_in(endpoint, user):
    """Open a resumable session whose client never reconnects, and return its connection."""
    reader, writer = await asyncio.open_connection(HOST, endpoint.port)
    endpoint.cleanup.callback(writer.close)
    hello = {"kind": "hello", "body": {"token": token_for(user), "features": ["resume"]}}
    writer.write(json.dumps(hello).encode() + b"\n")
    welcome = json.loads(await reader.readline())
    assert welcome["body"]["secret"], welcome
    return writer


async def eventually(condition, description):
    return await until(condition, description, timeout_s=TIMEOUT_S, interval_s=0.1)


async def assert_reported_after_a_lost_connection(fleet, endpoint, name, **options):
    user = new_user()
    (await log_in(endpoint, user)).close()

    async def is_reported():  # Until the node has noticed the loss, a message causes no event.
        await fleet.a.api("push", name=name, user=user, text="Lunch?", retry=True, **options)
        return "offline_message" in fleet.webhook.events_of(user)

    await eventually(is_reported, "offline_message")
    assert "session_ended" not in fleet.webhook.events_of(user)


@behaviour(EVERYWHERE)
async def message_for_a_lost_connection_is_reported(fleet):
    for endpoint in fleet.endpoints:
        await assert_reported_after_a_lost_connection(fleet, endpoint, "note", level=1)


@behaviour(EVERYWHERE)
async def away_rule_stores_a_message_for_a_lost_connection(fleet):
    for endpoint in fleet.endpoints:
        await assert_reported_after_a_lost_connection(fleet, endpoint, "away.note")


@behaviour(EVERYWHERE, "restart")
async def stopping_node_never_denies_that_a_tunnel_exists(fleet):
    async def serve_page(reader, writer):
        with contextlib.suppress(EOFError):
            while b"/endless" not in await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n")
            await reader.read()

    async def connect():
        reader, writer = await asyncio.open_connection(HOST, fleet.a.node.stream)
        fleet.cleanup.callback(writer.close)
        return reader, writer

    async def get(path, reader, writer):
        writer.write(b"GET %b HTTP/1.1\r\nHost: notebook.localhost\r\n\r\n" % path)
        return await reader.readuntil(b"\r\n\r\n")

    async def poll_until_refused(connection):
        with contextlib.suppress(EOFError, ConnectionError):
            while b" 200 " in (head := await get(b"/", *connection)):  # noqa: ASYNC110 - the visitor polls
                await asyncio.sleep(0.1)
            return head
        return None  # A busy machine can miss the whole stop.

    async with await fleet.a.client() as client, Tunnels(client) as tunnels:
        await tunnels.expose(Exposure(kind="http", target=await start_service(fleet, serve_page), name="notebook"))
        assert b" 200 " in await get(b"/endless", *await connect())  # This makes the stop last.
        polling = asyncio.create_task(poll_until_refused(await connect()))
        yield
        refusal = await polling
    assert refusal is None or re.search(rb"(?is) 503 .*connection: close", refusal), refusal


@behaviour(EVERYWHERE, "exclusive")
async def node_starts_while_a_worker_of_its_killed_predecessor_is_stopping(fleet):
    node = fleet.a.node
    if "workers" not in TOPOLOGIES[fleet.topology]:
        return
    others = set(node.child_pids()) - {fleet.a.pid}
    with tempfile.TemporaryDirectory() as directory:
        async with await fleet.a.client() as client:
            await client.call("brake.hold", directory)
        os.kill(node.pid, signal.SIGKILL)
        await asyncio.to_thread(node.process.wait)
        await eventually(Path(directory, "stopping").exists, "the worker to begin stopping")
        await eventually(lambda: not any(map(has_descriptors, others)), "the other workers to end")
        await fleet.start_again(node)


@behaviour(EVERYWHERE, "last")
async def nodes_with_one_id_report_a_problem(fleet):
    async def has_problem(endpoint):
        _, _, body = await http_request(endpoint.node.web, "/readyz")
        return b"duplicate-id" in body

    assert not await has_problem(fleet.a)
    if fleet.topology not in SINGLE_NODE:
        twin = await fleet.add_node(node_id=(await fleet.a.api("node.show"))["node"])
        await eventually(lambda: has_problem(fleet.a), "the problem on the first node")
        await eventually(lambda: has_problem(twin), "the problem on the second node")
        assert not await has_problem(fleet.b)
        await asyncio.to_thread(twin.node.stop)
        await until_response(lambda: has_problem(fleet.a), lambda is_reported: not is_reported)


@behaviour(EVERYWHERE)
async def repeated_publication_is_recorded_again_under_its_id(fleet):
    for endpoint in fleet.endpoints:
        channel = f"durable.forwarded.{new_user()}"
        await endpoint.publish(channel, "order", "order", idempotency_key="order")
        records = fleet.broker.records[channel]
        await eventually(lambda records=records: len(records) >= 2, "both records")
        assert_equal(len(set(records)), 1)


@behaviour(EVERYWHERE, "outage")
async def acknowledged_publication_reaches_the_broker(fleet):
    channel = f"durable.forwarded.{new_user()}"
    fleet.broker.refused_topics.add(channel)
    for number, endpoint in enumerate(fleet.endpoints):
        await endpoint.publish(channel, b"%d" % number)
    yield
    fleet.broker.refused_topics.remove(channel)
    records = fleet.broker.records[channel]
    await eventually(lambda: {record.body for record in records} == {b"0", b"1", b"2"}, "the records")


@behaviour(EVERYWHERE, "outage")
async def acknowledged_message_is_reported_to_the_webhook(fleet):
    user = new_user()
    fleet.webhook.rejected_users.add(user)
    for endpoint in fleet.endpoints:
        await endpoint.api("push", name="note", user=user, text="Lunch?", level=1)
    yield
    fleet.webhook.rejected_users.remove(user)
    await eventually(lambda: fleet.webhook.events_of(user) == ["offline_message"] * 3, "the events")


@behaviour(EVERYWHERE, "outage")
async def broker_learns_that_the_users_of_a_crashed_node_are_offline(fleet):
    user = new_user()

    def ids_of(topic):
        return {record.id for record in fleet.broker.records[topic] if json.loads(record.body)["user"] == user}

    await log_in(fleet.a, user)
    (online_id,) = await eventually(lambda: ids_of("online"), "user_online")
    yield
    assert_equal(await eventually(lambda: ids_of("offline"), "user_offline"), {f"{online_id}-end"})
