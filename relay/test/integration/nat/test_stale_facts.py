"""Tests that long-lived tunnels and conversations do not rely on what was true when they started."""

import asyncio
import contextlib
import socket
from math import inf

import msgspec

from relay.client.direct import path_selection
from relay.client.direct.signaling import NodeSignaling
from relay.client.tunnels import mux_session, tunnels, udp_flows
from relay.client.tunnels.options import Exposure
from relay.errors import Denied
from relay.test.support.fixtures.tunnel import Scene, asyncio_test, greeting_service
from relay.test.support.polling import until
from relay.wire.signaling import CallInvite


class TunnelTests(Scene):
    def setUp(self):
        self.patch(udp_flows, "REFRESH_S", 0.05)

    def udp_socket(self):
        sock = self.stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        sock.bind(("127.0.0.1", 0))
        sock.setblocking(False)
        return sock

    def resolve_service_to(self, *sockets):
        async def getaddrinfo(host, port, **options):
            addresses = [sock.getsockname() for sock in sockets] if host == "service.test" else [(host, port)]
            return [(socket.AF_INET, socket.SOCK_DGRAM, 0, "", address) for address in addresses]

        asyncio.get_running_loop().getaddrinfo = getaddrinfo

    @asyncio_test
    async def test_udp_flow_follows_the_name_of_its_service(self):
        old, new, visitor = (self.udp_socket() for _ in range(3))
        self.resolve_service_to(old)
        tunnel = await (await self.tunnels("ann")).expose(Exposure(kind="udp", target="service.test:53"))

        def reaches(service):
            visitor.sendto(b"query", ("127.0.0.1", tunnel.wanted.port))
            with contextlib.suppress(BlockingIOError):
                return service.recv(16)

        await until(lambda: reaches(old))
        self.resolve_service_to(new)
        await until(lambda: reaches(new))

    @asyncio_test
    async def test_rotating_records_do_not_move_a_udp_service(self):
        first, second = self.udp_socket(), self.udp_socket()
        self.resolve_service_to(first, second)
        current = await udp_flows.place_of("service.test", 53)
        self.resolve_service_to(second, first)
        self.assertEqual(await udp_flows.place_of("service.test", 53, current), current)

    @asyncio_test
    async def test_udp_path_gets_a_new_socket_when_the_old_one_leads_nowhere(self):
        self.patch(udp_flows, "REFRESH_S", 0.5)
        self.patch(udp_flows, "SILENCE_S", 0.5)
        nowhere = self.udp_socket().getsockname()
        tunnel = await (await self.tunnels("ann")).expose(Exposure(kind="udp", target=nowhere[1]))
        flows = tunnel.flows
        await until(lambda: flows.beside)
        old_socket = flows._direct_socket
        old_socket._socket.connect(nowhere)
        await until(lambda: flows._direct_socket is not old_socket and flows.beside)

    @asyncio_test
    async def test_silent_carrier_is_replaced_with_the_clients_connection(self):
        self.patch(mux_session, "SILENCE_S", inf)
        self.patch(tunnels, "OVERDUE_S", 0.2)
        owner = await self.tunnels("ann")
        tunnel = await self.expose(owner, greeting_service(b"1"))
        tunnel.carrier._connection._transport.pause_reading()
        owner._client._driver._adapter.transport._transport.pause_reading()
        visit = asyncio.create_task(self.first(tunnel))
        await until(visit.done)
        self.assertEqual(visit.result(), b"1")


class ConversationTests(Scene):
    async def open_conversation(self):
        self.ann = await self.client("ann")
        callee = await self.client(self._testMethodName)
        callee.on_direct(lambda direct: None)
        return await self.ann.direct(callee.welcome.user)

    async def deny_rejoining(self, direct):
        """Interrupt a conversation that has a direct path, deny its requests to rejoin, and return how it ends."""
        await until(lambda: direct.path == "direct")
        self.patch(direct._rejoiner, "_send_request", lambda: direct._rejoiner.fail(Denied("no permission")))
        self.patch(direct.paths, "_send_end", lambda error: None)  # The other client does not help to end it.
        direct.paths.interrupt_relaying()
        await until(lambda: direct.paths.over)
        return await direct.wait_closed()

    @asyncio_test
    async def test_direct_path_ends_when_the_caller_is_denied(self):
        self.assertIsInstance(await self.deny_rejoining(await self.open_conversation()), Denied)

    @asyncio_test
    async def test_direct_path_ends_when_the_callee_stays_denied(self):
        accepted = []
        callee = await self.client(self._testMethodName)
        callee.on_direct(accepted.append)
        await (await self.client("ann")).direct(callee.welcome.user)
        (direct,) = await until(lambda: accepted)
        direct.paths._options = msgspec.structs.replace(direct.paths._options, rejoin_timeout_s=0.1)
        self.assertIn("no permission", str(await self.deny_rejoining(direct)))

    async def signaling_for(self, invite):
        client = await self.client("ann")
        return NodeSignaling(client._driver, client.call, invite, calling=True)

    @asyncio_test
    async def test_later_attempt_asks_for_the_servers_again(self):
        signaling = await self.signaling_for(CallInvite("call", "session", stun=()))
        self.assertEqual(await signaling.ice_servers(), [])
        _, servers = await signaling.places()
        self.assertEqual(len(servers), 1)

    @asyncio_test
    async def test_ports_are_not_guessed_at_the_peers_former_address(self):
        invite = CallInvite("call", "session", address="192.0.2.1")
        signaling = await self.signaling_for(invite)
        invite.address = "192.0.2.2"  # As a rejoin does.
        await signaling.places()
        self.assertFalse(await signaling.verify_peer_host("192.0.2.1", b""))
        self.assertTrue(await signaling.verify_peer_host("192.0.2.2", b""))

    @asyncio_test
    async def test_backoff_starts_anew_after_a_reconnect(self):
        direct = await self.open_conversation()
        await until(lambda: direct.path == "direct")
        direct.paths._failures = len(path_selection.AGAIN_S)
        direct.paths._path._fail()
        self.ann._driver._adapter.transport.abort()
        await until(lambda: direct.path == "direct")

    @asyncio_test
    async def test_size_of_a_message_follows_the_current_node(self):
        direct = await self.open_conversation()
        limits = msgspec.structs.replace(self.ann.welcome.limits, frame_bytes_max=8192)
        self.ann._core.link.welcome = msgspec.structs.replace(self.ann.welcome, limits=limits)
        self.assertLess(direct.message_bytes_max, 8192)
