"""Tests for TLS clients and cluster links that connect while the reactor has no time for direct reads."""

from functools import partial

from twisted.internet.defer import Deferred
from twisted.internet.protocol import ClientFactory, Factory
from twisted.internet.ssl import CertificateOptions
from twisted.protocols.tls import TLSMemoryBIOFactory

from relay.cluster.links.handshake import NONCE_BYTES, VERSION, Handshake, Hello
from relay.cluster.links.link import IncomingLink, OutgoingLink
from relay.config import Tls
from relay.reactor import iteration
from relay.test.support.fixtures.listener import ListenerHarness, binary_stream, publication
from relay.test.support.fixtures.reactor import ReactorTestCase, Recorders
from relay.test.support.servers.certificates import private_certificate


def ignore(*args):
    """Stand in for a callback that the test does not need."""


class PostponedTlsTests(ReactorTestCase):
    def setUp(self):
        super().setUp()
        self.postponed = Deferred()
        self.patch(iteration, "DIRECT_READS_S", -1.0)
        self.patch(iteration.LoopIteration, "postpone_setup", lambda turn, start: self.postponed.callback(start))

        self.received = Deferred()
        self.listener = ListenerHarness(
            tls=Tls(certificate="unused", key="unused"),
            on_receive=lambda connection, message: self.received.callback(message),
        )
        self.context = self.listener.listener_context
        self.context.tls = TLSMemoryBIOFactory(
            private_certificate().options(), isClient=False, wrappedFactory=self.listener.factory, clock=self.reactor
        )

    async def connect(self):
        """Return a client whose handshake has been postponed, and the function that starts it."""
        port = self.reactor.listenTCP(0, self.listener.factory, interface="127.0.0.1")
        clients = Recorders()
        self.reactor.connectSSL("127.0.0.1", port.getHost().port, clients, CertificateOptions())
        return await clients.next(), await self.postponed

    def test_wait_does_not_count_against_the_handshake_timeout(self):
        async def body():
            client, start = await self.connect()
            self.listener.pass_time(self.context.timing.handshake_timeout_s - 1)
            start()
            self.listener.pass_time(2)
            client.wire.write(binary_stream(publication("room")))
            self.assertEqual((await self.received).name, "room")

        self.drive(body)

    def test_connection_that_timed_out_is_not_started(self):
        async def body():
            client, start = await self.connect()
            self.listener.pass_time(self.context.timing.handshake_timeout_s)
            await client.ended()
            await self.turns()
            start()
            self.assertEqual((self.context.open, len(self.listener.wheel)), (0, 0))

        self.drive(body)


class LinkPriorityTests(ReactorTestCase):
    def handshake(self, node, dialled=0):
        def build_hello(to):
            return Hello(
                VERSION, "test", node, incarnation=b"", boot=0, to=to, address="", founders=(), nonce=bytes(NONCE_BYTES)
            )

        return Handshake(secret=b"", ephemeral=b"", make=build_hello, check=ignore, dialled=dialled)

    def test_established_link_bypasses_the_read_queue(self):
        established = Deferred()
        incoming = partial(
            IncomingLink,
            self.handshake(node=1),
            frame_bytes_max=1024,
            on_up=lambda link, hello: established.callback(link),
            received=ignore,
            on_lost=ignore,
        )
        outgoing = partial(
            OutgoingLink, self.handshake(node=2, dialled=1), lane_bytes_max=(), on_up=ignore, on_lost=ignore
        )

        async def body():
            port = self.reactor.listenTCP(0, Factory.forProtocol(incoming), interface="127.0.0.1")
            self.reactor.connectTCP("127.0.0.1", port.getHost().port, ClientFactory.forProtocol(outgoing))
            link = await established
            self.assertFalse(link.transport.takes_turns)

        self.drive(body)
