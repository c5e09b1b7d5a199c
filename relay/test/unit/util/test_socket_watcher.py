"""Tests of watching sockets on an event loop that lacks ``add_reader``, as the default loop of Windows does."""

import asyncio
import socket
import threading

from twisted.trial.unittest import SynchronousTestCase

from relay.util import socket_watcher
from relay.util.socket_watcher import SocketWatch

TIMEOUT_S = 60


class LoopWithoutReaders(asyncio.SelectorEventLoop):
    def add_reader(self, *arguments):
        raise NotImplementedError


class SocketWatchTests(SynchronousTestCase):
    def setUp(self):
        self.patch(socket_watcher, "WAIT_S_MAX", 10 * TIMEOUT_S)  # A missed wake-up must not go unnoticed.
        self.runner = asyncio.Runner(loop_factory=LoopWithoutReaders)
        self.addCleanup(self.runner.close)
        self.loop = self.runner.get_loop()
        self.errors = []
        self.loop.set_exception_handler(lambda loop, context: self.errors.append(context["exception"]))
        self.received = asyncio.Queue()

    def watch_new_socket(self, on_data=None):
        """Return the watch, and the socket that sends to the watched one."""
        reader, writer = socket.socketpair(type=socket.SOCK_DGRAM)
        self.addCleanup(reader.close)
        self.addCleanup(writer.close)
        reader.setblocking(False)
        on_data = on_data or self.received.put_nowait
        return SocketWatch(self.loop, reader.fileno(), lambda: on_data(reader.recv(100))), writer

    def receive(self):
        return self.runner.run(asyncio.wait_for(self.received.get(), TIMEOUT_S))

    def test_each_datagram_is_reported_once(self):
        _, writer = self.watch_new_socket()
        for datagram in (b"one", b"two", b"three"):
            writer.send(datagram)
            self.assertEqual(self.receive(), datagram)
        self.assertEqual(self.errors, [])

    def test_socket_is_added_while_the_thread_waits(self):
        _, first = self.watch_new_socket()
        first.send(b"one")
        self.receive()

        _, second = self.watch_new_socket()
        second.send(b"two")
        self.assertEqual(self.receive(), b"two")

    def test_cancelled_watch_reports_nothing(self):
        watch, first = self.watch_new_socket()
        _, second = self.watch_new_socket()
        first.send(b"one")
        watch.cancel()
        second.send(b"two")
        self.assertEqual(self.receive(), b"two")
        self.assertTrue(self.received.empty())

    def test_failing_callback_does_not_stop_the_others(self):
        _, first = self.watch_new_socket(int)
        _, second = self.watch_new_socket()
        first.send(b"not a number")
        second.send(b"two")
        self.assertEqual(self.receive(), b"two")
        self.assertEqual([type(error) for error in self.errors], [ValueError])

    def test_sockets_beyond_the_limit_of_select_get_another_thread(self):
        self.patch(socket_watcher, "SELECT_SOCKETS_MAX", 3)
        threads_before = set(threading.enumerate())
        for _, writer in [self.watch_new_socket() for _ in range(3)]:
            writer.send(b"data")
            self.assertEqual(self.receive(), b"data")
        self.assertEqual(len(set(threading.enumerate()) - threads_before), 2)

    def test_thread_ends_with_the_loop(self):
        threads_before = set(threading.enumerate())
        _, writer = self.watch_new_socket()
        writer.send(b"one")
        self.receive()
        (thread,) = set(threading.enumerate()) - threads_before

        self.runner.close()
        thread.join(TIMEOUT_S)
        self.assertFalse(thread.is_alive())
