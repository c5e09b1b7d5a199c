"""Tests that a UDP socket on a wildcard address replies from the address that the client wrote to."""

import select
import socket

from twisted.internet.testing import MemoryReactor
from twisted.trial.unittest import SynchronousTestCase

from relay.protocols.datagram.sockets import DatagramSocket, bound_socket
from relay.test.support.requirements import require

SECOND_ADDRESS = "127.0.0.2"
WAIT_S = 60


class ReplySourceTests(SynchronousTestCase):
    def setUp(self):
        require("procfs")  # The feature needs Linux.

    def assert_replies_from_second_address(self, listen_address, replies):
        received = []
        server = DatagramSocket(bound_socket(listen_address), MemoryReactor(), received.extend)
        server.start()
        self.addCleanup(server.close)
        destination = (SECOND_ADDRESS, server.local_address[1])

        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.settimeout(WAIT_S)
            client.bind(("127.0.0.1", 0))
            client.sendto(b"request", destination)
            select.select([server], [], [], WAIT_S)
            server.doRead()
            ((_, client_address),) = received

            server.send(replies, client_address)
            for reply in replies:
                self.assertEqual(client.recvfrom(100), (reply, destination))

    def test_single_datagram(self):
        self.assert_replies_from_second_address("udp:0.0.0.0:0", [b"one"])

    def test_datagrams_that_share_a_system_call(self):
        self.assert_replies_from_second_address("udp:0.0.0.0:0", [b"one", b"two"])

    def test_dual_stack_socket(self):
        require("ipv6")
        self.assert_replies_from_second_address("udp:[::]:0", [b"one"])
