"""Tests for the link handshake when the nodes have the same secret, different secrets or none."""

from __future__ import annotations

import hashlib
import hmac
from itertools import product
from typing import Any
from unittest import mock

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links.frames import URGENT
from relay.cluster.links.handshake import (
    HELLO_BYTES_MAX,
    REFUSED_INCARNATION,
    REFUSED_PROTOCOL,
    REFUSED_SECRET,
    REFUSED_VERSION,
    VERSION,
    Handshake,
    Hello,
    LinkRefused,
    encode_hello,
    refusal_frame,
)
from relay.cluster.links.link import Deframer
from relay.cluster.service import ClusterService
from relay.test.support.fixtures.links import anybody, framed, hello_of, side
from relay.test.support.scenarios.link_pair import Pair
from relay.wire.secure import KEY_BYTES
from relay.wire.secure_records import StreamSealer

LOW_ORDER = (
    bytes(32),
    b"\x01" + bytes(31),
    bytes.fromhex("e0eb7a7c3b41b8ae1656e3faf19fc46ada098deb9c32b1fd866205165f49b800"),
    bytes.fromhex("5f9c95bca3508c24b1d0b1559c83ef5b04445cc4581c8e86d8224eddd09f1157"),
    b"\xec" + b"\xff" * 30 + b"\x7f",
    b"\xed" + b"\xff" * 30 + b"\x7f",
    b"\xee" + b"\xff" * 30 + b"\x7f",
)
"""The points of low order and their other encodings: https://cr.yp.to/ecdh.html#validate."""


class Openings(SynchronousTestCase):
    """The handshake of nodes that have a secret, with nodes that have not, and with others."""

    def refused(self, code: int, receive: Any, *frames: bytes) -> str:
        """The last of ``frames`` is refused with ``code``."""
        for frame in frames[:-1]:
            receive(frame)
        error = self.assertRaises(LinkRefused, receive, frames[-1])
        self.assertEqual(error.refusal, code)
        return str(error)

    def test_secret_on_one_side_only_is_rejected(self):
        """A node with a secret and one without refuse one another, whichever dials, before any proof."""
        for secrets in ((b"s", b""), (b"", b"s")):
            pair = Pair(secrets)
            self.assertFalse(pair.outgoing.is_up or pair.incoming.node)
            self.assertFalse(pair.outgoing.send(URGENT, b"frame"))
            frames = [each for passed in pair.passed for each in Deframer(HELLO_BYTES_MAX).add(bytes(passed))]
            kinds = [msgspec.msgpack.decode(each)[:2] for each in frames]
            self.assertEqual(kinds, [[1, VERSION], [3, REFUSED_SECRET]])
            acceptors, diallers = pair.lost()
            self.assertIn("node 1 has a secret" if secrets[0] else "node 1 has no secret", acceptors)
            self.assertEqual(diallers, acceptors)

    def test_stripping_key_cannot_disable_encryption(self):
        """Who takes the key out of a hello gets no link in clear, whichever hello it is."""
        for dialled, hello in ((0, hello_of(1)(2)), (2, hello_of(2)(1))):
            handshake = side(b"s", hello_of(3 - hello.node), anybody, dialled)
            if dialled:
                handshake.begin()
            self.assertIn("no secret", self.refused(REFUSED_SECRET, handshake.receive, encode_hello(hello)))

    def test_substituted_key_is_detected(self):
        """Who puts his own key in place of a node's is found out by the proof: by the acceptor, or by the dialler."""
        mallory = X25519PrivateKey.from_private_bytes(b"m" * 32).public_key().public_bytes_raw()

        def changed(frame: bytes) -> bytes:
            return encode_hello(msgspec.structs.replace(msgspec.msgpack.decode(frame, type=Hello), key=mallory))

        for at in range(2):
            dialler, acceptor = side(b"s", hello_of(1), anybody, 2), side(b"s", hello_of(2), anybody)
            first = dialler.begin()
            second = acceptor.receive(changed(first) if at == 0 else first)
            proof = dialler.receive(changed(second or b"") if at == 1 else second or b"")
            self.refused(REFUSED_SECRET, acceptor.receive, proof or b"")

    def test_replayed_handshake_is_rejected(self):
        """What a node said in an earlier handshake proves nothing in another one."""
        before = Pair()
        said = [Deframer(HELLO_BYTES_MAX).add(bytes(each)) for each in before.passed]
        for other in (hello_of(2, nonce=b"n" * 16), hello_of(2)):
            acceptor = side(b"s", other, anybody, ephemeral=b"e" * 32)
            self.refused(REFUSED_SECRET, acceptor.receive, *said[0])
        dialler = side(b"s", hello_of(1), anybody, 2, ephemeral=b"e" * 32)
        dialler.begin()
        self.refused(REFUSED_SECRET, dialler.receive, *said[1])

    def test_replayed_records_are_rejected(self):
        """Nor do its records open on another link of the same nodes."""
        (record,) = Pair().records(b"frame")
        later = side(b"s", hello_of(1), anybody, 2, ephemeral=b"e" * 32)
        acceptor = side(b"s", hello_of(2), anybody)
        proof = later.receive(acceptor.receive(later.begin()) or b"")
        acceptor.receive(proof or b"")
        keys = acceptor.take_keys()
        assert keys is not None
        self.assertNotEqual(StreamSealer(1, keys.receiving).seal(framed(b"frame")), record)

    def test_low_order_key_is_rejected(self):
        """A key with which everybody has the same secret is refused, though its sender knows the cluster's."""
        for point in LOW_ORDER:
            for dialled in (0, 2):
                handshake = side(b"s", hello_of(1), anybody, dialled)
                hello = encode_hello(hello_of(2, key=point)(1))
                first, second = (handshake.begin(), hello) if dialled else (hello, b"")
                answer = handshake.receive(hello) or b""
                second = second or answer
                said = b"".join(hashlib.sha256(each).digest() for each in (first, second))
                name = b"acceptor" if dialled else b"dialler"
                proof = msgspec.msgpack.encode([2, hmac.digest(b"s", name + said, "sha256")])
                reason = self.refused(REFUSED_PROTOCOL, handshake.receive, proof)
                self.assertIn("node 2 sent an invalid public key", reason)
                self.assertIsNone(handshake.take_keys())

    def test_library_rejects_low_order_points(self):
        """They are such points: the library, which is what notices, takes none of them."""
        private = X25519PrivateKey.from_private_bytes(b"p" * 32)
        for point in LOW_ORDER:
            self.assertRaises(ValueError, private.exchange, X25519PublicKey.from_public_bytes(point))

    def test_first_version_peer_learns_supported_version(self):
        """A node of the first version is told which one is spoken here, whether it dials or answers, with a secret or
        without."""
        for secret in (b"", b"s"):
            for dialled in (0, 2):
                handshake = side(secret, hello_of(1), lambda hello: self.fail("asked"), dialled)
                if dialled:
                    handshake.begin()
                old = [1, 1, "c", 2, b"\x02" * 16, 1, 1, "tcp:h2:1", [], b"\x02" * 16]
                reason = self.refused(REFUSED_VERSION, handshake.receive, msgspec.msgpack.encode(old))
                self.assertEqual(reason, "node 2 speaks version 1 of the link, this one 2 to 3")

    def test_later_version_peer_learns_supported_version(self):
        """So is a later one, whatever its hello looks like."""
        hello = ["c", 2, b"\x02" * 16, 1, 1, "tcp:h2:1", [], b"\x02" * 16, b"k" * 32]
        for rest, who in (([], "the other node"), (["c", 2, {"a": 1}], "the other node"), ([*hello, 9], "node 2")):
            receive = side(b"s", hello_of(1), anybody).receive
            reason = self.refused(REFUSED_VERSION, receive, msgspec.msgpack.encode([1, 9, *rest]))
            self.assertEqual(reason, f"{who} speaks version 9 of the link, this one 2 to 3")

    def test_key_of_wrong_size_is_rejected(self):
        """A key has 32 bytes."""
        for size in (0, 31, 33):
            frame = encode_hello(hello_of(1, key=bytes(size))(2))
            self.refused(REFUSED_PROTOCOL, side(b"s", hello_of(2), anybody).receive, frame)

    def test_key_exchange_requires_authentication(self):
        """Whoever does not know the secret does not make the acceptor exchange keys, which costs most."""
        acceptor = side(b"t", hello_of(2), anybody)
        dialler = side(b"s", hello_of(1), anybody, 2)
        proof = dialler.receive(acceptor.receive(dialler.begin()) or b"")
        with mock.patch("relay.cluster.links.handshake.agree", self.fail):
            self.refused(REFUSED_SECRET, acceptor.receive, proof or b"")

    def test_incarnation_mismatch_is_reported_with_proof(self):
        """That its directory is another one is told to a node that has proved its secret, with a proof."""
        refused = (REFUSED_INCARNATION, "emptied" * 100)
        dialler, acceptor = side(b"s", hello_of(1), anybody, 2), side(b"s", hello_of(2), lambda _: refused)
        proof = dialler.receive(acceptor.receive(dialler.begin()) or b"")
        error = self.assertRaises(LinkRefused, acceptor.receive, proof)
        self.assertFalse(acceptor.done)
        told = refusal_frame(error)
        heard = self.assertRaises(LinkRefused, dialler.receive, told)
        self.assertEqual((heard.refusal, heard.by_peer, heard.trusted), (REFUSED_INCARNATION, True, True))
        self.assertEqual(str(heard), ("emptied" * 100)[:500])

        # Without the proof, with another one, for another reason or in another handshake, anybody may have said it.
        code, reason, proof = msgspec.msgpack.decode(told)[1:]
        for said in ([3, code, reason], [3, code, "emptied", proof], [3, code, reason, b"x" * 32]):
            heard = self.assertRaises(LinkRefused, dialler.receive, msgspec.msgpack.encode(said))
            self.assertEqual((heard.refusal, heard.by_peer, heard.trusted), (REFUSED_INCARNATION, True, False))
        again = side(b"s", hello_of(1), anybody, 2, ephemeral=b"e" * 32)
        again.begin()
        self.assertFalse(self.assertRaises(LinkRefused, again.receive, told).trusted)
        again.receive(encode_hello(hello_of(2, key=b"k" * 32)(1)))
        self.assertFalse(self.assertRaises(LinkRefused, again.receive, told).trusted)

    def test_stranger_learns_nothing_about_incarnations(self):
        """A node that does not know the secret, or has none, is not told that, nor given a proof of anything."""
        refused = (REFUSED_INCARNATION, "emptied")
        for secret in (b"t", b""):
            dialler, acceptor = side(secret, hello_of(1), anybody, 2), side(b"s", hello_of(2), lambda _: refused)
            frame = dialler.begin()
            if secret:
                frame = dialler.receive(acceptor.receive(frame) or b"") or b""
            error = self.assertRaises(LinkRefused, acceptor.receive, frame)
            self.assertEqual((error.refusal, error.proof), (REFUSED_SECRET, None))

    def test_another_incarnation_without_a_secret(self):
        """Where there is no secret, it is told and believed at once."""
        acceptor = side(b"", hello_of(2), lambda _: (REFUSED_INCARNATION, "emptied"))
        dialler = side(b"", hello_of(1), anybody, 2)
        told = refusal_frame(self.assertRaises(LinkRefused, acceptor.receive, dialler.begin()))
        self.assertEqual(msgspec.msgpack.decode(told), [3, REFUSED_INCARNATION, "emptied"])
        self.assertTrue(self.assertRaises(LinkRefused, dialler.receive, told).trusted)

    def test_first_of_two_nodes_with_one_id_wins(self):
        """Of two new nodes with one id whose handshakes overlap, the first to prove is known, and the other refused,
        whether they dial or are dialled, with a secret or without."""
        for secret in (b"s", b""):
            for dialled in (0, 2):
                known: dict[int, bytes] = {}

                def check(hello: Hello, known: dict[int, bytes] = known) -> tuple[int, str] | None:
                    other = known.get(hello.node, hello.incarnation) != hello.incarnation
                    return (REFUSED_INCARNATION, "another directory") if other else None

                waiting = []
                for number in range(2):
                    key = bytes([number + 1]) * 32 if secret else b""
                    make = hello_of(2, incarnation=bytes([number]) * 16)
                    ours = side(secret, hello_of(1), check, dialled)
                    theirs = side(secret, make, anybody, 0 if dialled else 1, key)
                    if dialled:
                        proof = ours.receive(theirs.receive(ours.begin()) or b"")
                        waiting.append((ours, theirs.receive(proof or b"") or b""))
                    else:
                        waiting.append((ours, theirs.receive(ours.receive(theirs.begin()) or b"") or b""))
                ours, proof = waiting[1]
                ours.receive(proof)
                assert ours.done and ours.peer is not None
                known[2] = ours.peer.incarnation
                self.refused(REFUSED_INCARNATION, waiting[0][0].receive, waiting[0][1])
                self.assertFalse(waiting[0][0].done)

    def test_node_stops_only_on_certain_rejection(self):
        """A node ends when that is sure, and not otherwise."""
        for theirs, sure, code in product((True, False), (True, False), (REFUSED_INCARNATION, REFUSED_SECRET)):
            service = mock.Mock()
            ClusterService._refused(service, 2, LinkRefused(code, "emptied", by_peer=theirs, trusted=sure))
            self.assertEqual(service.refuse.called, theirs and sure and code == REFUSED_INCARNATION)

    def test_secret_and_randomness_must_come_together(self):
        """A secret without randomness for its key, or the opposite, is our own mistake."""
        for secret, ephemeral in ((b"s", b""), (b"", bytes(KEY_BYTES)), (b"s", bytes(KEY_BYTES - 1))):
            self.assertRaises(AssertionError, Handshake, secret, ephemeral, hello_of(1), anybody)
