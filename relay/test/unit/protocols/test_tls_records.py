"""Tests that ``TlsProtocol`` behaves like Twisted's TLS protocol on an established connection."""

from __future__ import annotations

import contextlib
import gc
import weakref
from unittest import mock

from OpenSSL import SSL
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import NonStreamingProducer
from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol
from zope.interface import providedBy

from relay.protocols import tls_records
from relay.protocols.tls import TlsContexts
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.listener import CLIENT
from relay.test.support.fixtures.tls import TlsCase, TlsClient


class Recorder(Protocol):
    data = b""
    reason = None

    def dataReceived(self, data):
        self.data += data

    def connectionLost(self, reason):
        self.reason = reason


class RecordCases:
    """The same cases run against both classes, with TLS 1.2 and 1.3."""

    def connections(self):
        self.clock = Clock()
        for version in (SSL.TLS1_2_VERSION, SSL.TLS1_3_VERSION):
            factory = TLSMemoryBIOFactory(TlsContexts(self.options(), Clock()), False, Factory(), self.clock)
            application = Recorder()
            transport = WireTransport(CLIENT)
            transport.protocol = self.protocol(factory, application)
            transport.protocol.makeConnection(transport)
            client = TlsClient(transport, version=version)
            client.pump()
            yield client, application, transport

    def records(self, client, *payloads):
        for payload in payloads:
            client.tls.sendall(payload)
        return client.tls.bio_read(1 << 20)

    def received(self, client, transport):
        client.tls.bio_write(transport.take())
        with contextlib.suppress(SSL.WantReadError):
            while True:
                client.received += client.tls.recv(65_536)
        return client.received

    def test_records_split_anywhere(self):
        payloads = (b"a", b"b" * 16_384, b"c" * 40_000, b"d")
        for step in (0, 5, 16_400):
            for client, application, transport in self.connections():
                transport.feed(self.records(client, *payloads), step)
                self.assertEqual(application.data, b"".join(payloads))

    def test_writes_of_any_size(self):
        payloads = [bytes([size % 251]) * size for size in (1, 0, 16_383, 16_384, 16_385, 100_000)]
        for client, application, transport in self.connections():
            for payload in payloads:
                application.transport.write(payload)
            self.assertEqual(self.received(client, transport), b"".join(payloads))

    def test_pause_in_the_middle_of_a_record(self):
        """Shrinking the buffers loses nothing, wherever the input has stopped."""
        payload = bytes(range(251)) * 100
        for client, application, transport in self.connections():
            records = self.records(client, payload)
            for at in range(0, len(records), 5000):
                transport.feed(records[at : at + 5000])
                application.transport.write(payload[at : at + 5000])
                self.clock.advance(tls_records.SHRINK_AFTER_S)
            self.assertEqual((application.data, self.received(client, transport)), (payload, payload))

    def test_data_on_both_sides_of_the_handshake(self):
        """Data that the server writes before the handshake, or that arrives with its last message, is delivered."""
        for request in (b"", b"early", bytes(40_000)):
            factory = TLSMemoryBIOFactory(TlsContexts(self.options(), Clock()), False, Factory(), Clock())
            application = Recorder()
            transport = WireTransport(CLIENT)
            transport.protocol = self.protocol(factory, application)
            transport.protocol.makeConnection(transport)
            application.transport.write(b"greeting")

            client = TlsClient(transport, version=SSL.TLS1_3_VERSION)
            self.assertRaises(SSL.WantReadError, client.tls.do_handshake)
            transport.feed(self.records(client))
            client.tls.bio_write(transport.take())
            client.tls.do_handshake()
            transport.feed(self.records(client, request))
            self.assertEqual((application.data, self.received(client, transport)), (request, b"greeting"))

    def test_closing_leaves_no_timer(self):
        for _, application, transport in self.connections():
            application.transport.write(bytes(10_000))
            transport.lose()
            self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_wrapper_has_the_interfaces_of_its_transport(self):
        for _, application, transport in self.connections():
            self.assertLessEqual(set(providedBy(transport)), set(providedBy(application.transport).flattened()))

    def test_data_before_close_notify_is_delivered(self):
        for client, application, transport in self.connections():
            client.tls.sendall(b"last words")
            client.tls.shutdown()
            transport.feed(self.records(client))
            self.assertEqual(application.data, b"last words")
            self.assertTrue(transport.ended)
            client.tls.bio_write(transport.take())
            self.assertRaises(SSL.ZeroReturnError, client.tls.recv, 1)

    def test_damaged_record_closes_with_its_cause(self):
        for client, application, transport in self.connections():
            good = self.records(client, b"good")
            bad = bytearray(self.records(client, b"bad"))
            bad[-1] ^= 1
            transport.feed(good + bytes(bad) + self.records(client, b"later"))
            self.assertEqual(application.data, b"good")
            self.assertTrue(transport.ended)
            transport.lose()
            self.assertIn("bad record mac", application.reason.getErrorMessage())

    def test_nothing_is_written_after_closing(self):
        for client, application, transport in self.connections():
            application.transport.write(b"bye")
            application.transport.loseConnection()
            application.transport.write(b"too late")
            client.tls.bio_write(transport.take())
            self.assertEqual(client.tls.recv(100), b"bye")
            self.assertRaises(SSL.ZeroReturnError, client.tls.recv, 100)

    def test_input_after_closing_does_not_allow_writes_again(self):
        for client, application, transport in self.connections():
            application.transport.loseConnection()
            transport.take()
            transport.feed(self.records(client, b"crossed"))
            application.transport.write(b"too late")
            self.assertEqual(transport.take(), b"")

    def test_nothing_is_delivered_after_aborting(self):
        for client, application, _ in self.connections():
            application.transport.abortConnection()
            for _ in range(2):
                application.transport.dataReceived(self.records(client, b"too late"))
            self.assertEqual(application.data, b"")


class TwistedTests(RecordCases, TlsCase):
    protocol = TLSMemoryBIOProtocol


class ListenerTests(RecordCases, TlsCase):
    protocol = tls_records.TlsProtocol

    def test_lost_connection_releases_its_producer(self):
        for _, application, transport in self.connections():
            producer = NonStreamingProducer(application.transport)
            application.transport.registerProducer(producer, True)
            producer_ref = weakref.ref(producer)
            del producer

            transport.unregisterProducer()  # A real transport does this when it closes.
            transport.protocol.connectionLost(connectionDone)
            self.assertIsNone(producer_ref())

    def test_twisted_sends_what_openssl_did_not_accept(self):
        payload = bytes(range(251)) * 100
        for client, application, transport in self.connections():
            whole = application.transport._records
            partial = mock.Mock(encrypt=lambda data, whole=whole: whole.encrypt(data[:512]))
            with mock.patch.object(application.transport, "_records", partial):
                application.transport.write(payload)
            transport.feed(self.records(client, b"more"))
            application.transport.write(b"end")
            self.assertEqual(self.received(client, transport), payload + b"end")
            self.assertFalse(transport.ended)

    def test_grown_buffers_are_released(self):
        """A buffer that has never been written to has no memory, so its data pointer is null."""

        def allocated(application):
            tls = application.transport.getHandle()
            pointer = SSL._ffi.new("char **")
            buffers = tls._into_ssl, tls._from_ssl
            return [SSL._lib.BIO_get_mem_data(buffer, pointer) == 0 and bool(pointer[0]) for buffer in buffers]

        for client, application, transport in self.connections():
            self.assertEqual(allocated(application), [False, False])
            transport.feed(self.records(client, bytes(10_000)))
            self.assertEqual(allocated(application), [True, False])
            self.clock.advance(tls_records.SHRINK_AFTER_S)
            self.assertEqual(allocated(application), [False, False])

    def test_closed_connection_is_freed_without_the_collector(self):
        """However a connection ends, it leaves no reference cycle. Thousands would make a long collection."""

        def close_notify(client, transport):
            client.tls.shutdown()
            transport.feed(self.records(client))

        endings = {
            "close_notify": close_notify,
            "lost": lambda client, transport: None,
            "damaged": lambda client, transport: transport.feed(self.records(client, b"data")[:-4] + bytes(4)),
            "closed": lambda client, transport: transport.protocol.loseConnection(),
            "aborted": lambda client, transport: transport.protocol.abortConnection(),
        }

        gc.disable()
        self.addCleanup(gc.enable)
        for name, end in endings.items():
            for client, application, transport in self.connections():
                wrapper = weakref.ref(transport.protocol)
                end(client, transport)
                transport.lose()
                transport.protocol = application.transport = None
                self.assertIsNone(wrapper(), name)
