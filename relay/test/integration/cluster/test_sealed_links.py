"""Tests for encrypted cluster links: the bytes on the wire and resistance to tampering.

``relay.cluster.links.handshake`` and ``relay.cluster.links.link`` describe the format.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Callable
from secrets import token_bytes
from typing import Any
from unittest import mock

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF, HKDFExpand
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet import reactor as global_reactor
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase, TestCase
from zope.interface import implementer

from relay.cluster.links import link as link_module
from relay.cluster.links.frames import BULK, URGENT, Propose, encode_propose
from relay.cluster.links.handshake import HELLO_BYTES_MAX
from relay.cluster.links.link import LENGTH, Deframer, IncomingLink, OutgoingLink
from relay.cluster.links.transport import AcceptFactory, TcpTransport
from relay.interfaces import IRaftReceiver
from relay.test.support.fixtures.links import accept_any_hello, framed, handshake_side, hello_factory
from relay.test.support.scenarios.link_pair import FRAME_BYTES_MAX, Pair
from relay.wire.secure_records import LENGTH_BYTES, RECORD_BYTES_MAX, StreamSealer

COMMAND = b"put accounts/alice 1000000 and tell nobody"
PROPOSAL = encode_propose(Propose(1, 2, 3, [COMMAND]))
SECRET = "c7c1d9df1b6fc374a2987463bfb836a750620d43c836fcd7d6921a433e8ad5aa"
RECORD = "001951ac6c51c7f93a234c26c7e40e4f6fea3b240e11b24e2aea00"
"""The test vector's secret and record, which change only with the link's version."""


class EncryptionTests(SynchronousTestCase):
    def test_commands_are_encrypted_on_the_wire(self):
        for nodes in ((1, 2), (2, 1)):
            pair = Pair(nodes=nodes)
            self.assertTrue(pair.outgoing.send(BULK, PROPOSAL))
            pair.pump()
            self.assertEqual(pair.delivered, [PROPOSAL])
            for passed in pair.passed:
                self.assertIn(b"tcp:h", passed)  # proves that the capture works
                for part in (COMMAND, COMMAND[:8], PROPOSAL[:8], LENGTH.pack(len(PROPOSAL))):
                    self.assertNotIn(part, passed)

    def test_frames_are_plain_without_secret(self):
        pair = Pair((b"", b""))
        pair.outgoing.send(BULK, PROPOSAL)
        pair.pump()
        self.assertEqual(pair.delivered, [PROPOSAL])
        self.assertTrue(pair.passed[0].endswith(framed(PROPOSAL)))
        hello = Deframer(HELLO_BYTES_MAX).add(bytes(pair.passed[0]))[0]
        self.assertIsNone(msgspec.msgpack.decode(hello)[10])

    @given(st.lists(st.binary(min_size=1, max_size=60), max_size=8), st.lists(st.integers(1, 90), max_size=20))
    def test_frames_are_independent_of_chunking(self, frames: list[bytes], cuts: list[int]) -> None:
        pair = Pair()
        stream = b"".join(pair.records(*frames))
        for size in (*cuts, len(stream)):
            pair.incoming.dataReceived(stream[:size])
            stream = stream[size:]
        self.assertEqual(pair.delivered, frames)

    def test_large_frame_is_split_into_records(self):
        """Records are small, because each must be buffered in full before it can be authenticated."""
        pair = Pair()
        frames = [bytes([size % 251]) * size for size in (RECORD_BYTES_MAX - 4, RECORD_BYTES_MAX, FRAME_BYTES_MAX, 1)]
        stream = b"".join(pair.records(*frames))
        for at in range(0, len(stream), 65_536):
            pair.incoming.dataReceived(stream[at : at + 65_536])
        self.assertEqual(pair.delivered, frames)
        while stream:
            size = LENGTH_BYTES + (int.from_bytes(stream[:LENGTH_BYTES]) & 0x7FFF)
            self.assertLessEqual(size, LENGTH_BYTES + RECORD_BYTES_MAX + 16)
            stream = stream[size:]

    def test_frames_are_encrypted_in_send_order(self):
        """A queued frame is encrypted only when it is written, so a heartbeat can overtake log entries."""
        pair = Pair()
        pair.outgoing.pauseProducing()
        pair.outgoing.send(BULK, b"entries")
        pair.outgoing.send(URGENT, b"heartbeat")
        self.assertEqual(pair.take_output(), b"")
        pair.outgoing.resumeProducing()
        pair.pump()
        self.assertEqual(pair.delivered, [b"heartbeat", b"entries"])

    def test_keys_rotate_without_ending_link(self):
        with mock.patch.object(link_module, "RECORDS_MAX", 4):
            pair = Pair()
        frames = [bytes([number]) * 50 for number in range(1, 20)]
        secrets = []
        for frame in frames:
            pair.outgoing.send(BULK, frame)
            pair.pump()
            assert pair.outgoing._sealer is not None
            secrets.append(pair.outgoing._sealer._keys.secret)
        self.assertEqual(pair.delivered, frames)
        self.assertEqual([secrets.count(secret) for secret in dict.fromkeys(secrets)], [3, 3, 3, 3, 3, 3, 1])

    def test_record_limit_is_below_aes_gcm_limits(self):
        """AES-GCM allows 2^32 records, and RFC 8446 allows 2^24.5 records of 16 KiB."""
        pair = Pair()
        assert pair.outgoing._sealer is not None
        self.assertEqual(pair.outgoing._sealer.records_max, link_module.RECORDS_MAX)
        self.assertLessEqual(link_module.RECORDS_MAX, 2**24)

    def test_handshake_secrets_are_discarded(self):
        """An attacker who stole them later could decrypt earlier traffic."""
        pair = Pair()
        for end in (pair.outgoing, pair.incoming):
            self.assertIsNone(end.handshake.take_keys())
            self.assertEqual(end.handshake._ephemeral, b"")

    def test_keys_and_record_match_vector(self):
        """Derives the keys and a record independently, by following the documented format."""
        ours, theirs = (X25519PrivateKey.from_private_bytes(bytes([byte]) * 32) for byte in (66, 64))
        hellos = []
        for node, to, private, least in ((1, 2, ours, 4), (2, 1, theirs, 0)):
            identity = bytes([node]) * 16
            fields = [1, 4, "c", node, identity, 1, to, f"tcp:h{node}:1", [], identity]
            hellos.append(msgspec.msgpack.encode([*fields, private.public_key().public_bytes_raw(), least, 1, []]))
        transcript = b"".join(hashlib.sha256(hello).digest() for hello in hellos)
        proofs = [
            msgspec.msgpack.encode([2, hmac.new(b"s", name + transcript, "sha256").digest()])
            for name in (b"dialler", b"acceptor")
        ]
        salt = hmac.new(b"s", b"records" + transcript, "sha256").digest()
        label = b"relay secure channel 1: "
        secret = HKDF(SHA256(), 32, salt, label + b"link dialler").derive(ours.exchange(theirs.public_key()))
        key = HKDFExpand(SHA256(), 32, label + b"key").derive(secret)
        iv = HKDFExpand(SHA256(), 12, label + b"iv").derive(secret)
        plain = LENGTH.pack(5) + b"frame"
        head = b"\x00\x19"  # 4 + 5 + 16
        first, second = (head + AESGCM(key).encrypt(iv[:11] + bytes([iv[11] ^ n]), plain, head) for n in range(2))
        pair = Pair()
        self.assertEqual(pair.passed[0], framed(hellos[0], proofs[0]))
        self.assertEqual(pair.passed[1], framed(hellos[1], proofs[1]))
        self.assertEqual(pair.records(b"frame", b"frame"), [first, second])
        self.assertEqual(secret.hex(), SECRET)
        self.assertEqual(first.hex(), RECORD)


class TamperingTests(SynchronousTestCase):
    """An attacker modifies the bytes on the wire."""

    def assert_link_ends(
        self, pair: Pair, *data: bytes, got: list[bytes], why: str = "was modified in transit"
    ) -> None:
        """Feed ``data`` to the acceptor. Assert that it delivers only ``got``, and closes with a one-line reason."""
        for chunk in data:
            pair.incoming.dataReceived(chunk)
        self.assertEqual(pair.delivered, got)
        self.assertTrue(pair.incoming.ended and pair.wires[1].disconnecting)
        self.assertEqual(pair.wires[1].value(), b"")
        reason = pair.disconnect()[0]
        self.assertIn(why, reason)
        self.assertNotIn("\n", reason)

    def test_any_flipped_bit_ends_link(self):
        (record,) = Pair().records(b"frame")
        for bit in range(8 * len(record)):
            pair = Pair()
            changed = (int.from_bytes(record) ^ 1 << bit).to_bytes(len(record))
            more = pair.records(*(b"x" * 8192 for _ in range(4)))
            self.assert_link_ends(pair, changed, *more, got=[], why="secure channel: a record")

    def test_truncated_record_is_rejected(self):
        (record,) = Pair().records(b"frame")
        for size in range(1, len(record)):
            pair = Pair()
            _, after = pair.records(b"frame", b"after" * 5)
            self.assert_link_ends(
                pair, record[:size] + after + bytes(RECORD_BYTES_MAX), got=[], why="secure channel: a record"
            )
            pair = Pair()
            pair.incoming.dataReceived(record[:size])
            self.assertEqual((pair.disconnect()[0], pair.delivered), ("", []))

    def test_dropped_replayed_or_reordered_record_ends_link(self):
        one, two, three = Pair().records(b"1", b"2", b"3")
        for sent, good in (
            ((one, three), [b"1"]),
            ((one, one), [b"1"]),
            ((two, one), []),
            ((one, two, one), [b"1", b"2"]),
        ):
            self.assert_link_ends(Pair(), *sent, got=good)

    def test_reflected_record_is_rejected(self):
        for frames in ((b"frame",), (b"x",), (b"x" * 300,)):
            pair = Pair()
            (record,) = pair.records(*frames)
            pair.outgoing.dataReceived(record)
            self.assertTrue(pair.outgoing.ended)
            self.assertIn("after the handshake", pair.disconnect()[1])

    def test_records_are_rejected_on_the_other_link(self):
        """Two nodes have one link in each direction, with different keys."""
        (record,) = Pair(nodes=(1, 2)).records(b"frame")
        self.assert_link_ends(Pair(nodes=(2, 1)), record, got=[])

    def test_records_of_other_direction_are_rejected(self):
        pair = Pair()
        dialler = handshake_side(b"s", hello_factory(1), accept_any_hello, 2)
        acceptor = handshake_side(b"s", hello_factory(2), accept_any_hello)
        proof = dialler.receive(acceptor.receive(dialler.begin()) or b"")
        dialler.receive(acceptor.receive(proof or b"") or b"")
        ours = dialler.take_keys()
        theirs = acceptor.take_keys()
        assert ours is not None and theirs is not None
        self.assertEqual((ours.sending, ours.receiving), (theirs.receiving, theirs.sending))
        self.assertNotEqual(ours.sending, ours.receiving)
        self.assertEqual(pair.records(b"frame"), [StreamSealer(1, ours.sending).seal(framed(b"frame"))])
        self.assert_link_ends(pair, StreamSealer(1, theirs.sending).seal(framed(b"frame")), got=[])

    def test_unencrypted_frame_is_rejected(self):
        """The frame arrives either after the handshake, or in the same read as its last message."""
        self.assert_link_ends(
            Pair(), framed(PROPOSAL), framed(b"x" * RECORD_BYTES_MAX), got=[], why="secure channel: a record"
        )
        for added in (framed(PROPOSAL), framed(PROPOSAL)[:9]):
            pair = Pair(shakes=False)
            hello = pair.take_output()
            pair.incoming.dataReceived(hello)
            pair.outgoing.dataReceived(pair.take_output(1))
            pair.incoming.dataReceived(pair.take_output() + added)
            self.assertEqual((pair.delivered, pair.incoming.ended), ([], True))
            answer = pair.take_output(1)
            (proof,) = Deframer(HELLO_BYTES_MAX).add(answer)  # no refusal follows, as it would be unencrypted
            self.assertEqual(msgspec.msgpack.decode(proof)[0], 2)
            pair.outgoing.dataReceived(answer + added)
            self.assertTrue(pair.outgoing.ended)
            self.assertEqual(pair.take_output(), b"")
            self.assertEqual(pair.disconnect(), ["received unexpected data immediately after the handshake"] * 2)

    def test_oversized_or_empty_frame_ends_link(self):
        """This holds even though the sender knows the secret."""
        for length in (0, FRAME_BYTES_MAX + 1):
            pair = Pair()
            assert pair.outgoing._sealer is not None
            self.assert_link_ends(
                pair, pair.outgoing._sealer.seal(LENGTH.pack(length)), got=[], why=f"a frame of {length} bytes"
            )

    @given(st.binary(min_size=1, max_size=200))
    def test_garbage_yields_no_frames(self, data: bytes) -> None:
        pair = Pair()
        pair.incoming.dataReceived(data)
        self.assertEqual(pair.delivered, [])


@implementer(IRaftReceiver)
class CommandSender:
    """Sends one command to each linked node, and reports the frames that it receives."""

    def __init__(self, transport: TcpTransport, on_frame: Callable[[bytes], object]) -> None:
        self.transport = transport
        self.on_frame = on_frame

    def linked(self, node: int) -> None:
        self.transport.send(node, BULK, PROPOSAL)

    def received(self, node: int, frame: bytes) -> None:
        self.on_frame(frame)

    def unlinked(self, node: int) -> None:
        pass

    def unreachable(self, node: int) -> None:
        pass


class SocketTests(TestCase):
    timeout = 60

    def start_node(self, node: int, on_frame: Callable[[bytes], object]) -> tuple[TcpTransport, Any]:
        transport = TcpTransport(
            global_reactor,
            b"s",
            hello_factory(node, address=""),
            accept_any_hello,
            lambda _: None,
            lambda *_: None,
            lambda: 0.0,
            token_bytes,
        )
        transport.set_receiver(CommandSender(transport, on_frame))
        reactor: Any = global_reactor
        port = reactor.listenTCP(0, AcceptFactory(transport), interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        self.addCleanup(transport.stop)
        return transport, port

    async def test_commands_are_encrypted_on_real_sockets(self):
        wire = bytearray()
        for kind in (IncomingLink, OutgoingLink):

            def capture(link: Any, data: bytes, taken: Any = kind.dataReceived) -> None:
                wire.extend(data)
                taken(link, data)

            self.patch(kind, "dataReceived", capture)
        both: Deferred[None] = Deferred()
        received: list[bytes] = []

        def on_frame(frame: bytes) -> None:
            received.append(frame)
            if len(received) == 2:
                both.callback(None)

        (one, port_one), (two, port_two) = (self.start_node(node, on_frame) for node in (1, 2))
        one.add(2, f"tcp:127.0.0.1:{port_two.getHost().port}")
        two.add(1, f"tcp:127.0.0.1:{port_one.getHost().port}")
        one.start()
        two.start()
        await both
        self.assertEqual(received, [PROPOSAL, PROPOSAL])
        self.assertGreater(len(wire), 2 * len(PROPOSAL))
        self.assertNotIn(COMMAND[:8], wire)
