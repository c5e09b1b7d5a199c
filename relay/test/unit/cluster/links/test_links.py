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
    RAFT,
    REFUSED_CLUSTER,
    REFUSED_INCARNATION,
    REFUSED_NODE,
    REFUSED_PROTOCOL,
    REFUSED_SECRET,
    REFUSED_VERSION,
    VERSION,
    VERSION_MIN,
    Handshake,
    LinkRefused,
    Proof,
    Refusal,
    encode_hello,
)
from relay.cluster.links.link import LENGTH, Deframer, OutgoingLink
from relay.errors import FrameTooLarge
from relay.test.support.fixtures.links import anybody, framed, hello_of, side

LANES = (1000, 2000, 500)


class HandshakeTests(SynchronousTestCase):
    """The handshake of both sides, without I/O."""

    def shake(self, dialler: Handshake, acceptor: Handshake) -> None:
        frame: bytes | None = dialler.begin()
        sides = (acceptor, dialler)
        turn = 0
        while frame is not None:
            frame = sides[turn].receive(frame)
            turn = 1 - turn

    def test_handshake_authenticates_both_sides(self):
        """Both know the other, and that it knows the secret."""
        dialler = side(b"s", hello_of(1), anybody, 2)
        acceptor = side(b"s", hello_of(2), anybody)
        self.shake(dialler, acceptor)
        self.assertTrue(dialler.done and acceptor.done)
        assert dialler.peer is not None and acceptor.peer is not None
        self.assertEqual((dialler.peer.node, acceptor.peer.node), (2, 1))

    def refused(self, code: int, dialler: Handshake, acceptor: Handshake) -> None:
        error = self.assertRaises(LinkRefused, self.shake, dialler, acceptor)
        self.assertEqual(error.refusal, code)

    def test_wrong_secret_is_refused(self):
        """Another secret is refused, by the acceptor first."""
        self.refused(REFUSED_SECRET, side(b"s", hello_of(1), anybody, 2), side(b"t", hello_of(2), anybody))

    def test_acceptor_must_prove_secret(self):
        """An acceptor that takes any proof and cannot give one is refused, too; so is a reflected one."""
        dialler = side(b"s", hello_of(1), anybody, 2)
        dialler.begin()
        proof = dialler.receive(encode_hello(hello_of(2, key=b"k" * 32)(1)))
        assert proof is not None
        for answer in (msgspec.msgpack.encode(Proof(b"x" * 32)), proof):
            error = self.assertRaises(LinkRefused, dialler.receive, answer)
            self.assertEqual(error.refusal, REFUSED_SECRET)

    def test_wrong_version_is_refused_first(self):
        """Another version is refused before anything else of the hello is looked at."""
        self.refused(
            REFUSED_VERSION,
            side(b"s", hello_of(1, version=9, least=9), anybody, 2),
            side(b"s", hello_of(2), lambda hello: self.fail("asked")),
        )

    def test_newer_peer_with_common_version_is_accepted(self):
        """A newer one that still speaks an older one is taken, whatever it says behind what is known here."""
        hello = msgspec.msgpack.decode(side(b"s", hello_of(1), anybody, 2).begin())
        hello[1] = VERSION + 4
        acceptor = side(b"s", hello_of(2), anybody)
        answer = msgspec.msgpack.decode(acceptor.receive(msgspec.msgpack.encode([*hello, "new", {"a": 1}])) or b"")
        self.assertEqual((answer[1], acceptor.peer and acceptor.peer.node), (VERSION, 1))

    def test_unknown_purpose_is_refused(self):
        """Both know what the link is for; one for something unknown is refused."""
        dialler = Handshake(b"", b"", hello_of(1), anybody, 2, MESSAGES)
        acceptor = side(b"", hello_of(2), anybody)
        self.shake(dialler, acceptor)
        assert dialler.peer is not None and acceptor.peer is not None
        self.assertEqual((dialler.peer.purpose, acceptor.peer.purpose), (MESSAGES, MESSAGES))
        self.refused(REFUSED_PROTOCOL, Handshake(b"", b"", hello_of(1), anybody, 2, 9), side(b"", hello_of(2)))

    def test_unexpected_node_means_wrong_address(self):
        """Where another node answers than the one that was dialled, the address is wrong."""
        self.refused(REFUSED_NODE, side(b"s", hello_of(1), anybody, 3), side(b"s", hello_of(2), anybody))

    def test_refusal_reason_is_sent_to_peer(self):
        """What the node has against a hello is told to the other side."""
        refused = (REFUSED_CLUSTER, "of cluster x")
        self.refused(REFUSED_CLUSTER, side(b"s", hello_of(1), anybody, 2), side(b"s", hello_of(2), lambda _: refused))

    def test_out_of_order_messages_are_refused(self):
        """A proof before a hello, or two hellos."""
        acceptor = side(b"s", hello_of(2), anybody)
        proof = msgspec.msgpack.encode(Proof(b"x" * 32))
        self.assertEqual(self.assertRaises(LinkRefused, acceptor.receive, proof).refusal, REFUSED_PROTOCOL)
        hello = side(b"s", hello_of(1), anybody, 2).begin()
        acceptor.receive(hello)
        self.assertEqual(self.assertRaises(LinkRefused, acceptor.receive, hello).refusal, REFUSED_PROTOCOL)

    @given(st.binary(max_size=100))
    def test_garbage_is_refused(self, frame: bytes) -> None:
        """Garbage is refused."""
        self.assertRaises(LinkRefused, side(b"s", hello_of(2), anybody).receive, frame)


class OldHello(msgspec.Struct, array_like=True, tag=1, frozen=True, forbid_unknown_fields=True):
    """As nodes of version 2 read it: they take nothing more and no other version."""

    version: int
    cluster: str
    node: int
    incarnation: bytes
    boot: int
    to: int
    address: str
    founders: tuple[int, ...]
    nonce: bytes
    key: bytes | None = None


class OldVersionTests(SynchronousTestCase):
    """Links with nodes of version 2, for the time of an upgrade."""

    def test_old_dialler_gets_readable_response(self):
        """It gets an answer that it can read, with and without a secret."""
        for secret in (b"", b"s"):
            dialler = Handshake(secret, bytes(32) if secret else b"", hello_of(1), anybody, 2, RAFT, VERSION_MIN)
            asked = dialler.begin()
            self.assertEqual(msgspec.msgpack.decode(asked, type=OldHello).version, VERSION_MIN)
            self.assertEqual(len(msgspec.msgpack.decode(asked)), 11 if secret else 10)
            answer = side(secret, hello_of(2)).receive(asked)
            self.assertEqual(msgspec.msgpack.decode(answer or b"", type=OldHello).version, VERSION_MIN)
            dialler.receive(answer or b"")
            self.assertIsNotNone(dialler.peer)

    def test_version_is_read_from_newer_hello(self):
        """It reads the version of a newer array, as all that it needs to refuse it."""
        asked = side(b"s", hello_of(1), anybody, 2).begin()
        self.assertRaises(msgspec.DecodeError, msgspec.msgpack.decode, asked, type=OldHello)
        self.assertEqual(msgspec.msgpack.decode(asked)[:2], [1, VERSION])


class DeframerTests(SynchronousTestCase):
    """A stream into frames."""

    @given(st.lists(st.binary(min_size=1, max_size=20), max_size=8), st.lists(st.integers(1, 30), max_size=20))
    def test_frames_are_independent_of_chunking(self, frames: list[bytes], cuts: list[int]) -> None:
        """However the stream is cut, the frames are the same."""
        stream = framed(*frames)
        deframer = Deframer(20)
        found: list[bytes] = []
        for size in cuts:
            found += deframer.add(stream[:size]) if stream else []
            stream = stream[size:]
        found += deframer.add(stream)
        self.assertEqual(found, frames)

    def test_oversized_or_empty_frame_is_refused_early(self):
        """Longer than allowed, or empty: refused at its head, before anything of it is kept."""
        deframer = Deframer(20)
        self.assertEqual(deframer.add(framed(b"x" * 20)), [b"x" * 20])
        self.assertRaises(FrameTooLarge, deframer.add, LENGTH.pack(21))
        self.assertRaises(FrameTooLarge, Deframer(20).add, LENGTH.pack(0))
        deframer = Deframer(20)
        deframer.add(LENGTH.pack(21)[:2])
        self.assertRaises(FrameTooLarge, deframer.add, LENGTH.pack(21)[2:])


class OutgoingTests(SynchronousTestCase):
    """The end that sends; without a secret, so that what it writes can be read here."""

    def setUp(self) -> None:
        self.events: list[Any] = []
        self.link = OutgoingLink(
            side(b"", hello_of(1), anybody, 2),
            LANES,
            lambda link, hello: self.events.append(("up", hello.node)),
            lambda link, why: self.events.append(("lost", str(why) if why else "")),
        )
        self.transport = StringTransport()
        self.link.makeConnection(self.transport)

    def up(self) -> None:
        acceptor = side(b"", hello_of(2), anybody)
        deframer = Deframer(HELLO_BYTES_MAX)
        for _ in range(2):
            for frame in deframer.add(self.taken()):
                answer = acceptor.receive(frame)
                assert answer is not None
                self.link.dataReceived(framed(answer))

    def taken(self) -> bytes:
        data: bytes = self.transport.value()
        self.transport.clear()
        return data

    def test_frames_are_written_after_handshake(self):
        """Frames are taken behind the handshake, and written at once."""
        self.assertFalse(self.link.send(URGENT, b"early"))
        self.up()
        self.assertEqual(self.events, [("up", 2)])
        self.assertTrue(self.link.send(BULK, b"frame"))
        self.assertEqual(self.taken(), framed(b"frame"))

    def test_frames_leave_in_priority_order(self):
        """What waits leaves lane by lane: heartbeats before entries before snapshots."""
        self.up()
        self.link.pauseProducing()
        for lane, frame in ((SNAPSHOT, b"s1"), (BULK, b"b1"), (URGENT, b"u1"), (BULK, b"b2"), (URGENT, b"u2")):
            self.assertTrue(self.link.send(lane, frame))
        self.assertEqual((self.taken(), self.link.lane_bytes), (b"", [4, 4, 2]))
        self.link.resumeProducing()
        self.assertEqual(self.taken(), framed(b"u1", b"u2", b"b1", b"b2", b"s1"))
        self.assertEqual(self.link.lane_bytes, [0, 0, 0])

    def test_backpressure_applies_after_each_frame(self):
        """A transport that has enough after one frame gets one frame; a heartbeat that came then is the next."""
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
        self.assertEqual(self.taken(), framed(b"s0", b"u"))

    def test_full_lane_does_not_block_others(self):
        """A full lane takes no more, the others do."""
        self.up()
        self.link.pauseProducing()
        for lane, size in enumerate(LANES):
            self.assertTrue(self.link.send(lane, b"x" * size))
            self.assertFalse(self.link.send(lane, b"x"))

    def test_acceptor_may_not_send_after_handshake(self):
        """An acceptor has nothing to say behind the handshake."""
        self.up()
        self.link.dataReceived(framed(b"hello?"))
        self.link.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.events[1][0], "lost")
        self.assertIn("after the handshake", self.events[1][1])

    def test_refusal_closes_link_without_reply(self):
        """A refusal ends the link with its reason, and is not answered."""
        self.taken()
        self.link.dataReceived(framed(msgspec.msgpack.encode(Refusal(REFUSED_INCARNATION, "emptied"))))
        self.assertEqual(self.taken(), b"")
        self.assertTrue(self.transport.disconnecting)
        self.link.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.events, [("lost", "emptied")])
