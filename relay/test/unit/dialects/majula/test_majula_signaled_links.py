"""Tests for relay's connection to a Majula signaling server. ``test_majula_node`` sets up real links."""

from types import SimpleNamespace

from twisted.internet.testing import StringTransport
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.majula.signaled_links import _Connection


class ConnectionTests(SynchronousTestCase):
    def test_server_that_stops_reading_is_disconnected(self):
        connection = _Connection(SimpleNamespace(opened=lambda connection: None))
        transport = connection.transport = StringTransport()
        connection.onOpen()
        self.assertFalse(transport.disconnected)
        transport.producer.pauseProducing()
        self.assertTrue(transport.disconnected)
