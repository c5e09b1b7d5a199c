"""Tests for message links that share a port with Raft links."""

from __future__ import annotations

from typing import Any

import msgspec
from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionDone
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links.handshake import (
    HELLO_BYTES_MAX,
    MESSAGES,
    RAFT,
    REFUSED_VERSION,
    Handshake,
    Refusal,
)
from relay.cluster.links.link import Deframer
from relay.cluster.links.transport import AcceptFactory, TcpTransport
from relay.test.support.fixtures.links import Receiver, accept_any_hello, framed, hello_factory


class PurposeTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.reactor: Any = MemoryReactorClock()
        self.raft, self.messages = (self.transport(purpose) for purpose in (RAFT, MESSAGES))
        self.raft.siblings[MESSAGES] = self.messages
        self.receivers = Receiver(), Receiver()
        self.raft.set_receiver(self.receivers[0])
        self.messages.set_receiver(self.receivers[1])

    def transport(self, purpose: int) -> TcpTransport:
        transport = TcpTransport(
            self.reactor,
            b"",
            hello_factory(1),
            accept_any_hello,
            lambda _: None,
            lambda *_: None,
            lambda: 0.0,
            bytes,
            purpose=purpose,
        )
        transport.start()
        self.addCleanup(transport.stop)
        return transport

    def accept_link(self, purpose: int) -> tuple[Any, StringTransport]:
        """Accept a link from node 2, and complete the handshake."""
        protocol: Any = AcceptFactory(self.raft).buildProtocol(None)
        wire = StringTransport()
        protocol.makeConnection(wire)
        dialler = Handshake(b"", b"", hello_factory(2), accept_any_hello, 1, purpose)
        protocol.dataReceived(framed(dialler.begin()))
        (hello,) = Deframer(HELLO_BYTES_MAX).add(wire.value())
        protocol.dataReceived(framed(dialler.receive(hello) or b""))
        return protocol, wire

    def test_frames_are_routed_by_link_purpose(self):
        for number, purpose in enumerate((RAFT, MESSAGES)):
            link, _ = self.accept_link(purpose)
            link.dataReceived(framed(b"frame"))
            self.assertEqual(self.receivers[number].told, [("received", 2, b"frame")])
        self.assertEqual((list(self.raft.dialers), list(self.messages.dialers)), ([2], [2]))

    def test_removed_node_gets_no_message_links(self):
        link, wire = self.accept_link(MESSAGES)
        self.raft.add(2, "tcp:h2:1")
        self.raft.drop(2)
        self.assertTrue(wire.disconnecting and link.ended)
        self.assertEqual(self.messages.dialers, {})
        self.assertTrue(self.accept_link(MESSAGES)[0].ended)
        self.assertFalse(self.accept_link(RAFT)[0].ended)

    def test_stranger_that_names_another_version_is_not_reported(self):
        self.raft._secret = b"s"
        protocol = self.raft.accept(None)
        protocol.makeConnection(StringTransport())
        protocol.dataReceived(framed(msgspec.msgpack.encode(Refusal(REFUSED_VERSION, "another version"))))
        protocol.connectionLost(Failure(ConnectionDone()))
        self.assertEqual((self.raft.refusals, list(self.raft.incompatible_nodes.problems())), (1, []))

    def test_node_that_refuses_the_version_is_reported(self):
        self.raft.add(2, "tcp:10.0.0.2:1")
        protocol = self.reactor.tcpClients[-1][2].buildProtocol(IPv4Address("TCP", "10.0.0.2", 1))
        protocol.makeConnection(StringTransport())
        protocol.dataReceived(framed(msgspec.msgpack.encode(Refusal(REFUSED_VERSION, "another version"))))
        protocol.connectionLost(Failure(ConnectionDone()))
        [problem] = self.raft.incompatible_nodes.problems()
        self.assertIn("is running on 10.0.0.2;", problem.message)
