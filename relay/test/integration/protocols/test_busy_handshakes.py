"""Tests for TLS clients and cluster links that connect while the reactor has no time for direct reads."""

import contextlib
import socket
import ssl
from functools import partial

from twisted.internet.defer import Deferred
from twisted.internet.protocol import ClientFactory, Factory
from twisted.internet.ssl import CertificateOptions
from twisted.protocols.tls import TLSMemoryBIOFactory

from relay.cluster.links.handshake import NONCE_BYTES, Handshake, Hello
from relay.cluster.links.link import IncomingLink, OutgoingLink
from relay.config import Tls
from relay.interfaces.link_version import LINK_VERSION
from relay.reactor import iteration, read_queue
from relay.test.support.fixtures.listener import ListenerHarness, binary_stream, publication
from relay.test.support.fixtures.reactor import ReactorTestCase, Recorders
from relay.test.support.polling import until_twisted
from relay.test.support.requirements import require
from relay.test.support.servers.certificates import private_certificate


def ignore(*args):
    """Stand in for a callback that the test does not need."""


class BusyTlsTestCase(ReactorTestCase):
    def setUp(self):
        super().setUp()
        self.patch(iteration, "DIRECT_READS_S", -1.0)

        self.received = Deferred()
        self.listener = ListenerHarness(
            tls=Tls(certificate="unused", key="unused"),
            on_receive=lambda connection, message: self.received.callback(message),
        )
        self.context = self.listener.listener_context
        self.context.tls = TLSMemoryBIOFactory(
            private_certificate().options(), isClient=False, wrappedFactory=self.listener.factory, clock=self.reactor
        )


class PostponedTlsTests(BusyTlsTestCase):
    def setUp(self):
        super().setUp()
        self.postponed = Deferred()
        self.patch(iteration.LoopIteration, "postpone_setup", lambda turn, start: self.postponed.callback(start))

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


class LaterStepTests(BusyTlsTestCase):
    """The client is a plain socket, so that the test decides what each read of the server contains."""

    def setUp(self):
        super().setUp()
        self.steps = []
        self.patch(iteration.LoopIteration, "continue_setup", lambda turn, step: self.steps.append(step))

    def connect(self, version):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.maximum_version = version
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.client = context.wrap_bio(self.incoming, self.outgoing)

        port = self.reactor.listenTCP(0, self.listener.factory, interface="127.0.0.1")
        self.socket = self.enterContext(socket.create_connection(("127.0.0.1", port.getHost().port)))
        self.socket.setblocking(False)

    def advance_client(self):
        """Process what the server has sent, and return whether the client's handshake is complete."""
        with contextlib.suppress(BlockingIOError):
            self.incoming.write(self.socket.recv(65_536))
        with contextlib.suppress(ssl.SSLWantReadError):
            self.client.do_handshake()
            return True
        return False

    async def exchange_until(self, condition):
        """Continue the client's handshake until ``condition(is_complete)``. What it would send then is held back."""

        def exchange():
            if condition(self.advance_client()):
                return True
            self.socket.sendall(self.outgoing.read())
            return False

        await until_twisted(self.reactor, exchange)

    async def send_key_exchange(self):
        self.connect(ssl.TLSVersion.TLSv1_2)
        await self.exchange_until(lambda is_complete: self.steps)

    def send_request(self):
        self.client.write(binary_stream(publication("room")))
        self.socket.sendall(self.outgoing.read())

    def test_key_exchange_after_the_hello_waits_for_its_turn(self):
        async def body():
            await self.send_key_exchange()
            await self.turns()
            self.assertFalse(self.advance_client())

            self.steps.pop()()
            await self.exchange_until(bool)
            self.send_request()
            self.assertEqual(((await self.received).name, self.steps), ("room", []))

        self.drive(body)

    def test_key_exchange_is_skipped_for_a_client_that_has_left(self):
        require("procfs")  # Only Linux reports that a peer has closed its side.

        async def body():
            await self.send_key_exchange()
            self.socket.shutdown(socket.SHUT_WR)
            await self.turns()
            self.steps.pop()()
            await until_twisted(self.reactor, lambda: not self.context.open)
            self.assertRaises(ConnectionResetError, self.socket.recv, 1)

        self.drive(body)

    async def connect_behind_open_handshake(self):
        """Return a second client, which connects while the only handshake that may be open is waiting."""
        self.patch(read_queue, "OPEN_SETUPS_MAX", 1)
        await self.send_key_exchange()
        clients = Recorders()
        self.reactor.connectSSL(*self.socket.getpeername(), clients, CertificateOptions())
        second = await clients.next()
        second.wire.write(binary_stream(publication("second")))
        return second

    async def finish_steps_until_received(self):
        def finish_steps():
            while self.steps:
                self.steps.pop()()
            return self.received.called

        await until_twisted(self.reactor, finish_steps)

    def test_new_handshake_waits_for_the_open_ones(self):
        self.patch(iteration, "OPEN_SETUP_S", 60)

        async def body():
            second = await self.connect_behind_open_handshake()
            await self.turns(20)
            self.assertIsNone(second.wire.getHandle().get_cipher_name())
            self.assertEqual((len(self.steps), self.reactor.turn.read_queue.size), (1, 0))
            await self.finish_steps_until_received()

        self.drive(body)

    def test_silent_client_does_not_block_handshakes(self):
        self.patch(iteration, "OPEN_SETUP_S", 0.05)

        async def body():
            await self.connect_behind_open_handshake()
            del self.steps[0]
            await self.finish_steps_until_received()
            self.assertEqual(self.context.open, 2)

        self.drive(body)

    def test_request_of_a_client_that_closes_after_its_handshake_is_handled(self):
        async def body():
            self.patch(iteration.LoopIteration, "continue_setup", iteration.LoopIteration.postpone_setup)
            self.connect(ssl.TLSVersion.TLSv1_3)
            await self.exchange_until(bool)
            self.send_request()
            self.socket.shutdown(socket.SHUT_WR)
            self.assertEqual((await self.received).name, "room")

        self.drive(body)


class BackedUpLoginTests(BusyTlsTestCase):
    def setUp(self):
        super().setUp()
        self.context.are_logins_backed_up = lambda: True

    async def connect_two_clients(self):
        """Return a function that counts the handshakes that the server has answered."""
        port = self.reactor.listenTCP(0, self.listener.factory, interface="127.0.0.1")
        recorders = Recorders()
        for _ in range(2):
            self.reactor.connectSSL("127.0.0.1", port.getHost().port, recorders, CertificateOptions())
        clients = [await recorders.next() for _ in range(2)]
        return lambda: sum(client.wire.getHandle().get_cipher_name() is not None for client in clients)

    def test_second_handshake_waits_and_counts_as_delayed(self):
        self.patch(iteration, "SETUP_PAUSE_S", 60)

        async def body():
            count_answered = await self.connect_two_clients()
            await until_twisted(self.reactor, count_answered)
            await self.turns(20)
            self.assertEqual(count_answered(), 1)
            self.assertGreater(self.reactor.turn.read_queue.delay_s(), 0)

        self.drive(body)

    def test_handshakes_go_on_even_if_the_backlog_lasts(self):
        async def body():
            count_answered = await self.connect_two_clients()
            await until_twisted(self.reactor, lambda: count_answered() == 2)

        self.drive(body)

    def test_no_handshake_waits_without_a_backlog(self):
        self.patch(iteration, "SETUP_PAUSE_S", 3600)
        self.context.are_logins_backed_up = lambda: False

        async def body():
            count_answered = await self.connect_two_clients()
            await until_twisted(self.reactor, lambda: count_answered() == 2)

        self.drive(body)


class LinkPriorityTests(ReactorTestCase):
    def handshake(self, node, dialled=0):
        def build_hello(to):
            return Hello(
                LINK_VERSION,
                "test",
                node,
                incarnation=b"",
                boot=0,
                to=to,
                address="",
                founders=(),
                nonce=bytes(NONCE_BYTES),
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
