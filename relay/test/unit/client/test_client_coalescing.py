"""Tests that the asyncio client combines bursts of writes, without needing the event loop to send them."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Callable

from twisted.trial.unittest import SynchronousTestCase

from relay.client import aio
from relay.client.aio import COALESCE_S, _Output

CORKS = sys.platform == "linux"


class CoalescingTests(SynchronousTestCase):
    """The event loop is stopped during these tests, as it is in a program that blocks it or exits."""

    def setUp(self) -> None:
        self.now = 0.0
        self.scheduled: list[Callable[[], None]] = []

    def connect(self, family=socket.AF_INET) -> None:
        if family == socket.AF_UNIX:
            self.socket, self.peer = socket.socketpair()
        else:
            with socket.create_server(("127.0.0.1", 0)) as server:
                self.socket = socket.create_connection(server.getsockname())
                self.peer, _ = server.accept()
        self.peer.settimeout(10)
        self.loop = asyncio.new_event_loop()
        transport, _ = self.loop.run_until_complete(self.loop.create_connection(asyncio.Protocol, sock=self.socket))
        self.output = _Output(transport, self.scheduled.append, lambda: self.now)
        self.addCleanup(self.disconnect, self.output, self.loop, self.peer)
        self.output.write(b"first")
        self.expect(b"first")

    def disconnect(self, output, loop, peer) -> None:
        output.abort()
        loop.run_until_complete(asyncio.sleep(0))
        loop.close()
        peer.close()

    def expect(self, wanted: bytes) -> None:
        received = b""
        while len(received) < len(wanted) and (data := self.peer.recv(100)):
            received += data
        self.assertEqual(received, wanted)

    def corked(self) -> bool:
        return CORKS and bool(self.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_CORK))

    def test_isolated_writes_are_sent_at_once(self) -> None:
        self.connect()
        self.now += COALESCE_S
        self.output.write(b"second")
        self.assertEqual((self.corked(), self.scheduled), (False, []))
        self.expect(b"second")

    def test_burst_arrives_while_the_loop_is_blocked(self) -> None:
        for family in (socket.AF_INET, socket.AF_UNIX):
            self.connect(family)
            self.output.write(b"a")
            self.output.write(b"b")
            self.expect(b"ab")

    def test_burst_ends_in_the_next_iteration(self) -> None:
        self.connect()
        self.output.write(b"a")
        self.output.write(b"b")
        self.assertEqual((self.corked(), len(self.scheduled)), (CORKS, int(CORKS)))
        for flush in self.scheduled:
            flush()
        self.assertFalse(self.corked())
        self.expect(b"ab")

    def test_later_write_ends_the_burst(self) -> None:
        self.connect()
        self.output.write(b"a")
        self.now += COALESCE_S
        self.output.write(b"b")
        self.assertFalse(self.corked())
        self.expect(b"ab")

    def test_exit_with_unread_input_sends_the_burst(self) -> None:
        self.connect()
        self.peer.send(b"unread")
        self.output.write(b"a")
        aio._flush_at_exit()
        self.socket.close()
        self.expect(b"a")

    def test_closing_sends_the_burst(self) -> None:
        for method in ("close", "abort"):
            self.connect()
            self.output.write(b"goodbye")
            getattr(self.output, method)()
            self.assertFalse(self.corked())
            self.output.write(b"late")
            self.loop.run_until_complete(asyncio.sleep(0))
            self.expect(b"goodbye")
            self.assertEqual(self.peer.recv(100), b"")
