"""Tests of the limits of the reactor for Windows. It runs on any system."""

import select
import socket

from twisted.internet.protocol import ClientFactory, Factory, Protocol
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.node.process.windows_reactor import WindowsReactor
from relay.test.support.polling import wait_until

SOCKETS_MAX = 16
ACCEPTING_SOCKETS_MAX = 14


class Greeter(Protocol):
    def connectionMade(self):
        self.transport.write(b"hello")


class OutcomeRecorder(ClientFactory):
    def __init__(self):
        self.outcomes = []

    def buildProtocol(self, address):
        self.outcomes.append("connected")
        return Protocol()

    def clientConnectionFailed(self, connector, reason):  # noqa: N802 - Twisted's name
        self.outcomes.append(reason.getErrorMessage())


class WindowsReactorTests(SynchronousTestCase):
    def setUp(self):
        self.reactor = WindowsReactor(SOCKETS_MAX)
        self.addCleanup(self.reactor._asyncioEventloop.close)
        self.addCleanup(self.reactor.waker.connectionLost, None)
        self.addCleanup(self.reactor.disconnectAll)
        self.port = self.reactor.listenTCP(0, Factory.forProtocol(Greeter), interface="127.0.0.1").getHost().port

    def run_until(self, condition):
        wait_until(lambda: self.reactor.iterate(0) or condition())

    def connect(self):
        """Return a new connection, and the server's greeting or else b""."""
        client = socket.create_connection(("127.0.0.1", self.port))
        self.addCleanup(client.close)
        self.run_until(lambda: select.select([client], [], [], 0)[0])
        return client, client.recv(100)

    def fill(self):
        """Connect until the port refuses, and return the connections that it has accepted."""
        attempts = [self.connect() for _ in range(SOCKETS_MAX)]
        return [client for client, greeting in attempts if greeting]

    def test_port_leaves_room_for_outgoing_connections(self):
        self.fill()
        self.assertEqual(len(self.reactor._selector.get_map()), ACCEPTING_SOCKETS_MAX)

    def test_refusals_are_logged_once(self):
        with capturedLogs() as events:
            self.fill()
        self.assertEqual(sum("connections are refused" in formatEvent(event) for event in events), 1)

    def test_port_accepts_again_once_a_client_has_left(self):
        self.fill()[0].close()
        wait_until(lambda: self.connect()[1] == b"hello")

    def test_outgoing_connection_fails_at_the_maximum(self):
        self.fill()
        server = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(server.close)
        factory = OutcomeRecorder()
        for count in (1, 2, 3):
            self.reactor.connectTCP(*server.getsockname(), factory)
            self.run_until(lambda count=count: len(factory.outcomes) == count)

        self.assertEqual(factory.outcomes[:2], ["connected", "connected"])
        self.assertIn("at most 16 sockets", factory.outcomes[2])
