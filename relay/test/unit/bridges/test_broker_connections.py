"""Tests for the RabbitMQ and NATS connections, with the server's side played in memory."""

from __future__ import annotations

from pika import frame, spec
from twisted.internet import ssl
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionDone
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.protocols.tls import TLSMemoryBIOFactory
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.brokers import rabbitmq
from relay.bridges.brokers.interfaces import ConnectionParams
from relay.bridges.brokers.nats_protocol import NatsProtocol, encode_headers
from relay.config.bridges import Bridge, Source


class Transport(StringTransport):
    def setTcpNoDelay(self, enabled):
        pass


def params(kind):
    return ConnectionParams(Clock(), Bridge(kind=kind, servers=("127.0.0.1:1",)), "r", "n1")


class RabbitMQTests(SynchronousTestCase):
    def test_largest_message_does_not_close_the_connection(self):
        """The broker would redeliver a message that closes the connection, and the source would never get past it."""
        connections = []

        async def connect(site, protocol):
            connections.append(protocol)
            protocol.makeConnection(Transport())

        self.patch(rabbitmq, "connect", connect)
        site = params("rabbitmq")
        reader = rabbitmq.Reader(site, Source(name="r", topic="t"))
        opened = Deferred.fromCoroutine(reader.open())
        (connection,) = connections
        for channel, method in (
            (0, spec.Connection.Start(server_properties={}, mechanisms="PLAIN")),
            (0, spec.Connection.Tune(10, 131_072, 0)),
            (0, spec.Connection.OpenOk()),
            (1, spec.Channel.OpenOk()),
            (1, spec.Basic.QosOk()),
        ):
            connection.dataReceived(frame.Method(channel, method).marshal())
        (tag,) = connection.channel.consumer_tags
        connection.dataReceived(frame.Method(1, spec.Basic.ConsumeOk(tag)).marshal())
        self.successResultOf(opened)

        connection.dataReceived(frame.Method(1, spec.Basic.Deliver(tag, 1, False, "", "t")).marshal())
        connection.dataReceived(frame.Header(1, 512 << 20, spec.BasicProperties()).marshal())
        self.assertFalse(connection.transport.disconnecting)


class NatsTests(SynchronousTestCase):
    def close(self):
        site = params("nats")
        transport = Transport()
        nats = NatsProtocol(site)
        factory = TLSMemoryBIOFactory(ssl.CertificateOptions(), True, Factory.forProtocol(lambda: nats), site.reactor)
        tls = factory.buildProtocol(None)
        tls.makeConnection(transport)
        nats.publish("t", bytes(100_000))  # without pending data, TLS aborts an unfinished handshake itself
        nats.close()
        self.assertFalse(transport.disconnected)
        return site.reactor, tls, transport

    def test_closed_tls_connection_is_not_aborted(self):
        """Twisted raises an exception if a closed TLS transport is aborted."""
        clock, tls, transport = self.close()
        tls.connectionLost(Failure(ConnectionDone()))
        clock.advance(1)
        self.assertFalse(transport.disconnected)

    def test_connection_that_stays_open_is_aborted(self):
        clock, _, transport = self.close()
        clock.advance(1)
        self.assertTrue(transport.disconnected)

    def test_value_from_a_message_cannot_add_a_header(self):
        head = encode_headers({"shop": "a\r\nNats-Rollup: all", "colour": "red"})
        self.assertEqual(head, b"NATS/1.0\r\ncolour: red\r\n\r\n")
