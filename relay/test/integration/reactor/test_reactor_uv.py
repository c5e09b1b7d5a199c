"""Tests for the uvloop reactor's streams (delivery, pausing, closing, half-closing, errors) and its twistd plugin."""

from __future__ import annotations

import gc
import hashlib
import os
import socket
import subprocess
import sys
import time
import weakref
from contextvars import ContextVar
from typing import Any

from twisted.internet.error import ConnectionAborted, ConnectionDone, ConnectionLost
from twisted.internet.interfaces import (
    IConsumer,
    ILoggingContext,
    IPushProducer,
    ISystemHandle,
    ITCPTransport,
    ITLSTransport,
)
from twisted.internet.protocol import connectionDone
from twisted.python import log
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.reactor.stream import Stream
from relay.test.support.fixtures.reactor import Echo, HalfCloseRecorder, Paused, ReactorTestCase, Recorder, Recorders
from relay.test.support.polling import until_twisted

MIB = 1024 * 1024
INTERFACES: tuple[Any, ...] = (ITCPTransport, ITLSTransport, ISystemHandle, ILoggingContext, IConsumer, IPushProducer)


class ContextTests(ReactorTestCase):
    def test_scheduled_call_does_not_inherit_the_variables_of_other_code(self) -> None:
        tenant = ContextVar("tenant", default="nobody")
        seen = []

        async def body() -> None:
            tenant.set("ann")
            self.reactor.callInNextTurn(lambda: seen.append(tenant.get()))
            self.reactor.callLater(0, lambda: seen.append(tenant.get()))
            await self.later(0.01)

        self.drive(body)
        self.assertEqual(seen, ["nobody", "nobody"])


class TimerTests(ReactorTestCase):
    def test_input_is_read_between_two_immediate_calls_although_a_timer_is_overdue(self) -> None:
        loop = self.reactor.turn.loop
        reader, writer = socket.socketpair()
        self.addCleanup(reader.close)
        self.addCleanup(writer.close)
        seen = []

        def long_iteration() -> None:
            self.reactor.callLater(0.002, lambda: None)
            time.sleep(0.01)
            self.reactor.callLater(0, first_call)

        def first_call() -> None:
            writer.send(b"x")
            self.reactor.callLater(0, seen.append, "second call")

        async def body() -> None:
            loop.add_reader(reader, lambda: seen.append(reader.recv(1)))
            self.reactor.callInNextTurn(long_iteration)
            while len(seen) < 2:
                await self.later(0.05)
            loop.remove_reader(reader)

        self.drive(body)
        self.assertEqual(seen, [b"x", "second call"])


class StreamTests(ReactorTestCase):
    def test_transports_provide_twisted_interfaces(self) -> None:
        async def body() -> None:
            for end in await self.pair():
                for interface in INTERFACES:
                    verifyObject(interface, end.wire)
                self.assertIsInstance(end.wire, Stream)
                self.assertEqual(type(end.wire.uv).__module__, "uvloop.loop")

        self.drive(body)

    def test_bytes_flow_both_ways(self) -> None:
        async def body() -> None:
            _, client = await self.pair(Echo)
            sent = bytes(range(256)) * 8
            client.wire.write(sent)
            self.assertEqual(await client.received(len(sent)), sent)

        self.drive(body)

    def test_addresses_match_and_outlive_connection(self) -> None:
        async def body() -> None:
            server, client = await self.pair()
            self.assertEqual(server.wire.getHost(), client.wire.getPeer())
            self.assertEqual(server.wire.getPeer(), client.wire.getHost())
            peer = server.wire.getPeer()
            client.wire.loseConnection()
            await server.ended()
            self.assertEqual(server.wire.getPeer(), peer)
            self.assertEqual(server.wire.fileno(), -1)
            self.assertRaises(AttributeError, server.wire.getHandle)

        self.drive(body)

    def test_tcp_options_can_be_read_and_set(self) -> None:
        async def body() -> None:
            server, client = await self.pair()
            self.assertTrue(server.wire.getTcpNoDelay())
            server.wire.setTcpNoDelay(False)
            self.assertFalse(server.wire.getTcpNoDelay())
            self.assertFalse(server.wire.getTcpKeepAlive())
            server.wire.setTcpKeepAlive(True)
            self.assertTrue(server.wire.getTcpKeepAlive())
            handle = server.wire.getHandle()
            self.assertEqual(handle.fileno(), server.wire.fileno())
            handle.close()
            client.wire.write(b"still open")
            self.assertEqual(await server.received(10), b"still open")

        self.drive(body)

    def test_large_write_survives_close(self) -> None:
        sent = os.urandom(MIB) * 16

        async def body() -> None:
            server, client = await self.pair()
            client.wire.write(sent)
            self.assertGreater(client.wire.unsent, 0)
            self.assertIn(client.wire, self.reactor.getWriters())
            client.wire.loseConnection()
            self.assertIs(await server.ended(), ConnectionDone)
            self.assertIs(await client.ended(), ConnectionDone)
            self.assertEqual(hashlib.sha256(server.data).digest(), hashlib.sha256(sent).digest())

        self.drive(body)

    def test_paused_connection_delivers_after_resume(self) -> None:
        async def body() -> None:
            server, client = await self.pair()
            server.wire.pauseProducing()
            self.assertNotIn(server.wire, self.reactor.getReaders())
            client.wire.write(b"held back")
            await self.later(0.02)
            self.assertEqual(server.data, b"")
            server.wire.resumeProducing()
            self.assertIn(server.wire, self.reactor.getReaders())
            self.assertEqual(await server.received(9), b"held back")

        self.drive(body)

    def test_pause_in_connection_made(self) -> None:
        """A protocol that pauses in connectionMade sees no data before it resumes, even if data was there already."""

        async def body() -> None:
            servers = Recorders(Paused)
            port = self.reactor.listenTCP(0, servers, interface="127.0.0.1")
            clients = Recorders()
            self.reactor.connectTCP("127.0.0.1", port.getHost().port, clients)
            client = await clients.next()
            client.wire.write(b"early")
            client.wire.loseConnection()
            server = await servers.next()
            await self.later(0.02)
            self.assertEqual(server.events, ["made"])
            server.wire.resumeProducing()
            self.assertIs(await server.ended(), ConnectionDone)
            self.assertEqual(server.data, b"early")

        self.drive(body)

    def test_pause_and_resume_in_connection_made(self) -> None:
        """Resuming in the same turn leaves the connection reading."""

        class Wavering(Recorder):
            def connectionMade(self) -> None:
                self.wire.pauseProducing()
                self.wire.resumeProducing()
                self.wire.pauseProducing()
                super().connectionMade()
                self.wire.resumeProducing()

        async def body() -> None:
            server, client = await self.pair(Wavering, Wavering)
            client.wire.write(b"there")
            server.wire.write(b"back")
            self.assertEqual(await server.received(5), b"there")
            self.assertEqual(await client.received(4), b"back")

        self.drive(body)

    def test_no_data_is_delivered_after_lose_connection(self) -> None:
        async def body() -> None:
            server, client = await self.pair()
            server.wire.write(b"x" * 8 * MIB)
            server.wire.loseConnection()
            server.wire.resumeProducing()
            self.assertNotIn(server.wire, self.reactor.getReaders())
            client.wire.write(b"too late")
            await client.ended()
            await server.ended()
            self.assertEqual(server.data, b"")

        self.drive(body)

    def test_write_after_connection_loss_is_ignored(self) -> None:
        async def body() -> None:
            server, client = await self.pair()
            client.wire.loseConnection()
            await server.ended()
            server.wire.write(b"x")
            server.wire.writeSequence([b"x"])
            server.wire.loseConnection()
            server.wire.abortConnection()
            await self.turns()
            self.assertEqual(server.events, ["made", "lost"])

        self.drive(body)

    def test_log_events_carry_protocol_prefix(self) -> None:
        seen: list[Any] = []

        class Logs(Recorder):
            def dataReceived(self, data: bytes) -> None:
                log.msg("from the protocol")
                super().dataReceived(data)

        async def body() -> None:
            server, client = await self.pair(Logs)
            client.wire.write(b"x")
            await server.received(1)
            await self.later()
            log.msg("from a timer")

        def observe(event: Any) -> None:
            if "from" in log.textFromEventDict(event)[:4]:  # type: ignore[index]  # these have a text
                seen.append(event["system"])

        log.addObserver(observe)
        self.addCleanup(log.removeObserver, observe)
        self.drive(body)
        self.assertEqual(seen, ["Logs,0,127.0.0.1", "-"])


class ClosingTests(ReactorTestCase):
    def test_abort_resets_without_reentrant_callback(self) -> None:
        async def body() -> None:
            server, client = await self.pair(Paused)
            client.wire.write(b"x" * 16 * MIB)
            client.wire.abortConnection()
            self.assertEqual(client.events, ["made"])
            client.wire.abortConnection()
            client.wire.loseConnection()
            self.assertIs(await client.ended(), ConnectionAborted)
            server.wire.resumeProducing()
            self.assertIs(await server.ended(), ConnectionLost)

        self.drive(body)

    def test_abort_in_connection_made(self) -> None:
        """A connection that is aborted as soon as it is made ends so, on either side."""

        class Aborts(Recorder):
            def connectionMade(self) -> None:
                super().connectionMade()
                self.wire.abortConnection()

        async def body() -> None:
            server, client = await self.pair(Aborts, Aborts)
            self.assertIn(await server.ended(), (ConnectionAborted, ConnectionLost))
            self.assertIs(await client.ended(), ConnectionAborted)

        self.drive(body)

    def test_error_in_data_received_closes_connection(self) -> None:
        class Fails(Recorder):
            def dataReceived(self, data: bytes) -> None:
                raise ZeroDivisionError("mine")

        async def body() -> None:
            server, client = await self.pair(Fails)
            client.wire.write(b"x")
            self.assertIs(await server.ended(), ZeroDivisionError)
            self.assertIs(await client.ended(), ConnectionDone)

        self.drive(body)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_error_in_connection_lost_is_logged(self) -> None:
        class Fails(Recorder):
            def connectionLost(self, reason: Any = connectionDone) -> None:
                super().connectionLost(reason)
                raise ZeroDivisionError("mine")

        async def body() -> None:
            server, client = await self.pair(Fails)
            client.wire.loseConnection()
            await server.ended()
            await self.turns()

        self.drive(body)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_half_closed_peer_can_still_reply(self) -> None:
        async def body() -> None:
            server, client = await self.pair(HalfCloseRecorder, HalfCloseRecorder)
            client.wire.write(b"x" * 4 * MIB)
            client.wire.loseWriteConnection()
            await server.received(4 * MIB)
            await until_twisted(self.reactor, lambda: server.events[-1] == "read lost")
            await until_twisted(self.reactor, lambda: client.events[-1] == "write lost")
            client.wire.write(b"ignored")
            server.wire.write(b"answer")
            self.assertEqual(await client.received(6), b"answer")
            server.wire.loseConnection()
            await server.ended()
            await until_twisted(self.reactor, lambda: client.events[-1] == "read lost")
            client.wire.loseConnection()
            self.assertIs(await client.ended(), ConnectionDone)
            self.assertEqual(len(server.data), 4 * MIB)

        self.drive(body)

    def test_half_close_closes_unaware_protocol(self) -> None:
        async def body() -> None:
            server, client = await self.pair()
            client.wire.loseWriteConnection()
            self.assertIs(await server.ended(), ConnectionDone)
            self.assertIs(await client.ended(), ConnectionDone)

        self.drive(body)

    def test_lost_connection_leaves_no_reference_cycles(self) -> None:
        async def body() -> None:
            ends = await self.pair()
            transports = [weakref.ref(end.wire) for end in ends]
            ends[0].wire.loseConnection()
            for end in ends:
                await end.ended()
            await self.turns()
            del ends, end
            self.assertEqual([transport() for transport in transports], [None, None])

        gc.disable()
        self.addCleanup(gc.enable)
        self.drive(body)

    def test_reactor_stop_closes_connections(self) -> None:
        ends: list[Recorder] = []

        async def body() -> None:
            ends.extend(await self.pair())

        self.drive(body)
        self.assertEqual([end.events[-1] for end in ends], ["lost", "lost"])
        self.assertEqual(self.reactor.removeAll(), [])


class PluginTests(SynchronousTestCase):
    def test_listing_reactors_imports_nothing(self) -> None:
        script = (
            "import sys, twisted.application.reactors as r\n"
            "assert 'uv' in [one.shortName for one in r.getReactorTypes()]\n"
            "assert not {'uvloop', 'relay', 'twisted.internet.reactor'} & set(sys.modules)\n"
        )
        result = subprocess.run([sys.executable, "-W", "ignore", "-c", script], capture_output=True, text=True)
        self.assertEqual((result.returncode, result.stderr), (0, ""))

    def test_install_sets_reactor_and_event_loop(self) -> None:
        script = (
            "import asyncio\n"
            "from relay.reactor import uv\n"
            "uv.install()\n"
            "from twisted.internet import reactor\n"
            "assert type(reactor) is uv.UvReactor\n"
            "assert asyncio.get_event_loop_policy().get_event_loop() is reactor.turn.loop\n"
        )
        result = subprocess.run([sys.executable, "-W", "ignore", "-c", script], capture_output=True, text=True)
        self.assertEqual((result.returncode, result.stderr), (0, ""))
