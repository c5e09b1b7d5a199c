"""Tests for which answers to a starting node's handshake count as a node of an incompatible release."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor

from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links import handshake
from relay.cluster.links.handshake import HELLO_BYTES_MAX, REFUSED_VERSION, LinkRefused, refusal_frame
from relay.cluster.links.link import Deframer
from relay.config.mesh import Mesh
from relay.node.cluster import version_check
from relay.test.support.fixtures.links import framed, handshake_side, hello_factory
from relay.test.support.polling import TIMEOUT_S

SECRET = "the secret of the tests"


class VersionCheckTests(SynchronousTestCase):
    def setUp(self):
        self.server = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        self.server.settimeout(TIMEOUT_S)
        self.address = f"127.0.0.1:{self.server.getsockname()[1]}"

    def find(self):
        return version_check.find_incompatible_peers(Mesh(secret=SECRET, find=(self.address,)), None)

    def find_with_acceptor(self, secret, change_refusal=lambda error: error):
        self.patch(version_check, "ANSWER_S", TIMEOUT_S)
        with ThreadPoolExecutor(1) as pool:
            accepting = pool.submit(self.accept, secret, change_refusal)
            found = self.find()
            accepting.result()
        return found

    def accept(self, secret, change_refusal):
        acceptor = handshake_side(secret, hello_factory(2))
        deframer = Deframer(HELLO_BYTES_MAX)
        connection, _ = self.server.accept()
        with connection:
            while data := connection.recv(HELLO_BYTES_MAX):
                for frame in deframer.add(data):
                    try:
                        reply = acceptor.receive(frame)
                    except LinkRefused as error:
                        reply = refusal_frame(change_refusal(error))
                    connection.sendall(framed(reply))
                    if acceptor.done:
                        return

    def test_node_of_this_release_is_compatible(self):
        self.assertEqual(self.find_with_acceptor(SECRET.encode()), [])

    def test_later_release_that_proves_its_refusal_counts(self):
        self.patch(handshake, "is_compatible", lambda version, least: False)
        self.assertEqual(self.find_with_acceptor(SECRET.encode()), [f"tcp:{self.address}"])

    def test_refusal_without_the_secret_does_not_count(self):
        refusal = LinkRefused(REFUSED_VERSION, "another version", proof=os.urandom(32))
        self.assertEqual(self.find_with_acceptor(b"another secret", lambda error: refusal), [])

    def test_silent_address_does_not_count(self):
        self.patch(version_check, "ANSWER_S", 0.1)
        self.assertEqual(self.find(), [])
