"""The behaviours of what a session holds, when it resumes in another process or is replaced by a new session.

Each scenario gets a ``Balancer`` for the client that moves. The move happens at ``yield``.
"""

import asyncio
import contextlib
import random

from relay.client.files.receiving import Receiver
from relay.client.files.sending import send
from relay.client.options import ClientOptions, DirectSettings
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure, Forward
from relay.errors import ConnectionClosed
from relay.test.interop.topologies.behaviour import assert_equal, assert_receives, behaviour
from relay.test.interop.topologies.endpoints import HOST, Balancer, new_user
from relay.test.support.polling import until
from relay.test.support.scenarios.workers import Values

RELAYED = ClientOptions(direct=DirectSettings(attempts=False))
ROOM_COUNT = 4
PLAYER_CLAIMS = {"permissions": {"call": ["table.*"], "publish": ["{room}.chat"], "subscribe": ["{room}.chat"]}}


def after_reconnect(feature, scenario):
    """Run a scenario in which the connection breaks, and the session resumes in another process."""

    async def check(fleet):
        balancer = await Balancer(fleet.a).start()
        async with contextlib.asynccontextmanager(scenario)(fleet, balancer):
            balancer.target = fleet.b
            balancer.cut_connections()

    return behaviour(feature)(check)


def after_change(feature, scenario, phase):
    """Run a scenario in which the session's process leaves or crashes."""

    async def check(fleet):
        balancer = await Balancer(fleet.changed).start()
        async with contextlib.asynccontextmanager(scenario)(fleet, balancer):
            balancer.target = fleet.b
            yield

    return behaviour(feature, phase)(check)


async def open_conversation(caller, callee):
    """Return the caller's and the callee's end of a new conversation."""
    accepted = asyncio.Future()
    callee.on_direct(accepted.set_result)
    outgoing = await caller.direct(callee.welcome.user)
    return outgoing, await accepted


async def conversation_continues(fleet, balancer):
    ends = await open_conversation(await balancer.client(options=RELAYED), await fleet.c.client(options=RELAYED))
    received = [Values(), Values()]
    for end, values in zip(ends, received, strict=True):
        end.on_push("number", values)
        end.tell("number", 0)
    yield
    for number in range(1, 10):
        await asyncio.gather(*(end.push("number", number) for end in ends))
    assert_equal(received, [list(range(10))] * 2)

    outgoing, incoming = ends
    await outgoing.close()
    assert_equal(await incoming.wait_closed(), None)


async def forwarded_connection_continues(fleet, balancer):
    async def echo(reader, writer):
        with contextlib.closing(writer):
            async for line in reader:
                writer.write(line)

    server = await asyncio.start_server(echo, HOST, 0)
    fleet.cleanup.callback(server.close)
    service_port = server.sockets[0].getsockname()[1]
    owner = await balancer.client(options=RELAYED)
    visitor = await fleet.c.client(options=RELAYED)

    async with Forwards(owner) as services, Forwards(visitor) as forwards:
        name = services.offer(Exposure(kind="tcp", target=f"{HOST}:{service_port}", to=("**",)))
        port = await forwards.forward(Forward(listen=f"{HOST}:1", user=owner.welcome.user, name=name), port=0)
        reader, writer = await asyncio.open_connection(HOST, port)
        with contextlib.closing(writer):
            writer.write(b"before\n")
            assert_equal(await reader.readline(), b"before\n")
            yield
            writer.write(b"after\n")
            writer.write_eof()
            assert_equal(await reader.read(), b"after\n")


async def transfer_continues(fleet, balancer):
    user = new_user()
    content = random.randbytes(1_500_000)
    source = fleet.directory / f"{user}.bin"
    source.write_bytes(content)
    downloads = fleet.directory / user
    downloads.mkdir()
    has_started = asyncio.Event()

    def stall_once(progress):
        if not has_started.is_set():
            has_started.set()
            balancer.stall_connections()

    recipient = await balancer.client(user)
    async with Receiver(recipient, downloads, accept=lambda incoming: True, on_progress=stall_once):
        sending = asyncio.create_task(send(await fleet.c.client(), source, user, direct=False))
        await has_started.wait()
        yield
        await sending
    assert (downloads / source.name).read_bytes() == content


async def take_seat(player):
    """Create a room and subscribe to its chat, which only members may use. Return the seat and the chat's values."""
    seat = await player.rooms.create("table.*", private=True)
    values = Values()
    await player.subscribe(f"{seat.name}.chat", values)
    return seat, values


async def seat_continues(fleet, balancer):
    player = await balancer.client(claims=PLAYER_CLAIMS)
    seat, values = await take_seat(player)
    yield
    await player.publish(f"{seat.name}.chat", 1)
    await assert_receives(values, [1])
    await _assert_gets_states(fleet, seat)


@behaviour("presence and rooms", "leave")
async def rooms_of_a_leaving_node_continue(fleet):
    """A new room goes to the node with the fewest, so the new node gets some of these."""
    seats = []
    for _ in range(ROOM_COUNT):
        player = await fleet.a.client()
        seats.append(await player.rooms.create("table.*", private=True))
    yield
    for seat in seats:
        await _assert_gets_states(fleet, seat)


async def _assert_gets_states(fleet, seat):
    opponent = await fleet.c.client()
    await opponent.rooms.join(seat.name, code=seat.code)
    await until(lambda: opponent.welcome.user in seat.state, "the next state")


conversation_follows_its_session = after_reconnect("messages and calls", conversation_continues)
conversation_survives_scale_in = after_change("messages and calls", conversation_continues, "leave")
conversation_survives_a_crash = after_change("messages and calls", conversation_continues, "crash")
forward_follows_its_session = after_reconnect("messages and calls", forwarded_connection_continues)
forward_survives_scale_in = after_change("messages and calls", forwarded_connection_continues, "leave")
forward_survives_a_crash = after_change("messages and calls", forwarded_connection_continues, "crash")
transfer_follows_its_session = after_reconnect("messages and calls", transfer_continues)
transfer_survives_scale_in = after_change("messages and calls", transfer_continues, "leave")
transfer_survives_a_crash = after_change("messages and calls", transfer_continues, "crash")
seat_follows_its_session = after_reconnect("presence and rooms", seat_continues)
seat_survives_scale_in = after_change("presence and rooms", seat_continues, "leave")


@behaviour("presence and rooms")
async def seat_and_its_subscriptions_return_in_a_new_session(fleet):
    balancer = await Balancer(fleet.a).start()
    player = await balancer.client(claims=PLAYER_CLAIMS, options=ClientOptions(resume=False))
    seat, values = await take_seat(player)
    balancer.target = fleet.b
    balancer.cut_connections()
    publisher = await fleet.c.client()

    async def is_subscribed():
        await publisher.publish(f"{seat.name}.chat", 1)
        return values

    await until(is_subscribed, "the subscription to return", interval_s=0.2)
    await _assert_gets_states(fleet, seat)


@behaviour("presence and rooms", "exclusive")
async def migrating_player_misses_no_event(fleet):
    ticks = []
    balancer = await Balancer(fleet.a).start()
    player = await balancer.client(options=ClientOptions(backoff_s_max=0.1))
    seat = await player.rooms.create("ticker.*", on_event=lambda name, tick: ticks.append(tick))

    for endpoint in (fleet.b, fleet.c, fleet.a, fleet.c, fleet.b, fleet.a):
        balancer.target = endpoint
        balancer.cut_connections()
        await player.publish("plain.arrived", 1)
    await seat.leave()
    assert_equal(ticks, list(range(ticks[0], ticks[-1] + 1)))


@behaviour("messages and calls", "crash")
async def idle_conversation_fails_if_the_peer_does_not_return(fleet):
    impatient = ClientOptions(direct=DirectSettings(attempts=False, rejoin_timeout_s=1))
    caller = await fleet.c.client(options=impatient)
    callee = await fleet.changed.client(options=ClientOptions(reconnect_timeout_s=1))
    ends = await open_conversation(caller, callee)
    yield
    for end in ends:
        assert isinstance(await end.wait_closed(), ConnectionClosed)
