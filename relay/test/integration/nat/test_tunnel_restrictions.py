"""Each field of an ``Exposure`` that restricts access keeps strangers out of each kind of tunnel, or is refused."""

import asyncio
import socket

from relay import errors
from relay.client import connect
from relay.client.options import ClientOptions, DirectSettings
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure, Forward
from relay.client.tunnels.tunnels import Tunnels
from relay.test.support.fixtures.protected_site import authorization
from relay.test.support.fixtures.tunnel import WAIT_S, Scene, asyncio_test, greeting_service
from relay.test.support.polling import until
from relay.wire.tunnels.messages import hash_password

MEMBER = "127.0.1.1"
STRANGER = "127.0.2.1"
PASSWORD = "sesame"
RESTRICTIONS = {
    "allow": ((MEMBER,), "tcp udp http"),
    "deny": ((STRANGER,), "tcp udp http"),
    "path": ("/members", "http"),
    "password": (PASSWORD, "http"),
    "hashed_password": (hash_password(PASSWORD.encode()), "http"),
    "to": (("ann",), ""),
}
"""A value that admits the member but not the stranger, and the kinds of public tunnel to which it applies."""
OTHER_FIELDS = """
    kind name port host balance weight bytes_per_s_max target announced host_header rewrite_responses proxy_protocol
    health_s health_path"""


async def empty_page(reader, writer):
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")


class RestrictionScene(Scene):
    def setUp(self):
        self.owner = self._testMethodName

    async def relayed_client(self, user):
        options = ClientOptions(
            direct=DirectSettings(attempts=False), connect_timeout_s=WAIT_S, request_timeout_s=WAIT_S
        )
        return await self.stack.enter_async_context(await connect(self.node.tcp, user=user, options=options))

    async def start(self, manager_class, user=""):
        client = await self.relayed_client(user or self.owner)
        return await self.stack.enter_async_context(manager_class(client))


class PublicTunnelTests(RestrictionScene):
    async def check_each_restriction(self, kind, target, find_admitted):
        tunnels = await self.start(Tunnels)
        for field, (value, kinds) in RESTRICTIONS.items():
            opening = tunnels.expose(Exposure(kind=kind, target=target, **{field: value}))
            if kind in kinds.split():
                tunnel = await opening
                self.assertEqual(await find_admitted(tunnel), {MEMBER}, field)
                await tunnels.withdraw(tunnel)
            else:
                await self.refused((errors.ConfigError, errors.BadBody), "", opening)

    def test_every_field_is_classified(self):
        self.assertEqual(set(Exposure.__struct_fields__), {*RESTRICTIONS, *OTHER_FIELDS.split()})

    @asyncio_test
    async def test_tcp(self):
        async def find_admitted(tunnel):
            return {host for host in (STRANGER, MEMBER) if await self.first(tunnel, host)}

        await self.check_each_restriction("tcp", await self.service(greeting_service(b"!")), find_admitted)

    @asyncio_test
    async def test_http(self):
        async def is_admitted(tunnel, host):
            path, credentials = ("/members", authorization(PASSWORD)) if host == MEMBER else ("/", "Accept: */*")
            reader, writer = await self.visit(self.node.edge, host)
            writer.write(
                f"GET {path} HTTP/1.1\r\nHost: {tunnel.wanted.name}.localhost\r\n{credentials}\r\n\r\n".encode()
            )
            return b" 200 " in await reader.readline()

        async def find_admitted(tunnel):
            return {host for host in (STRANGER, MEMBER) if await is_admitted(tunnel, host)}

        await self.check_each_restriction("http", await self.service(empty_page), find_admitted)

    @asyncio_test
    async def test_udp(self):
        arrivals = set()
        service = self.udp_socket("127.0.0.1")
        loop = asyncio.get_running_loop()
        loop.add_reader(service, lambda: arrivals.add(service.recv(100).decode()))
        self.stack.callback(loop.remove_reader, service)
        visitors = {host: self.udp_socket(host) for host in (STRANGER, MEMBER)}

        def send_and_list_arrivals(tunnel):
            for host, visitor in visitors.items():
                visitor.sendto(f"{tunnel.number} {host}".encode(), ("127.0.0.1", tunnel.wanted.port))
            return {host for host in visitors if f"{tunnel.number} {host}" in arrivals}

        async def find_admitted(tunnel):
            """Repeat the datagrams, which can be lost, until the member's arrives. The stranger's always goes first."""
            await until(lambda: MEMBER in send_and_list_arrivals(tunnel))
            return send_and_list_arrivals(tunnel)

        await self.check_each_restriction("udp", service.getsockname()[1], find_admitted)

    def udp_socket(self, host):
        sock = self.stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        sock.bind((host, 0))
        return sock


class EmptyListTests(RestrictionScene):
    @asyncio_test
    async def test_empty_list_is_refused(self):
        tunnels = await self.start(Tunnels)
        for field, empty in (("to", []), ("to", ()), ("to", None), ("allow", [])):
            await self.refused(errors.ConfigError, f"`{field}` is empty", self.expose(tunnels, **{field: empty}))

    @asyncio_test
    async def test_tunnel_without_the_lists_is_public(self):
        tunnel = await self.expose(await self.start(Tunnels), greeting_service(b"!"))
        self.assertEqual(await self.first(tunnel), b"!")


class PrivateServiceTests(RestrictionScene):
    @asyncio_test
    async def test_only_the_named_user_is_admitted(self):
        provider = await self.start(Forwards)
        target = await self.service(greeting_service(b"!"))
        member = await self.start(Forwards, "ann")
        stranger = await self.start(Forwards, "an")
        for name, to in (("list", ["ann"]), ("text", "ann")):
            provider.offer(Exposure(kind="tcp", target=target, name=name, to=to))
            forward = Forward(listen=1, user=self.owner, name=name)
            self.assertEqual(await self.first(await member.forward(forward, port=0)), b"!")
            await self.refused(errors.Refused, "", stranger.forward(forward, port=0))

    @asyncio_test
    async def test_every_other_restriction_is_refused(self):
        forwards = await self.start(Forwards)
        for field in RESTRICTIONS.keys() - {"to"}:
            exposure = Exposure(kind="tcp", target=22, name="ssh", to=("ann",), **{field: RESTRICTIONS[field][0]})
            self.assertRaises(errors.ConfigError, forwards.offer, exposure)
