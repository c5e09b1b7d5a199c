"""The further features that the guides describe, with the parties on different processes."""

import asyncio
import contextlib

from relay.backend import Backend
from relay.client.aio import connect
from relay.client.files.receiving import Receiver
from relay.client.files.sending import send
from relay.errors import ApplicationError, Conflict, Denied, Full, NoProvider
from relay.test.interop.topologies.behaviour import (
    SETTLE_S,
    assert_becomes,
    assert_equal,
    assert_receives,
    behaviour,
    fails_with,
)
from relay.test.interop.topologies.endpoints import HOST, SECRET, Balancer, new_user, token_for
from relay.test.support.polling import until_response, when_available
from relay.test.support.scenarios.workers import Values


@behaviour("messages and calls")
async def tags_select_publications(fleet):
    values = await fleet.b.subscribe("plain.tagged", tags={"colour": "red"})
    for colour in ("blue", "red"):
        await fleet.a.publish("plain.tagged", colour, tags={"colour": colour})
    await assert_receives(values, ["red"])


@behaviour("messages and calls")
async def throttled_subscriber_gets_the_newest_state(fleet):
    values = await fleet.b.subscribe("plain.ticker", max_rate=1, latest=True)
    await fleet.a.publish("plain.ticker", *range(30), conflation_key="price")
    await assert_becomes(lambda: values[-1:], [29])
    assert len(values) < 30


@behaviour("messages and calls")
async def replies_are_streamed(fleet):
    async def count(call):
        for number in range(3):
            yield number

    provider = await fleet.b.client()
    await provider.register("count", count)
    caller = await fleet.a.client()
    async with caller.call_stream("count") as replies:
        assert_equal([reply.value async for reply in replies], [0, 1, 2])


@behaviour("messages and calls")
async def error_reaches_the_caller(fleet):
    def reject(call):
        raise ApplicationError("sold out")

    provider = await fleet.b.client()
    await provider.register("buy", reject)
    caller = await fleet.a.client()
    assert await fails_with(ApplicationError, caller.call("buy"), "sold out")


@behaviour("messages and calls")
async def cancellation_reaches_the_provider(fleet):
    steps = []

    async def wait(call):
        steps.append("started")
        try:
            await asyncio.Future()
        finally:
            steps.append("cancelled")

    provider = await fleet.b.client()
    await provider.register("wait", wait)
    caller = await fleet.a.client()
    call = asyncio.create_task(caller.call("wait", timeout_s=600))
    await assert_receives(steps, ["started"])
    call.cancel()
    await assert_receives(steps, ["started", "cancelled"])


@behaviour("messages and calls")
async def private_channel_ends_with_its_token(fleet):
    user = new_user()
    values = Values()
    endings = []
    client = await fleet.b.client(user, claims={"permissions": {}})
    token = token_for(user, channel="plain.private", jti=user)
    await client.subscribe("plain.private", values, token=token, on_end=endings.append)
    await fleet.a.publish("plain.private", 1)
    await fleet.c.api("token.revoke", token=user)
    await assert_becomes(lambda: len(endings), 1)
    await fleet.a.publish("plain.private", 2)
    await assert_receives(values, [1])


@behaviour("messages and calls")
async def back_end_reaches_a_websocket(fleet):
    values = Values()
    with contextlib.closing(Backend(f"http://{HOST}:{fleet.a.port}", api_key=SECRET, secret=SECRET)) as backend:
        async with await connect(f"ws://{HOST}:{fleet.b.port}/ws", token=backend.token(new_user())) as client:
            await client.subscribe("plain.backend", values)
            await asyncio.to_thread(backend.publish, "plain.backend", 1)
            await assert_receives(values, [1])


@behaviour("messages and calls")
async def event_stream_gets_publications(fleet):
    async with fleet.b.events("GET", "/events?channel=plain.events", token_for(new_user())) as lines:
        await asyncio.sleep(SETTLE_S)
        await fleet.a.publish("plain.events", "streamed")
        await anext(line async for line in lines if b"streamed" in line)


@behaviour("messages and calls")
async def custom_protocol_gets_publications(fleet):
    reader, writer = await fleet.b.open_connection()
    with contextlib.closing(writer):
        for command in (f"HELLO {token_for(new_user())}\n", "SUB plain.line\n"):
            writer.write(command.encode())
            assert_equal(await reader.readline(), b"OK\n")
        await fleet.a.publish("plain.line", b"hello")
        assert_equal(await reader.readline(), b"MSG plain.line hello\n")


@behaviour("messages and calls")
async def hook_rejects_before_anything_is_forwarded(fleet):
    values = await fleet.b.subscribe("plain.moderated")
    assert await fails_with(Denied, fleet.a.publish("plain.moderated", b"news", b"spam"))
    await assert_receives(values, [b"news"])


@behaviour("messages and calls")
async def plugin_reaches_all_processes(fleet):
    user = new_user()
    values = Values()
    await fleet.b.client(user, on_unclaimed=values)
    caller = await fleet.a.client()
    await caller.call("shop.enrol", user)
    await until_response(lambda: caller.presence("plain.customers"), lambda presence: presence.count)
    await caller.call("shop.announce", "plain.customers")
    await caller.call("shop.notify", user)
    await assert_receives(values, ["sale", "shipped"])


@behaviour("keys and elections")
async def lock_passes_to_its_waiter(fleet):
    """A plugin's ``@singleton`` runs under such a lock. ``test_fleet_example`` runs one in each topology with keys."""
    holder = await fleet.a.client()
    waiter = await fleet.b.client()

    async def take_over():
        async with waiter.lock("task") as lock:
            return lock.token

    async with holder.lock("task") as lock:
        first_token = lock.token
        waiting = asyncio.ensure_future(take_over())
        await asyncio.sleep(SETTLE_S)
        assert not waiting.done(), "two clients hold the lock"
    assert await waiting > first_token


@behaviour("messages and calls")
async def live_file_reaches_its_recipient(fleet):
    user = new_user()
    path = fleet.directory / "live.txt"
    path.write_bytes(b"hello")
    inbox = fleet.directory / "inbox"
    inbox.mkdir()
    async with Receiver(await fleet.b.client(user), inbox, lambda file: True, direct=False):
        await send(await fleet.a.client(), path, user, direct=False)
    assert_equal((inbox / path.name).read_bytes(), b"hello")


@behaviour("messages and calls")
async def will_is_published_once(fleet):
    values = await fleet.b.subscribe("plain.testament")
    balancer = await Balancer(fleet.a).start()
    await balancer.mqtt_client(new_user(), will=("plain/testament", b"gone", 0, False))
    balancer.cut_connections()
    await assert_receives(values, ["gone"])


@behaviour("presence and rooms")
async def changed_info_reaches_watchers(fleet):
    watcher = await fleet.a.client()
    watched = await watcher.subscribe("plain.info", Values(), presence=True, updates=True)
    member = await fleet.b.client()
    subscription = await member.subscribe("plain.info", info="here")
    await subscription.set_info("away")
    await assert_becomes(lambda: [member.info for member in watched.members if member.info], ["away"])


@behaviour("presence and rooms")
async def last_seen_time_is_known_anywhere(fleet):
    user = new_user()
    observer = await fleet.a.client()
    async with await fleet.b.client(user):
        assert (await observer.online(user)).online
    await until_response(lambda: observer.online(user), lambda presence: presence.last_seen and not presence.online)


@behaviour("last values")
async def last_value_is_deleted_everywhere(fleet):
    reader = await fleet.c.client()
    await fleet.a.publish("plain.lamp", 1, flags=["retained"])
    await until_response(lambda: reader.last_values("plain.lamp"), lambda events: len(events) == 1)
    await fleet.b.publish("plain.lamp", b"", flags=["retained"])
    await until_response(lambda: reader.last_values("plain.lamp"), lambda events: not events)


@behaviour("queues and inboxes")
async def jobs_with_one_key_stay_in_order(fleet):
    values = Values()
    for number, endpoint in enumerate(fleet.endpoints * 3):
        await endpoint.api("enqueue", queue="jobs.ordered", body=number, ordering_key="customer")
    consumers = [await endpoint.client() for endpoint in fleet.endpoints]
    await asyncio.gather(*(consumer.consume("jobs.ordered", values) for consumer in consumers))
    await assert_receives(values, list(range(9)))


@behaviour("keys and elections")
async def watcher_sees_a_lease_expire(fleet):
    writer = await fleet.a.client()
    watcher = await fleet.b.client()
    async with watcher.call_stream("$raft.watch", {"prefix": "lock"}) as stream:
        replies = aiter(stream)
        await anext(replies)
        lease = (await writer.call("$raft.lease_grant", {"ttl_s": 3})).value["lease"]
        await writer.call("$raft.put", {"key": "lock", "value": "mine", "lease": lease})
        events = []
        while len(events) < 2:
            events += (await anext(replies)).value["events"]
    assert_equal((await watcher.call("$raft.range", {"prefix": "lock"})).value["pairs"], [])


@behaviour("keys and elections")
async def key_group_has_its_own_locks(fleet):
    holder = await fleet.a.client()
    rival = await fleet.b.client()
    async with holder.key_group("orders").election("grouped").campaign("holder"):
        assert_equal((await rival.key_group("orders").election("grouped").leader()).value, "holder")
        assert_equal(await rival.election("grouped").leader(), None)
        assert await fails_with(Conflict, rival.key_group("orders").lock("grouped", wait_s=1).__aenter__())


@behaviour("keys and elections")
async def full_key_group_stops_no_other(fleet):
    writer = await fleet.a.client()
    watcher = await fleet.b.client()
    await when_available(lambda: writer.key_group("tiny").put("only", ""))
    assert await fails_with(Full, writer.key_group("tiny").put("further", ""))
    assert await fails_with(NoProvider, writer.key_group("unknown").put("further", ""))
    async with watcher.key_group("orders").watch("further") as watch:
        await writer.key_group("orders").put("further", "accepted")
        assert_equal((await anext(watch)).value, "accepted")
