"""Tests for the uvloop reactor's Unix sockets, including file descriptor passing."""

from __future__ import annotations

import os
import socket
import tempfile
from typing import Any

from twisted.internet.error import ConnectionDone, FileDescriptorOverrun
from twisted.internet.interfaces import IFileDescriptorReceiver, IUNIXTransport
from zope.interface import implementer
from zope.interface.verify import verifyObject

from relay.test.support.fixtures.reactor import Echo, ReactorTestCase, Recorder, Recorders


@implementer(IFileDescriptorReceiver)
class DescriptorRecorder(Recorder):
    def __init__(self) -> None:
        super().__init__()
        self.descriptors: list[int] = []

    def fileDescriptorReceived(self, descriptor: int) -> None:  # noqa: N802 - Twisted's name
        self.events.append("descriptor")
        self.descriptors.append(descriptor)


class PausedDescriptorRecorder(DescriptorRecorder):
    def connectionMade(self) -> None:
        self.wire.pauseProducing()
        super().connectionMade()


class UnixTests(ReactorTestCase):
    def setUp(self) -> None:
        """Make a path short enough for a socket."""
        super().setUp()
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = f"{directory.name}/s"

    async def unix_pair(self, server: Any = Recorder, client: Any = Recorder) -> tuple[Any, Any]:
        """Return two connected protocols, the server's first."""
        servers = Recorders(server)
        clients = Recorders(client)
        self.reactor.listenUNIX(self.path, servers)
        self.reactor.connectUNIX(self.path, clients)
        return await servers.next(), await clients.next()

    def test_bytes_flow_both_ways(self) -> None:
        async def body() -> None:
            server, client = await self.unix_pair(Echo)
            client.wire.write(b"x" * 1000)
            self.assertEqual(await client.received(1000), b"x" * 1000)
            for end in (server, client):
                verifyObject(IUNIXTransport, end.wire)
                self.assertEqual(type(end.wire.uv).__name__, "UnixTransport")
            self.assertEqual(os.fsdecode(client.wire.getPeer().name), self.path)
            self.assertEqual(os.fsdecode(server.wire.getHost().name), self.path)

        self.drive(body)

    def test_large_write_survives_close(self) -> None:
        async def body() -> None:
            server, client = await self.unix_pair()
            client.wire.write(b"x" * 8_388_608)
            client.wire.loseConnection()
            self.assertIs(await server.ended(), ConnectionDone)
            self.assertEqual(len(server.data), 8_388_608)

        self.drive(body)

    def check_descriptor_passing(self, receiver: Any) -> None:
        """Send 20 descriptors among 20 000 bytes and check what comes out."""

        async def body() -> None:
            server, client = await self.unix_pair(receiver)
            with tempfile.TemporaryFile() as cargo:
                number = os.fstat(cargo.fileno()).st_ino
                for _ in range(20):
                    client.wire.write(b"x" * 999)
                    client.wire.sendFileDescriptor(cargo.fileno())
                    client.wire.write(b"y")
                    await self.later()
                await self.later(0.02)
                if not server.wire.reading:
                    self.assertEqual(server.events, ["made"])
                    server.wire.resumeProducing()
                self.assertEqual(await server.received(20_000), (b"x" * 999 + b"y") * 20)
                self.assertEqual([os.fstat(one).st_ino for one in server.descriptors], [number] * 20)
                for one in server.descriptors:
                    os.close(one)

        self.drive(body)

    def test_descriptors_arrive_before_their_data(self) -> None:
        self.check_descriptor_passing(DescriptorRecorder)

    def test_descriptors_wait_for_paused_protocol(self) -> None:
        self.check_descriptor_passing(PausedDescriptorRecorder)

    def test_descriptor_stays_in_order_on_full_socket(self) -> None:
        async def body() -> None:
            server, client = await self.unix_pair(PausedDescriptorRecorder)
            read, write = os.pipe()
            client.wire.write(b"x" * 4_000_000)
            await self.turns()
            for _ in range(3):
                client.wire.sendFileDescriptor(write)
                client.wire.write(b"y" * 300_000)
                await self.turns()
            server.wire.resumeProducing()
            self.assertEqual(await server.received(4_900_000), b"x" * 4_000_000 + b"y" * 900_000)
            self.assertEqual(len(server.descriptors), 3)
            for one in (*server.descriptors, read, write):
                os.close(one)

        self.drive(body)

    def test_more_descriptors_than_bytes_close_connection(self) -> None:
        async def body() -> None:
            _, client = await self.unix_pair(DescriptorRecorder)
            client.wire.sendFileDescriptor(0)
            self.assertIs(await client.ended(), FileDescriptorOverrun)

        self.drive(body)

    def test_unwanted_descriptor_is_closed(self) -> None:
        async def body() -> None:
            server, client = await self.unix_pair()
            ours, sent = socket.socketpair()
            with ours:
                client.wire.sendFileDescriptor(sent.fileno())
                client.wire.write(b"x")
                await server.received(1)
                sent.close()
                ours.settimeout(1)
                self.assertEqual(ours.recv(1), b"")

        self.drive(body)
