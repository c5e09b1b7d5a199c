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
    Handshake,
    Hello,
    LinkRefused,
    refusal_frame,
)
from relay.cluster.links.link import Deframer
from relay.cluster.service import ClusterService
from relay.interfaces.link_version import LINK_VERSION
from relay.test.support.fixtures.links import accept_any_hello, framed, handshake_side, hello_factory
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


class HandshakeTests(SynchronousTestCase):
    def assert_refused(self, code: int, receive: Any, *frames: bytes) -> str:
        """Assert that the last of ``frames`` is refused with ``code``, and return the reason."""
        for frame in frames[:-1]:
            receive(frame)
        error = self.assertRaises(LinkRefused, receive, frames[-1])
        self.assertEqual(error.refusal, code)
        return str(error)

    def test_secret_on_one_side_only_is_rejected(self):
        for secrets in ((b"s", b""), (b"", b"s")):
            pair = Pair(secrets)
            self.assertFalse(pair.outgoing.is_up or pair.incoming.node)
            self.assertFalse(pair.outgoing.send(URGENT, b"frame"))
            frames = [frame for passed in pair.passed for frame in Deframer(HELLO_BYTES_MAX).add(bytes(passed))]
            kinds = [msgspec.msgpack.decode(frame)[:2] for frame in frames]
            self.assertEqual(kinds, [[1, LINK_VERSION], [3, REFUSED_SECRET]])
            acceptor_reason, dialler_reason = pair.disconnect()
            self.assertIn("node 1 has a secret" if secrets[0] else "node 1 has no secret", acceptor_reason)
            self.assertEqual(dialler_reason, acceptor_reason)

    def test_stripping_key_cannot_disable_encryption(self):
        for dialled, hello in ((0, hello_factory(1)(2)), (2, hello_factory(2)(1))):
            handshake = handshake_side(b"s", hello_factory(3 - hello.node), accept_any_hello, dialled)
            if dialled:
                handshake.begin()
            self.assertIn(
                "no secret", self.assert_refused(REFUSED_SECRET, handshake.receive, msgspec.msgpack.encode(hello))
            )

    def test_substituted_key_is_detected(self):
        mallory = X25519PrivateKey.from_private_bytes(b"m" * 32).public_key().public_bytes_raw()

        def changed(frame: bytes) -> bytes:
            return msgspec.msgpack.encode(
                msgspec.structs.replace(msgspec.msgpack.decode(frame, type=Hello), key=mallory)
            )

        for at in range(2):
            dialler = handshake_side(b"s", hello_factory(1), accept_any_hello, 2)
            acceptor = handshake_side(b"s", hello_factory(2), accept_any_hello)
            first = dialler.begin()
            second = acceptor.receive(changed(first) if at == 0 else first)
            proof = dialler.receive(changed(second or b"") if at == 1 else second or b"")
            self.assert_refused(REFUSED_SECRET, acceptor.receive, proof or b"")

    def test_replayed_handshake_is_rejected(self):
        before = Pair()
        recorded_frames = [Deframer(HELLO_BYTES_MAX).add(bytes(stream)) for stream in before.passed]
        for other in (hello_factory(2, nonce=b"n" * 16), hello_factory(2)):
            acceptor = handshake_side(b"s", other, accept_any_hello, ephemeral=b"e" * 32)
            self.assert_refused(REFUSED_SECRET, acceptor.receive, *recorded_frames[0])

        dialler = handshake_side(b"s", hello_factory(1), accept_any_hello, 2, ephemeral=b"e" * 32)
        dialler.begin()
        self.assert_refused(REFUSED_SECRET, dialler.receive, *recorded_frames[1])

    def test_replayed_records_are_rejected(self):
        (record,) = Pair().records(b"frame")
        later = handshake_side(b"s", hello_factory(1), accept_any_hello, 2, ephemeral=b"e" * 32)
        acceptor = handshake_side(b"s", hello_factory(2), accept_any_hello)
        proof = later.receive(acceptor.receive(later.begin()) or b"")
        acceptor.receive(proof or b"")
        keys = acceptor.take_keys()
        assert keys is not None
        self.assertNotEqual(StreamSealer(1, keys.receiving).seal(framed(b"frame")), record)

    def test_low_order_key_is_rejected(self):
        """Such a key makes the shared key predictable, so it is refused even if the sender knows the secret."""
        for point in LOW_ORDER:
            for dialled in (0, 2):
                handshake = handshake_side(b"s", hello_factory(1), accept_any_hello, dialled)
                hello = msgspec.msgpack.encode(hello_factory(2, key=point)(1))
                first, second = (handshake.begin(), hello) if dialled else (hello, b"")
                answer = handshake.receive(hello) or b""
                second = second or answer
                transcript = b"".join(hashlib.sha256(frame).digest() for frame in (first, second))
                name = b"acceptor" if dialled else b"dialler"
                proof = msgspec.msgpack.encode([2, hmac.digest(b"s", name + transcript, "sha256")])
                reason = self.assert_refused(REFUSED_PROTOCOL, handshake.receive, proof)
                self.assertIn("node 2 sent an invalid public key", reason)
                self.assertIsNone(handshake.take_keys())

    def test_library_rejects_low_order_points(self):
        private = X25519PrivateKey.from_private_bytes(b"p" * 32)
        for point in LOW_ORDER:
            self.assertRaises(ValueError, private.exchange, X25519PublicKey.from_public_bytes(point))

    def test_key_of_wrong_size_is_rejected(self):
        for size in (0, 31, 33):
            frame = msgspec.msgpack.encode(hello_factory(1, key=bytes(size))(2))
            self.assert_refused(
                REFUSED_PROTOCOL, handshake_side(b"s", hello_factory(2), accept_any_hello).receive, frame
            )

    def test_key_exchange_requires_authentication(self):
        """The key exchange is the most expensive step of the handshake."""
        acceptor = handshake_side(b"t", hello_factory(2), accept_any_hello)
        dialler = handshake_side(b"s", hello_factory(1), accept_any_hello, 2)
        proof = dialler.receive(acceptor.receive(dialler.begin()) or b"")
        with mock.patch("relay.cluster.links.handshake.agree", self.fail):
            self.assert_refused(REFUSED_SECRET, acceptor.receive, proof or b"")

    def test_incarnation_mismatch_is_reported_with_proof(self):
        refused = (REFUSED_INCARNATION, "emptied" * 100)
        dialler = handshake_side(b"s", hello_factory(1), accept_any_hello, 2)
        acceptor = handshake_side(b"s", hello_factory(2), lambda _: refused)
        proof = dialler.receive(acceptor.receive(dialler.begin()) or b"")
        error = self.assertRaises(LinkRefused, acceptor.receive, proof)
        self.assertFalse(acceptor.done)

        refusal = refusal_frame(error)
        peer_error = self.assertRaises(LinkRefused, dialler.receive, refusal)
        self.assertEqual(
            (peer_error.refusal, peer_error.by_peer, peer_error.trusted), (REFUSED_INCARNATION, True, True)
        )
        self.assertEqual(str(peer_error), ("emptied" * 100)[:500])

        # A refusal is not trusted if its proof is missing, wrong, or made for another reason or handshake.
        code, reason, proof = msgspec.msgpack.decode(refusal)[1:]
        for forgery in ([3, code, reason], [3, code, "emptied", proof], [3, code, reason, b"x" * 32]):
            peer_error = self.assertRaises(LinkRefused, dialler.receive, msgspec.msgpack.encode(forgery))
            self.assertEqual(
                (peer_error.refusal, peer_error.by_peer, peer_error.trusted), (REFUSED_INCARNATION, True, False)
            )

        again = handshake_side(b"s", hello_factory(1), accept_any_hello, 2, ephemeral=b"e" * 32)
        again.begin()
        self.assertFalse(self.assertRaises(LinkRefused, again.receive, refusal).trusted)
        again.receive(msgspec.msgpack.encode(hello_factory(2, key=b"k" * 32)(1)))
        self.assertFalse(self.assertRaises(LinkRefused, again.receive, refusal).trusted)

    def test_stranger_learns_nothing_about_incarnations(self):
        refused = (REFUSED_INCARNATION, "emptied")
        for secret in (b"t", b""):
            dialler = handshake_side(secret, hello_factory(1), accept_any_hello, 2)
            acceptor = handshake_side(b"s", hello_factory(2), lambda _: refused)
            frame = dialler.begin()
            if secret:
                frame = dialler.receive(acceptor.receive(frame) or b"") or b""
            error = self.assertRaises(LinkRefused, acceptor.receive, frame)
            self.assertEqual((error.refusal, error.proof), (REFUSED_SECRET, None))

    def test_another_incarnation_without_a_secret(self):
        """Without a secret there can be no proof, so the refusal is trusted at once."""
        acceptor = handshake_side(b"", hello_factory(2), lambda _: (REFUSED_INCARNATION, "emptied"))
        dialler = handshake_side(b"", hello_factory(1), accept_any_hello, 2)
        refusal = refusal_frame(self.assertRaises(LinkRefused, acceptor.receive, dialler.begin()))
        self.assertEqual(msgspec.msgpack.decode(refusal), [3, REFUSED_INCARNATION, "emptied", None])
        self.assertTrue(self.assertRaises(LinkRefused, dialler.receive, refusal).trusted)

    def test_first_of_two_nodes_with_one_id_wins(self):
        """The two handshakes overlap, and the node that first sends its proof wins."""
        for secret in (b"s", b""):
            for dialled in (0, 2):
                incarnations: dict[int, bytes] = {}

                def check(hello: Hello, incarnations: dict[int, bytes] = incarnations) -> tuple[int, str] | None:
                    has_changed = incarnations.get(hello.node, hello.incarnation) != hello.incarnation
                    return (REFUSED_INCARNATION, "another directory") if has_changed else None

                waiting = []
                for number in range(2):
                    key = bytes([number + 1]) * 32 if secret else b""
                    make_hello = hello_factory(2, incarnation=bytes([number]) * 16)
                    ours = handshake_side(secret, hello_factory(1), check, dialled)
                    theirs = handshake_side(secret, make_hello, accept_any_hello, 0 if dialled else 1, key)
                    if dialled:
                        proof = ours.receive(theirs.receive(ours.begin()) or b"")
                        waiting.append((ours, theirs.receive(proof or b"") or b""))
                    else:
                        waiting.append((ours, theirs.receive(ours.receive(theirs.begin()) or b"") or b""))

                ours, proof = waiting[1]
                ours.receive(proof)
                assert ours.done and ours.peer is not None
                incarnations[2] = ours.peer.incarnation
                self.assert_refused(REFUSED_INCARNATION, waiting[0][0].receive, waiting[0][1])
                self.assertFalse(waiting[0][0].done)

    def test_node_stops_only_on_certain_rejection(self):
        for by_peer, trusted, code in product((True, False), (True, False), (REFUSED_INCARNATION, REFUSED_SECRET)):
            service = mock.Mock()
            ClusterService._link_refused(service, 2, LinkRefused(code, "emptied", by_peer=by_peer, trusted=trusted))
            self.assertEqual(service.abort.called, by_peer and trusted and code == REFUSED_INCARNATION)

    def test_secret_and_randomness_must_come_together(self):
        for secret, ephemeral in ((b"s", b""), (b"", bytes(KEY_BYTES)), (b"s", bytes(KEY_BYTES - 1))):
            self.assertRaises(AssertionError, Handshake, secret, ephemeral, hello_factory(1), accept_any_hello)
