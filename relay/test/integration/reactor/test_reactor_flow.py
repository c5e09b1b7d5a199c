"""Tests for backpressure and TLS on the uvloop reactor's streams."""

from __future__ import annotations

from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import ISSLTransport
from twisted.internet.ssl import CertificateOptions
from zope.interface.verify import verifyObject

from relay.test.support.fixtures.reactor import Paused, ReactorTestCase, Recorder, Recorders
from relay.test.support.servers.certificates import private_certificate


class Producer(Recorder):
    """A protocol that is its own producer; ``left`` chunks are still to be written."""

    CHUNK = b"0123456789abcdef" * 4096

    def __init__(self, chunks: int = 100) -> None:
        super().__init__()
        self.left = chunks
        self._paused = False

    def produce(self) -> None:
        while self.left and not self._paused:
            self.left -= 1
            self.wire.write(self.CHUNK)
        if not self.left:
            self.wire.unregisterProducer()
            self.wire.loseConnection()

    def pauseProducing(self) -> None:
        self.events.append("paused")
        self._paused = True

    def resumeProducing(self) -> None:
        self.events.append("resumed")
        self._paused = False
        self.produce()

    def stopProducing(self) -> None:
        self.events.append("stopped")


class Puller(Producer):
    """A pull producer, which writes one chunk each time that it is resumed."""

    def resumeProducing(self) -> None:
        if self.left:
            self.left -= 1
            self.wire.write(self.CHUNK)
        else:
            self.wire.unregisterProducer()
            self.wire.loseConnection()


class ProducerTests(ReactorTestCase):
    def test_push_producer_is_paused_and_resumed(self) -> None:
        async def body() -> None:
            server, client = await self.pair(Paused, Producer)
            assert isinstance(client, Producer)
            client.wire.registerProducer(client, True)
            client.produce()
            self.assertEqual(client.events[-1], "paused")
            self.assertGreater(client.left, 0)
            await self.turns()
            self.assertEqual(client.events[-1], "paused")
            server.wire.resumeProducing()
            await server.ended()
            self.assertEqual(server.data, Producer.CHUNK * 100)
            self.assertIn("resumed", client.events)

        self.drive(body)

    def test_pull_producer_is_asked_for_more(self) -> None:
        async def body() -> None:
            server, client = await self.pair(Recorder, Puller)
            client.wire.registerProducer(client, False)
            client.wire.loseConnection()
            await server.ended()
            self.assertEqual(server.data, Producer.CHUNK * 100)

        self.drive(body)

    def test_producer_is_stopped_on_connection_loss(self) -> None:
        """It is stopped before the protocol is notified. A producer that registers later is stopped at once."""

        async def body() -> None:
            server, client = await self.pair(Recorder, Producer)
            client.wire.registerProducer(client, True)
            self.assertRaises(RuntimeError, client.wire.registerProducer, client, True)
            server.wire.loseConnection()
            await client.ended()
            self.assertEqual(client.events, ["made", "stopped", "lost"])
            client.wire.registerProducer(client, True)
            self.assertEqual(client.events[-1], "stopped")

        self.drive(body)

    def test_error_in_resume_closes_connection(self) -> None:
        class Fails(Puller):
            def resumeProducing(self) -> None:
                if self.left < 100:
                    raise ZeroDivisionError("mine")
                super().resumeProducing()

        async def body() -> None:
            _, client = await self.pair(Recorder, Fails)
            client.wire.registerProducer(client, False)
            self.assertIs(await client.ended(), ZeroDivisionError)

        self.drive(body)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)


class TlsTests(ReactorTestCase):
    def test_ssl_carries_data_and_closes_cleanly(self) -> None:
        certificate = private_certificate()

        async def body() -> None:
            servers = Recorders()
            clients = Recorders(lambda: Producer(20))
            port = self.reactor.listenSSL(0, servers, certificate.options(), interface="127.0.0.1")
            self.reactor.connectSSL("127.0.0.1", port.getHost().port, clients, CertificateOptions())
            client = await clients.next()
            server = await servers.next()
            assert isinstance(client, Producer)
            server.wire.write(b"hello")
            await client.received(5)
            client.wire.registerProducer(client, True)
            client.produce()
            self.assertIs(await server.ended(), ConnectionDone)
            self.assertEqual(server.data, Producer.CHUNK * 20)

        self.drive(body)

    def test_start_tls_encrypts_connection(self) -> None:
        certificate = private_certificate()

        async def body() -> None:
            server, client = await self.pair()
            client.wire.write(b"STARTTLS")
            await server.received(8)
            beneath = server.wire.uv
            server.wire.startTLS(certificate.options())
            client.wire.startTLS(CertificateOptions())
            for end in (server, client):
                self.assertTrue(ISSLTransport.providedBy(end.wire))
                verifyObject(ISSLTransport, end.wire)
                self.assertTrue(end.wire.TLS)
            server.wire.write(b"secret")
            client.wire.writeSequence([b"also", b"secret"])
            self.assertEqual(await client.received(6), b"secret")
            self.assertEqual(await server.received(18), b"STARTTLSalsosecret")
            self.assertIs(server.wire.uv, beneath)
            self.assertIsNotNone(client.wire.getPeerCertificate())
            client.wire.loseConnection()
            self.assertIs(await server.ended(), ConnectionDone)

        self.drive(body)
