"""The behaviours of tunnels whose sessions, carriers and visitors reach different processes."""

import asyncio
import base64
import contextlib
import os
import socket

from relay.client.aio import connect
from relay.client.tunnels.options import Exposure
from relay.client.tunnels.tunnels import Tunnels
from relay.errors import Conflict, LimitExceeded
from relay.test.interop.topologies.behaviour import SETTLE_S, TIMEOUT_S, assert_equal, behaviour, fails_with
from relay.test.interop.topologies.endpoints import HOST, Balancer, http_request, new_user, token_for
from relay.test.support.fixtures.tunnel import greeting_service
from relay.test.support.polling import until, until_response


async def start_service(fleet, handler):
    async def serve(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError, asyncio.CancelledError):
            await handler(reader, writer)

    server = await asyncio.start_server(serve, HOST, 0)
    fleet.cleanup.callback(server.close)
    return server.sockets[0].getsockname()[1]


async def expose(fleet, client, greeting=b"1", **fields):
    """Open a TCP tunnel to a service that sends ``greeting`` and then echoes."""
    tunnels = await fleet.cleanup.enter_async_context(Tunnels(client))
    target = await start_service(fleet, greeting_service(greeting))
    return await tunnels.expose(Exposure(kind="tcp", target=target, **fields))


def address_of(endpoint, tunnel):
    return endpoint.node.config["tunnels"]["interface"], tunnel.wanted.port


async def visit(endpoint, tunnel):
    reader, writer = await asyncio.open_connection(*address_of(endpoint, tunnel))
    endpoint.cleanup.callback(writer.close)
    return reader, writer


async def read_greeting(endpoint, tunnel):
    """Return the first byte that a visitor receives, or b"" if it is rejected."""
    try:
        reader, writer = await visit(endpoint, tunnel)
        with contextlib.closing(writer):
            return await reader.read(1)
    except ConnectionError:
        return b""


async def wait_for_greeting(fleet, tunnel, greeting):
    async def is_everywhere():
        return [await read_greeting(endpoint, tunnel) for endpoint in fleet.endpoints] == [greeting] * 3

    await until(
        is_everywhere, lambda: f"the greeting {greeting} (error: {tunnel.error})", timeout_s=TIMEOUT_S, interval_s=0.2
    )


@behaviour("tunnels")
async def tunnel_has_one_owner_and_is_reachable_anywhere(fleet):
    exposure = Exposure(kind="http", target=fleet.webhook.port, name="shop")
    async with Tunnels(await fleet.a.client()) as owner, Tunnels(await fleet.b.client()) as rival:
        await owner.expose(exposure)
        assert await fails_with(Conflict, rival.expose(exposure))
        for endpoint in fleet.endpoints:
            status, _, _ = await http_request(endpoint.node.stream, "/", headers={"Host": "shop.localhost"})
            assert_equal(status, 200)

    def request():
        return http_request(fleet.b.node.stream, "/", headers={"Host": "shop.localhost"})

    await until_response(request, lambda response: response[0] == 404)


@behaviour("tunnels")
async def tunnel_carries_large_bodies_between_slow_readers(fleet):
    body = os.urandom(8 << 20)

    async def echo(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(EOFError):  # Health checks send nothing.
            await reader.readuntil(b"\r\n\r\n")
            await asyncio.sleep(1)
            writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + await reader.readexactly(len(body)))

    async with await asyncio.start_server(echo, HOST, 0) as service, Tunnels(await fleet.a.client()) as tunnels:
        await tunnels.expose(Exposure(kind="http", target=service.sockets[0].getsockname()[1], name="echo"))
        reader, writer = await asyncio.open_connection(HOST, fleet.b.node.stream)
        with contextlib.closing(writer):
            writer.write(b"POST / HTTP/1.0\r\nHost: echo.localhost\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
            headers = await reader.readuntil(b"\r\n\r\n")
            await asyncio.sleep(1)
            assert await reader.read() == body, headers


@behaviour("tunnels")
async def tunnel_denies_networks_everywhere(fleet):
    async with Tunnels(await fleet.a.client()) as tunnels:
        await tunnels.expose(Exposure(kind="http", target=fleet.webhook.port, name="closed", deny=("127.0.0.0/8",)))
        status, _, _ = await http_request(fleet.b.node.stream, "/", headers={"Host": "closed.localhost"})
        assert_equal(status, 403)


@behaviour("tunnels")
async def tunnel_requires_its_password_everywhere(fleet):
    async with Tunnels(await fleet.a.client()) as tunnels:
        await tunnels.expose(Exposure(kind="http", target=fleet.webhook.port, name="private", password="right"))
        for endpoint in fleet.endpoints:
            for login, expected in ((b":right", 200), (b":wrong", 401)):
                headers = {"Host": "private.localhost", "Authorization": f"Basic {base64.b64encode(login).decode()}"}
                status, _, _ = await http_request(endpoint.node.stream, "/", headers=headers)
                assert_equal(status, expected)


@behaviour("tunnels")
async def name_and_port_have_one_owner(fleet):
    tunnel = await expose(fleet, await fleet.a.client(), name="database")
    assert await fails_with(Conflict, expose(fleet, await fleet.b.client(), name="database"))
    assert await fails_with(Conflict, expose(fleet, await fleet.c.client(), port=tunnel.wanted.port))


@behaviour("tunnels")
async def simultaneous_requests_have_one_winner(fleet):
    clients = [await endpoint.client() for endpoint in fleet.endpoints]
    for client in clients:
        await client.call("$tunnel.carrier", "")
    request = {"number": 1, "wanted": {"kind": "tcp", "name": "contested"}}
    conflicts = await asyncio.gather(
        *(fails_with(Conflict, client.call("$tunnel.open", request)) for client in clients)
    )
    assert_equal(sorted(conflicts), [False, True, True])


@behaviour("tunnels")
async def tcp_stream_is_half_closed_through_any_process(fleet):
    balancer = await Balancer(fleet.a).start()
    client = await balancer.client()
    balancer.target = fleet.b  # The carrier's connection goes there.
    tunnel = await expose(fleet, client)

    data = os.urandom(1 << 20)
    for endpoint in fleet.endpoints:
        reader, writer = await visit(endpoint, tunnel)
        writer.write(data)
        writer.write_eof()
        assert await reader.read() == b"1" + data


@behaviour("tunnels")
async def udp_tunnel_is_reachable_anywhere(fleet):
    loop = asyncio.get_running_loop()

    def create_socket():
        udp_socket = fleet.cleanup.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        udp_socket.bind((HOST, 0))
        udp_socket.setblocking(False)
        return udp_socket

    service = create_socket()
    async with Tunnels(await fleet.b.client()) as tunnels:
        tunnel = await tunnels.expose(Exposure(kind="udp", target=service.getsockname()[1]))
        await asyncio.sleep(SETTLE_S)  # The client's probe reaches the first node, which must not pass it on.
        for endpoint in fleet.endpoints:
            visitor = create_socket()
            visitor.connect(address_of(endpoint, tunnel))
            visitor.send(b"ping")
            data, source = await loop.sock_recvfrom(service, 100)
            assert_equal(data, b"ping")
            service.sendto(b"pong", source)
            assert_equal(await loop.sock_recv(visitor, 100), b"pong")


@behaviour("tunnels")
async def stream_survives_a_reconnect_elsewhere(fleet):
    balancer = await Balancer(fleet.a).start()
    tunnel = await expose(fleet, await balancer.client())
    reader, writer = await visit(fleet.c, tunnel)
    assert_equal(await reader.read(1), b"1")
    for target in (fleet.b, fleet.c, fleet.a):
        balancer.target = target
        balancer.cut_connections()
        await asyncio.sleep(2)
        writer.write(b"x")
        assert_equal(await reader.read(1), b"x")


@behaviour("tunnels")
async def new_client_takes_over_the_name(fleet):
    user = new_user()
    old = await expose(fleet, await fleet.a.client(user), b"1", name="taken")
    new = await expose(fleet, await fleet.b.client(user), b"2", name="taken")
    assert "has taken the name" in str(await old.wait_closed())
    assert_equal(new.wanted.port, old.wanted.port)
    assert_equal([await read_greeting(endpoint, new) for endpoint in fleet.endpoints], [b"2"] * 3)


@behaviour("tunnels")
async def takeover_can_change_the_settings(fleet):
    user = new_user()
    old = await expose(fleet, await fleet.a.client(user), b"1", name="changed")
    new = await expose(fleet, await fleet.b.client(user), b"2", name="changed", allow=("127.0.0.0/8",))
    assert "has taken the name" in str(await old.wait_closed())
    await wait_for_greeting(fleet, new, b"2")


@behaviour("tunnels")
async def visitors_are_balanced(fleet):
    user = new_user()
    await expose(fleet, await fleet.a.client(user), b"1", name="balanced", balance="round_robin")
    tunnel = await expose(fleet, await fleet.b.client(user), b"2", name="balanced", balance="round_robin")
    for endpoint in fleet.endpoints:
        assert_equal({await read_greeting(endpoint, tunnel) for _ in range(2)}, {b"1", b"2"})


@behaviour("tunnels")
async def tunnels_per_user_are_limited(fleet):
    await expose(fleet, await fleet.a.client("one-tunnel"))
    assert await fails_with(LimitExceeded, expose(fleet, await fleet.b.client("one-tunnel")), "tunnels_max")


@behaviour("byte quotas of tunnels")
async def daily_quota_covers_all_clients(fleet):
    first = await expose(fleet, await fleet.a.client("one-byte"))
    second = await expose(fleet, await fleet.b.client("one-byte"))
    assert_equal([await read_greeting(fleet.c, tunnel) for tunnel in (first, second)], [b"1", b""])


@behaviour("tunnels")
async def tunnel_closes_with_its_permission(fleet):
    user = new_user()
    client = await fleet.a.client(user)
    tunnel = await expose(fleet, client)
    await client.refresh(token_for(user, permissions={"expose": ["other"]}))
    assert "no permission" in str(await tunnel.wait_closed())
    await wait_for_greeting(fleet, tunnel, b"")


@behaviour("tunnels")
async def operator_manages_tunnels_anywhere(fleet):
    user = new_user()
    target = await start_service(fleet, greeting_service(b"1"))
    async with Tunnels(await fleet.a.client(user), allow=[target]) as tunnels:
        await fleet.b.api("tunnel.open", tunnel="asked", user=user, kind="tcp", target=str(target))
        (tunnel,) = tunnels.tunnels.values()
        rows = (await fleet.c.api("tunnel.list"))["tunnels"]
        assert_equal([row["state"] for row in rows if row["user"] == user], ["up"])
        assert_equal((await fleet.b.api("tunnel.close", tunnel="asked"))["clients"], 1)
        assert "an operator" in str(await tunnel.wait_closed())


@behaviour("tunnels", "join")
async def new_node_serves_tunnels(fleet):
    tunnel = await expose(fleet, await fleet.a.client())
    yield
    await until(lambda: read_greeting(fleet.changed, tunnel), "the tunnel's port", interval_s=0.2)


@behaviour("tunnels", "leave")
async def tunnel_moves_when_its_node_stops(fleet):
    balancer = await Balancer(fleet.changed).start()
    tunnel = await expose(fleet, await balancer.client())
    balancer.target = fleet.b
    yield
    await wait_for_greeting(fleet, tunnel, b"1")


@behaviour("tunnels", "leave")
async def tunnel_follows_a_client_that_had_moved_earlier(fleet):
    balancer = await Balancer(fleet.changed).start()
    tunnel = await expose(fleet, await balancer.client())
    balancer.target = fleet.b
    balancer.cut_connections()
    await asyncio.sleep(2)
    await wait_for_greeting(fleet, tunnel, b"1")
    yield
    await wait_for_greeting(fleet, tunnel, b"1")


@behaviour("tunnels", "crash")
async def tunnel_returns_after_a_crash(fleet):
    balancer = await Balancer(fleet.changed).start()
    tunnel = await expose(fleet, await balancer.client())
    balancer.target = fleet.b
    yield
    await wait_for_greeting(fleet, tunnel, b"1")


@behaviour("tunnels", "freeze")
async def name_has_one_owner_after_a_partition(fleet):
    first = await expose(fleet, await fleet.changed.client(), b"1", name="divided")
    yield
    second = await expose(fleet, await fleet.a.client(), b"2", name="divided")
    yield
    assert "another user" in str(await second.wait_closed())
    await wait_for_greeting(fleet, first, b"1")


@behaviour("tunnels")
async def unnamed_tunnel_is_taken_over_by_port_through_a_websocket(fleet):
    user = "fixed-port"
    port = fleet.reserved_port
    old = await expose(fleet, await fleet.a.client(user), port=port)

    client = await connect(f"ws://{HOST}:{fleet.b.port}/ws", token=token_for(user))
    fleet.cleanup.push_async_callback(client.close)
    new = await expose(fleet, client, greeting=b"2", port=port)
    await old.wait_closed()
    await wait_for_greeting(fleet, new, b"2")
