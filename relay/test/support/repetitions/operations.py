"""One use of each public operation of the client. Each uses fresh names, and gives up whatever it has acquired."""

import time
from contextlib import aclosing, suppress

import msgspec

from relay.client import Get, Key, LeaseLost, Put
from relay.client.coordination.watch import CALL_S
from relay.client.tracing import Tracing
from relay.errors import ApplicationError, ConnectionClosed, NotFound, RelayError, Unauthenticated
from relay.test.support.repetitions.scene import TIMEOUT_S
from relay.test.support.samples.wamp_codes import AUTHENTICATE, CALL, HELLO, REGISTER, SUBSCRIBE
from relay.wire.job_tracking import FailJob, RetryJob

REQUESTS = []
"""The operations that use ``Scene.attempt``, and so are repeated with each ending."""
STORIES = []
"""The operations that bring about their own endings."""
COVERED = set()


def operation(registry, **methods):
    """Register an operation. Each keyword names a class, and lists those of its methods that the operation uses."""

    def register(function):
        registry.append(function)
        COVERED.update(f"{cls}.{name}" for cls, names in methods.items() for name in names.split())
        return function

    return register


def ignore(*args):
    pass


def handlers(scene):
    """Return a function for each way in which the application's callback can end."""

    def refuse(*args):
        raise ApplicationError(1000, "refused")

    def crash(*args):
        raise ZeroDivisionError

    def later(function, delay_s=0.01):
        async def handle(*args):
            await scene.sleep(delay_s)
            function()

        return handle

    async def crash_at_once(*args):
        crash()

    return [ignore, refuse, crash, crash_at_once, *map(later, (ignore, refuse, crash)), later(ignore, 2 * TIMEOUT_S)]


async def read_first(iterable):
    async for item in iterable:
        return item
    return None


async def read_all(iterable):
    async for _ in iterable:
        pass


# --- channels and pushes ----------------------------------------------------------------------------------------------


@operation(REQUESTS, Client="publish push")
async def send(scene):
    for ack in (True, False):
        await scene.attempt(scene.client.publish, scene.name(), 1, ack=ack)
        await scene.attempt(scene.client.push, scene.name(), 1, user=scene.peer.welcome.user, ack=ack)


@operation(REQUESTS, Client="subscribe", Subscription="confirmed cancel")
async def subscribe(scene):
    name = scene.name()
    subscription = scene.client.subscribe(f"{name}.*", ignore, max_rate=1, latest=True, on_end=ignore)
    await scene.attempt(subscription.confirmed)
    await scene.peer.publish(f"{name}.a", 1)
    subscription.cancel()


@operation(REQUESTS, Subscription="set_info unsubscribe")
async def change_subscription(scene):
    subscription = await scene.client.subscribe(scene.name(), presence=True)
    await scene.attempt(subscription.set_info, 1)
    await scene.attempt(subscription.unsubscribe)


@operation(REQUESTS)
async def subscribe_with_tokens(scene):
    name = scene.name()
    subscription = scene.client.subscribe(name, token=lambda: scene.token(scene.client.welcome.user, channel=name))
    await scene.attempt(subscription.confirmed)
    await subscription.unsubscribe()


@operation(REQUESTS, Client="history last_values position")
async def read_history(scene):
    name = scene.name("kept.")
    await scene.peer.publish(name, 1, flags=["retained"], ttl_ms=10_000, idempotency_key=name)
    await scene.attempt(scene.client.history, name)
    await scene.attempt(scene.client.last_values, name)
    await scene.attempt(lambda: read_first(scene.client.subscribe(name, since=0)))
    scene.client.position(name)


@operation(REQUESTS, Client="last_values_view", LastValuesView="close items values")
async def view_last_values(scene):
    name = scene.name()
    await scene.peer.publish(name, 1, flags=["retained"], ttl_ms=10_000)

    async def read_view():
        view = await scene.client.last_values_view(name, ignore)
        view.items()
        view.values()
        view.close()

    await scene.attempt(read_view)


@operation(REQUESTS, Client="presence online")
async def ask_for_presence(scene):
    await scene.attempt(scene.client.presence, scene.name())
    await scene.attempt(scene.client.online, scene.name("user"))


@operation(STORIES, Client="on_push", Pushes="stop cancel")
async def receive_events(scene):
    for handler in handlers(scene):
        name = scene.name()
        pushes = scene.client.on_push(name, handler)
        async with scene.client.subscribe(name, handler, group=scene.name("group"), on_end=handler):
            await scene.peer.publish(name, 1)
            await scene.peer.push(name, 1, user=scene.client.welcome.user)
            await scene.sleep()
        pushes.stop()
        scene.client.on_push(name, handler).cancel()
        scene.client.subscribe(name, handler).cancel()


# --- procedures -------------------------------------------------------------------------------------------------------


@operation(REQUESTS, Client="call pull call_stream pull_stream")
async def call(scene):
    registration = await scene.peer.register(scene.name(), ignore)
    await scene.attempt(scene.client.call, registration.name)
    await scene.attempt(lambda: read_all(scene.client.call_stream(registration.name)))
    await registration.unregister()


@operation(REQUESTS, Client="register", Registration="confirmed unregister")
async def register(scene):
    registration = await scene.client.register(scene.name(), ignore)
    await scene.attempt(registration.unregister)

    name = scene.name()
    await scene.attempt(scene.client.register, name, ignore)
    # A registration outlasts a cancelled wait for it.
    for registration in scene.client._core.registrations.listeners(name):
        await registration.unregister()


@operation(STORIES, Client="on_call on_pull", Tracing="handler span")
async def provide(scene):
    for handler in handlers(scene):
        name = scene.name()
        stop = scene.client.on_call(name, Tracing().handler(handler))
        with suppress(RelayError):
            await scene.peer.call(name, user=scene.client.welcome.user)
        stop()


@operation(STORIES, Replies="cancel", Event="decode")
async def provide_stream(scene):
    async def count(call):
        while True:
            yield 1 / call.decode(int)
            await scene.sleep(0.1)

    # The cancellation arrives together with the call.
    registration = await scene.client.register(scene.name(), lambda call: scene.sleep(86400))
    scene.peer.call_stream(registration.name).cancel()
    await scene.sleep()
    await registration.unregister()

    registration = await scene.client.register(scene.name(), count)
    await read_first(scene.peer.call_stream(registration.name, 1))
    scene.peer.call_stream(registration.name, 1).cancel()
    for value in (0, 1):
        with suppress(RelayError):
            await read_all(scene.peer.call_stream(registration.name, value))
    await registration.unregister()


# --- queues -----------------------------------------------------------------------------------------------------------


@operation(REQUESTS, Client="enqueue queue")
async def enqueue(scene):
    name = scene.name()
    await scene.attempt(scene.client.enqueue, name, 1, idempotency_key=name)
    await scene.attempt(scene.client.queue, name, "info")
    await scene.peer.queue(name, "purge")


@operation(REQUESTS, Client="job_status follow_job cancel_job")
async def follow_job(scene):
    job = await scene.peer.enqueue(scene.name(), 1, track=True)
    await scene.attempt(scene.client.job_status, job.handle)
    await scene.attempt(scene.client.cancel_job, job.handle)
    await scene.attempt(lambda: read_all(scene.client.follow_job(job.handle)))
    await scene.peer.cancel_job(job.handle)


@operation(REQUESTS, Client="consume", Consumption="confirmed set_credits stop")
async def consume(scene):
    consumption = scene.client.consume(scene.name(), ignore)
    await scene.attempt(consumption.confirmed)
    consumption.set_credits(2)
    await scene.attempt(consumption.stop)


@operation(REQUESTS, Delivery="ack nack release renew")
async def settle(scene):
    for method in ("ack", "nack", "release", "renew"):
        name = scene.name()
        await scene.peer.enqueue(name, 1)
        delivery = await read_first(scene.client.consume(name))
        await scene.attempt(getattr(delivery, method))
        if not delivery.settled:
            await delivery.release()
        await scene.peer.queue(name, "purge")


@operation(STORIES, Delivery="progress check")
async def handle_jobs(scene):
    async def report(job):
        job.progress(1)
        job.check()
        await scene.sleep(10)

    async def give_up(job):
        raise FailJob("unreadable")

    async def postpone(job):
        raise RetryJob(60)

    endings = [*handlers(scene), give_up, postpone]
    cases = [(handler, options) for handler in endings for options in ({}, {"time_limit_s": 0.1})]
    for handler, options in [*cases, (report, {"track": True, "cancellable": True})]:
        name = scene.name()
        async with scene.client.consume(name, handler, **options):
            job = await scene.peer.enqueue(name, 1, track=True)
            await scene.sleep(0.1)
            await scene.peer.cancel_job(job.handle)
            await read_all(scene.peer.follow_job(job.handle))
            if handler is give_up:
                await scene.peer.queue(name, "remove", offsets=[job.offset])


async def leave_a_job_unsettled(scene):
    name = scene.name()
    await scene.peer.enqueue(name, 1)
    async with scene.client.consume(name, ignore, ack="explicit"):
        await scene.sleep()
    await scene.peer.queue(name, "purge")
    scene.end_session()  # Until then, the node expects the job to be settled.
    await scene.sleep(0.1)


# --- keys, locks and documents ----------------------------------------------------------------------------------------


@operation(REQUESTS, Keys="get range put delete delete_prefix transaction")
async def use_keys(scene):
    keys = scene.client.keys
    key = scene.name()
    await scene.attempt(keys.put, key, 1)
    await scene.attempt(keys.transaction, when=[Key(key).exists], then=[Put(key, 2), Get(key)])
    for method in (keys.get, keys.range, keys.delete, keys.delete_prefix):
        await scene.attempt(method, key)
    await scene.peer.keys.delete(key)
    with suppress(NotFound):
        await keys.get(key)


@operation(REQUESTS, Keys="watch", Watch="stop")
async def watch_keys(scene):
    key = scene.name()
    watch = scene.client.keys.watch(key, revision=await scene.peer.keys.put(key, 1))
    await scene.attempt(read_first, watch)
    watch.stop()
    await scene.peer.keys.delete(key)


@operation(REQUESTS, ConfigStore="get put delete watch")
async def use_documents(scene):
    config = scene.client.config
    name = scene.name()
    await scene.attempt(config.put, name, {})
    await scene.attempt(config.get, name)
    await scene.attempt(lambda: read_first(config.watch(name)))
    await scene.attempt(config.delete, name)
    await scene.peer.config.delete(name)


@operation(REQUESTS, Client="lock key_group", Keys="lease", KeyGroup="lock election", Election="campaign")
async def hold_leases(scene):
    async def hold(lease):
        async with lease:
            await scene.sleep()

    await scene.attempt(hold, scene.client.keys.lease())
    await scene.attempt(hold, scene.client.lock(scene.name()))
    await scene.attempt(hold, scene.client.key_group("other").lock(scene.name()))


@operation(REQUESTS, Client="election", Election="leader observe")
async def observe_election(scene):
    election = scene.client.election(scene.name())
    await scene.attempt(election.leader)
    async with aclosing(election.observe()) as leaders:
        await scene.attempt(read_first, leaders)


@operation(STORIES)
async def outlast_a_lease(scene):
    transport = scene.transport_of(scene.client)
    with suppress(LeaseLost):
        async with scene.client.keys.lease(ttl_s=1):
            transport.pauseProducing()
            await scene.sleep(CALL_S)
            raise AssertionError("the block has outlasted its lease")
    transport.resumeProducing()


@operation(STORIES)
async def miss_and_lose_a_lock(scene):
    name = scene.name()
    with suppress(LeaseLost):
        async with scene.client.lock(name) as lock:
            with suppress(RelayError):
                async with scene.peer.lock(name, wait_s=0.1):
                    raise AssertionError("two clients hold the lock")
            await scene.peer.call("$raft.lease_revoke", {"lease": lock.id})
            await scene.sleep(CALL_S)
            raise AssertionError("the block has outlasted its lock")


# --- rooms and conversations ------------------------------------------------------------------------------------------


@operation(REQUESTS, Rooms="create join join_or_create list")
async def join_rooms(scene):
    rooms = scene.client.rooms
    host = await scene.peer.rooms.create(scene.name("game."))
    await scene.attempt(rooms.list, "game.*")
    for join in (rooms.create, rooms.join_or_create, lambda name: rooms.join(host.name)):
        room = await scene.attempt(join, scene.name("game."))
        if room is not None:
            await room.leave()
    await host.leave()


@operation(REQUESTS, JoinedRoom="input ask leave now around")
async def play(scene):
    room = await scene.client.rooms.create(scene.name("game."), on_state=ignore, on_left=ignore)
    room.input(1)
    room.around(0.1)
    await read_first(room)
    await scene.attempt(room.ask, "score")
    await scene.attempt(room.leave)


@operation(REQUESTS, Client="direct on_direct", Direct="abort")
async def invite(scene):
    stop = scene.peer.on_direct(lambda direct: direct.abort())
    direct = await scene.attempt(scene.client.direct, scene.peer.welcome.user, timeout_s=TIMEOUT_S)
    if direct is not None:
        direct.abort()
    stop()


@operation(REQUESTS, Direct="tell room push call pull on_push register on_path pause resume close wait_closed")
async def converse(scene):
    async def serve(direct):
        direct.on_push("note", ignore)
        direct.on_path(ignore)
        direct.register("echo", ignore)
        await scene.sleep(5 * TIMEOUT_S)
        direct.abort()

    stop = scene.peer.on_direct(serve)
    direct = await scene.client.direct(scene.peer.welcome.user)
    stop()
    direct.pause()
    direct.resume()
    direct.tell("note")
    await direct.room()
    await scene.attempt(direct.push, "note")
    await scene.attempt(direct.call, "echo")
    await scene.attempt(direct.close)
    direct.abort()
    await direct.wait_closed()


# --- sessions ---------------------------------------------------------------------------------------------------------


@operation(REQUESTS, Client="set_will refresh bind")
async def change_session(scene):
    client = scene.client
    await scene.attempt(client.set_will, scene.name(), 1)
    if not scene.is_inside:  # There, a client has a fixed identity.
        await scene.attempt(client.refresh, scene.token(client.welcome.user))
        await scene.attempt(client.bind, token=scene.token(client.welcome.user))


@operation(STORIES, Client="close wait_closed")
async def visit(scene):
    """The client closes with everything still open."""
    client = await scene.connect(on_state=ignore)
    await client.subscribe(scene.name("kept."), ignore, presence=True)
    await client.register(scene.name(), ignore)
    await client.consume(scene.name(), ignore)
    await client.rooms.create(scene.name("game."))
    client.on_push(scene.name(), ignore)
    client.on_call(scene.name(), ignore)
    client.on_direct(ignore)
    scene.spawn(read_all(client.keys.watch(scene.name())))
    await scene.sleep()
    await client.close()
    await client.wait_closed()
    with suppress(ConnectionClosed):
        await client.publish(scene.name(), 1)


@operation(STORIES)
async def visit_with_mqtt(scene):
    def text(value):
        return len(value).to_bytes(2) + value.encode()

    def packet(first_byte, body):
        length = [len(body)] if len(body) < 128 else [len(body) % 128 | 128, len(body) // 128]
        return bytes([first_byte, *length]) + body

    user = scene.name("user")
    topic = text(scene.name("fresh/"))
    connect = packet(0x10, text("MQTT") + b"\x04\xc2\x00\x3c" + text(user) * 2 + text(scene.token(user)))
    subscribe = packet(0x82, b"\x00\x01" + topic + b"\x01")
    publish = packet(0x32, topic + b"\x00\x02echo")
    assert b"echo" in await scene.exchange(connect, subscribe, publish)


@operation(STORIES)
async def visit_with_wamp(scene):
    user = scene.name("user")
    name = scene.name()
    messages = [
        [HELLO, "default", {"roles": {"caller": {}, "callee": {}}, "authmethods": ["ticket"], "authid": user}],
        [AUTHENTICATE, scene.token(user), {}],
        [SUBSCRIBE, 1, {}, name],
        [REGISTER, 2, {}, name],
        [CALL, 3, {}, name, ["echo"]],
    ]
    frames = [len(body).to_bytes(4) + body for body in map(msgspec.json.encode, messages)]
    assert b"echo" in await scene.exchange(b"\x7f\xf1\x00\x00", *frames)


async def resume(scene):
    scene.transport_of(scene.client).abortConnection()
    await scene.sleep()
    await scene.client.publish(scene.name(), 1)


@operation(STORIES)
async def fail_to_log_in(scene):
    def sign_out():
        raise Unauthenticated("signed out")

    if not scene.is_inside:
        for token in (scene.name(), sign_out):
            with suppress(Unauthenticated):
                await scene.connect(token=token)


# --- idleness ---------------------------------------------------------------------------------------------------------


async def open_everything(scene):
    """Open each kind of long-lived object, and return the tasks that wait on them."""

    async def wait_for_ever(*args):
        await scene.sleep(86400)

    async def hold(lease):
        async with lease:
            await wait_for_ever()

    async def use_closed_client():
        client = await scene.connect()
        await client.close()
        while True:
            with suppress(ConnectionClosed):
                await client.publish("news", 1)
            await scene.sleep(10)

    client = scene.client
    user = client.welcome.user
    await client.subscribe("private", ignore, token=lambda: scene.token(user, channel="private", exp=time.time() + 20))
    await client.register("idle", ignore)
    await client.consume("idle", wait_for_ever, time_limit_s=86400, track=True, cancellable=True)
    job = await client.enqueue("idle", 1, track=True)
    scene.peer.on_direct(ignore)
    await client.direct(scene.peer.welcome.user)

    iterables = [
        client.subscribe("kept.idle", presence=True),
        client.on_push("idle"),
        client.consume("empty"),
        client.follow_job(job.handle),
        client.keys.watch("idle"),
        client.config.watch("idle"),
        client.election("idle").observe(),
        await client.rooms.create("game.idle"),
    ]
    leases = [client.keys.lease(), client.lock("idle"), scene.peer.lock("idle")]
    return [scene.spawn(each) for each in (*map(read_all, iterables), *map(hold, leases), use_closed_client())]
