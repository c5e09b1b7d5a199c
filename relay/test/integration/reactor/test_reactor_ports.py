"""Tests for the uvloop reactor's listeners, connectors and adopted sockets."""

from __future__ import annotations

import gc
import os
import socket
import weakref
from typing import Any, cast

from twisted.internet.defer import Deferred, succeed
from twisted.internet.endpoints import TCP4ClientEndpoint
from twisted.internet.error import (
    CannotListenError,
    ConnectBindError,
    ConnectingCancelledError,
    ConnectionDone,
    ConnectionRefusedError,
    TimeoutError,
    UserError,
)
from twisted.internet.interfaces import (
    IListeningPort,
    IResolverSimple,
)
from twisted.internet.protocol import Factory, Protocol
from twisted.logger import ILogObserver, globalLogPublisher
from zope.interface import implementer
from zope.interface.verify import verifyObject

from relay.reactor import port as port_module
from relay.reactor.port import backlog_of
from relay.reactor.stream import Stream
from relay.test.support.fixtures.reactor import Datagrams, Echo, ReactorTestCase, Recorders
from relay.test.support.requirements import require
from relay.util.ports import free_port


class PortTests(ReactorTestCase):
    def test_port_provides_interface_and_frees_address(self) -> None:
        async def body() -> None:
            port = self.reactor.listenTCP(0, Recorders(), interface="127.0.0.1")
            verifyObject(IListeningPort, port)
            self.assertIn(port, self.reactor.getReaders())
            number = port.getHost().port
            self.assertRaises(CannotListenError, self.reactor.listenTCP, number, Recorders(), interface="127.0.0.1")
            await port.stopListening()
            self.assertNotIn(port, self.reactor.getReaders())
            await self.reactor.listenTCP(number, Recorders(), interface="127.0.0.1").stopListening()

        self.drive(body)

    def test_backlog_is_passed_to_kernel(self) -> None:
        async def body() -> None:
            port = self.reactor.listenTCP(0, Recorders(), backlog=37, interface="127.0.0.1")
            self.assertEqual(backlog_of(port.socket), 37)
            listening = socket.create_server(("127.0.0.1", 0), backlog=23)
            with listening:
                listening.setblocking(False)
                self.reactor.adoptStreamPort(listening.fileno(), socket.AF_INET, Recorders())
                await self.turns()
                self.assertEqual(backlog_of(listening), 23)

        self.drive(body)

    def test_paused_port_accepts_after_resume(self) -> None:
        async def body() -> None:
            servers = Recorders()
            clients = Recorders()
            port = self.reactor.listenTCP(0, servers, interface="127.0.0.1")
            port.pauseProducing()
            self.reactor.connectTCP("127.0.0.1", port.getHost().port, clients)
            client = await clients.next()
            await self.later(0.02)
            self.assertEqual(servers.addresses, [])
            port.resumeProducing()
            server = await servers.next()
            self.assertEqual(servers.addresses, [client.wire.getHost()])
            self.assertEqual(server.wire.server, port)

        self.drive(body)

    def test_connection_without_protocol_is_closed(self) -> None:
        class Refusing(Recorders):
            def buildProtocol(self, addr: object) -> Any:
                if not self.addresses:
                    self.addresses.append(addr)
                    return None
                raise ZeroDivisionError("mine")

        async def body() -> None:
            port = self.reactor.listenTCP(0, Refusing(), interface="127.0.0.1")
            for _ in range(2):
                clients = Recorders()
                self.reactor.connectTCP("127.0.0.1", port.getHost().port, clients)
                self.assertIs(await (await clients.next()).ended(), ConnectionDone)

        self.drive(body)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_failed_listener_is_replaced(self) -> None:
        """uvloop closes a listener after a failed accept. The port notices, logs it and listens again."""
        self.patch(port_module, "_CHECK_INTERVAL_S", 0.02)

        class GivenUp:
            sockets = (None,)  # as uvloop reports a listener that it has closed

            def close(self) -> None:
                pass

        async def body() -> None:
            servers = Recorders()
            clients = Recorders()
            port = self.reactor.listenTCP(0, servers, interface="127.0.0.1")
            port._server.close()
            port._server = GivenUp()
            self.reactor.connectTCP("127.0.0.1", port.getHost().port, clients)
            await servers.next()

        observer = cast(ILogObserver, lambda event: seen.append(event.get("log_format", "")))
        seen: list[str] = []
        globalLogPublisher.addObserver(observer)
        self.addCleanup(globalLogPublisher.removeObserver, observer)
        self.drive(body)
        self.assertEqual(len([text for text in seen if "lost its listener" in text]), 1)

    def test_connection_burst_is_accepted_in_batches(self) -> None:
        async def body() -> None:
            servers = Recorders()
            port = self.reactor.listenTCP(0, servers, backlog=64, interface="127.0.0.1")
            waiting = [socket.create_connection(("127.0.0.1", port.getHost().port)) for _ in range(50)]
            await self.turns(5)
            for sock in waiting:
                sock.close()
            self.assertEqual(len(servers.addresses), 50)
            for _ in waiting:
                self.assertIs(await (await servers.next()).ended(), ConnectionDone)

        self.drive(body)


class AdoptTests(ReactorTestCase):
    def test_adopted_sockets_share_port(self) -> None:
        number = free_port()

        def listening() -> socket.socket:
            sock = socket.socket()
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            sock.bind(("127.0.0.1", number))
            sock.listen(16)
            sock.setblocking(False)
            return sock

        async def body() -> None:
            factories = [Recorders(), Recorders()]
            for factory in factories:
                with listening() as sock:
                    self.reactor.adoptStreamPort(sock.fileno(), socket.AF_INET, factory)
            for _ in range(200):
                clients = Recorders()
                self.reactor.connectTCP("127.0.0.1", number, clients)
                (await clients.next()).wire.loseConnection()
                await self.later()
                if all(factory.addresses for factory in factories):
                    return
            self.fail("only one of the two was given connections")

        self.drive(body)

    def test_duplicating_an_adopted_socket_does_not_make_it_block(self) -> None:
        async def body() -> None:
            with socket.create_server(("127.0.0.1", 0)) as sock:
                port = self.reactor.adoptStreamPort(sock.fileno(), socket.AF_INET, Recorders())
                port.socket.dup().close()
                self.assertFalse(os.get_blocking(sock.fileno()))

        self.drive(body)

    def test_adopted_connection_is_served_immediately(self) -> None:
        """Writes and a close that happen before uvloop has taken over the socket are not lost."""

        async def body() -> None:
            ours, theirs = socket.socketpair()
            with theirs:
                factory = Recorders()
                transport = self.reactor.adoptStreamConnection(ours.fileno(), socket.AF_UNIX, factory)
                ours.close()
                self.assertIsInstance(transport, Stream)
                server = await factory.next()
                server.wire.write(b"at once")
                server.wire.loseConnection()
                self.assertIs(await server.ended(), ConnectionDone)
                self.assertEqual((theirs.recv(100), theirs.recv(100)), (b"at once", b""))

        self.drive(body)

    def test_early_abort_closes_adopted_connection(self) -> None:
        async def body() -> None:
            ours, theirs = socket.socketpair()
            with theirs:
                factory = Recorders()
                self.reactor.adoptStreamConnection(ours.fileno(), socket.AF_UNIX, factory).abortConnection()
                ours.close()
                await (await factory.next()).ended()
                await self.turns()
                theirs.settimeout(1)
                self.assertEqual(theirs.recv(100), b"")

        self.drive(body)

    def test_adopted_udp_socket_works(self) -> None:
        async def body() -> None:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.bind(("127.0.0.1", 0))
                sock.setblocking(False)
                address = sock.getsockname()
                self.reactor.adoptDatagramPort(sock.fileno(), socket.AF_INET, Datagrams(echo=True))
            sender = Datagrams()
            self.reactor.listenUDP(0, sender, interface="127.0.0.1")
            sender.wire.write(b"hello", address)
            self.assertEqual(await sender.next(), (b"hello", address))

        self.drive(body)


class ConnectorTests(ReactorTestCase):
    def test_refused_connection_can_be_retried(self) -> None:
        async def body() -> None:
            clients = Recorders()
            connector = self.reactor.connectTCP("127.0.0.1", free_port(), clients)
            await clients.failed
            assert clients.reason is not None
            clients.reason.trap(ConnectionRefusedError)
            self.assertEqual(connector.state, "disconnected")
            clients.failed = Deferred()
            connector.connect()
            await clients.failed

        self.drive(body)

    def test_timeout_leaves_no_socket(self) -> None:
        async def body() -> None:
            with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
                waiting = [socket.socket() for _ in range(3)]
                for sock in waiting:
                    sock.setblocking(False)
                    sock.connect_ex(full.getsockname())
                clients = Recorders()
                await self.turns()
                before = len(os.listdir("/proc/self/fd"))
                self.reactor.connectTCP(*full.getsockname(), clients, timeout=0.05)
                await clients.failed
                assert clients.reason is not None
                clients.reason.trap(TimeoutError)
                self.assertEqual(len(os.listdir("/proc/self/fd")), before)
                for sock in waiting:
                    sock.close()

        self.drive(body)

    def test_attempt_can_be_stopped(self) -> None:
        async def body() -> None:
            clients = Recorders()
            self.reactor.connectTCP("127.0.0.1", free_port(), clients).stopConnecting()
            await clients.failed
            assert clients.reason is not None
            clients.reason.trap(UserError)

        self.drive(body)

    def test_connection_uses_bind_address(self) -> None:
        number = free_port()

        async def body() -> None:
            servers = Recorders()
            port = self.reactor.listenTCP(0, servers, interface="127.0.0.1").getHost().port
            clients = Recorders()
            self.reactor.connectTCP("127.0.0.1", port, clients, bindAddress=("127.0.0.1", number))
            client = await clients.next()
            self.assertEqual(client.wire.getHost().port, number)
            await servers.next()
            self.assertEqual(servers.addresses[0].port, number)
            again = Recorders()
            self.reactor.connectTCP("127.0.0.1", port, again, bindAddress=("127.0.0.1", number))
            await again.failed
            assert again.reason is not None
            again.reason.trap(ConnectBindError)

        self.drive(body)

    def test_name_is_resolved_by_reactor_resolver(self) -> None:
        @implementer(IResolverSimple)
        class Resolver:
            def getHostByName(self, name: str, timeout: object = None) -> Deferred[str]:  # noqa: N802 - Twisted's
                return succeed({"somewhere.test": "127.0.0.1"}[name])

        async def body() -> None:
            servers = Recorders()
            clients = Recorders()
            port = self.reactor.listenTCP(0, servers, interface="127.0.0.1").getHost().port
            self.reactor.installResolver(Resolver())
            self.reactor.connectTCP("somewhere.test", port, clients)
            client = await clients.next()
            self.assertEqual(client.wire.getPeer().host, "127.0.0.1")
            unknown = Recorders()
            self.reactor.connectTCP("elsewhere.test", port, unknown)
            await unknown.failed

        self.drive(body)

    def test_ipv6_listen_and_connect(self) -> None:
        async def body() -> None:
            servers = Recorders(Echo)
            clients = Recorders()
            port = self.reactor.listenTCP(0, servers, interface="::1").getHost().port
            self.reactor.connectTCP("::1", port, clients)
            client = await clients.next()
            client.wire.write(b"hello")
            await client.received(5)
            self.assertEqual(client.wire.getPeer(), servers.addresses[0].__class__("TCP", "::1", port))

        require("ipv6")
        self.drive(body)


class ConnectorReleaseTests(ReactorTestCase):
    def setUp(self):
        super().setUp()
        if gc.isenabled():
            gc.disable()
            self.addCleanup(gc.enable)

    def dial(self, port):
        """Connect through an endpoint, with a factory that only the connector keeps."""
        factory = Factory.forProtocol(Protocol)
        factory.noisy = False  # A log observer could keep it.
        self.factory_ref = weakref.ref(factory)
        return TCP4ClientEndpoint(self.reactor, "127.0.0.1", port).connect(factory)

    def test_factory_of_an_endpoint_is_freed_with_its_connection(self):
        async def body():
            servers = Recorders()
            port = self.reactor.listenTCP(0, servers, interface="127.0.0.1")
            await self.dial(port.getHost().port).addCallback(lambda client: client.transport.loseConnection())
            server = await servers.next()
            await server.ended()
            await self.turns()
            self.assertIsNone(self.factory_ref())

        self.drive(body)

    def test_factory_of_an_endpoint_is_freed_after_a_cancellation(self):
        async def body():
            port = self.reactor.listenTCP(0, Recorders(), interface="127.0.0.1")
            connecting = self.dial(port.getHost().port)
            connecting.cancel()
            self.failureResultOf(connecting, ConnectingCancelledError)
            await self.turns()
            self.assertIsNone(self.factory_ref())

        self.drive(body)

    def test_another_factory_can_connect_again(self):
        async def body():
            clients = Recorders()
            port = self.reactor.listenTCP(0, Recorders(), interface="127.0.0.1")
            connector = self.reactor.connectTCP("127.0.0.1", port.getHost().port, clients)
            first = await clients.next()
            connector.disconnect()
            await first.ended()
            await self.turns()
            connector.connect()
            self.assertIsNot(await clients.next(), first)

        self.drive(body)
