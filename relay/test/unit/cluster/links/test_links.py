"""Tests for the handshake, framing and output of a single link between two nodes."""

from __future__ import annotations

from typing import Any

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.error import ConnectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links.frames import BULK, SNAPSHOT, URGENT
from relay.cluster.links.handshake import (
    HELLO_BYTES_MAX,
    MESSAGES,
    REFUSED_CLUSTER,
    REFUSED_INCARNATION,
    REFUSED_NODE,
    REFUSED_PROTOCOL,
    REFUSED_SECRET,
    REFUSED_VERSION,
    Handshake,
    LinkRefused,
    Proof,
    Refusal,
    refusal_frame,
)
from relay.cluster.links.link import LENGTH, Deframer, OutgoingLink
from relay.errors import FrameTooLarge
from relay.interfaces.link_version import LINK_VERSION, LINK_VERSION_MIN
from relay.test.support.fixtures.links import accept_any_hello, framed, handshake_side, hello_factory

LANE_BYTES_MAX = (1000, 2000, 500)


class HandshakeTests(SynchronousTestCase):
    def run_handshake(self, dialler: Handshake, acceptor: Handshake) -> None:
        frame: bytes | None = dialler.begin()
        sides = (acceptor, dialler)
        turn = 0
        while frame is not None:
            frame = sides[turn].receive(frame)
            turn = 1 - turn

    def test_handshake_authenticates_both_sides(self):
        dialler = handshake_side(b"s", hello_factory(1), accept_any_hello, 2)
        acceptor = handshake_side(b"s", hello_factory(2), accept_any_hello)
        self.run_handshake(dialler, acceptor)
        self.assertTrue(dialler.done and acceptor.done)
        assert dialler.peer is not None and acceptor.peer is not None
        self.assertEqual((dialler.peer.node, acceptor.peer.node), (2, 1))

    def assert_refused(self, code: int, dialler: Handshake, acceptor: Handshake) -> None:
        error = self.assertRaises(LinkRefused, self.run_handshake, dialler, acceptor)
        self.assertEqual(error.refusal, code)

    def test_wrong_secret_is_refused(self):
        self.assert_refused(
            REFUSED_SECRET,
            handshake_side(b"s", hello_factory(1), accept_any_hello, 2),
            handshake_side(b"t", hello_factory(2), accept_any_hello),
        )

    def test_acceptor_must_prove_secret(self):
        """Reflecting the dialler's own proof does not work either."""
        dialler = handshake_side(b"s", hello_factory(1), accept_any_hello, 2)
        dialler.begin()
        proof = dialler.receive(msgspec.msgpack.encode(hello_factory(2, key=b"k" * 32)(1)))
        assert proof is not None
        for answer in (msgspec.msgpack.encode(Proof(b"x" * 32)), proof):
            error = self.assertRaises(LinkRefused, dialler.receive, answer)
            self.assertEqual(error.refusal, REFUSED_SECRET)

    def test_incompatible_dialler_gets_a_refusal_that_it_can_trust(self):
        for version in (LINK_VERSION_MIN - 1, LINK_VERSION + 1):
            dialler = handshake_side(b"s", hello_factory(1, version=version, least=version), accept_any_hello, 2)
            acceptor = handshake_side(b"s", hello_factory(2), accept_any_hello)
            refusal = self.assertRaises(LinkRefused, self.run_handshake, dialler, acceptor)
            received = self.assertRaises(LinkRefused, dialler.receive, refusal_frame(refusal))
            self.assertEqual((received.refusal, received.trusted), (REFUSED_VERSION, True))
            self.assertIn(f"node 1 speaks version {version} of the link", str(received))
            self.assertEqual((acceptor.done, acceptor.take_keys()), (False, None))

    def test_version_is_compared_only_after_the_secret(self):
        self.assert_refused(
            REFUSED_SECRET,
            handshake_side(b"s", hello_factory(1, version=9, least=9), accept_any_hello, 2),
            handshake_side(b"t", hello_factory(2), accept_any_hello),
        )

    def test_newer_peer_with_common_version_is_accepted(self):
        hello = msgspec.msgpack.decode(handshake_side(b"s", hello_factory(1), accept_any_hello, 2).begin())
        hello[1] = LINK_VERSION + 4
        acceptor = handshake_side(b"s", hello_factory(2), accept_any_hello)
        answer = msgspec.msgpack.decode(acceptor.receive(msgspec.msgpack.encode([*hello, "new", {"a": 1}])) or b"")
        self.assertEqual((answer[1], acceptor.peer and acceptor.peer.node), (LINK_VERSION, 1))

    def test_unknown_purpose_is_refused(self):
        dialler = Handshake(b"", b"", hello_factory(1), accept_any_hello, 2, MESSAGES)
        acceptor = handshake_side(b"", hello_factory(2), accept_any_hello)
        self.run_handshake(dialler, acceptor)
        assert dialler.peer is not None and acceptor.peer is not None
        self.assertEqual((dialler.peer.purpose, acceptor.peer.purpose), (MESSAGES, MESSAGES))
        self.assert_refused(
            REFUSED_PROTOCOL,
            Handshake(b"", b"", hello_factory(1), accept_any_hello, 2, 9),
            handshake_side(b"", hello_factory(2)),
        )

    def test_unexpected_node_means_wrong_address(self):
        self.assert_refused(
            REFUSED_NODE,
            handshake_side(b"s", hello_factory(1), accept_any_hello, 3),
            handshake_side(b"s", hello_factory(2), accept_any_hello),
        )

    def test_refusal_reason_is_sent_to_peer(self):
        refused = (REFUSED_CLUSTER, "of cluster x")
        self.assert_refused(
            REFUSED_CLUSTER,
            handshake_side(b"s", hello_factory(1), accept_any_hello, 2),
            handshake_side(b"s", hello_factory(2), lambda _: refused),
        )

    def test_out_of_order_messages_are_refused(self):
        acceptor = handshake_side(b"s", hello_factory(2), accept_any_hello)
        proof = msgspec.msgpack.encode(Proof(b"x" * 32))
        self.assertEqual(self.assertRaises(LinkRefused, acceptor.receive, proof).refusal, REFUSED_PROTOCOL)
        hello = handshake_side(b"s", hello_factory(1), accept_any_hello, 2).begin()
        acceptor.receive(hello)
        self.assertEqual(self.assertRaises(LinkRefused, acceptor.receive, hello).refusal, REFUSED_PROTOCOL)

    @given(st.binary(max_size=100))
    def test_garbage_is_refused(self, frame: bytes) -> None:
        self.assertRaises(LinkRefused, handshake_side(b"s", hello_factory(2), accept_any_hello).receive, frame)


class DeframerTests(SynchronousTestCase):
    @given(st.lists(st.binary(min_size=1, max_size=20), max_size=8), st.lists(st.integers(1, 30), max_size=20))
    def test_frames_are_independent_of_chunking(self, frames: list[bytes], cuts: list[int]) -> None:
        stream = framed(*frames)
        deframer = Deframer(20)
        received: list[bytes] = []
        for size in cuts:
            received += deframer.add(stream[:size]) if stream else []
            stream = stream[size:]
        received += deframer.add(stream)
        self.assertEqual(received, frames)

    def test_oversized_or_empty_frame_is_refused_early(self):
        deframer = Deframer(20)
        self.assertEqual(deframer.add(framed(b"x" * 20)), [b"x" * 20])
        self.assertRaises(FrameTooLarge, deframer.add, LENGTH.pack(21))
        self.assertRaises(FrameTooLarge, Deframer(20).add, LENGTH.pack(0))
        deframer = Deframer(20)
        deframer.add(LENGTH.pack(21)[:2])
        self.assertRaises(FrameTooLarge, deframer.add, LENGTH.pack(21)[2:])


class OutgoingTests(SynchronousTestCase):
    """The link has no secret, so that the tests can read its output."""

    def setUp(self) -> None:
        self.events: list[Any] = []
        self.link = OutgoingLink(
            handshake_side(b"", hello_factory(1), accept_any_hello, 2),
            LANE_BYTES_MAX,
            lambda link, hello: self.events.append(("up", hello.node)),
            lambda link, why: self.events.append(("lost", str(why) if why else "")),
        )
        self.transport = StringTransport()
        self.link.makeConnection(self.transport)

    def up(self) -> None:
        acceptor = handshake_side(b"", hello_factory(2), accept_any_hello)
        deframer = Deframer(HELLO_BYTES_MAX)
        for _ in range(2):
            for frame in deframer.add(self.take_output()):
                answer = acceptor.receive(frame)
                assert answer is not None
                self.link.dataReceived(framed(answer))

    def take_output(self) -> bytes:
        data: bytes = self.transport.value()
        self.transport.clear()
        return data

    def test_frames_are_written_after_handshake(self):
        self.assertFalse(self.link.send(URGENT, b"early"))
        self.up()
        self.assertEqual(self.events, [("up", 2)])
        self.assertTrue(self.link.send(BULK, b"frame"))
        self.assertEqual(self.take_output(), framed(b"frame"))

    def test_frames_leave_in_priority_order(self):
        self.up()
        self.link.pauseProducing()
        for lane, frame in ((SNAPSHOT, b"s1"), (BULK, b"b1"), (URGENT, b"u1"), (BULK, b"b2"), (URGENT, b"u2")):
            self.assertTrue(self.link.send(lane, frame))
        self.assertEqual((self.take_output(), self.link.lane_bytes), (b"", [4, 4, 2]))

        self.link.resumeProducing()
        self.assertEqual(self.take_output(), framed(b"u1", b"u2", b"b1", b"b2", b"s1"))
        self.assertEqual(self.link.lane_bytes, [0, 0, 0])

    def test_backpressure_applies_after_each_frame(self):
        self.up()
        self.link.pauseProducing()
        for number in range(3):
            self.link.send(SNAPSHOT, b"s%d" % number)
        write = self.transport.write

        def one(data: bytes) -> None:
            write(data)
            self.link.pauseProducing()

        self.transport.write = one  # type: ignore[method-assign]  # a full transport
        self.link.resumeProducing()
        self.link.send(URGENT, b"u")
        self.link.resumeProducing()
        self.assertEqual(self.take_output(), framed(b"s0", b"u"))

    def test_full_lane_does_not_block_others(self):
        self.up()
        self.link.pauseProducing()
        for lane, size in enumerate(LANE_BYTES_MAX):
            self.assertTrue(self.link.send(lane, b"x" * size))
            self.assertFalse(self.link.send(lane, b"x"))

    def test_acceptor_may_not_send_after_handshake(self):
        self.up()
        self.link.dataReceived(framed(b"hello?"))
        self.link.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.events[1][0], "lost")
        self.assertIn("after the handshake", self.events[1][1])

    def test_refusal_closes_link_without_reply(self):
        self.take_output()
        self.link.dataReceived(framed(msgspec.msgpack.encode(Refusal(REFUSED_INCARNATION, "emptied"))))
        self.assertEqual(self.take_output(), b"")
        self.assertTrue(self.transport.disconnecting)
        self.link.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.events, [("lost", "emptied")])
