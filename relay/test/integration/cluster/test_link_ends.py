"""Tests that a closed cluster link is dropped promptly and replaced, whatever the peer sends, on both reactors."""

from __future__ import annotations

from secrets import token_bytes
from typing import Any

from twisted.internet.epollreactor import EPollReactor
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock

from relay.cluster.links import transport as transport_module
from relay.cluster.links.frames import BULK, URGENT
from relay.cluster.links.handshake import HELLO_BYTES_MAX
from relay.cluster.links.link import Deframer
from relay.cluster.links.transport import LinkOptions, TcpTransport
from relay.test.support.fixtures.links import accept_any_hello, framed, handshake_side, hello_factory
from relay.test.support.fixtures.reactor import ReactorTestCase
from relay.test.support.polling import until_twisted


class Acceptor(Protocol):
    """A peer that completes the handshake, and then stops reading from its first link."""

    def __init__(self, links: list[Acceptor]) -> None:
        self.links = links
        self.handshake = handshake_side(b"s", hello_factory(2), accept_any_hello)
        self.deframer = Deframer(HELLO_BYTES_MAX)

    def connectionMade(self) -> None:
        self.links.append(self)

    def dataReceived(self, data: bytes) -> None:
        transport: Any = self.transport
        if self.handshake.done:
            return
        for frame in self.deframer.add(data):
            transport.write(framed(self.handshake.receive(frame) or b"?"))
        if self.handshake.done and self.links[0] is self:
            transport.pauseProducing()


class UvLinkClosureTests(ReactorTestCase):
    """Runs on relay's reactor."""

    def setUp(self) -> None:
        super().setUp()
        self.poll_clock = Clock()

    async def start_with_paused_link(self) -> tuple[TcpTransport, list[Acceptor]]:
        """Start a node whose only link is paused, because the peer does not read."""
        links: list[Acceptor] = []
        port = self.reactor.listenTCP(0, Factory.forProtocol(lambda: Acceptor(links)), interface="127.0.0.1")
        node = TcpTransport(
            self.reactor,
            b"s",
            hello_factory(1),
            accept_any_hello,
            lambda _: None,
            lambda *_: None,
            lambda: 0.0,
            token_bytes,
            LinkOptions(),
        )
        self.addCleanup(node.stop)
        node.add(2, f"tcp:127.0.0.1:{port.getHost().port}")
        node._poller.clock = self.poll_clock
        node.start()
        dialer = node.dialers[2]
        await until_twisted(self.reactor, lambda: dialer.link is not None and dialer.link.is_up)
        first = dialer.link
        assert first is not None
        while not first.paused:
            while not first.paused:
                node.send(2, BULK, bytes(65536))
            await self.later(0.02)
        return node, links

    def test_stray_byte_ends_only_its_link(self):
        async def body() -> None:
            node, links = await self.start_with_paused_link()
            first = node.dialers[2].link
            assert first is not None
            wire: Any = links[0].transport
            wire.write(b"!")
            await until_twisted(self.reactor, lambda: node.dialers[2].link is not first)
            await until_twisted(self.reactor, lambda: node.send(2, URGENT, b"frame"))
            self.assertEqual((first.disconnected, node.dialers[2].established_count), (True, 2))

        self.drive(body)

    def test_link_that_cannot_flush_is_closed(self):
        async def body() -> None:
            node, _ = await self.start_with_paused_link()
            first = node.dialers[2].link
            assert first is not None and first.transport is not None
            first.ended = True
            first.transport.loseConnection()
            self.poll_clock.pump([transport_module.POLL_INTERVAL_S] * node.options.stalled_polls_max)
            await until_twisted(self.reactor, lambda: node.dialers[2].established_count == 2)
            self.assertTrue(first.disconnected)

        self.drive(body)


class EpollEnds(UvLinkClosureTests):
    """Runs the same tests on Twisted's reactor."""

    def setUp(self) -> None:
        super().setUp()
        self._close()
        self.reactor = EPollReactor()

    def _close(self) -> None:
        if not isinstance(self.reactor, EPollReactor):
            super()._close()
            self.reactor = EPollReactor()
            return
        for reader in self.reactor.removeAll():
            reader.connectionLost(None)
