"""Tests for shrinking the send buffer of one of Twisted's own transports."""

import socket

from twisted.internet.tcp import Connection
from twisted.internet.testing import AccumulatingProtocol, MemoryReactor
from twisted.trial.unittest import SynchronousTestCase

from relay.protocols.send_buffer import shrink_send_buffer


class ShrinkTests(SynchronousTestCase):
    def test_transport_can_still_read(self):
        near, far = socket.socketpair()
        self.addCleanup(near.close)
        self.addCleanup(far.close)
        transport = Connection(near, AccumulatingProtocol(), MemoryReactor())
        shrink_send_buffer(transport, 16_384)

        far.sendall(b"hello")
        self.assertIsNone(transport.doRead())
        self.assertEqual(transport.protocol.data, b"hello")
