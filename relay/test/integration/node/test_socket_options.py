"""Tests for a listener's socket buffers and keep-alive, as the kernel reports them for accepted connections."""

import socket

from msgspec.structs import replace

from relay.config import Config, Listener
from relay.config.listener import SocketOptions
from relay.node.checks.listeners import check_listeners
from relay.protocols import listener_context
from relay.protocols.socket_options import set_socket_options
from relay.test.support.fixtures.embedded import CLIENTS, EmbeddedCase
from relay.test.support.requirements import require


class SocketOptionTests(EmbeddedCase):
    async def accept(self, **options):
        """Connect a client to a listener with these options, and return the node's end of the connection."""
        require("procfs")  # The names of the options and the doubling of the buffers are Linux's.
        accepted = []

        def set_and_record(transport, *arguments, **more):
            accepted.append(transport.getHandle())
            set_socket_options(transport, *arguments, **more)

        self.patch(listener_context, "set_socket_options", set_and_record)
        self.start(listeners=(replace(CLIENTS, socket=SocketOptions(**options)),))
        await self.connect()
        return accepted[0]

    async def test_buffers_are_set(self):
        sock = await self.accept(receive_buffer_bytes=20_000, send_buffer_bytes=30_000)
        sizes = [sock.getsockopt(socket.SOL_SOCKET, option) for option in (socket.SO_RCVBUF, socket.SO_SNDBUF)]
        self.assertEqual(sizes, [40_000, 60_000])
        self.assertFalse(sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))

    async def test_keepalive_is_set(self):
        sock = await self.accept(keepalive_idle_s=31, keepalive_interval_s=7, keepalive_probes=4)
        options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        self.assertEqual([sock.getsockopt(socket.IPPROTO_TCP, option) for option in options], [31, 7, 4])
        self.assertTrue(sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))

    async def test_client_is_served_if_the_system_refuses_an_option(self):
        self.patch(socket, "TCP_KEEPCNT", 9999)  # There is no such option.
        sock = await self.accept(keepalive_probes=4)
        self.assertTrue(sock.getpeername())

    def test_options_that_cannot_apply_are_errors(self):
        for listener, expected in (
            (Listener(address="udp:0.0.0.0:1", transport="udp", socket=SocketOptions()), "is for TCP and Unix sockets"),
            (Listener(address="unix:/run/a", socket=SocketOptions(keepalive_idle_s=1)), "keep-alive is for TCP"),
        ):
            self.assertIn(expected, "\n".join(check_listeners(Config(listeners=(listener,)))))
