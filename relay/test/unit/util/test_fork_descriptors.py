"""Tests for the descriptors that a forked child releases, and for those that it keeps."""

import os
import socket
import stat

from twisted.trial.unittest import SynchronousTestCase

from relay.util import fork_descriptors
from relay.util.fork_descriptors import mark_descriptor, mark_listener, release_marked_descriptors


def kept_by_child(*sockets):
    """Return for each socket whether a forked child still has it."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            release_marked_descriptors()
            os.write(writer, bytes(stat.S_ISSOCK(os.fstat(sock.fileno()).st_mode) for sock in sockets))
        finally:
            os._exit(0)

    os.close(writer)
    os.waitpid(pid, 0)
    with open(reader, "rb") as report:
        return [bool(byte) for byte in report.read()]


class ReleaseTests(SynchronousTestCase):
    def setUp(self):
        self.patch(fork_descriptors, "_marks", {})
        self.listener = self.own(socket.create_server(("0.0.0.0", 0)))
        self.address = "127.0.0.1", self.listener.getsockname()[1]
        mark_listener(self.listener.fileno())

    def own(self, sock):
        self.addCleanup(sock.close)
        return sock

    def connect(self):
        client = self.own(socket.create_connection(self.address))
        accepted, _ = self.listener.accept()
        return client, self.own(accepted)

    def test_listener_goes_with_its_duplicates_and_connections(self):
        _, accepted = self.connect()
        self.assertEqual(kept_by_child(self.listener, self.own(self.listener.dup()), accepted), [False] * 3)

    def test_parent_is_undisturbed(self):
        client, accepted = self.connect()
        kept_by_child()
        accepted.sendall(b"!")
        self.assertEqual(client.recv(1), b"!")
        self.connect()

    def test_applications_sockets_stay(self):
        client, _ = self.connect()
        server = self.own(socket.create_server(("127.0.0.1", 0)))
        self.assertEqual(kept_by_child(client, server), [True, True])

    def test_only_the_marked_end_of_a_pair_goes(self):
        marked, other = map(self.own, socket.socketpair())
        mark_descriptor(marked.fileno())
        self.assertEqual(kept_by_child(marked, other), [False, True])

    def test_mark_lapses_when_its_number_is_reused(self):
        server = self.own(socket.create_server(("127.0.0.1", 0)))
        os.dup2(server.fileno(), self.listener.fileno())
        self.assertEqual(kept_by_child(self.listener, server), [True, True])

    def test_default_timeout_leaves_the_applications_socket_blocking(self):
        client, _ = self.connect()
        self.addCleanup(socket.setdefaulttimeout, socket.getdefaulttimeout())
        socket.setdefaulttimeout(60)
        kept_by_child()
        self.assertTrue(os.get_blocking(client.fileno()))

    def test_child_that_cannot_list_its_descriptors(self):
        self.patch(fork_descriptors, "_DESCRIPTORS_DIRECTORY", self.mktemp())
        self.patch(fork_descriptors, "_BLIND_SCAN_MAX", self.listener.fileno() + 1)
        self.assertEqual(kept_by_child(self.listener), [False])
