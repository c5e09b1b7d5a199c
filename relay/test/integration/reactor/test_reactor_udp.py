"""Tests for the uvloop reactor's UDP ports."""

from __future__ import annotations

from typing import Any

from twisted.internet.interfaces import IUDPTransport
from zope.interface.verify import verifyObject

from relay.test.support.fixtures.reactor import Datagrams, ReactorTestCase
from relay.util.ports import free_port


class UdpTests(ReactorTestCase):
    async def udp_pair(self, **options: Any) -> tuple[Datagrams, Datagrams]:
        first = Datagrams()
        second = Datagrams()
        self.reactor.listenUDP(0, first, interface="127.0.0.1", **options)
        self.reactor.listenUDP(0, second, interface="127.0.0.1")
        return first, second

    def test_datagrams_arrive_whole_with_address(self) -> None:
        async def body() -> None:
            first, second = await self.udp_pair()
            verifyObject(IUDPTransport, first.wire)
            for sent in (b"hello", b"", b"x" * 8000):
                second.wire.write(sent, ("127.0.0.1", first.wire.getHost().port))
                received, sender = await first.next()
                self.assertEqual((received, sender), (sent, ("127.0.0.1", second.wire.getHost().port)))
            self.assertIn(first.wire, self.reactor.getReaders())
            self.assertEqual(type(first.wire._receiver._transport).__name__, "UDPTransport")

        self.drive(body)

    def test_oversized_datagram_is_truncated(self) -> None:
        async def body() -> None:
            first, second = await self.udp_pair(maxPacketSize=100)
            second.wire.write(b"x" * 101, ("127.0.0.1", first.wire.getHost().port))
            self.assertEqual((await first.next())[0], b"x" * 100)

        self.drive(body)

    def test_connected_port_reports_refusal(self) -> None:
        async def body() -> None:
            first, second = await self.udp_pair()
            first.wire.connect("127.0.0.1", second.wire.getHost().port)
            first.wire.write(b"hello")
            self.assertEqual((await second.next())[0], b"hello")
            await second.wire.stopListening()
            first.wire.write(b"anybody there?")
            await first.refused

        self.drive(body)

    def test_paused_port_delivers_after_resume(self) -> None:
        async def body() -> None:
            first, second = await self.udp_pair()
            first.wire.pauseProducing()
            second.wire.write(b"hello", ("127.0.0.1", first.wire.getHost().port))
            awaited = first.next()
            await self.later(0.02)
            self.assertFalse(awaited.called)
            first.wire.resumeProducing()
            self.assertEqual((await awaited)[0], b"hello")

        self.drive(body)

    def test_handler_error_is_logged(self) -> None:
        class Fails(Datagrams):
            def datagramReceived(self, datagram: bytes, addr: Any) -> None:
                super().datagramReceived(datagram, addr)
                raise ZeroDivisionError("mine")

        async def body() -> None:
            failing = Fails()
            asking = Datagrams()
            self.reactor.listenUDP(0, failing, interface="127.0.0.1")
            self.reactor.listenUDP(0, asking, interface="127.0.0.1")
            for sent in (b"first", b"second"):
                asking.wire.write(sent, ("127.0.0.1", failing.wire.getHost().port))
                self.assertEqual((await failing.next())[0], sent)
            await self.turns()

        self.drive(body)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 2)

    def test_stop_frees_address(self) -> None:
        async def body() -> None:
            first, second = await self.udp_pair()
            number = first.wire.getHost().port
            await first.wire.stopListening()
            again = Datagrams()
            self.reactor.listenUDP(number, again, interface="127.0.0.1")
            second.wire.write(b"hello", ("127.0.0.1", number))
            self.assertEqual((await again.next())[0], b"hello")
            await again.wire.stopListening()

        self.drive(body)

    def test_port_can_stop_in_first_iteration(self) -> None:
        async def body() -> None:
            number = free_port()
            for _ in range(3):
                await self.reactor.listenUDP(number, Datagrams(), interface="127.0.0.1").stopListening()

        self.drive(body)
